//! PostgreSQL from Debian's packages, with its data in a volume.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use skep_tests::{Cluster, client, eventually};

/// The directory with the unpacked packages, and the path of PostgreSQL's programs in the image.
fn packages() -> Result<Option<(PathBuf, PathBuf)>> {
    let Some(client) = client("postgresql") else { return Ok(None) };
    let root = client.join("root");
    let version = fs::read_dir(root.join("usr/lib/postgresql"))?.next().context("no version")??.file_name();
    Ok(Some((root, Path::new("/usr/lib/postgresql").join(version).join("bin"))))
}

const START: &str = "#!/bin/sh
set -e
[ -s /data/PG_VERSION ] || initdb -D /data -A trust >/dev/null
exec postgres -D /data -k /tmp
";

/// Builds the image from a Dockerfile.
fn build(cluster: &Cluster, root: &Path, programs: &Path) -> Result<()> {
    let context = tempfile::tempdir()?;
    let copied = Command::new("cp").args(["-al"]).args([root, &context.path().join("root")]).status()?;
    ensure!(copied.success(), "the packages can't be copied");
    fs::write(context.path().join("start"), START)?;
    let programs = programs.display();
    let dockerfile = format!(
        "FROM busybox\n\
         COPY root /\n\
         ENV PATH={programs}:/bin\n\
         RUN echo 'postgres:x:70:70::/data:/bin/sh' > /etc/passwd && mkdir -m 1777 /tmp && \\\n\
           mkdir -m 700 /data && chown 70:70 /data\n\
         COPY --chmod=755 start /bin/start\n\
         VOLUME /data\n\
         USER postgres\n\
         HEALTHCHECK --interval=200ms --start-period=30s CMD pg_isready -q -h /tmp\n\
         STOPSIGNAL SIGINT\n\
         CMD [\"start\"]\n"
    );
    fs::write(context.path().join("Dockerfile"), dockerfile)?;
    cluster.load_shell("n1")?;
    cluster.skep("n1", &["build", "--quiet", "--tag", "postgres", &context.path().to_string_lossy()]).map(drop)
}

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
    let Some((root, programs)) = packages()? else { return Ok(()) };
    let cluster = Cluster::up("postgres", 2, 1)?;
    build(&cluster, &root, &programs)?;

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
