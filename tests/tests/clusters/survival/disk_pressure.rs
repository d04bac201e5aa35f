//! Two stacks use up the inodes of a node's disk, and then its blocks. A backup does not fit on that disk.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use skep_tests::status::{findings, require_healthy};
use skep_tests::{Cluster, eventually};

/// Pressure begins when a fifth of its bytes or inodes is free, and the reserve is a tenth.
const DISK: u64 = 512 << 20;
/// The file `large` is only in the build cache.
const DOCKERFILE: &str = "FROM busybox AS first\nRUN head -c 5000000 /dev/urandom > /large; touch /small\n\
    FROM busybox\nCOPY --from=first /small /\n";

/// A cluster of one node.
struct Node(Cluster);

impl Node {
    fn start(name: &str) -> Result<Self> {
        let cluster = Cluster::with_disks(name, 1, 1, DISK)?;
        cluster.load_shell("n1")?;
        Ok(Self(cluster))
    }

    fn skep(&self, line: &str) -> Result<String> {
        Ok(self.0.skep("n1", &line.split(' ').collect::<Vec<_>>())?.trim().to_owned())
    }

    /// Runs a command that ends with `sh -c SCRIPT`.
    fn skep_with_script(&self, line: &str, script: &str) -> Result<String> {
        self.0.skep("n1", &line.split(' ').chain(["sh", "-c", script]).collect::<Vec<_>>())
    }

    /// Starts the service `STACK_app` with the volume `STACK_data`.
    fn start_stack(&self, stack: &str) -> Result<()> {
        let line = format!(
            "service create -d --name {stack}_app --label com.docker.stack.namespace={stack} --stop-grace-period 1ms \
             --mount src={stack}_data,dst=/data busybox"
        );
        self.skep_with_script(&line, "echo started; sleep 1000")?;
        self.0.wait_for_tasks("n1", &format!("{stack}_app"), 1).map(drop)
    }

    /// Returns the id of the image.
    fn build(&self, dockerfile: &str) -> Result<String> {
        let files = tempfile::tempdir()?;
        fs::write(files.path().join("Dockerfile"), dockerfile)?;
        self.skep(&format!("build --quiet --tag api {}", files.path().display()))?;
        self.skep("images --quiet api")
    }

    /// Runs a script in the data directory. Only the node has that disk mounted.
    fn in_data_dir(&self, script: &str) -> Result<String> {
        let script = format!("cd {} && {script}", self.0.lab.data_dir("n1").display());
        let output = self.0.lab.exec("n1", "sh")?.args(["-c", &script]).output()?;
        ensure!(output.status.success(), "{script}: {output:?}");
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    fn wait_for_files(&self, find_arguments: &str, should_exist: bool) -> Result<()> {
        eventually(find_arguments, || {
            let found = self.in_data_dir(&format!("find {find_arguments}"))?;
            ensure!(found.is_empty() != should_exist, "found {found:?}");
            Ok(())
        })
    }

    fn wait_for_consumer(&self, object: &str, parts: [&str; 2]) -> Result<()> {
        eventually("the consumer in the status", || {
            let found = findings(&self.0.lab, "n1")?;
            let mut named = found.iter().filter(|finding| finding.kind == "disk-usage" && finding.object == object);
            ensure!(named.any(|finding| parts.iter().all(|part| finding.message.contains(part))), "{found:?}");
            Ok(())
        })
    }

    fn status_for_token(&self, token: &str) -> Result<String> {
        let host = format!("unix://{}", self.0.lab.socket("n1").display());
        let mut command = self.0.lab.exec("n1", "skep")?;
        command.env("SKEP_TOKEN", token).args(["-H", &host, "status", "--format", "json"]);
        Ok(String::from_utf8(command.output()?.stdout)?)
    }
}

#[test]
fn a_node_under_disk_pressure_frees_what_it_can_names_the_consumers_and_keeps_the_volumes() -> Result<()> {
    let node = Node::start("pressure")?;
    let token = node.skep("token create ci --role deploy --stack shop")?;
    for stack in ["bank", "shop", "old"] {
        node.start_stack(stack)?;
    }
    let database = node.skep("service ps --quiet bank_app")?;
    node.skep_with_script("exec old_app", "echo precious > /data/file")?;
    node.skep("service rm old_app")?;
    let (kept_logs, build_cache) = ("containers/.logs -name '*.log*' -type f", "images -name large");
    node.wait_for_files(kept_logs, true)?;
    node.skep("service create --detach --name crashed --restart-condition none busybox touch /core")?;
    node.wait_for_files("containers -name core", true)?;
    let replaced = node.build(&format!("{DOCKERFILE}ENV VERSION=1\n"))?;
    let current = node.build(&format!("{DOCKERFILE}ENV VERSION=2\n"))?;
    node.wait_for_files(build_cache, true)?;
    // An image that was just used stays.
    node.in_data_dir("touch -d '10 minutes ago' images/images/*.json")?;

    // A twentieth of the inodes stays free, and most blocks.
    node.skep_with_script("exec shop_app", "mkdir /many; cd /many; seq $(($(stat -fc '%d-%c/20' /))) | xargs touch")?;
    node.wait_for_consumer("shop_app", ["the writable layer of task shop_app.1 uses", "inodes on n1"])?;
    let seen = node.status_for_token(&token)?;
    ensure!(seen.contains("inodes (too many files)") && !seen.contains("system df"), "{seen}");
    node.wait_for_files(build_cache, false)?;
    node.wait_for_files("containers -name core", false)?;
    node.skep("service rm crashed")?;
    node.wait_for_files(kept_logs, false)?;
    eventually("the removal of the replaced image", || {
        ensure!(node.skep(&format!("image inspect {replaced}")).is_err(), "it is still there");
        Ok(())
    })?;
    node.skep(&format!("image inspect {current} busybox"))?;
    node.skep("exec shop_app rm -r /many")?;
    eventually("the end of the pressure", || require_healthy(&node.0.lab, "n1"))?;

    // 18 % of the blocks stay free.
    node.skep_with_script("exec bank_app", "fallocate -l $(($(stat -fc '(%a-%b*18/100)*%S' /))) /data/table")?;
    node.wait_for_consumer("bank_data", ["volume bank_data", "MB on n1"])?;
    node.skep_with_script("exec shop_app", "head -c 10000000 /dev/zero > /file")?;
    node.wait_for_consumer("shop_app", ["the writable layer of task shop_app.1 uses", "(growing: +"])?;
    let seen = node.status_for_token(&token)?;
    ensure!(seen.contains("disk-low") && seen.contains("task shop_app.1") && !seen.contains("bank"), "{seen}");

    // The administrator's own build stops at the reserve, and frees its space.
    let greedy = "FROM busybox\nRUN while head -c 1000000 /dev/zero >> /greedy; do sleep 0.05; done\n";
    let error = format!("{:#}", node.build(greedy).err().context("the build has succeeded")?);
    ensure!(error.contains("the build step was stopped because the node's disk is full"), "{error}");
    node.wait_for_files("containers -name greedy", false)?;

    ensure!(node.skep("service ps --quiet bank_app")? == database, "the database was restarted");
    node.skep("exec bank_app test -s /data/table")?;
    ensure!(node.skep("run --rm -v old_data:/data busybox cat /data/file")? == "precious", "an unused volume is lost");
    node.0.down()
}

#[test]
fn a_backup_that_does_not_fit_stops_at_the_reserve_and_frees_its_space() -> Result<()> {
    let node = Node::start("nofit")?;
    node.start_stack("bank")?;
    node.skep_with_script("exec bank_app", "head -c 70000000 /dev/urandom > /data/table")?;
    // 40 MB more than the reserve stay free.
    node.in_data_dir("fallocate -l $(($(stat -fc '(%a-%b/10)*%S' .) - 40000000)) ballast")?;
    let settings = tempfile::NamedTempFile::new()?;
    fs::write(&settings, "RESTIC_PASSWORD=password\n")?;
    let target = node.0.lab.data_dir("n1").join("repository");
    let line = format!("backup create bank_data -r {} --env-file {}", target.display(), settings.path().display());
    for arguments in [&[][..], &["--dump", "cat /data/table"]] {
        let result = node.0.skep("n1", &line.split(' ').chain(arguments.iter().copied()).collect::<Vec<_>>());
        let error = format!("{:#}", result.err().context("the backup has succeeded")?);
        ensure!(error.contains("are reserved for the node"), "{error}");
        ensure!(node.in_data_dir("find . -type f '(' -path './repository/data/*' -o -name skep.dump ')'")?.is_empty());
    }
    node.0.down()
}
