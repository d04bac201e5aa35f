//! Tests of the isolation of containers.

use std::collections::HashMap;
use std::os::fd::AsRawFd;

use anyhow::{Context, Result, ensure};
use skep_runtime::{Config, ContainerSpec, Mount, Relabel, Runtime, Seccomp};

use crate::fixture::{BINARY, Fixture, limits, shim_pid, unified};

fn table(lines: &[String]) -> HashMap<&str, &str> {
    lines.iter().filter_map(|line| line.split_once([' ', '\t'])).collect()
}

#[tokio::test]
async fn the_default_filter_and_capabilities() -> Result<()> {
    let fixture = Fixture::new()?;
    let (exit, lines) = fixture.run(&fixture.probe("probe", "/probe")).await?;
    assert_eq!(exit.code, 0, "{lines:?}");
    let seen = table(&lines);
    let caps = "00000000a80425fb";
    for (name, expected) in [
        ("keyctl", "1"),
        ("add_key", "1"),
        ("unshare", "1"),
        ("setns", "1"),
        ("mount", "1"),
        ("bpf", "1"),
        ("clone3", "38"),
        ("clone_newuser", "1"),
        ("clone_plain", "ok"),
        ("personality_query", "ok"),
        ("personality_norandom", "1"),
        ("newer_call", "38"),
        ("much_newer_call", "38"),
        ("kexec_load", "1"),
        ("socket_vsock", "1"),
        ("socket_inet", "ok"),
        ("Seccomp:", "2"),
        ("NoNewPrivs:", "0"),
        ("SigBlk:", "0000000000000000"),
        ("CapEff:", caps),
        ("CapBnd:", caps),
        ("CapAmb:", "0000000000000000"),
    ] {
        assert_eq!(seen.get(name).copied(), Some(expected), "{name} in {lines:#?}");
    }
    // The probe is a Rust program, so it ignores SIGPIPE. No other signal may be ignored.
    assert_eq!(seen.get("SigIgn:").copied(), Some("0000000000001000"));
    let (_, lines) = fixture.run(&fixture.spec("grep", &["grep", "SigIgn", "/proc/self/status"])).await?;
    assert_eq!(table(&lines)["SigIgn:"], "0000000000000000");
    Ok(())
}

#[tokio::test]
async fn a_privileged_container_has_no_filter() -> Result<()> {
    let fixture = Fixture::new()?;
    let mut spec = fixture.probe("free", "/probe");
    spec.security.seccomp = Seccomp::Unconfined;
    let (_, lines) = fixture.run(&spec).await?;
    let seen = table(&lines);
    assert_eq!(seen.get("Seccomp:").copied(), Some("0"));
    assert_ne!(seen.get("keyctl").copied(), Some("1"), "or the probe proves nothing: {lines:?}");
    assert_eq!(seen.get("clone3").copied(), Some("22"), "or the probe proves nothing: {lines:?}");
    assert_eq!(seen.get("personality_norandom").copied(), Some("ok"), "or the probe proves nothing: {lines:?}");
    let mut spec = fixture.probe("drop", "/probe");
    spec.security.cap_drop = vec!["ALL".into()];
    spec.security.cap_add = vec!["CHOWN".into()];
    let (_, lines) = fixture.run(&spec).await?;
    assert_eq!(table(&lines).get("CapEff:").copied(), Some("0000000000000001"));
    Ok(())
}

/// CVE-2019-5736: a container can't write to the shim's binary, however it opens the file.
#[tokio::test]
async fn containers_can_not_write_to_the_shims_binary() -> Result<()> {
    let fixture = Fixture::new()?;
    let before = std::fs::read(BINARY)?;
    let (_, lines) = fixture.run(&fixture.probe("self", "/proc/self/exe")).await?;
    assert_eq!(table(&lines).get("chmod_own_exe").copied(), Some("30"), "EROFS: {lines:?}");
    let mut spec = fixture.probe("init", "/probe");
    spec.process.init = true;
    let (_, lines) = fixture.run(&spec).await?;
    assert_eq!(table(&lines).get("chmod_init_exe").copied(), Some("13"), "EACCES, it is not dumpable: {lines:?}");
    // With more capabilities, the read-only mount still protects the binary.
    spec.id = "strong".into();
    spec.security.cap_add = vec!["ALL".into()];
    let (_, lines) = fixture.run(&spec).await?;
    assert_eq!(table(&lines).get("chmod_init_exe").copied(), Some("30"), "EROFS: {lines:?}");
    assert_eq!(std::fs::read(BINARY)?, before);
    // The shim refuses to run from a writable mount.
    let output = std::process::Command::new(BINARY)
        .args(["shim", "zygote", "/nowhere"])
        .stdin(std::process::Stdio::null())
        .output()?;
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stdout).contains("writable mount"));
    Ok(())
}

#[tokio::test]
async fn containers_inherit_only_standard_streams() -> Result<()> {
    let fixture = Fixture::new()?;
    let etc = std::fs::File::open("/etc")?;
    // Simulates a descriptor that the daemon leaks across exec.
    // SAFETY: a duplicate of an open descriptor, closed below.
    let leaked = unsafe { libc::dup(etc.as_raw_fd()) };
    let result = fixture.run(&fixture.spec("fds", &["ls", "/proc/self/fd"])).await;
    // SAFETY: this test owns the descriptor.
    unsafe { libc::close(leaked) };
    // `ls` opens the directory as the fourth descriptor.
    assert_eq!(result?.1, ["0", "1", "2", "3"]);
    let mut spec = fixture.shell("init-fds", "ls /proc/1/fd 2>&1");
    spec.process.init = true;
    spec.security.cap_add = vec!["ALL".into()];
    assert_eq!(fixture.run(&spec).await?.1, ["0", "1", "2"]);
    Ok(())
}

#[tokio::test]
async fn kernel_file_systems() -> Result<()> {
    let fixture = Fixture::new()?;
    let script = "for f in /proc/kcore /proc/keys /proc/timer_list /proc/interrupts; do test -e $f && test -s $f && echo leak $f; cat $f 2>/dev/null | head -c 1 | wc -c; done; \
        ls /sys/firmware | wc -l; \
        (echo x > /proc/sys/kernel/core_pattern) 2>/dev/null && echo WROTE; (echo x > /proc/sysrq-trigger) 2>/dev/null && echo WROTE; \
        (echo x > /sys/kernel/x) 2>/dev/null && echo WROTE; for d in /sys/fs/cgroup /sys/fs/cgroup/*; do mkdir $d/x 2>/dev/null && echo WROTE $d; done; \
        (echo -1 > /sys/fs/cgroup/memory/memory.limit_in_bytes) 2>/dev/null && echo WROTE; test -e /sys/fs/cgroup/cgroup.procs || test -e /sys/fs/cgroup/memory/cgroup.procs || echo missing cgroup; \
        for d in null zero full random urandom tty; do test -c /dev/$d || echo missing $d; done; \
        stat -c %a /dev/shm; test -d /dev/mqueue && test -c /dev/pts/ptmx && readlink /dev/ptmx; readlink /dev/fd; \
        (mknod /dev/disk b 8 0 && head -c 1 /dev/disk) 2>&1 | grep -c 'not permitted'; (mknod /tmp/disk b 8 0 && head -c 1 /tmp/disk) 2>&1 | grep -c -E 'denied|not permitted'; \
        ps | grep -c .; cat /proc/1/cgroup | grep -v ':/$' | wc -l; ls /proc/self/ns | wc -l";
    let (_, lines) = fixture.run(&fixture.shell("fs", script)).await?;
    // The first lines: masked files are empty, and nothing is writable. The others: devices and the process list.
    let (head, tail) = lines.split_at(4);
    assert_eq!(head, ["0", "0", "0", "0"], "{lines:?}");
    assert!(
        !lines.iter().any(|line| line.contains("WROTE") || line.contains("missing") || line.contains("leak")),
        "{lines:#?}"
    );
    assert_eq!(tail[..5], ["0", "1777", "pts/ptmx", "/proc/self/fd", "1"], "{lines:#?}");
    Ok(())
}

#[tokio::test]
async fn containers_have_separate_namespaces() -> Result<()> {
    let fixture = Fixture::new()?;
    let kinds = ["cgroup", "ipc", "mnt", "net", "pid", "uts"];
    let script = kinds.map(|kind| format!("readlink /proc/self/ns/{kind}")).join(";");
    let (_, lines) = fixture.run(&fixture.shell("ns", &script)).await?;
    for (kind, inside) in kinds.iter().zip(&lines) {
        let outside = std::fs::read_link(format!("/proc/self/ns/{kind}"))?;
        assert_ne!(outside.to_string_lossy(), inside.as_str(), "{kind}");
    }
    // Joins the network namespace of another container.
    let mut first = fixture.spec("first", &["sleep", "1000"]);
    if limits("pids") {
        first.resources.pids = Some(100);
    }
    let pid = fixture.start(&first).await?;
    let path = format!("/proc/{pid}/ns/net");
    let expected = std::fs::read_link(&path)?;
    let mut second =
        fixture.shell("second", "readlink /proc/self/ns/net; cat /proc/sys/net/ipv4/ip_unprivileged_port_start");
    second.namespaces.net = Some(path.into());
    let (_, lines) = fixture.run(&second).await?;
    assert_eq!(lines, [expected.to_string_lossy().as_ref(), "0"]);
    // The host's parameter is unchanged.
    let before = std::fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start")?;
    let mut host = fixture.shell("host", "true");
    host.namespaces.net = Some("/proc/self/ns/net".into());
    fixture.run(&host).await?;
    assert_eq!(std::fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start")?, before);
    Ok(())
}

#[tokio::test]
async fn the_root_can_be_read_only_and_the_shim_has_its_own_cgroup() -> Result<()> {
    let fixture = Fixture::new()?;
    let mut spec =
        fixture.shell("ro", "(echo x > /file) 2>/dev/null && echo WROTE; echo ok > /dev/shm/f && cat /dev/shm/f");
    spec.filesystem.read_only = true;
    assert_eq!(fixture.run(&spec).await?.1, ["ok"]);
    fixture.runtime.create(&fixture.spec("where", &["sleep", "1000"])).await?;
    let pid = shim_pid(&fixture.config, "where")?;
    let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    let own = format!("/{}/shims", fixture.config.cgroup_parent);
    for line in groups.lines().filter(|line| !line.contains("cpuset") && (line.starts_with("0::") || !unified())) {
        assert!(line.ends_with(&own), "the shim is in {line}");
    }
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let session = stat.rsplit(')').next().and_then(|rest| rest.split_whitespace().nth(3)).context("session")?;
    assert_eq!(session, pid.to_string(), "a session of its own");
    Ok(())
}

/// Secrets exist only in the container's memory: no file of the host contains them, while the container runs and
/// afterwards.
#[tokio::test]
async fn secrets_are_only_in_memory() -> Result<()> {
    let fixture = Fixture::new()?;
    let needle = format!("needle-{}-in-a-haystack", std::process::id());
    let mut spec = fixture.shell("secret", "cat /run/secrets/s > /dev/null && echo read; sleep 1000");
    spec.filesystem.files = vec![skep_runtime::InjectedFile {
        path: "/run/secrets/s".into(),
        bytes: needle.clone().into_bytes(),
        uid: 0,
        gid: 0,
        mode: 0o400,
    }];
    fixture.start(&spec).await?;
    fixture.printed("secret", "read").await?;
    let mut queue = vec![fixture.config.run_dir.clone(), fixture.config.state_dir.clone()];
    let mut files = 0;
    while let Some(path) = queue.pop() {
        let kind = path.symlink_metadata()?.file_type();
        if kind.is_dir() {
            queue.extend(
                std::fs::read_dir(&path)?
                    .map(|entry| entry.map(|entry| entry.path()))
                    .collect::<Result<Vec<_>, _>>()?,
            );
        } else if kind.is_file() {
            files += 1;
            let bytes = std::fs::read(&path)?;
            let found = bytes.windows(needle.len()).any(|window| window == needle.as_bytes());
            assert!(!found, "{} has the secret", path.display());
        }
    }
    assert!(files > 3, "the search saw nothing");
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    assert!(!mounts.contains(&fixture.config.cgroup_parent), "the host sees a mount of the container");
    Ok(())
}

/// Checks that a program that is exec'd in a container has this text in `file`.
async fn assert_exec_finds(fixture: &Fixture, spec: &ContainerSpec, text: &str, file: &str) -> Result<()> {
    fixture.start(spec).await?;
    let args = ["grep", "-q", text, file].map(str::to_owned).to_vec();
    let wanted = skep_runtime::ExecSpec { args, ..skep_runtime::ExecSpec::default() };
    assert_eq!(fixture.runtime.exec(&spec.id, &wanted).await?.wait().await?, 0);
    Ok(fixture.runtime.remove(&spec.id).await?)
}

/// If this kernel has no AppArmor, the virtual machine runs this test.
#[tokio::test]
async fn programs_run_under_an_apparmor_profile() -> Result<()> {
    if !std::fs::read_to_string("/sys/module/apparmor/parameters/enabled").is_ok_and(|text| text.starts_with('Y')) {
        return Ok(());
    }
    let fixture = Fixture::new()?;
    let shown = "cat /proc/self/attr/apparmor/current; echo x > /proc/sysrq-trigger || echo refused";
    let mut spec = fixture.shell("confined", shown);
    for (init, privileged, profile, expected) in [
        (false, false, "", "skep-default (enforce)"),
        (true, false, "", "skep-default (enforce)"),
        (false, false, "unconfined", "unconfined"),
        (false, true, "", "unconfined"),
    ] {
        (spec.process.init, spec.security.privileged) = (init, privileged);
        spec.security.apparmor = profile.into();
        let script = if privileged { "cat /proc/self/attr/apparmor/current" } else { shown };
        spec.process.args = ["/bin/sh", "-c", script].map(str::to_owned).to_vec();
        let (_, lines) = fixture.run(&spec).await?;
        assert_eq!(lines[0], expected, "{lines:?}");
    }
    spec = fixture.spec("exec", &["sleep", "1000"]);
    assert_exec_finds(&fixture, &spec, "skep-default", "/proc/self/attr/apparmor/current").await?;
    spec.security.apparmor = "nosuch".into();
    let refused = fixture.run(&spec).await.expect_err("a profile that there is none of").to_string();
    assert!(refused.contains("nosuch"), "{refused}");
    Ok(())
}

/// If this kernel has no SELinux, the virtual machine runs this test. Its policy only lets containers read their own
/// files.
#[tokio::test]
async fn programs_and_files_have_selinux_labels() -> Result<()> {
    if !std::path::Path::new("/sys/fs/selinux/enforce").exists() {
        return Ok(());
    }
    let mut fixture = Fixture::new()?;
    fixture.runtime = Runtime::new(Config { selinux: true, ..fixture.config.clone() })?;
    let directory = tempfile::tempdir()?;
    std::fs::write(directory.path().join("file"), "content\n")?;
    let show = "tr -d '\\0' < /proc/self/attr/current; echo; cat /etc/hosts > /dev/null && echo hosts; \
                cat /data/file 2> /dev/null || echo refused";
    let mut spec = fixture.shell("labelled", show);
    let (own, node) = ("system_u:system_r:container_t:s0:c", "system_u:system_r:host_t:s0");
    for (options, privileged, how, label, read) in [
        (&[][..], false, Relabel::No, own, "refused"),
        (&["disable"], false, Relabel::No, node, "content"),
        (&[], true, Relabel::No, node, "content"),
        (&[], false, Relabel::Shared, own, "content"),
        (&["level:s0:c1,c2"], false, Relabel::Private, "system_u:system_r:container_t:s0:c1,c2", "content"),
    ] {
        spec.security.selinux = options.iter().map(ToString::to_string).collect();
        spec.security.privileged = privileged;
        let mut mount = Mount::bind(directory.path(), "/data", false);
        if let Mount::Bind { relabel, .. } = &mut mount {
            *relabel = how;
        }
        spec.filesystem.mounts = vec![mount];
        let (_, lines) = fixture.run(&spec).await?;
        ensure!(
            lines.len() == 3 && lines[0].starts_with(label) && lines[1..] == ["hosts", read],
            "{options:?}: {lines:?}"
        );
    }
    let spec = fixture.spec("exec", &["sleep", "1000"]);
    assert_exec_finds(&fixture, &spec, "container_t", "/proc/self/attr/current").await?;
    let mut spec = fixture.spec("unknown", &["true"]);
    spec.security.selinux = vec!["type:nosuch_t".into()];
    let refused = fixture.run(&spec).await.expect_err("a label that there is none of").to_string();
    assert!(refused.contains("nosuch_t"), "{refused}");
    Ok(())
}
