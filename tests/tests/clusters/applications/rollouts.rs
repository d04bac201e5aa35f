//! Updates of services that have tasks without a node, and `service rebalance --all`, as the command line shows them.

use anyhow::{Result, ensure};
use skep_tests::Cluster;

#[test]
fn tasks_without_a_node_are_named_and_an_empty_node_gets_tasks() -> Result<()> {
    let cluster = Cluster::up("rollouts", 2, 1)?;
    let skep = |line: &str| cluster.skep("n1", &line.split(' ').collect::<Vec<_>>());
    let fails_with = |line: &str, parts: &[&str]| -> Result<()> {
        let errors = skep(line).err().map(|error| format!("{error:#}")).unwrap_or_default();
        ensure!(parts.iter().all(|part| errors.contains(part)), "{line}: {errors:?} lacks one of {parts:?}");
        Ok(())
    };
    let running = |service: &str| -> Result<Vec<String>> {
        let tasks = cluster.tasks("n1", service)?.into_iter();
        Ok(tasks.filter(|task| task.state.starts_with("Running")).map(|task| task.id).collect())
    };
    let create = "service create --update-monitor 100ms";
    let incomplete = ["service web is incomplete: 2/3 tasks", "  web.", "max replicas per node"];
    fails_with(&format!("{create} --name web --replicas 3 --replicas-max-per-node 1 whoami"), &incomplete)?;
    let first = running("web")?;
    fails_with("service update --env-add A=1 web", &incomplete)?;
    let second = running("web")?;
    ensure!(second.len() == 2 && second.iter().all(|task| !first.contains(task)), "{first:?} became {second:?}");
    fails_with("service scale web=4", &["2/4 tasks"])?;
    skep("service scale web=2")?;
    for mistake in ["--reserve-memory 9000G", "--constraint-add node.labels.zone==typo"] {
        fails_with(&format!("service update {mistake} web"), &["0/2 tasks", "not updated:"])?;
        ensure!(running("web")? == second, "{mistake} has stopped a task");
        skep("service rollback web")?;
    }

    skep("node update --availability pause n2")?;
    for name in ["a", "b"] {
        skep(&format!("{create} --name {name} whoami"))?;
    }
    skep("node update --availability active n2")?;
    let moved = skep("service rebalance --all")?;
    ensure!(moved.matches(" -> ").count() == 1 && moved.contains("a.1: n1 -> n2"), "{moved}");
    ensure!(cluster.wait_for_tasks("n1", "a", 1)?.into_values().eq(["n2"]), "the task has not moved");
    cluster.down()
}
