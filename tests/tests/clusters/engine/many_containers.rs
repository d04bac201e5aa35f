//! Many containers on one node whose daemon is killed, whose disk is full, and which has no process ids left. No
//! container may be lost, errors must name the missing resource, and no resource may leak.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use skep_tests::{Cluster, eventually, shell_archive};

const CONTAINERS: usize = 60;
/// The size of the node's disk, in bytes.
const DISK: u64 = 256 << 20;

fn running(cluster: &Cluster) -> Result<usize> {
    Ok(cluster.skep("n1", &["ps", "--quiet"])?.lines().count())
}

/// The error when a container can't be started.
fn start_error(cluster: &Cluster, name: &str) -> Result<String> {
    match cluster.skep("n1", &["run", "--name", name, "busybox", "true"]) {
        Ok(_) => bail!("it was started"),
        Err(error) => Ok(error.to_string()),
    }
}

/// The file with the process limit of all the node's containers.
fn process_limit(cluster: &Cluster) -> Option<PathBuf> {
    let group = format!("skep-lab-{}/n1/pids.max", cluster.name());
    ["pids", ""].iter().map(|kind| Path::new("/sys/fs/cgroup").join(kind).join(&group)).find(|file| file.exists())
}

#[test]
fn many_containers_survive_a_killed_daemon_and_exhausted_resources() -> Result<()> {
    let cluster = Cluster::with_disks("many", 1, 1, DISK)?;
    let archive = shell_archive()?;
    cluster.skep("n1", &["image", "import", &archive.path().to_string_lossy(), "busybox"])?;
    std::thread::scope(|scope| {
        let starters = (0..4).map(|first| {
            let cluster = &cluster.lab;
            scope.spawn(move || -> Result<()> {
                for number in (first..CONTAINERS).step_by(4) {
                    let name = format!("c{number}");
                    let restart = ["unless-stopped", "no", "always", "no"][number % 4];
                    let args = ["run", "--detach", "--restart", restart, "--name", &name, "busybox", "sleep", "100000"];
                    cluster.skep_ok("n1", &args)?;
                }
                Ok(())
            })
        });
        let starters: Vec<_> = starters.collect();
        starters.into_iter().try_for_each(|starter| starter.join().expect("a thread panicked"))
    })?;
    ensure!(running(&cluster)? == CONTAINERS);

    // Kill the daemon while it starts more containers.
    std::thread::scope(|scope| -> Result<()> {
        let starting = scope.spawn(|| {
            let started = (0..20).take_while(|number| {
                let name = format!("late{number}");
                cluster.lab.skep_ok("n1", &["run", "--detach", "--name", &name, "busybox", "sleep", "100000"]).is_ok()
            });
            started.count()
        });
        eventually("a late container", || {
            let late = cluster.skep("n1", &["ps", "--quiet", "--filter", "name=late"])?;
            if late.trim().is_empty() { bail!("none yet") } else { Ok(()) }
        })?;
        cluster.lab.kill_daemon("n1")?;
        let started = starting.join().expect("a thread panicked");
        cluster.lab.restart("n1")?;
        let all = running(&cluster)?;
        // The interrupted container may run or not.
        ensure!((CONTAINERS + started..=CONTAINERS + started + 1).contains(&all), "{all} of {CONTAINERS} + {started}");
        Ok(())
    })?;
    for late in cluster.skep("n1", &["ps", "--all", "--quiet", "--filter", "name=late"])?.lines() {
        cluster.skep("n1", &["rm", "--force", late])?;
    }

    // Full disk: starting a container fails with a clear error, and the other containers keep running.
    cluster.lab.fill_disk("n1")?;
    let why = start_error(&cluster, "full")?;
    ensure!(why.contains("No space left on device") || why.contains("disk"), "{why}");
    ensure!(running(&cluster)? == CONTAINERS);
    ensure!(cluster.skep("n1", &["restart", "-t", "0", "c0"]).is_err() && running(&cluster)? == CONTAINERS);
    // They can still be ended, and their restart policy does not bring them back.
    cluster.skep("n1", &["stop", "-t", "0", "c0"])?;
    cluster.skep("n1", &["kill", "c2"])?;
    cluster.skep("n1", &["rm", "--force", "c4"])?;
    cluster.lab.free_disk("n1")?;
    cluster.skep("n1", &["run", "--rm", "busybox", "true"])?;

    // The same without free process ids.
    match process_limit(&cluster) {
        None => println!("UNTESTED: a node without process ids (no pids controller here)"),
        Some(limit) => {
            let current = fs::read_to_string(limit.with_file_name("pids.current"))?;
            fs::write(&limit, current.trim())?;
            let why = start_error(&cluster, "crowded")?;
            ensure!(why.contains("Resource temporarily unavailable"), "{why}");
            fs::write(&limit, "max")?;
            cluster.skep("n1", &["run", "--rm", "busybox", "true"])?;
        }
    }
    ensure!(running(&cluster)? == CONTAINERS - 3);
    // The stop on the full disk was stored afterwards: the next daemon starts c2, whose policy is `always`, and not c0.
    cluster.lab.restart_daemon("n1")?;
    eventually("only c2", || {
        let states = cluster.skep("n1", &["inspect", "--format", "{{.State.Running}}", "c0", "c2"])?;
        ensure!(states == "false\ntrue\n", "{states}");
        Ok(())
    })?;
    let left: Vec<String> = cluster.skep("n1", &["ps", "--all", "--quiet"])?.lines().map(str::to_owned).collect();
    let force: Vec<&str> = ["rm", "--force"].into_iter().chain(left.iter().map(String::as_str)).collect();
    cluster.skep("n1", &force)?;
    ensure!(running(&cluster)? == 0);
    // Fails if resources remain in the kernel or on disk.
    cluster.down()
}
