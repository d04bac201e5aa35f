//! The backups of a swarm, and the way back after the loss of a node or of all nodes.

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use skep_tests::{Cluster, eventually};
use tempfile::TempDir;

/// Presses the button for the recovery of the volume `data`, and confirms first another plan and then the one shown.
const IN_THE_DASHBOARD: &str = r#"
skep ui --no-open --listen 127.0.0.1:7000 > login 2>&1 &
trap "kill $!" EXIT
until grep -qs http: login; do sleep 0.1; done
page=http://127.0.0.1:7000
action="$page/action?action=recover&volume=data"
ask() { curl -sS --noproxy '*' -b jar -c jar -H "Origin: $page" "$@"; }
ask "$(cat login)"
ask $page/data | grep -o action=recover
fields=$(ask "$action" | sed -E 's/.*name="node" value="(\w+)".*name="seen" value="(\w+)".*/node=\1\&seen=\2/')
ask -X POST "$action&${fields}0" | grep 'have changed'
ask -X POST "$action&$fields"
"#;

/// A cluster, and a directory that all its nodes have.
struct Site {
    cluster: Cluster,
    directory: TempDir,
}

impl Site {
    fn up(name: &str, nodes: usize) -> Result<Self> {
        Self::of(Cluster::up(name, nodes, 1)?)
    }

    fn of(cluster: Cluster) -> Result<Self> {
        let site = Self { cluster, directory: tempfile::tempdir()? };
        site.cluster.load_shell("n1")?;
        site.run("n1", "echo RESTIC_PASSWORD=sesame > env; skep secret create backup env")?;
        Ok(site)
    }

    /// Runs a script on a node, in that directory. Returns its output and its errors.
    fn run(&self, node: &str, script: &str) -> Result<String> {
        let mut shell = self.cluster.lab.exec(node, "timeout")?;
        shell.args(["600", "sh", "-ec", script]).current_dir(self.directory.path()).stdin(Stdio::null());
        let output = shell.output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success(), "{script}: {text}");
        Ok(text)
    }

    fn prints(&self, node: &str, script: &str, part: &str) -> Result<()> {
        let text = self.run(node, script)?;
        ensure!(text.contains(part), "{script}: no {part:?} in: {text}");
        Ok(())
    }

    fn refuses(&self, node: &str, line: &str, part: &str) -> Result<()> {
        self.prints(node, &format!("! {line}"), part)
    }

    /// Starts the service `db` on n2.
    fn start_db(&self, flags: &str) -> Result<()> {
        self.run("n1", &format!("skep service create --detach --name db --constraint node.hostname==n2 --update-monitor 1s --stop-signal KILL {flags} busybox sleep 10000"))?;
        self.cluster.wait_for_tasks("n1", "db", 1)?;
        self.run("n1", "skep service update --constraint-rm node.hostname==n2 db")?;
        eventually("the report", || self.prints("n1", "skep volume ls --all --format '{{.Size}}'", "B"))
    }

    fn file(&self, node: &str, path: &str) -> Result<PathBuf> {
        let (volume, name) = path.split_once('/').context("no volume")?;
        let top = self.cluster.skep(node, &["volume", "inspect", "--format", "{{.Mountpoint}}", volume])?;
        Ok(PathBuf::from(top.trim()).join(name))
    }

    fn lose(&self, node: &str) -> Result<()> {
        self.cluster.lab.kill(node)?;
        eventually("the advice", || self.refuses("n1", "skep status --all", "skep volume recover "))
    }
}

#[test]
fn one_command_recovers_a_volume_and_one_the_whole_swarm() -> Result<()> {
    let site = Site::up("recover", 3)?;
    site.run("n3", "skep swarm leave")?;
    site.start_db(
        "--mount 'source=data,target=/data,volume-label=skep.backup.dump=cat /data/rows' \
         --mount source=cache,target=/cache,volume-label=skep.backup.exclude=true",
    )?;
    site.refuses(
        "n1",
        "skep backup enable -r $PWD/all --secret backup --keep 1 --schedule '0 0 29 2 *'",
        "exit code 1: cat",
    )?;
    site.prints("n1", "skep status --all || true", "backup of volume data failed")?;
    // The dump in the mount's labels also applies to the volume's own backups, and outlives their schedule.
    let enable_own = "skep backup enable --node n2 data -r $PWD/own --env-file $PWD/env --schedule '0 0 29 2 *'";
    site.refuses("n1", enable_own, "exit code 1: cat")?;
    site.run("n1", "skep backup disable --node n2 data")?;
    site.refuses("n1", "skep backup create", "exit code 1: cat")?;
    fs::write(site.file("n2", "data/rows")?, "first")?;
    site.prints("n1", "skep backup create", "volume data: backed up")?;
    site.refuses("n1", "skep secret rm backup", "in use by the backups")?;
    site.refuses("n1", "skep volume recover --yes data", "needs no recovery")?;
    ensure!(!site.directory.path().join("all/volumes/cache").exists());
    // So the node of the volume has not got the password of the swarm's state.
    site.refuses("n2", "skep backup ls data -r $PWD/all/volumes/data --env-file $PWD/env", "password")?;
    let given = "RESTIC_PASSWORD=sesame skep";
    site.refuses("n1", &format!("{given} backup create data -r $PWD/all"), "contains the backups of a swarm")?;
    site.refuses("n1", &format!("{given} backup ls data -r $PWD/other"), "must not get the password")?;
    let made = site.run("n1", "skep backup create --node n2 data")?;
    let snapshot = made.split_whitespace().nth(1).context("no snapshot")?;

    site.lose("n2")?;
    site.prints("n1", "skep backup ls data", "n2")?;
    site.refuses("n1", "skep volume recover data", "Its content is from ")?;
    let mirrored = format!("cp -r all mirror; {given} volume recover --dry-run --repository $PWD/mirror data");
    site.prints("n1", &mirrored, "mirror/volumes/data.")?;
    // As after a recovery whose client was lost before the adoption.
    site.prints("n1", "skep backup restore --node n1 data", snapshot)?;
    eventually("the report", || site.prints("n1", "skep volume recover --dry-run data", "kept as data-former-"))?;
    site.prints("n1", "skep volume recover --dry-run data", &format!("with snapshot {snapshot}"))?;
    site.prints("n1", "skep volume recover --yes data", "service db uses it there")?;
    site.prints("n1", "skep exec db cat /data/rows /data/skep.dump", "firstfirst")?;
    site.prints("n1", "skep volume ls", " ago")?;
    site.prints("n1", "skep volume ls", "data-former-")?;
    fs::write(site.file("n1", "data/rows")?, "second")?;
    let has_btrfs = fs::exists("/sys/fs/btrfs")?;
    let subvolume = |node, name| Ok(fs::read_link(site.cluster.lab.data_dir(node).join("engine/volumes").join(name))?);
    if has_btrfs {
        let labels = "volume-label=skep.volume.standby=manual,volume-label=skep.backup.dump=cat /data/rows";
        site.run("n1", &format!("skep service update --mount-add 'source=data,target=/data,{labels}' db"))?;
        eventually("the conversion", || {
            site.prints("n1", "skep status --all || true", "no other node can be its standby")
        })?;
        eventually("the task", || site.run("n1", "skep exec db true"))?;
    }
    site.run("n1", "skep backup create")?;
    assert_eq!(
        fs::read_dir(site.directory.path().join("all/volumes/data/snapshots"))?.count(),
        3,
        "two of the first copy"
    );

    // The new machine has neither the image nor the secret, and finds the backups in another place.
    site.cluster.lab.kill("n1")?;
    let address = site.cluster.lab.address("n3")?;
    let restore =
        format!("mv all moved; RESTIC_PASSWORD=sesame skep swarm restore --yes --advertise-addr {address} $PWD/moved");
    site.prints("n3", &restore, "The services run")?;
    site.prints("n3", "skep exec db cat /data/rows /data/skep.dump", "secondsecond")?;
    if has_btrfs {
        // A conversion would have left a retained copy.
        let [data, cache]: [Result<std::path::PathBuf>; 2] = [subvolume("n3", "data"), subvolume("n3", "cache")];
        ensure!(data?.parent() == cache?.parent() && !site.run("n3", "skep volume ls --all")?.contains("retained"));
    }
    site.refuses("n3", "skep backup create", "not enabled")?;

    site.run(
        "n3",
        &format!("skep swarm leave --force; skep swarm init --advertise-addr {address}; skep secret create backup env"),
    )?;
    site.refuses("n3", "skep backup enable -r $PWD/moved --secret backup", "another swarm")?;
    site.cluster.down()
}

#[test]
fn a_schedule_outlives_changes_of_the_commands_in_a_mount() -> Result<()> {
    let site = Site::up("labels", 2)?;
    let mount = |dump: &str| format!("'source=data,target=/data,volume-label=skep.backup.dump=echo {dump}'");
    site.start_db(&format!("--mount {}", mount("first")))?;
    let enable =
        |name: &str| format!("skep backup enable {name} -r $PWD/own --env-file $PWD/env --schedule '0 0 29 2 *'");
    site.run("n1", &enable("data"))?;
    site.run("n1", &format!("skep service update --mount-add {} db", mount("second")))?;
    site.run("n1", "skep backup create data")?;
    site.run("n2", "skep backup restore copy --from data -r $PWD/own --env-file $PWD/env")?;
    assert_eq!(fs::read_to_string(site.file("n2", "copy/skep.dump")?)?, "second\n");

    // The volume of a container gets the labels of its mount with each new container.
    let container = format!("skep run --rm --mount {} busybox true", mount("local").replace("=data", "=local"));
    site.run("n1", &format!("{container}; {}; {container}; skep backup create local", enable("local")))?;
    site.cluster.down()
}

#[test]
fn a_backup_replaces_the_content_of_a_volume_that_is_in_use() -> Result<()> {
    let site = Site::up("restore", 2)?;
    let has_btrfs = fs::exists("/sys/fs/btrfs")?;
    let standby = if has_btrfs { ",volume-label=skep.volume.standby=manual" } else { "" };
    site.start_db(&format!("--mount source=data,target=/data{standby} --mount source=other,target=/other{standby}"))?;
    let in_task = |script: &str| eventually("the task", || site.run("n1", &format!("skep exec db sh -c '{script}'")));
    let await_health = || eventually("a healthy status", || site.run("n1", "skep status --all"));
    await_health()?;
    in_task("echo good > /data/rows")?;
    site.run("n1", "skep backup enable data -r $PWD/own --env-file $PWD/env --schedule '0 0 29 2 *'")?;
    in_task("echo damaged > /data/rows; echo newer > /other/rows")?;
    site.refuses("n1", "skep backup restore data --restart --force --snapshot 0000", "snapshot 0000 of a lost")?;
    site.refuses("n1", "skep backup restore data --restart", "--force")?;

    // A container that the managers can't stop would block the switch, with the service down.
    site.cluster.load_shell("n2")?;
    site.run("n2", "skep run --detach --name reader --volume data:/data:ro busybox sleep 1d")?;
    site.refuses("n1", "skep backup restore data --restart --force", "no data was changed")?;
    ensure!(in_task("cat /data/rows")?.trim() == "damaged");
    site.run("n2", "skep rm --force reader")?;

    site.prints("n1", "skep backup restore data --restart --force", "service db uses it there")?;
    ensure!(in_task("cat /data/rows /other/rows")? == "good\nnewer\n");
    let former = "$(skep volume ls --quiet | grep data-former-)";
    site.prints("n2", &format!("skep run --rm --volume {former}:/former busybox cat /former/rows"), "damaged")?;
    await_health()?;
    site.prints("n1", "skep backup create data", "Snapshot")?;
    if has_btrfs {
        // The standby has the restored data, and not what it had before.
        eventually("the move", || site.run("n1", "skep volume move data n1"))?;
        ensure!(in_task("cat /data/rows /other/rows")? == "good\nnewer\n");
    }
    site.cluster.down()
}

#[test]
fn a_recovery_takes_the_newer_of_a_retained_copy_and_a_backup() -> Result<()> {
    let site = Site::up("recover-kept", 3)?;
    site.start_db("--mount source=data,target=/data")?;
    fs::write(site.file("n2", "data/rows")?, "backed up")?;
    let backup = "skep backup create --node n2 data -r $PWD/own --env-file $PWD/env";
    site.refuses("n1", &format!("{backup} --dump true"), "wrote nothing")?;
    site.refuses("n1", &format!("{backup} --archive 'tar -c -C / data'"), "no top-level file")?;
    site.refuses("n1", &format!("{backup} --archive 'tar -c -C /data .; exit 3'"), "exit code 3")?;
    let enable = backup.replace("create", "enable");
    site.run("n1", &format!("{enable} --archive 'echo noise >&2; tar -c -C /data .' --schedule '0 0 29 2 *'"))?;
    fs::write(site.file("n2", "data/rows")?, "kept")?;
    site.run("n1", "skep volume move data n3")?;
    eventually("the last backup on the next node", || site.prints("n3", "skep volume ls", " ago"))?;
    eventually("the retained copy", || site.prints("n1", "skep volume ls --all", "retained"))?;

    site.lose("n3")?;
    site.prints("n1", "skep backup ls data", "n2")?;
    site.refuses("n1", "skep volume rm n2/data", "may be the only copy left")?;
    site.run("n1", "skep backup restore --node n1 data")?;
    assert_eq!(fs::read_to_string(site.file("n1", "data/rows")?)?, "backed up");
    site.refuses("n1", "skep volume recover --yes --to n1 data", "newest copy of volume data is on node n2")?;
    site.prints("n1", IN_THE_DASHBOARD, "The recovery on n2 has begun")?;
    eventually("the service", || site.prints("n1", "skep exec db cat /data/rows", "kept"))?;
    site.cluster.down()
}

mod long {
    use skep_tests::client;

    use super::*;

    const GUIDE: &str = include_str!("../../../../docs/guides/backups.md");
    const LOGIN: &str = "export MYSQL_PWD=RESTIC_PASSWORD=sesame; ";
    /// The services for the volumes in the guide's recipes.
    const SERVICES: &str = "
secrets:
  db_root_password: {file: env}
services:
  postgres:
    image: postgres
    environment: {POSTGRES_USER: postgres, POSTGRES_PASSWORD_FILE: /run/secrets/db_root_password}
    secrets: [db_root_password]
    volumes: [postgres:/var/lib/postgresql/data]
  mariadb:
    image: mariadb
    environment: {MARIADB_DATABASE: app, MARIADB_USER: app, MARIADB_PASSWORD_FILE: /run/secrets/db_root_password}
    secrets: [db_root_password]
    volumes: [mariadb:/var/lib/mysql]
  sqlite:
    image: sqlite
    command: sleep 10000
    volumes: [sqlite:/data]
";
    /// The service, the command for a statement, the database's own check with its answer, and what loads the dump.
    const DATABASES: [[&str; 5]; 3] = [
        [
            "postgres",
            "psql -U postgres -qtAc",
            "pg_amcheck -U postgres -d postgres --install-missing --heapallindexed && echo ok",
            "ok",
            "psql -U postgres -f /var/lib/postgresql/data/skep.dump",
        ],
        ["mariadb", "mariadb -N app -e", "mariadb-check --extended app", "OK", "mariadb < /var/lib/mysql/skep.dump"],
        [
            "sqlite",
            "sqlite3 -cmd '.timeout 60000' /data/app.db",
            "sqlite3 /data/app.db 'pragma integrity_check'",
            "ok",
            "sqlite3 /data/app.db < /data/skep.dump",
        ],
    ];

    #[test]
    #[ignore = "long: make test-full"]
    fn a_second_failure_continues_with_the_copy_of_the_first_primary() -> Result<()> {
        if !skep_tests::has_btrfs()? {
            return Ok(());
        }
        let site = Site::up("recover-former", 3)?;
        site.run("n1", "skep node update --availability pause n1")?;
        site.start_db("--mount source=data,target=/data,volume-label=skep.volume.standby=manual")?;
        site.run("n1", "skep exec db sh -c 'echo 21 > /data/rows'; skep backup enable -r $PWD/all --secret backup")?;
        site.run("n1", "skep exec db sh -c 'echo 95 > /data/rows; sync'")?;
        let copies = "skep volume inspect --format '{{range .Copies}}{{.Role}}:{{.Location}} {{end}}' data";
        eventually("the standby", || site.prints("n1", copies, "primary:n2 standby:n3 backup:"))?;
        site.lose("n2")?;
        site.prints("n1", "skep volume recover --yes data", "with the standby copy")?;

        // A drained node does not become the standby.
        site.run("n1", "skep node update --availability drain n2")?;
        site.cluster.lab.restart("n2")?;
        eventually("the renamed copy", || site.prints("n1", "skep volume ls --all", "n2/data-former-"))?;
        site.prints("n1", copies, "primary:n3 retained:n2 backup:")?;
        site.lose("n3")?;
        site.run("n1", "skep node update --availability active n2")?;
        site.prints("n1", "skep volume recover --yes data", "on node n2 with its earlier copy data-former-")?;
        site.prints("n1", "skep exec db cat /data/rows", "95")?;
        site.cluster.down()
    }

    #[test]
    #[ignore = "long: make test-full"]
    fn a_restore_brings_back_base_images_and_each_kind_of_volume() -> Result<()> {
        let site = Site::up("recover-kinds", 3)?;
        site.run("n3", "skep swarm leave")?;
        let create = "skep service create --constraint node.hostname!=n1 --update-monitor 1s --stop-signal KILL";
        let options = "volume-opt=type=none,volume-opt=o=bind,volume-opt=device=$PWD/disk";
        let script = format!(
            "mkdir disk base; printf 'FROM busybox\\nRUN touch /base' > base/Dockerfile; skep build -q -t base base
            {create} --name agent --mode global --mount source=spool,target=/data busybox sleep 10000
            {create} --name cache --replicas 2 --mount source=own,target=/data busybox sleep 10000
            {create} --name db --mount source=data,target=/data,{options} busybox sleep 10000
            for name in agent cache db; do skep exec $name sh -c \"echo of-$name > /data/rows\"; done"
        );
        site.run("n1", &script)?;
        eventually("the backup of all volumes", || {
            site.prints("n1", "skep backup enable -r $PWD/all --secret backup | grep -c 'volume .*backed up'", "4")
        })?;
        ["n1", "n2"].into_iter().try_for_each(|node| site.cluster.lab.kill(node))?;

        let address = site.cluster.lab.address("n3")?;
        let restore = format!("RESTIC_PASSWORD=sesame skep swarm restore --yes --advertise-addr {address} $PWD/all");
        site.prints("n3", &format!("rm -r disk; {restore}"), "The services run")?;
        for name in ["agent", "cache", "db"] {
            eventually(name, || site.prints("n3", &format!("skep exec {name} cat /data/rows"), &format!("of-{name}")))?;
        }
        site.prints("n3", "cat disk/rows", "of-db")?;
        site.run("n3", "printf 'FROM base\\nRUN ls /base' > base/Dockerfile; skep build -q base")?;
        site.cluster.down()
    }

    #[test]
    #[ignore = "long: make test-full"]
    fn the_recipes_of_the_guide_bring_back_databases_that_were_being_written() -> Result<()> {
        let [Some(_), Some(_), Some(sqlite)] = ["postgresql", "mariadb", "sqlite"].map(client) else { return Ok(()) };
        let (site, sqlite, tests) = (Site::up("recipes", 2)?, sqlite.display(), env!("CARGO_MANIFEST_DIR"));
        let recipes = GUIDE.split("```").find(|block| block.contains("pg_basebackup")).context("no recipes")?;
        fs::write(site.directory.path().join("compose.yaml"), [recipes.trim_start_matches("yaml"), SERVICES].concat())?;
        let script = format!(
            "{tests}/examples/images.py {sqlite}/.. images postgres mariadb; tar -c -C images . | skep load
            for name in postgres mariadb; do skep tag $(skep images -q $name) $name; done
            printf 'FROM busybox\\nCOPY root /\\nRUN mkdir -p /tmp' > Dockerfile; skep build -q -t sqlite -f Dockerfile {sqlite}
            skep node update --availability pause n1; skep stack deploy db; skep node update --availability active n1"
        );
        site.run("n1", &script)?;
        let shell = |name: &str, line: &str| {
            site.cluster.skep("n1", &["exec", &format!("db_{name}"), "sh", "-c", &format!("{LOGIN}{line}")])
        };
        // As in the official image, root needs a password.
        let protect =
            "mariadb -e \"alter user root@localhost identified by '$MYSQL_PWD'\" && ! mariadb -pwrong -e 'select 1'";
        eventually("MariaDB", || shell("mariadb", protect))?;
        // No row is missing, and there are at least those from before the backup.
        let has_rows = |name: &str, sql: &str| {
            let query = "select case when count(*) = max(n) and max(n) >= 20 then 42 else -count(*) end from t";
            let answer = shell(name, &format!("{sql} '{query}'"))?;
            ensure!(answer.trim() == "42", "{name}: {answer}");
            Ok(())
        };
        for [name, sql, ..] in DATABASES {
            eventually(name, || shell(name, &format!("{sql} 'create table t (n int primary key)'")))?;
            let write =
                format!("{LOGIN}n=1; while {sql} \"insert into t values ($n)\"; do n=$((n + 1)); sleep 0.05; done");
            site.cluster.skep("n1", &["exec", "--detach", &format!("db_{name}"), "sh", "-c", &write])?;
            eventually("rows", || has_rows(name, sql))?;
        }
        shell("mariadb", "touch /var/lib/mysql/.my-healthcheck.cnf")?;
        shell("sqlite", "chown 7:8 /data/app.db && chmod 640 /data/app.db")?;
        site.run("n1", "skep backup enable -r $PWD/all --secret backup")?;
        site.lose("n2")?;
        for [name, sql, check, verdict, load] in DATABASES {
            site.run("n1", &format!("skep volume recover --yes db_{name}"))?;
            eventually("the recovered rows", || has_rows(name, sql))?;
            ensure!(shell(name, check)?.trim().ends_with(verdict), "{check}");
            shell(name, &format!("{sql} 'drop table t' && {load}"))?;
            has_rows(name, sql)?;
        }
        shell("mariadb", "test -e /var/lib/mysql/.my-healthcheck.cnf")?;
        assert_eq!(shell("sqlite", "stat -c '%u:%g %a' /data/app.db")?.trim(), "7:8 640");
        site.cluster.down()
    }

    #[test]
    #[ignore = "long: make test-full"]
    fn the_next_leader_completes_a_backup_to_a_bucket_from_which_the_swarm_returns() -> Result<()> {
        let Some(rclone) = client("rclone") else { return Ok(()) };
        let site = Site::of(Cluster::up("bucket", 5, 3)?)?;
        let (rclone, address) = (rclone.display(), site.cluster.lab.address("n5")?);
        let serve = format!(
            "skep swarm leave; mkdir -p s3/bucket
            printf '%s\\n' AWS_ENDPOINT_URL=http://{address}:9000 AWS_ACCESS_KEY_ID=test-id AWS_SECRET_ACCESS_KEY=test-key >> env
            {rclone}/rclone serve s3 --addr {address}:9000 --auth-key test-id,test-key s3 > s3.log 2>&1 &"
        );
        site.run("n5", &serve)?;
        site.run("n1", "skep secret create bucket env")?;
        eventually("the bucket", || site.run("n1", "skep backup enable -r s3://bucket/a --secret bucket"))?;
        site.run(
            "n1",
            "printf 'FROM busybox\\nRUN echo built > /origin' | skep build -q -t app -
            before='touch /data/begun; until test -e /data/rows; do sleep 0.1; done'
            skep service create --name db --constraint node.role==worker --secret backup \
                --mount \"source=data,target=/data,volume-label=skep.backup.before=$before\" app sleep 10000
            skep service update --constraint-rm node.role==worker db",
        )?;
        let leader = site.cluster.leader("n1")?;
        let other = if leader == "n1" { "n2" } else { "n1" };
        let mut round = site.cluster.lab.exec(other, "skep")?.args(["backup", "create"]).spawn()?;
        eventually("the backup", || Ok(fs::metadata(site.file("n4", "data/begun")?)?))?;
        site.cluster.lab.kill(&leader)?;
        fs::write(site.file("n4", "data/rows")?, "rows")?;
        ensure!(round.wait()?.success(), "the round has failed");

        ["n1", "n2", "n3", "n4"]
            .into_iter()
            .filter(|node| *node != leader)
            .try_for_each(|node| site.cluster.lab.kill(node))?;
        site.run("n5", &format!("set -a; . ./env; skep swarm restore --yes --advertise-addr {address} s3://bucket/a"))?;
        site.prints("n5", "skep exec db cat /data/rows /origin /run/secrets/backup", "rowsbuilt\nRESTIC")?;
        site.prints("n5", "skep backup enable", "volume data: backed up")?;
        site.cluster.down()
    }

    #[test]
    #[ignore = "long: make test-full"]
    fn restic_reads_the_scheduled_backups_of_a_swarm() -> Result<()> {
        let Some(restic) = client("restic") else { return Ok(()) };
        let site = Site::up("scheduled", 2)?;
        site.start_db("--mount source=data,target=/data")?;
        site.run("n1", "skep backup enable -r $PWD/all --secret backup --schedule '*/20 * * * * *'")?;
        fs::write(site.file("n2", "data/rows")?, "later")?;
        let derive = GUIDE.lines().find(|line| line.contains("pbkdf2")).context("no password in the guide")?;
        let restic = format!("$(find {} -type f -name restic -perm -u+x) --no-cache", restic.display());
        let script =
            format!("export RESTIC_PASSWORD=sesame\n{derive}\n{restic} -r all/volumes/data dump latest /data/rows");
        eventually("a scheduled backup", || site.prints("n1", &script, "later"))?;
        site.cluster.down()
    }
}
