//! PostgreSQL from Debian's packages, with its data in a volume.

use anyhow::{Result, ensure};
use skep_tests::postgres::PostgresPackages;
use skep_tests::{Cluster, eventually};

fn sql(cluster: &Cluster, container: &str, statement: &str) -> Result<String> {
    let psql = ["exec", container, "psql", "-h", "/tmp", "-d", "postgres", "-qtAc", statement];
    Ok(cluster.skep("n1", &psql)?.trim().to_owned())
}

fn healthy(cluster: &Cluster, container: &str) -> Result<()> {
    eventually(&format!("{container} to be healthy"), || {
        let status = cluster.skep("n1", &["inspect", "--format", "{{.State.Health.Status}}", container])?;
        ensure!(status.trim() == "healthy", "{status}{}", cluster.skep("n1", &["logs", container])?);
        Ok(())
    })
}

/// Waits for the service's only container that is not `before`.
fn task(cluster: &Cluster, before: &str) -> Result<String> {
    eventually("the service's new task", || {
        cluster.wait_for_tasks("n1", "db", 1)?;
        let list = ["ps", "--no-trunc", "--quiet", "--filter", "label=com.docker.swarm.service.name=db"];
        let container = cluster.skep("n1", &list)?.trim().to_owned();
        ensure!(!container.is_empty() && container != before && !container.contains('\n'), "{container}");
        Ok(container)
    })
}

#[test]
fn postgresql_keeps_its_data_in_a_volume() -> Result<()> {
    let Some(packages) = PostgresPackages::find()? else { return Ok(()) };
    let cluster = Cluster::up("postgres", 2, 1)?;
    packages.build(&cluster.lab)?;

    // Two containers use the volume one after the other.
    let run = ["run", "--detach", "--name", "one", "--volume", "one:/data", "postgres"];
    cluster.skep("n1", &run)?;
    healthy(&cluster, "one")?;
    sql(&cluster, "one", "create table t (x text); insert into t values ('kept')")?;
    cluster.skep("n1", &["rm", "--force", "one"])?;
    cluster.skep("n1", &run)?;
    healthy(&cluster, "one")?;
    assert_eq!(sql(&cluster, "one", "select x from t")?, "kept");
    cluster.skep("n1", &["rm", "--force", "one"])?;

    // After an update and after a restart of the volume's node, the service's new task runs on that node.
    let mount = "type=volume,source=db,target=/data";
    let create =
        ["service", "create", "--name", "db", "--constraint", "node.hostname==n1", "--mount", mount, "postgres"];
    cluster.skep("n1", &create)?;
    let first = task(&cluster, "")?;
    sql(&cluster, &first, "create table t (x text); insert into t values ('in a service')")?;
    cluster.skep("n1", &["service", "update", "--constraint-rm", "node.hostname==n1", "--env-add", "A=1", "db"])?;
    let second = task(&cluster, &first)?;
    assert_eq!(sql(&cluster, &second, "select x from t")?, "in a service");
    cluster.lab.kill("n1")?;
    cluster.lab.restart("n1")?;
    let third = task(&cluster, &second)?;
    assert_eq!(sql(&cluster, &third, "select x from t")?, "in a service");
    let refused = cluster.skep("n1", &["volume", "rm", "db"]).expect_err("a volume in use was removed");
    assert!(format!("{refused:#}").contains("volume is in use"), "{refused:#}");
    cluster.skep("n1", &["service", "rm", "db"])?;
    eventually("the volume to be free", || cluster.skep("n1", &["volume", "rm", "db"]))?;
    cluster.down()
}
