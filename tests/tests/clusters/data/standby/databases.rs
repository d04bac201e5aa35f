//! Real databases whose volumes have standby copies, and what their clients were told.
//!
//! The client runs in the container of its database, so it goes on behind a partition. It appends each acknowledged
//! row to a file that all nodes share. In a virtual machine that is a pipe, which the lab reads over its own link.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_tests::{Cluster, api, artifact, client, retry};
use tempfile::TempDir;

/// Process 1 changes its user, as in most images, and so loses its parent-death signal.
const START: &str = r#"
chown 70:70 /data /extra && chmod 700 /data
exec su db -c 'export PATH=/bin:/usr/bin:/usr/sbin:$(echo /usr/lib/postgresql/*/bin); . /functions
trap "exit 0" TERM
serve &
until sql "create table if not exists written (n int primary key, run varchar(40))" 2>/dev/null; do sleep 0.2; done
n=$(sql "select count(*) from written") && read run < /proc/sys/kernel/random/uuid || exit
while sleep $PAUSE && n=$((n + 1)) && sql "insert into written values ($n, '\''$run'\'')"; do
    read now idle < /proc/uptime
    echo "$run $n $now" >> /acknowledged/rows
    echo $n > /extra/last
done'
"#;

/// The name of a database's packages, and its shell functions. `check` ends its output with `ok`.
pub(super) type Product = (&'static str, &'static str);

pub(super) const POSTGRESQL: Product = (
    "postgresql",
    r#"serve() { [ -s /data/PG_VERSION ] || initdb -k -A trust --wal-segsize 1 /data; rm -f /data/postmaster.pid; exec postgres -D /data -k /tmp; }
    sql() { psql -h /tmp -U db -qtAF ' ' -c "$1" postgres; }
    check() { pg_amcheck -h /tmp -U db --install-missing --heapallindexed postgres && echo ok; }"#,
);
pub(super) const MARIADB: Product = (
    "mariadb",
    r#"serve() {
        server='mariadbd --no-defaults --datadir=/data --innodb-log-file-size=4M --innodb-use-native-aio=0'
        # Until their first shutdown, its files survive no crash.
        [ -d /data/app ] || { $server --bootstrap < /dev/null && mkdir /data/app; }
        exec $server --socket=/tmp/sock --skip-grant-tables
    }
    sql() { mariadb --no-defaults -S /tmp/sock -N app -e "$1"; }
    check() { sql 'check table written extended'; }"#,
);
pub(super) const SQLITE: Product = (
    "sqlite",
    r#"serve() { sql 'pragma journal_mode=wal'; }
    sql() { sqlite3 -separator ' ' -cmd '.timeout 60000' /data/db "$1"; }
    check() { sql 'pragma integrity_check'; }"#,
);

/// How far the clock of a virtual machine may be behind, in seconds.
const CLOCK_LAG: f64 = 5.0;

/// Waits long enough for a database on an emulated CPU.
pub(super) fn patiently<T>(what: &str, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    retry(Duration::from_secs(300), Duration::from_millis(250), what, attempt)
}

pub(super) fn skep(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.skep("n1", &line.split_whitespace().collect::<Vec<_>>())
}

/// Builds the image of a database on n1. Returns `false` if its packages are missing.
pub(super) fn build(cluster: &Cluster, (name, functions): Product) -> Result<bool> {
    let Some(packages) = client(name) else { return Ok(false) };
    let context = tempfile::tempdir()?;
    ensure!(Command::new("cp").arg("-a").arg(packages.join("root")).arg(context.path()).status()?.success());
    fs::write(context.path().join("start"), START)?;
    fs::write(context.path().join("functions"), functions)?;
    let dockerfile = "FROM busybox\nCOPY root start functions /\nCMD [\"sh\", \"/start\"]\n\
                      RUN echo db:x:70:70::/:/bin/sh > /etc/passwd && mkdir -p /tmp && chmod 1777 /tmp";
    fs::write(context.path().join("Dockerfile"), dockerfile)?;
    cluster.load_shell("n1")?;
    // In a virtual machine, this takes longer than the lab lets a command run.
    let mut build = Command::new(artifact("skep")?);
    build.env("SKEP_HOST", format!("unix://{}", cluster.lab.socket("n1").display()));
    let built = build.args(["build", "--quiet", "--tag", name]).arg(context.path()).output()?;
    ensure!(built.status.success(), "the image {name}: {}", String::from_utf8_lossy(&built.stderr));
    Ok(true)
}

/// A row, and when its client was told that it is stored, in Unix seconds.
#[derive(Debug)]
struct AcknowledgedRow {
    run: String,
    number: usize,
    at: f64,
}

/// A service with a volume of the same name, and a second one without a label.
pub(super) struct WrittenDatabase<'a> {
    cluster: &'a Cluster,
    pub(super) name: String,
    shared: TempDir,
    /// What the managers have reported, in Unix seconds.
    losses: Vec<Range<f64>>,
    /// They end with their virtual machines.
    relays: Vec<Child>,
}

impl<'a> WrittenDatabase<'a> {
    /// `options`: further ones for the mount of its volume. `pause`: seconds between two rows.
    pub(super) fn create(cluster: &'a Cluster, image: &str, name: &str, options: &str, pause: f64) -> Result<Self> {
        let shared = tempfile::tempdir()?;
        std::os::unix::fs::chown(&shared, Some(70), None)?;
        fs::set_permissions(&shared, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
        let create = format!(
            "service create --detach --name {name} --container-label skep.volume.shared=true --env PAUSE={pause} \
             --mount source={name},target=/data{options} --mount source={name}-extra,target=/extra \
             --mount type=bind,source={},target=/acknowledged {image}",
            shared.path().display()
        );
        let mut database = Self { cluster, name: name.to_owned(), shared, losses: Vec::new(), relays: Vec::new() };
        cluster.lab.nodes().iter().try_for_each(|node| database.relay_rows(node))?;
        skep(cluster, &create)?;
        database.await_writes().map(|()| database)
    }

    /// Brings the acknowledged rows of a virtual machine into the file, with the times of this machine. Call after each
    /// boot.
    pub(super) fn relay_rows(&mut self, node: &str) -> Result<()> {
        let (lab, shared) = (&self.cluster.lab, self.shared.path());
        if lab.has_virtual_machines() {
            let read = "mkdir $0.new && mkfifo -m 666 $0.new/rows && mv $0.new $0 && exec cat <> $0/rows";
            let mut reader = lab.exec(node, "sh")?.args(["-c", read]).arg(shared).stdout(Stdio::piped()).spawn()?;
            let write = "while read run n at; do read now idle < /proc/uptime; echo $run $n $now >> $0/rows; done";
            let rows = reader.stdout.take().context("no pipe")?;
            self.relays.extend([reader, Command::new("sh").args(["-c", write]).arg(shared).stdin(rows).spawn()?]);
        }
        Ok(())
    }

    /// Its volume in the list of a manager.
    pub(super) fn volume(&self, asked: &str) -> Result<Value> {
        let listed = api(&self.cluster.lab.socket(asked), "/swarm/volumes")?;
        let is_own = |volume: &&Value| volume["Name"] == *self.name && volume["State"] == "ready";
        listed.as_array().into_iter().flatten().find(is_own).cloned().with_context(|| listed.to_string())
    }

    /// Waits until a current standby would take over. Returns the primary and the standby.
    pub(super) fn await_protection(&self) -> Result<[String; 2]> {
        patiently(&format!("the standby of {}", self.name), || {
            // A current copy may be five seconds old, and a database does not survive a crash during its creation.
            ensure!(matches!(&self.acknowledged()?[..], [first, .., last] if last.at - first.at > 6.0));
            let volume = self.volume("n1")?;
            ensure!(volume["Standby"]["Automatic"] == true && volume["Standby"]["Current"] == true, "{volume}");
            Ok([&volume["Node"], &volume["Standby"]["Node"]].map(|node| node.as_str().unwrap_or_default().to_owned()))
        })
        .with_context(|| self.diagnosis())
    }

    /// What the managers know about the volumes, and the reason that they give for a missing standby.
    fn diagnosis(&self) -> String {
        let (lab, name) = (&self.cluster.lab, &self.name);
        let commands = [&["status"][..], &["node", "ls"], &["volume", "ls", "--all"], &["service", "ps", name]];
        let outputs = commands.iter().filter_map(|command| lab.skep("n1", command).ok());
        let outputs = outputs.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
        let moves = ["", "-extra"].map(|suffix| api(&lab.socket("n1"), &format!("/swarm/moves/{name}{suffix}")));
        outputs.chain(moves.iter().flatten().map(ToString::to_string)).collect::<Vec<_>>().join("\n")
    }

    /// Checks that the volume has failed over from a node, and notes the reported loss.
    pub(super) fn note_failover(&mut self, asked: &str, from: &str) -> Result<()> {
        let status = api(&self.cluster.lab.socket(asked), &format!("/swarm/moves/{}", self.name))?;
        ensure!(status["Source"] == from && status["Stage"] == "done", "{status}");
        let seconds = |field: &str| -> Result<f64> {
            let time = status[field].as_str().with_context(|| status.to_string())?;
            let output = Command::new("date").args(["+%s.%N", "--date", time]).output()?;
            Ok(String::from_utf8(output.stdout)?.trim().parse()?)
        };
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64();
        let lag = if self.cluster.lab.has_virtual_machines() { CLOCK_LAG } else { 0.0 };
        self.losses.push(seconds("LostFrom")?..seconds("LostUntil").map_or(now, |until| until + lag));
        Ok(())
    }

    /// Makes [`WrittenDatabase::verify`] refuse that the last failover has lost rows from before a time.
    pub(super) fn limit_last_loss(&mut self, earliest: SystemTime) -> Result<()> {
        let loss = self.losses.last_mut().context("there was no failover")?;
        loss.start = loss.start.max(earliest.duration_since(UNIX_EPOCH)?.as_secs_f64());
        Ok(())
    }

    fn acknowledged(&self) -> Result<Vec<AcknowledgedRow>> {
        // The uptime is rounded down to 10 ms.
        let uptime = Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::Boottime))?;
        let boot = (SystemTime::now() - uptime).duration_since(UNIX_EPOCH)?.as_secs_f64() + 0.01;
        let row = |line: &str| {
            let [run, number, at] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
            Some(AcknowledgedRow {
                run: run.to_owned(),
                number: number.parse().ok()?,
                at: boot + at.parse::<f64>().ok()?,
            })
        };
        Ok(fs::read_to_string(self.shared.path().join("rows")).unwrap_or_default().lines().filter_map(row).collect())
    }

    /// How many containers have written so far.
    pub(super) fn runs(&self) -> Result<usize> {
        Ok(self.acknowledged()?.chunk_by(|a, b| a.run == b.run).count())
    }

    pub(super) fn await_writes(&self) -> Result<()> {
        self.await_writes_for(0.0)
    }

    /// Waits until the further rows span some seconds.
    pub(super) fn await_writes_for(&self, seconds: f64) -> Result<()> {
        let (before, name) = (self.acknowledged()?.len(), &self.name);
        let written = patiently(&format!("further rows in {name}"), || {
            ensure!(matches!(&self.acknowledged()?[before..], [first, .., last] if last.at - first.at >= seconds));
            Ok(())
        });
        let shown = |line: &str| skep(self.cluster, &format!("service {line} {name}"));
        written.with_context(|| format!("{:?}\n{:?}", shown("ps --no-trunc"), shown("logs --tail 20")))
    }

    /// Checks the database, and compares its rows with the acknowledged ones.
    pub(super) fn verify(&self) -> Result<()> {
        self.await_writes()?;
        let acknowledged = self.acknowledged()?;
        let call = |line: &str| {
            let line = format!("PATH=$PATH:$(echo /usr/lib/postgresql/*/bin); . /functions; {line}");
            patiently(&line, || self.cluster.skep("n1", &["exec", "--user", "70", &self.name, "sh", "-c", &line]))
        };
        let verdict = call("test -e /extra/last && check")?;
        ensure!(verdict.trim().to_lowercase().ends_with("ok"), "{}: {verdict}", self.name);
        let stored = call("sql 'select n, run from written order by n'")?;
        let stored: Vec<(&str, &str)> = stored.lines().filter_map(|line| line.split_once([' ', '\t'])).collect();
        ensure!(
            stored.iter().zip(1..).all(|((number, _), expected)| number.parse() == Ok(expected)),
            "a gap in {stored:?}"
        );
        let mut runs = BTreeSet::new();
        for rows in acknowledged.chunk_by(|a, b| a.run == b.run) {
            ensure!(runs.insert(&rows[0].run), "two copies have acknowledged writes at the same time: {:?}", rows[0]);
            let is_stored = |row: &&AcknowledgedRow| stored.get(row.number - 1).is_some_and(|(_, run)| *run == row.run);
            for lost in rows.iter().skip_while(is_stored) {
                ensure!(!is_stored(&lost), "the rows before {lost:?} are no prefix");
                ensure!(self.losses.iter().any(|loss| loss.contains(&lost.at)), "{lost:?} is not in {:?}", self.losses);
            }
        }
        Ok(())
    }
}
