//! Containers that attack processes which enter them.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use skep_net_testkit::until;
use skep_runtime::ExecSpec;

use crate::exec::{finish, words};
use crate::fixture::{BINARY, Fixture, TIMEOUT};

/// CVE-2019-5736: a process of an exec is a copy of the shim's binary until it executes the program, or longer if the
/// program is `/proc/self/exe`. Root in the container opens that file, waits until no process runs it, and writes to
/// it.
#[tokio::test]
async fn exec_protects_its_binary() -> Result<()> {
    let fixture = Fixture::new()?;
    let before = fs::read(BINARY)?;
    let mut spec = fixture.probe("trap", "/bin/sh");
    let script = "while :; do
            for p in /proc/[0-9]*; do
                case $(readlink $p/exe) in
                    ''|*busybox) ;;
                    *) exec 9< $p/exe || continue
                       echo caught
                       (echo x >> $p/exe) 2>&1
                       until ! test -e $p/exe; do :; done
                       (echo x >> /proc/self/fd/9) 2>&1
                       chmod 777 /proc/self/fd/9 2>&1
                       echo over
                       exit ;;
                esac
            done
        done";
    spec.process.args = ["/bin/sh", "-c", script].map(str::to_owned).to_vec();
    spec.security.cap_add = vec!["ALL".into()];
    spec.security.seccomp = skep_runtime::Seccomp::Unconfined;
    fixture.start(&spec).await?;
    // The helper waits for its request until its input ends.
    let mut exec = fixture.runtime.exec("trap", &words(&["/proc/self/exe", "shim", "exec"])).await?;
    fixture.printed("trap", "caught").await?;
    drop(exec.stdin.take());
    tokio::time::timeout(TIMEOUT, exec.wait()).await??;
    fixture.wait("trap").await?;
    let lines = fixture.lines("trap").await?;
    assert_eq!(lines.last().map(String::as_str), Some("over"), "{lines:?}");
    assert_eq!(lines.iter().filter(|line| line.contains("can't create")).count(), 2, "{lines:?}");
    // The file is protected not only because the shim still runs it: the mount is read-only.
    assert!(lines.iter().any(|line| line.contains("chmod") && line.contains("Read-only file system")), "{lines:?}");
    assert!(fs::read(BINARY)? == before, "the binary was written to");
    Ok(())
}

/// Processes in the container may be allowed to control others. So a process that enters must never have more
/// privileges than they have.
#[tokio::test]
async fn exec_never_has_more_privileges_than_the_container() -> Result<()> {
    let fixture = Fixture::new()?;
    let script = "echo set; while :; do
            for p in /proc/[0-9]*; do
                while read -r name value; do
                    case $name$value in CapEff:*1ff*) echo \"full $p\" ;; esac
                done 2>/dev/null < $p/status
            done
        done";
    fixture.start(&fixture.shell("watched", script)).await?;
    fixture.printed("watched", "set").await?;
    for _ in 0..50 {
        let mut exec = fixture.runtime.exec("watched", &words(&["true"])).await?;
        assert_eq!(tokio::time::timeout(TIMEOUT, exec.wait()).await??, 0);
    }
    assert_eq!(fixture.lines("watched").await?, ["set"]);
    Ok(())
}

/// The helper has all privileges of the host's root user. In the container, it must not open any path that the
/// container controls.
#[tokio::test]
async fn exec_opens_no_file_of_the_container() -> Result<()> {
    let fixture = Fixture::new()?;
    let script = "touch /trap; rm /dev/null; ln -s /trap /dev/null; echo set; while :; do sleep 1; done";
    fixture.start(&fixture.shell("trap", script)).await?;
    fixture.printed("trap", "set").await?;
    let mut exec = fixture.runtime.exec("trap", &words(&["sh", "-c", "echo in; exec sleep 1000"])).await?;
    let helper = || {
        fs::read_dir("/proc/self/task").into_iter().flatten().flatten().find_map(|task| {
            let children = fs::read_to_string(task.path().join("children")).ok()?;
            children.split_whitespace().find_map(|pid| {
                let words = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
                words.contains("shim\0exec").then(|| pid.to_owned())
            })
        })
    };
    let mut seen = String::new();
    until("the helper has let go of the program's streams", || {
        let Some(pid) = helper() else { return false };
        let targets: Vec<String> = (0..3)
            .filter_map(|fd| fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok())
            .map(|path| path.display().to_string())
            .collect();
        seen = targets.join(" ");
        targets.len() == 3 && !seen.contains("pipe:")
    })
    .await;
    assert_eq!(seen, "/dev/null /dev/null /dev/null");
    drop(exec.stdout.take());
    drop(exec);
    // Further execs still work.
    assert_eq!(finish(fixture.runtime.exec("trap", &words(&["echo", "still"])).await?).await?, (0, "still\n".into()));
    Ok(())
}

/// CVE-2026-47262, CVE-2026-46680: the container changes its user and group files after its creation.
#[tokio::test]
async fn exec_reads_changed_user_files_safely() -> Result<()> {
    let fixture = Fixture::new()?;
    let pid = fixture.start(&fixture.spec("host", &["sleep", "1000"])).await?;
    let run = async |wish: ExecSpec| finish(fixture.runtime.exec("host", &wish).await?).await;
    let app = || ExecSpec { user: Some("app".into()), ..words(&["id", "-u"]) };
    assert_eq!(run(app()).await?, (0, "1001\n".into()));
    let passwd = Path::new("/proc").join(pid.to_string()).join("root/etc/passwd");
    for (how, complaint) in [("flood", "is larger than"), ("pipe", "is not a regular file")] {
        if how == "flood" {
            fs::File::create(&passwd)?.set_len(1 << 30)?;
        } else {
            fs::remove_file(&passwd)?;
            assert!(std::process::Command::new("mkfifo").arg(&passwd).status()?.success());
        }
        let begun = Instant::now();
        let (code, text) = run(app()).await?;
        assert!(code == 125 && text.contains(complaint), "{how}: {code} {text}");
        assert!(begun.elapsed() < TIMEOUT / 4, "{how} was waited for");
    }
    // A user whose name is a number.
    fs::remove_file(&passwd)?;
    fs::write(&passwd, "0:x:1234:0::/:/bin/sh\nroot:x:0:0::/root:/bin/sh\n")?;
    assert_eq!(run(ExecSpec { user: Some("0".into()), ..words(&["id", "-u"]) }).await?, (0, "0\n".into()));
    // A symbolic link that leaves the root through /proc is not followed: the file counts as missing.
    fs::write(passwd.with_file_name("other"), "root:x:0:0::/root:/bin/sh\n")?;
    fs::remove_file(&passwd)?;
    symlink("/etc/other", &passwd)?;
    assert_eq!(run(ExecSpec { user: Some("root".into()), ..words(&["true"]) }).await?.0, 0, "or this proves nothing");
    fs::remove_file(&passwd)?;
    symlink("/proc/1/root/etc/other", &passwd)?;
    let (code, text) = run(ExecSpec { user: Some("root".into()), ..words(&["true"]) }).await?;
    assert!(code == 125 && text.contains("root"), "{code} {text}");
    Ok(())
}
