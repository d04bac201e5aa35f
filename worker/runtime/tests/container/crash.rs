//! Containers survive the death of the daemon, but not of their shim.

use std::fs::{self, File, FileTimes};
use std::io::BufRead;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use skep_net_testkit::until;
use skep_runtime::{Config, Namespace, Runtime, State};

use crate::fixture::{BINARY, Fixture, TIMEOUT, alive, cgroups, init_pid, shim_pid, zygotes};

fn kill(pid: i32) {
    // SAFETY: a signal to a process (or group) that this test started.
    unsafe { libc::kill(pid, libc::SIGKILL) };
}

#[tokio::test]
async fn containers_survive_a_killed_daemon() -> Result<()> {
    let fixture = Fixture::new()?;
    let script = "trap 'echo bye; exit 6' TERM; i=0; while :; do echo $i; i=$((i+1)); sleep 0.05; done";
    let spec = serde_json::to_string(&fixture.shell("survivor", script))?;
    let mut daemon = Command::new(BINARY)
        .args([
            "daemon".as_ref(),
            fixture.config.run_dir.as_os_str(),
            fixture.config.state_dir.as_os_str(),
            fixture.config.cgroup_parent.as_ref(),
            spec.as_ref(),
        ])
        .stdout(Stdio::piped())
        .process_group(0)
        .spawn()?;
    let mut line = String::new();
    std::io::BufReader::new(daemon.stdout.take().context("stdout")?).read_line(&mut line)?;
    assert_eq!(line, "ready\n");
    // Kills the daemon's whole process group, as a terminal or a service manager would.
    kill(-daemon.id().cast_signed());
    daemon.wait()?;
    // The zygote of the fixture's own runtime remains.
    until("its zygote is gone", || zygotes(&fixture.config.cgroup_parent).len() == 1).await;
    let runtime = Runtime::new(Config { ..fixture.config.clone() })?;
    assert_eq!(runtime.list().await?, ["survivor"]);
    let State::Running { pid, started_at } = runtime.state("survivor").await? else { panic!("it should run") };
    assert!(alive(pid));
    assert!(started_at.is_some() && !runtime.asked_to_stop("survivor"));
    let so_far = fixture.lines("survivor").await?.len();
    fixture.printed("survivor", &(so_far + 5).to_string()).await?;
    let waiting = tokio::spawn({
        let runtime = runtime.clone();
        async move { runtime.wait("survivor").await }
    });
    assert_eq!(runtime.stop("survivor", TIMEOUT).await?.code, 6);
    assert_eq!(tokio::time::timeout(TIMEOUT, waiting).await???.code, 6);
    // A third daemon, started after the container has ended.
    let third = Runtime::new(fixture.config.clone())?;
    let exit = third.wait("survivor").await?;
    assert_eq!((exit.code, exit.started_at), (6, started_at));
    assert!(third.asked_to_stop("survivor"));
    assert_eq!(fixture.lines("survivor").await?.last().context("a line")?, "bye");
    Ok(())
}

#[tokio::test]
async fn killing_a_shim_ends_its_container() -> Result<()> {
    let fixture = Fixture::new()?;
    for started in [true, false] {
        let id = if started { "running" } else { "created" };
        fixture.runtime.create(&fixture.shell(id, "sleep 1000 & sleep 1000")).await?;
        if started {
            fixture.runtime.start(id).await?;
        }
        let (shim, init) = (shim_pid(&fixture.config, id)?, init_pid(&fixture.config, id)?);
        let waiting = tokio::spawn({
            let runtime = fixture.runtime.clone();
            async move { runtime.wait(id).await }
        });
        kill(shim);
        // The kernel does this; no daemon is involved.
        until("process 1 has exited", || !alive(init)).await;
        let exit = tokio::time::timeout(TIMEOUT, waiting).await???;
        assert!(exit.code == 255 && exit.error.as_ref().is_some_and(|error| error.contains("shim")), "{exit:?}");
        assert_eq!(fixture.runtime.state(id).await?, State::Exited(exit));
        fixture.runtime.remove(id).await?;
        assert_eq!(fixture.traces(), Vec::<String>::new());
    }
    Ok(())
}

/// The zygote may be killed at any time, and exits when the runtime is dropped.
#[tokio::test]
async fn a_killed_zygote_is_replaced() -> Result<()> {
    let fixture = Fixture::new()?;
    let parent = format!("{}-own", fixture.config.cgroup_parent);
    let runtime = Runtime::new(Config { cgroup_parent: parent.clone(), ..fixture.config.clone() })?;
    let groups = || cgroups(&parent);
    let zygotes = || zygotes(&parent);
    for id in ["first", "second"] {
        runtime.create(&fixture.spec(id, &["sleep", "1000"])).await?;
        runtime.start(id).await?;
        let [zygote] = zygotes()[..] else { panic!("one zygote: {:?}", zygotes()) };
        let shim = shim_pid(&fixture.config, id)?;
        let shown = std::fs::read_to_string(format!("/proc/{shim}/cmdline"))?;
        assert_eq!(shown.trim_end_matches('\0'), format!("skep\0shim\0{}", fixture.config.run_dir.join(id).display()));
        kill(zygote);
        until("the zygote is gone", || zygotes().is_empty()).await;
        assert!(alive(shim), "the shim must survive");
        assert!(matches!(runtime.state(id).await?, State::Running { .. }));
    }
    runtime.create(&fixture.spec("third", &["true"])).await?;
    assert!(!groups().is_empty());
    for id in ["first", "second", "third"] {
        runtime.remove(id).await?;
    }
    drop(runtime);
    until("the zygote and its cgroups are removed", || zygotes().is_empty() && groups().is_empty()).await;
    assert_eq!(fixture.traces(), Vec::<String>::new());
    Ok(())
}

#[tokio::test]
async fn a_zygote_that_hangs_is_replaced() -> Result<()> {
    let fixture = Fixture::with_answer_timeout(Duration::from_secs(5))?;
    fixture.runtime.create(&fixture.spec("before", &["sleep", "1000"])).await?;
    let [zygote] = zygotes(&fixture.config.cgroup_parent)[..] else { panic!("one zygote") };
    // SAFETY: a signal to a process that this test started.
    unsafe { libc::kill(zygote, libc::SIGSTOP) };
    let (first, second) = (fixture.spec("first", &["sleep", "1000"]), fixture.spec("second", &["sleep", "1000"]));
    let both = async { tokio::join!(fixture.runtime.create(&first), fixture.runtime.create(&second)) };
    let made = tokio::time::timeout(TIMEOUT, both).await?;
    assert!(made.0.is_ok() != made.1.is_ok(), "one creation must fail, and the other must use a new zygote: {made:?}");
    assert!(!alive(zygote) && zygotes(&fixture.config.cgroup_parent).len() == 1);
    assert_eq!(fixture.runtime.list().await?.len(), 2);
    Ok(())
}

#[tokio::test]
async fn a_stopped_shim_does_not_block_the_client() -> Result<()> {
    let fixture = Fixture::with_answer_timeout(Duration::from_secs(5))?;
    fixture.start(&fixture.spec("hung", &["sleep", "1000"])).await?;
    let shim = shim_pid(&fixture.config, "hung")?;
    // SAFETY: a signal to the shim that this test started.
    unsafe { libc::kill(shim, libc::SIGSTOP) };
    assert!(matches!(fixture.runtime.state("hung").await?, State::Running { started_at: Some(_), .. }));
    // The shims of earlier versions do not write this file.
    fs::remove_file(fixture.config.run_dir.join("hung/running.json"))?;
    let answer = tokio::time::timeout(Duration::from_secs(30), fixture.runtime.state("hung")).await?;
    assert!(matches!(answer, Err(skep_runtime::Error::Unresponsive(_))), "{answer:?}");
    fixture.runtime.remove("hung").await?;
    until("the shim has exited", || !alive(shim)).await;
    assert_eq!(fixture.traces(), Vec::<String>::new());
    Ok(())
}

#[tokio::test]
async fn a_container_gets_its_signals_while_its_shim_is_blocked() -> Result<()> {
    let fixture = Fixture::new()?;
    fixture.start(&fixture.spec("hung", &["sleep", "1000"])).await?;
    let (shim, init) = (shim_pid(&fixture.config, "hung")?, init_pid(&fixture.config, "hung")?);
    // SAFETY: a signal to the shim that this test started.
    let signal_shim = |signal| unsafe { libc::kill(shim, signal) };
    signal_shim(libc::SIGSTOP);
    // The lock of a pipe is released with the end of the container, too.
    let unblock = async {
        until("process 1 is gone", || !alive(init)).await;
        signal_shim(libc::SIGCONT);
    };
    let (exit, ()) = tokio::join!(fixture.runtime.stop("hung", Duration::ZERO), unblock);
    assert_eq!(exit?.signal, Some(libc::SIGKILL));
    Ok(())
}

#[tokio::test]
async fn a_process_that_blocks_the_shim_ends_with_process_1() -> Result<()> {
    let fixture = Fixture::new()?;
    let mut spec = fixture.shell("hung", "sleep 1000 & echo $!; echo set; wait");
    spec.namespaces.pid = Namespace::Host;
    fixture.start(&spec).await?;
    fixture.printed("hung", "set").await?;
    let holder: i32 = fixture.lines("hung").await?.first().context("no output")?.parse()?;
    let shim = shim_pid(&fixture.config, "hung")?;
    // SAFETY: a signal to the shim that this test started.
    let signal_shim = |signal| unsafe { libc::kill(shim, signal) };
    signal_shim(libc::SIGSTOP);
    kill(init_pid(&fixture.config, "hung")?);
    let unblock = async {
        until("the other process is gone", || !alive(holder)).await;
        signal_shim(libc::SIGCONT);
    };
    let (exit, ()) = tokio::join!(fixture.runtime.wait("hung"), unblock);
    assert_eq!(exit?.signal, Some(libc::SIGKILL));
    Ok(())
}

#[tokio::test]
async fn containers_have_exited_after_a_host_restart() -> Result<()> {
    let fixture = Fixture::new()?;
    fixture.start(&fixture.spec("old", &["sleep", "1000"])).await?;
    // After a restart of the host, the processes and the run directory are gone, but the state directory remains.
    kill(shim_pid(&fixture.config, "old")?);
    let init = init_pid(&fixture.config, "old")?;
    until("process 1 is gone", || !alive(init)).await;
    std::fs::remove_dir_all(fixture.config.run_dir.join("old"))?;
    let runtime = Runtime::new(fixture.config.clone())?;
    assert_eq!(runtime.list().await?, ["old"]);
    assert!(matches!(runtime.state("old").await?, State::Exited(exit) if exit.error.is_some()));
    runtime.remove("old").await?;
    assert_eq!(fixture.traces(), Vec::<String>::new());
    Ok(())
}

/// A daemon that is killed while it creates or removes a container can leave only the run directory.
#[tokio::test]
async fn a_container_without_a_state_directory_does_not_exist() -> Result<()> {
    let fixture = Fixture::new()?;
    fs::create_dir(fixture.config.run_dir.join("half"))?;
    assert_eq!(fixture.runtime.state("half").await?, State::Missing);
    fixture.runtime.create(&fixture.spec("half", &["/bin/true"])).await?;
    fixture.runtime.remove("half").await?;
    assert_eq!(fixture.traces(), Vec::<String>::new());
    Ok(())
}

/// On a busy host, a shim may create its cgroup after the client has given it up.
#[tokio::test]
async fn orphaned_cgroups_are_removed() -> Result<()> {
    let fixture = Fixture::new()?;
    fixture.runtime.create(&fixture.spec("made", &["/bin/true"])).await?;
    let mut parents = cgroups(&fixture.group("made"));
    parents.retain(|parent| parent.join("made").is_dir());
    assert!(!parents.is_empty(), "the container has no group");
    let mut sleeper = Command::new("sleep").arg("60").spawn()?;
    for parent in &parents {
        for name in ["lost", "young", "lived-in"] {
            fs::create_dir(parent.join(name))?;
        }
        // Some hierarchies don't allow this.
        let _ = fs::write(parent.join("lived-in/cgroup.procs"), sleeper.id().to_string());
        for name in ["lost", "lived-in", "made"] {
            let long_ago = FileTimes::new().set_modified(SystemTime::now() - Duration::from_secs(300));
            File::open(parent.join(name))?.set_times(long_ago)?;
        }
    }
    let lived_in = |parent: &&PathBuf| {
        fs::read_to_string(parent.join("lived-in/cgroup.procs")).is_ok_and(|processes| !processes.is_empty())
    };
    let homes: Vec<&PathBuf> = parents.iter().filter(lived_in).collect();
    assert!(!homes.is_empty(), "the process is in no group");
    let _again = Runtime::new(fixture.config.clone())?;
    until("the orphaned cgroup is removed", || parents.iter().all(|parent| !parent.join("lost").exists())).await;
    assert!(homes.iter().all(|parent| parent.join("lived-in").exists()), "a cgroup with a process was removed");
    assert!(parents.iter().all(|parent| parent.join("young").exists() && parent.join("made").exists()));
    sleeper.kill()?;
    sleeper.wait()?;
    for parent in &parents {
        fs::remove_dir(parent.join("young"))?;
        let left = parent.join("lived-in");
        until("the process is counted no more", || !left.exists() || fs::remove_dir(&left).is_ok()).await;
    }
    fixture.runtime.remove("made").await?;
    Ok(())
}
