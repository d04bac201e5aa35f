//! What a command has reported as done is on disk: the node loses its power and its page cache right after each
//! command.

use std::fs;

use anyhow::{Result, ensure};
use skep_tests::Cluster;

const DISK: u64 = 512 << 20;

#[test]
fn finished_commands_survive_a_power_failure() -> Result<()> {
    let cluster = Cluster::with_disks("power", 1, 1, DISK)?;
    cluster.load_shell("n1")?;
    let context = tempfile::tempdir()?;
    fs::write(context.path().join("Dockerfile"), "FROM busybox\nRUN echo built > /file\n")?;
    fs::write(context.path().join("Settings"), "FROM busybox\nENV KIND=settings\n")?;
    let shell = |script: &str| -> Result<String> {
        let mut command = cluster.lab.exec("n1", "sh")?;
        command.args(["-ec", script]).env("RESTIC_PASSWORD", "password").env("CONTEXT", context.path());
        let output = command.env("DISK", cluster.lab.data_dir("n1")).output()?;
        ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    };
    let write =
        |text: &str| format!("skep run --rm -v data:/data busybox sh -c 'echo {text} > /data/file; sync -f /data'");
    let read = "skep run --rm -v data:/data busybox cat /data/file";
    let mut failures = Vec::new();
    // The commands before the power failure, those after it, and their output.
    for (before, after, expected) in [
        (
            format!("{}; skep backup create data -r $DISK/repository", write("saved")),
            "skep backup ls data -r $DISK/repository | wc -l",
            "2",
        ),
        (format!("{}; skep backup restore --force data -r $DISK/repository", write("changed")), read, "saved"),
        (
            "skep create --name box -v data:/data busybox true; echo copied > $CONTEXT/file; skep cp $CONTEXT/file box:/data".into(),
            read,
            "copied",
        ),
        ("skep cp box:/data/file $DISK/copy".into(), "cat $DISK/copy", "copied"),
        ("skep export -o $DISK/box.tar box".into(), "tar tf $DISK/box.tar | grep -c bin/busybox", "1"),
        ("skep build -t built $CONTEXT".into(), "skep run --rm built cat /file", "built"),
        (
            "skep build -t settings -f $CONTEXT/Settings $CONTEXT".into(),
            "skep run --rm settings sh -c 'echo $KIND'",
            "settings",
        ),
        ("skep commit box committed".into(), "skep run --rm committed echo committed", "committed"),
        ("skep save -o $DISK/image.tar busybox".into(), "tar tf $DISK/image.tar | grep -c index.json", "1"),
        (
            "skep load -i $DISK/image.tar; skep tag busybox tagged; skep run -v filled:/bin tagged true".into(),
            "skep run --rm -v filled:/bin tagged echo filled",
            "filled",
        ),
        ("skep rm box; skep volume rm data".into(), "{ skep ps -a; skep volume ls; } | grep -c 'box$\\|data' || true", "0"),
        ("skep swarm leave --force".into(), "skep info --format {{.Swarm.LocalNodeState}}", "inactive"),
    ] {
        let done = shell(&before);
        cluster.lab.cut_power("n1")?;
        cluster.lab.restart("n1")?;
        match done.and_then(|_| shell(after)) {
            Ok(output) if output == expected => {}
            other => failures.push(format!("{before}: {other:?}")),
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));

    // Shows that the disk does lose its cache.
    shell("echo lost > $DISK/unsynced")?;
    cluster.lab.cut_power("n1")?;
    cluster.lab.restart("n1")?;
    assert_eq!(shell("cat $DISK/unsynced || true")?, "");
    cluster.down()
}
