//! The image that runs is the one that was meant: after builds on several managers, prunes, a full disk and the loss of
//! an image.

use std::fs;

use anyhow::{Context, Result, ensure};
use skep_tests::{Cluster, eventually};

const DISK_BYTES: u64 = 512 << 20;
/// With this much free space, a node can start tasks. It can't store the large image, because it keeps a tenth of its
/// disk free.
const FREE_BYTES: u64 = 70 << 20;
const LARGE_BYTES: u64 = 64 << 20;
const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// The only task runs on the worker, and is stopped before its successor starts.
const STACK: &str = "
services:
  api:
    image: api
    deploy:
      placement: {constraints: [node.hostname==n3]}
      update_config: {order: stop-first, monitor: 100ms}
      rollback_config: {order: stop-first, monitor: 100ms}
";

struct Shop {
    cluster: Cluster,
    files: tempfile::TempDir,
}

impl Shop {
    fn run(&self, node: &str, line: &str) -> Result<String> {
        let line = line.replace("$FILES", &self.files.path().to_string_lossy());
        self.cluster.skep(node, &line.split(' ').collect::<Vec<_>>())
    }

    /// Builds a version of the image `api` with a file of this size. Returns its id, as `docker images` shows it.
    fn build(&self, node: &str, version: u32, bytes: u64) -> Result<String> {
        fs::File::create(self.files.path().join("data"))?.set_len(bytes)?;
        fs::write(self.files.path().join("Dockerfile"), format!("FROM whoami\nCOPY data /\nENV VERSION={version}\n"))?;
        self.run(node, "build --quiet --tag api $FILES")?;
        Ok(self.run(node, "images --quiet api")?.trim().to_owned())
    }

    fn deploy(&self, node: &str) -> Result<String> {
        self.run(node, "stack deploy --compose-file $FILES/compose.yaml shop")
    }

    /// The id of the running task, after a check of its version.
    fn task_with(&self, version: u32) -> Result<String> {
        let task = self.cluster.wait_for_tasks("n1", "shop_api", 1)?.into_keys().next().context("no task")?;
        let variables = self.run("n1", "container inspect --format {{.Config.Env}} shop_api.1")?;
        ensure!(variables.contains(&format!("VERSION={version}")), "version {version} expected: {variables}");
        Ok(task)
    }

    fn nodes_with(&self, id: &str) -> Vec<&'static str> {
        NODES.into_iter().filter(|node| self.run(node, &format!("image inspect {id}")).is_ok()).collect()
    }

    fn wait_for_copies(&self, id: &str, expected: &[&str]) -> Result<()> {
        eventually("the nodes with the image", || {
            let found = self.nodes_with(id);
            ensure!(found == expected, "{id} is on {found:?}");
            Ok(())
        })
    }

    /// Runs a script on a node. Only the node has its data disk mounted.
    fn in_data_dir(&self, node: &str, script: &str) -> Result<()> {
        let script = format!("cd {} && {script}", self.cluster.lab.data_dir(node).display());
        ensure!(self.cluster.lab.exec(node, "sh")?.args(["-c", &script]).status()?.success(), "{script} has failed");
        Ok(())
    }

    fn assert_fails(&self, line: &str, cause: &str) -> Result<String> {
        let error = format!("{:#}", self.run("n1", line).err().with_context(|| format!("{line} has succeeded"))?);
        ensure!(error.contains(cause), "{error}");
        Ok(error)
    }
}

#[test]
fn the_image_that_runs_is_the_one_that_was_meant() -> Result<()> {
    let shop = Shop { cluster: Cluster::with_disks("images", 3, 2, DISK_BYTES)?, files: tempfile::tempdir()? };
    let lab = &shop.cluster.lab;
    fs::write(shop.files.path().join("compose.yaml"), STACK)?;

    // The newest build counts on each manager, and that of a worker on none.
    let first = shop.build("n1", 1, 0)?;
    shop.deploy("n1")?;
    let second = shop.build("n2", 2, 0)?;
    shop.deploy("n2")?;
    let task = shop.task_with(2)?;
    let of_worker = shop.build("n3", 9, 0)?;
    shop.deploy("n1")?;
    ensure!(shop.task_with(2)? == task, "the unchanged file has replaced the task");
    let history = shop.run("n1", "service history shop_api")?;
    ensure!(history.contains(&first) && history.contains(&second), "{first} and {second} expected: {history}");

    // No prune takes what a rollback needs, and both managers keep it.
    for node in NODES {
        shop.run(node, "system prune --force")?;
    }
    shop.wait_for_copies(&first, &NODES)?;
    let usage = shop.run("n2", "system df --format {{.Type}}:{{.Reclaimable}}")?;
    ensure!(usage.contains("Images:0B"), "n2 has only layers that a revision needs: {usage}");
    shop.run("n1", "stack rollback shop")?;
    shop.run("n1", "service update --force shop_api")?;
    let task = shop.task_with(1)?;

    // An update whose image does not arrive says why, and the old task goes on.
    let lost = shop.build("n1", 3, LARGE_BYTES)?;
    shop.in_data_dir("n3", &format!("fallocate -l $(($(stat -f -c '%a * %S' .) - {FREE_BYTES})) ballast"))?;
    let error = shop.assert_fails("service update --image api shop_api", "disk is full")?;
    ensure!(error.contains("n3") && !error.contains("registry"), "{error}");
    shop.in_data_dir("n3", "rm ballast")?;
    shop.wait_for_copies(&lost, &["n1", "n2"])?;
    for node in ["n1", "n2"] {
        shop.run(node, &format!("image rm --force {lost}"))?;
    }
    shop.assert_fails("service update --force --update-failure-action rollback shop_api", "No such image")?;
    ensure!(shop.task_with(1)? == task, "the task was stopped without the image of its successor");

    // Without the stack, the clean-up takes what came for tasks or was replaced, and leaves what users have named.
    shop.run("n1", "stack rm shop")?;
    for node in NODES {
        fs::write(lab.settings(node), "remove-leftover-images-after = \"1s\"\n")?;
        lab.restart_daemon(node)?;
    }
    shop.wait_for_copies(&first, &[])?;
    shop.wait_for_copies(&second, &["n2"])?;
    ensure!(shop.nodes_with(&of_worker) == ["n3"] && shop.nodes_with("whoami") == NODES);

    // A build starts from the newest base image, and the same files give the same image on each manager.
    let fourth = shop.build("n1", 4, 0)?;
    fs::write(shop.files.path().join("Dockerfile"), "FROM api\nCOPY data /copy\n")?;
    fs::write(shop.files.path().join("compose.yaml"), STACK.replace("image: api", "build: ."))?;
    shop.deploy("n2")?;
    shop.task_with(4)?;
    let again = shop.deploy("n1")?;
    ensure!(again.contains("is unchanged"), "{again}");

    // A node gets a lost layer again.
    shop.in_data_dir("n3", "rm -r images/layers/$(ls -t images/layers | head -n 1)")?;
    shop.run("n1", "service update --force shop_api")?;

    // A new name is for the newest build, and not for the manager's own.
    shop.build("n2", 5, 0)?;
    shop.run("n1", "tag api release")?;
    ensure!(shop.run("n1", "images --quiet release")?.trim() != fourth, "the tag has the older image of n1");
    shop.cluster.down()
}
