//! PostgreSQL from Debian's packages as an image, and as a service with a client that counts its acknowledged rows.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use skep_lab::Lab;

use crate::{client, eventually, shell_archive};

const START: &str = "#!/bin/sh
set -e
if [ ! -s /data/PG_VERSION ]; then
    initdb -D /data -A trust >/dev/null
    echo 'host all all all trust' >> /data/pg_hba.conf
fi
exec postgres -D /data -k /tmp -h '*'
";

/// Inserts one row after the other, and prints the number and the time of each that the database has acknowledged.
const WRITE: &str = "#!/bin/sh
until psql -qc 'create table if not exists written (n int)' 2>/dev/null; do sleep 0.1; done
n=0
while sleep 0.05; do
    n=$((n + 1))
    psql -qtAc \"insert into written values ($n) returning n || ' ' || extract(epoch from now())\" 2>/dev/null || true
done
";

/// The unpacked packages.
#[derive(Debug)]
pub struct PostgresPackages {
    root: PathBuf,
    /// The path of PostgreSQL's programs in the image.
    programs: PathBuf,
}

impl PostgresPackages {
    /// `None`: they are not installed.
    pub fn find() -> Result<Option<Self>> {
        let Some(client) = client("postgresql") else { return Ok(None) };
        let root = client.join("root");
        let version = fs::read_dir(root.join("usr/lib/postgresql"))?.next().context("no version")??.file_name();
        Ok(Some(Self { root, programs: Path::new("/usr/lib/postgresql").join(version).join("bin") }))
    }

    /// Builds the image `postgres` on n1.
    pub fn build(&self, lab: &Lab) -> Result<()> {
        let context = tempfile::tempdir()?;
        let copied = Command::new("cp").arg("-a").args([&self.root, &context.path().join("root")]).status()?;
        ensure!(copied.success(), "the packages can't be copied");
        fs::write(context.path().join("start"), START)?;
        fs::write(context.path().join("write"), WRITE)?;
        let programs = self.programs.display();
        let dockerfile = format!(
            "FROM busybox\n\
             COPY root /\n\
             ENV PATH={programs}:/bin\n\
             RUN echo 'postgres:x:70:70::/data:/bin/sh' > /etc/passwd && mkdir -m 1777 /tmp && \\\n\
               mkdir -m 700 /data && chown 70:70 /data\n\
             COPY --chmod=755 start write /bin/\n\
             VOLUME /data\n\
             USER postgres\n\
             HEALTHCHECK --interval=200ms --start-period=30s CMD pg_isready -q -h /tmp\n\
             STOPSIGNAL SIGINT\n\
             CMD [\"start\"]\n"
        );
        fs::write(context.path().join("Dockerfile"), dockerfile)?;
        lab.skep_ok("n1", &["image", "import", &shell_archive()?.path().to_string_lossy(), "busybox"])?;
        lab.skep_ok("n1", &["build", "--quiet", "--tag", "postgres", &context.path().to_string_lossy()]).map(drop)
    }
}

/// The service `db` with the volume `db` on the network `net`, and the container `writer` on n1, which writes to it.
#[derive(Debug)]
pub struct Database<'a>(&'a Lab);

impl<'a> Database<'a> {
    /// Starts both. The volume is on `node`, and no constraint keeps the service there.
    pub fn start(lab: &'a Lab, node: &str) -> Result<Self> {
        let skep = |line: &str| lab.skep_ok("n1", &line.split_whitespace().collect::<Vec<_>>());
        skep("network create --driver overlay --attachable net")?;
        skep(&format!(
            "service create --detach --name db --network net --constraint node.hostname=={node} --restart-delay 100ms \
             --mount type=volume,source=db,target=/data postgres"
        ))?;
        skep(
            "run --detach --name writer --network net --no-healthcheck --env PGHOST=db --env PGCONNECT_TIMEOUT=2 \
              postgres write",
        )?;
        let database = Self(lab);
        database.await_writes()?;
        skep(&format!("service update --detach --constraint-rm node.hostname=={node} db"))?;
        Ok(database)
    }

    /// The number of each acknowledged row, with its time in Unix seconds.
    pub fn acknowledged(&self) -> Result<Vec<(u64, f64)>> {
        let log = self.0.skep_ok("n1", &["logs", "writer"])?;
        let row = |line: &str| {
            line.split_once(' ').and_then(|(number, time)| Some((number.parse().ok()?, time.parse().ok()?)))
        };
        Ok(log.lines().filter_map(row).collect())
    }

    /// Waits until the database has acknowledged further rows.
    pub fn await_writes(&self) -> Result<()> {
        let before = self.acknowledged()?.len();
        eventually("further rows", || {
            ensure!(self.acknowledged()?.len() > before + 1, "{}", self.0.skep_ok("n1", &["service", "ps", "db"])?);
            Ok(())
        })
    }

    /// Waits until the database works, and checks that it has all acknowledged rows.
    pub fn verify(&self) -> Result<()> {
        let lost = self.lost()?;
        ensure!(lost.is_empty(), "these acknowledged rows are lost: {lost:?}");
        Ok(())
    }

    /// Waits until the database works. Returns the acknowledged rows that it lacks.
    pub fn lost(&self) -> Result<Vec<(u64, f64)>> {
        self.await_writes()?;
        let acknowledged = self.acknowledged()?;
        let query = ["exec", "writer", "psql", "-qtAc", "select n from written"];
        let stored = eventually("the rows", || self.0.skep_ok("n1", &query))?;
        let stored: BTreeSet<u64> = stored.lines().filter_map(|line| line.parse().ok()).collect();
        Ok(acknowledged.into_iter().filter(|(number, _)| !stored.contains(number)).collect())
    }
}
