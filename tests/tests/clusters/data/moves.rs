//! A volume moves between two workers under writes, while daemons and machines are killed. `make bench` moves a real
//! database.

use anyhow::{Result, ensure};
use skep_lab::Stage;
use skep_tests::{Cluster, api, eventually};

/// Runs a command on a manager that is never killed.
fn skep(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.skep("n2", &line.split_whitespace().collect::<Vec<_>>())
}

fn refused(cluster: &Cluster, line: &str, reason: &str) -> Result<()> {
    let result = skep(cluster, line).map_err(|error| format!("{error:#}"));
    ensure!(result.as_ref().is_err_and(|error| error.contains(reason)), "{line}: {result:?}");
    Ok(())
}

fn await_stage(cluster: &Cluster, stage: &str) -> Result<()> {
    eventually(&format!("the stage {stage}"), || {
        let status = api(&cluster.lab.socket("n2"), "/swarm/moves/db")?;
        ensure!(status["Stage"] == stage, "{status}");
        Ok(())
    })
}

/// The rows in the volume `db` of a node.
fn rows(cluster: &Cluster, node: &str) -> Result<String> {
    Ok(std::fs::read_to_string(cluster.lab.data_dir(node).join("engine/volumes/db/_data/rows"))?)
}

/// Checks that the service runs on a node, and appends to these rows there.
fn assert_on(cluster: &Cluster, node: &str, written: &str) -> Result<()> {
    eventually(&format!("further rows on {node}"), || {
        let states = skep(cluster, "node ls --format {{.Status}}")?;
        ensure!(states.lines().all(|state| state.trim() == "Ready"), "{states}");
        ensure!(rows(cluster, node)?.len() > written.len(), "{}", skep(cluster, "service ps --no-trunc db")?);
        Ok(())
    })?;
    let tasks = cluster.wait_for_tasks("n2", "db", 1)?;
    ensure!(tasks.values().all(|found| found == node), "{tasks:?}");
    ensure!(rows(cluster, node)?.starts_with(written), "rows are lost on {node}");
    Ok(())
}

#[test]
fn a_volume_moves_without_losing_a_row_whatever_is_killed() -> Result<()> {
    let cluster = Cluster::staged("move", 5, 3, Stage::Swarm)?;
    let lab = &cluster.lab;
    for node in ["n2", "n4"] {
        cluster.load_shell(node)?;
    }
    // The service ignores its stop signal, and writes until the test lets it end. It ties a second volume to the first.
    let create = "service create --detach --name db --constraint node.hostname==n4 --stop-grace-period 1m --restart-delay 100ms \
                  --mount type=volume,source=db,target=/db --mount type=volume,source=notes,target=/notes busybox sh -c";
    let program = "until rm /db/end 2>/dev/null; do echo $((n += 1)) >> /db/rows; sleep 0.1; done";
    cluster.skep("n2", &create.split_whitespace().chain([program]).collect::<Vec<_>>())?;
    let end_task = || std::fs::write(lab.data_dir("n4").join("engine/volumes/db/_data/end"), "");
    assert_on(&cluster, "n4", "")?;
    refused(&cluster, "volume move db n5", "scheduling constraints not satisfied")?;
    skep(&cluster, "service update --detach --constraint-rm node.hostname==n4 db")?;

    // The managers can't stop a container of a user.
    cluster
        .skep("n4", &["run", "--detach", "--name", "reader", "--volume", "notes:/notes", "busybox", "sleep", "1000"])?;
    cluster.skep("n4", &["exec", "reader", "sh", "-c", "echo moved > /notes/file"])?;
    refused(&cluster, "volume move db n5", "volume notes is in use by container reader")?;
    cluster.skep("n4", &["kill", "reader"])?;

    skep(&cluster, "volume move --detach db n5")?;
    await_stage(&cluster, "stopping")?;
    ensure!(skep(&cluster, "volume move --cancel db")?.contains("the data stays on node n4"));
    end_task()?;
    assert_on(&cluster, "n4", &rows(&cluster, "n4")?)?;

    // A paused target keeps the move in its last copy.
    for killed in ["n5", "n4"] {
        skep(&cluster, "volume move --detach db n5")?;
        await_stage(&cluster, "stopping")?;
        lab.pause_daemon("n5", true)?;
        end_task()?;
        await_stage(&cluster, "last-copy")?;
        let written = rows(&cluster, "n4")?;
        lab.kill(killed)?;
        if killed != "n5" {
            lab.pause_daemon("n5", false)?;
        }
        lab.restart(killed)?;
        await_stage(&cluster, "failed")?;
        assert_on(&cluster, "n4", &written)?;
    }

    // The drain is completed without the leader that has accepted it, and although the target's daemon restarts.
    refused(&cluster, "node drain --wait n4", "db.1 can leave only with volumes db, notes")?;
    for node in ["n1", "n2", "n3"] {
        skep(&cluster, &format!("node update --availability pause {node}"))?;
    }
    let leader = cluster.leader("n2")?;
    ensure!(leader != "n2", "the node of the client leads");
    lab.pause_daemon("n5", true)?;
    let drained = std::thread::scope(|scope| {
        let drain = scope.spawn(|| lab.skep_ok("n2", &["node", "drain", "--move-volumes", "n4"]));
        await_stage(&cluster, "copying")?;
        refused(&cluster, "node drain n5", "is being moved to node n5")?;
        lab.restart("n5")?;
        await_stage(&cluster, "stopping")?;
        lab.restart(&leader)?;
        end_task()?;
        drain.join().expect("the thread does not panic")
    })?;
    ensure!(drained.contains("volumes db, notes: on node n5") && drained.contains("n4: no tasks left"), "{drained}");
    let retained = lab.data_dir("n4").join("engine/volumes/.kept/db/_data/rows");
    assert_on(
        &cluster,
        "n5",
        &eventually("the copy that the source keeps", || Ok(std::fs::read_to_string(&retained)?))?,
    )?;
    assert_eq!(skep(&cluster, "exec db.1 cat /notes/file")?, "moved\n");

    // Neither an old nor a new container of the source gets the outdated copy, or an empty volume.
    for command in [&["start", "reader"][..], &["run", "--volume", "db:/db", "busybox", "true"]] {
        eventually("the retirement of the source's copy", || {
            let result = cluster.skep("n4", command).map_err(|error| format!("{error:#}"));
            assert!(result.is_err(), "{command:?}");
            ensure!(result.as_ref().is_err_and(|error| error.contains("was moved to another node")), "{result:?}");
            Ok(())
        })?;
    }
    refused(&cluster, "volume move db n4", "1 node not available for new tasks")?;

    // Of two volumes with one name the user chooses one, and can return to the copy from before a move.
    for node in ["n4", "n5"] {
        cluster.skep(node, &["volume", "create", "spare"])?;
    }
    refused(&cluster, "volume move spare n1", "exists on several nodes")?;
    let created = |node| cluster.skep(node, &["volume", "inspect", "--format", "{{.CreatedAt}}", "spare"]);
    let created_first = created("n5")?;
    for line in ["--adopt spare n5", "spare n3"] {
        skep(&cluster, &format!("volume move {line}"))?;
    }
    assert_eq!(created("n3")?, created_first, "its backups would belong to another volume");
    eventually("the retained copy in the list", || {
        let listed = skep(&cluster, "volume ls --all")?;
        ensure!(listed.lines().any(|line| line.contains("n5/spare") && line.contains("retained")), "{listed}");
        Ok(())
    })?;
    refused(&cluster, "volume move --adopt spare n5", "only an outdated copy")?;
    // A task's new volume does not hide that copy.
    let reader = "--constraint node.hostname==n5 --mount source=spare,target=/spare,readonly busybox true";
    skep(&cluster, &format!("service create --name reader --mode global-job {reader}"))?;
    skep(&cluster, "service rm reader")?;
    eventually("both copies", || refused(&cluster, "volume move --adopt spare n5", "has two copies of volume"))?;
    assert_eq!(skep(&cluster, "volume ls --all")?.matches("n5/spare").count(), 2);
    eventually("the removal of the new volume", || skep(&cluster, "volume rm n5/spare"))?;
    skep(&cluster, "volume move --adopt --force spare n5")?;
    refused(&cluster, "volume move --adopt --force spare n1", "it has no volume spare")?;

    // A manager removes the copy that it keeps only if the user names its node.
    skep(&cluster, "volume move spare n2")?;
    skep(&cluster, "volume move spare n5")?;
    let retained = lab.data_dir("n2").join("engine/volumes/.kept/spare");
    eventually("the retained copy", || Ok(std::fs::metadata(&retained)?))?;
    refused(&cluster, "volume create spare", "was moved to another node")?;
    refused(&cluster, "volume rm spare", "volume spare is on node n5")?;
    skep(&cluster, "volume rm n2/spare")?;
    refused(&cluster, "volume rm n2/spare", "no such volume")?;
    assert!(!retained.exists() && created("n5")? == created_first);
    cluster.down()
}
