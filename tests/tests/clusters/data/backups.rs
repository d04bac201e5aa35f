//! Backups of volumes: with commands in the container, by a schedule, and into another volume on another node.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use skep_tests::{Cluster, eventually};

/// The directory of a volume.
fn content(cluster: &Cluster, node: &str, volume: &str) -> Result<PathBuf> {
    let path = cluster.skep(node, &["volume", "inspect", "--format", "{{.Mountpoint}}", volume])?;
    Ok(path.trim().into())
}

/// Owner, mode and content of a file.
fn describe(path: &Path) -> Result<(u32, u32, String)> {
    let about = fs::metadata(path).with_context(|| path.display().to_string())?;
    let text = if about.is_dir() { String::new() } else { fs::read_to_string(path)? };
    Ok((about.uid(), about.mode(), text))
}

#[test]
fn volumes_are_backed_up_and_restored() -> Result<()> {
    let cluster = Cluster::up("backup", 2, 1)?;
    cluster.load_shell("n2")?;
    let temp = tempfile::tempdir()?;
    let path = |name: &str| temp.path().join(name).display().to_string();
    let (target, password, env) = (path("repository"), path("password"), path("backup.env"));
    fs::write(&password, "a good password\n")?;
    fs::write(&env, "export RESTIC_PASSWORD='a good password'\n")?;
    let run = "run --detach --name db --volume data:/data busybox sleep 1000";
    cluster.skep("n2", &run.split(' ').collect::<Vec<_>>())?;
    let data = content(&cluster, "n2", "data")?;
    fs::write(data.join("table"), "rows")?;
    fs::set_permissions(data.join("table"), fs::Permissions::from_mode(0o640))?;
    chown(data.join("table"), Some(999), Some(999))?;
    chown(&data, Some(70), Some(70))?;

    // A manager has the volume of another node backed up.
    let secret = ["--node", "n2", "--password-file", &password];
    let back_up = |flags: &[&str]| {
        cluster.skep("n1", &[&["backup", "create", "data", "-r", &target], &secret[..], flags].concat())
    };
    let before = "echo all rows > /data/dump";
    let first = back_up(&["--before", before, "--after", "rm /data/dump; echo 1 > /data/runs"])?;
    ensure!(first.starts_with("Snapshot ") && !data.join("dump").exists(), "{first}");
    let error = back_up(&["--before", "echo disk full; exit 3", "--after", "echo 2 > /data/runs"]).unwrap_err();
    ensure!(format!("{error:#}").contains("exit code 3: disk full"), "{error:#}");
    assert_eq!(fs::read_to_string(data.join("runs"))?, "2\n", "the command after the backup did not run");

    let restore = |volume: &str, flags: &[&str]| {
        cluster.skep("n1", &[&["backup", "restore", volume, "-r", &target], &secret[..], flags].concat())
    };
    cluster.skep("n2", &["volume", "create", "--opt", "type=tmpfs", "--opt", "device=tmpfs", "memory"])?;
    let error = restore("memory", &["--from", "data"]).unwrap_err();
    ensure!(format!("{error:#}").contains("is in memory"), "{error:#}");
    restore("copy", &["--from", "data"])?;
    let copy = content(&cluster, "n2", "copy")?;
    assert_eq!(fs::read_to_string(copy.join("dump"))?, "all rows\n", "the command before the backup did not run");
    for file in ["table", "."] {
        assert_eq!(describe(&copy.join(file))?, describe(&data.join(file))?, "{file}");
    }
    for (flags, reason) in [(&[][..], "is in use by db"), (&["--force"], "is in use by db")] {
        let error = restore("data", flags).unwrap_err();
        ensure!(format!("{error:#}").contains(reason), "{error:#}");
    }
    cluster.skep("n2", &["stop", "--time", "0", "db"])?;
    let error = restore("data", &[]).unwrap_err();
    ensure!(format!("{error:#}").contains("is not empty"), "{error:#}");
    restore("data", &["--force"])?;
    ensure!(data.join("dump").exists() && !data.join("runs").exists(), "the content was not replaced");

    let schedule = ["--schedule", "* * * * * *", "--keep", "2", "--env-file", &env];
    cluster.skep("n2", &[&["backup", "enable", "data", "-r", &target], &schedule[..]].concat())?;
    let snapshots = || -> Result<Vec<String>> {
        let list = cluster.skep("n2", &["backup", "ls", "data"])?;
        Ok(list.lines().skip(1).map(str::to_owned).collect())
    };
    let made = snapshots()?;
    eventually("scheduled backups", || {
        let now = snapshots()?;
        ensure!(now.len() == 2 && !now.iter().any(|line| made.iter().any(|old| old[..8] == line[..8])), "{now:?}");
        Ok(())
    })?;
    let list = cluster.skep("n2", &["volume", "ls"])?;
    ensure!(list.contains("LAST BACKUP") && list.contains("ago"), "{list}");
    // As if its disk were not mounted. A backup that is in progress may create directories again.
    fs::rename(&target, format!("{target}.away"))?;
    eventually("a failed backup", || {
        let history = cluster.skep("n2", &["volume", "inspect", "data"])?;
        ensure!(history.contains("earlier backups is missing"), "{history}");
        Ok(())
    })?;
    cluster.skep("n1", &["backup", "disable", "--node", "n2", "data"])?;
    cluster.down()
}

#[test]
fn a_node_without_a_swarm_follows_its_schedules() -> Result<()> {
    let cluster = Cluster::up("backup-alone", 1, 1)?;
    let skep = |line: &str| cluster.skep("n1", &line.split(' ').collect::<Vec<_>>());
    let temp = tempfile::tempdir()?;
    let path = |name: &str| temp.path().join(name).display().to_string();
    let (target, env) = (path("repository"), path("backup.env"));
    fs::write(&env, "RESTIC_PASSWORD=password\n")?;
    skep("swarm leave --force")?;
    skep("volume create data")?;
    cluster
        .skep("n1", &["backup", "enable", "data", "-r", &target, "--env-file", &env, "--schedule", "* * * * * *"])?;
    eventually("two scheduled backups", || {
        let list = skep("backup ls data")?;
        ensure!(list.lines().skip(1).count() >= 3, "{list}");
        Ok(())
    })?;
    skep("backup disable data")?;
    cluster.down()
}

#[test]
fn a_schedule_follows_its_volume_if_a_manager_has_seen_it() -> Result<()> {
    let cluster = Cluster::up("backup-follows", 3, 1)?;
    let skep = |node: &str, line: &str| cluster.skep(node, &line.split(' ').collect::<Vec<_>>());
    let temp = tempfile::tempdir()?;
    let path = |name: &str| temp.path().join(name).display().to_string();
    let (target, env) = (path("repository"), path("backup.env"));
    fs::write(&env, "RESTIC_PASSWORD=password\n")?;
    let labels_on = |node: &str, expected: &str| {
        eventually("the plan on the volume's node", || {
            let labels = skep(node, "volume inspect --format {{.Labels}} data")?;
            ensure!(labels.contains(expected), "{labels}");
            Ok(labels)
        })
    };
    skep("n1", "service create --name db --constraint node.role==worker --mount source=data,target=/data whoami")?;
    let first = cluster.wait_for_tasks("n1", "db", 1)?.into_values().next().unwrap_or_default();
    let second = if first == "n2" { "n3" } else { "n2" };
    let schedule = ["backup", "enable", "data", "-r", &target, "--env-file", &env, "--schedule", "0 3 * * *"];

    // The manager knows the node of the volume.
    cluster.skep("n1", &[&schedule[..], &["--keep", "2"]].concat())?;
    skep("n1", &format!("volume move data {second}"))?;
    ensure!(!labels_on(second, "keep:2")?.contains("suspended"));

    cluster.skep(second, &[&schedule[..], &["--keep", "3"]].concat())?;
    skep("n1", &format!("volume move data {first}"))?;
    labels_on(&first, "suspended")?;
    let advice = eventually("the command that resumes the plan", || {
        let status = String::from_utf8(cluster.lab.skep("n1", &["status"])?.stdout)?;
        let line = status.lines().find(|line| line.contains("--schedule=")).map(str::to_owned);
        line.ok_or_else(|| anyhow::anyhow!("{status}"))
    })?;
    ensure!(cluster.lab.exec("n1", "sh")?.args(["-c", &advice]).status()?.success());
    ensure!(!labels_on(&first, "keep:3")?.contains("suspended"));
    cluster.down()
}

#[test]
fn the_restore_of_a_lost_volume_recovers_it() -> Result<()> {
    let cluster = Cluster::up("backup-lost", 3, 1)?;
    let skep = |line: &str| cluster.skep("n1", &line.split(' ').collect::<Vec<_>>());
    let temp = tempfile::tempdir()?;
    let path = |name: &str| temp.path().join(name).display().to_string();
    let (target, env) = (path("repository"), path("backup.env"));
    fs::write(&env, "RESTIC_PASSWORD=password\n")?;
    skep("service create --name db --constraint node.role==worker --mount source=data,target=/data whoami")?;
    let first = cluster.wait_for_tasks("n1", "db", 1)?.into_values().next().unwrap_or_default();
    let second = if first == "n2" { "n3" } else { "n2" };
    fs::write(content(&cluster, &first, "data")?.join("table"), "rows")?;
    skep(&format!("backup enable data --repository {target} --env-file {env}"))?;
    eventually("the managers know of the backup", || {
        let list = skep("volume ls --all")?;
        ensure!(list.contains(" ago"), "{list}");
        Ok(())
    })?;

    cluster.lab.kill(&first)?;
    eventually("the recovery", || skep("backup restore data --force"))?;
    assert_eq!(fs::read_to_string(content(&cluster, second, "data")?.join("table"))?, "rows");
    cluster.down()
}

#[test]
fn an_abandoned_command_is_killed_before_the_command_after_it() -> Result<()> {
    let cluster = Cluster::up("backup-stop", 1, 1)?;
    cluster.load_shell("n1")?;
    let temp = tempfile::tempdir()?;
    let path = |name: &str| temp.path().join(name).display().to_string();
    let (target, env) = (path("repository"), path("backup.env"));
    fs::write(&env, "RESTIC_PASSWORD=password\n")?;
    let run = "run --detach --name db --volume data:/data busybox sleep 1000";
    cluster.skep("n1", &run.split(' ').collect::<Vec<_>>())?;
    let data = content(&cluster, "n1", "data")?;
    // A zombie has no command line.
    let after = "cat /proc/[0-9]*/cmdline > /data/list; mv /data/list /data/processes";
    let backup = ["backup", "create", "data", "-r", &target, "--env-file", &env, "--after", after];
    let command = "sleep 4321 & touch /data/started; while :; do echo chatty; sleep 1; done";

    for flag in ["--before", "--dump"] {
        let mut client = cluster.lab.exec("n1", "skep")?.args(backup).args([flag, command]).process_group(0).spawn()?;
        eventually("the start of the command", || Ok(fs::remove_file(data.join("started"))?))?;
        let interrupt = format!("kill -s KILL -- -{}", client.id());
        ensure!(Command::new("sh").args(["-c", &interrupt]).status()?.success(), "the client was not interrupted");
        client.wait()?;
        let processes = eventually("the command after the backup", || Ok(fs::read_to_string(data.join("processes"))?))?;
        ensure!(processes.contains("1000") && !processes.contains("4321"), "{flag}: {processes:?}");
        eventually("the next backup", || cluster.skep("n1", &backup))?;
        fs::remove_file(data.join("processes"))?;
    }
    cluster.down()
}

#[test]
fn a_killed_daemon_and_a_pipe_leave_nothing_behind() -> Result<()> {
    let cluster = Cluster::up("backup-killed", 1, 1)?;
    cluster.load_shell("n1")?;
    let temp = tempfile::tempdir()?;
    let path = |name: &str| temp.path().join(name).display().to_string();
    let (target, env) = (path("repository"), path("backup.env"));
    fs::write(&env, "RESTIC_PASSWORD=password\n")?;
    let run = "run --detach --name db --restart always --volume data:/data busybox sleep 1000";
    cluster.skep("n1", &run.split(' ').collect::<Vec<_>>())?;
    let data = content(&cluster, "n1", "data")?;
    let backup = ["backup", "create", "data", "-r", &target, "--env-file", &env];

    // The second time, the whole node stops, and the command has to wait for its container.
    for is_reboot in [false, true] {
        let commands = ["--before", "touch /data/frozen; sleep 1000", "--after", "rm /data/frozen"];
        let mut client = cluster.lab.exec("n1", "skep")?.args(backup).args(commands).stderr(Stdio::null()).spawn()?;
        eventually("the command before the backup", || Ok(fs::metadata(data.join("frozen"))?))?;
        if is_reboot {
            cluster.lab.kill("n1")?;
        }
        cluster.lab.restart("n1")?;
        client.wait()?;
        eventually("the command after the backup", || {
            ensure!(!data.join("frozen").exists(), "it has not run");
            Ok(())
        })?;
        eventually("the next backup", || cluster.skep("n1", &backup))?;
    }

    let pipe = format!("{target}/locks/{}", "0".repeat(64));
    ensure!(Command::new("mkfifo").arg(&pipe).status()?.success(), "no pipe was created");
    cluster.skep("n1", &[&backup[..], &["--keep", "1"]].concat())?;
    let error = cluster.skep("n1", &["backup", "create", "data", "-r", &target, "--env-file", &pipe]).unwrap_err();
    ensure!(format!("{error:#}").contains("not a regular file"), "{error:#}");
    cluster.down()
}
