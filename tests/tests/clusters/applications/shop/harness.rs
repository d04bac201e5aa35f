//! A lab of four nodes for the shop, and the operations on it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use skep_lab::Stage;
use skep_tests::{Cluster, DEADLINE, api, artifact, eventually, retry};

use super::images;
use super::orders::Orders;

/// The manager to which all commands go.
const ASKED: &str = "n1";
/// How often the test looks whether an operation has begun. The shortest ones take some hundred milliseconds.
const WATCH_INTERVAL: Duration = Duration::from_millis(5);

/// How often it looks whether an operation has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long an operation may take. On a busy machine, a node needs minutes to copy the image of the database.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(240);

/// What becomes of the command that requests an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Client {
    /// It waits for the result.
    Waits,
    /// It is killed when the operation has begun, and so is the leader.
    Killed,
}

pub(super) struct Shop {
    cluster: Cluster,
    started: Instant,
}

fn files() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("shop")
}

impl Shop {
    /// A swarm in which one node has the images with Debian's programs. `None`: they are not installed.
    pub(super) fn prepare() -> Result<Option<Self>> {
        let Some(context) = images::context(&files().join("base"))? else { return Ok(None) };
        let shop = Self { started: Instant::now(), cluster: Cluster::staged("shop", 4, 3, Stage::Swarm)? };
        shop.cluster.load_shell(ASKED)?;
        for stage in ["base", "database"] {
            let mut build = shop.command(&["build", "--target", stage, "--tag", &format!("shop-{stage}")])?;
            build.arg(context.path());
            shop.run(build, 0)?;
        }
        Ok(Some(shop))
    }

    pub(super) fn skep(&self, args: &[&str]) -> Result<String> {
        self.cluster.skep(ASKED, args)
    }

    pub(super) fn orders(&self) -> Result<Orders> {
        let nodes = self.cluster.lab.nodes();
        let addresses = nodes.iter().map(|node| self.cluster.published_address(node)).collect::<Result<_>>()?;
        Ok(Orders::start(self.cluster.lab.clone(), addresses))
    }

    /// Builds and deploys a version of the application. `status`: the expected exit status. Returns the errors.
    pub(super) fn deploy(&self, client: Client, version: &str, status: i32) -> Result<String> {
        let mut deploy = self.command(&["stack", "deploy", "shop"])?;
        deploy.env("VERSION", version);
        self.revise(client, deploy, status)
    }

    pub(super) fn roll_back(&self, client: Client) -> Result<()> {
        self.revise(client, self.command(&["stack", "rollback", "shop"])?, 0).map(drop)
    }

    pub(super) fn remove(&self, client: Client) -> Result<()> {
        let has_begun = || Ok(self.get("/stacks")?[0]["Removing"] != false);
        self.operate(client, &["stack", "rm", "shop"], has_begun, || {
            for list in ["stack", "service", "task", "secret", "config"] {
                let left = self.skep(&[list, "ls", "--quiet"])?;
                ensure!(left.trim().is_empty(), "{list} ls: {left}");
            }
            Ok(())
        })
    }

    pub(super) fn move_database(&self, client: Client, node: &str) -> Result<()> {
        let listed = || self.skep(&["volume", "ls", "--all", "--filter", "name=shop_db"]);
        let has_begun = || listed().map(|list| list.contains("moving") || list.contains(node));
        self.operate(client, &["volume", "move", "shop_db", node], has_begun, || {
            ensure!(self.node_of("shop_db")? == node, "{}", listed()?);
            Ok(())
        })
    }

    pub(super) fn drain(&self, client: Client, node: &str) -> Result<()> {
        let has_begun = || Ok(self.get(&format!("/nodes/{node}"))?["Spec"]["Availability"] == "drain");
        self.operate(client, &["node", "drain", "--wait", "--move-volumes", node], has_begun, || {
            let left =
                self.skep(&["node", "ps", "--filter", "desired-state=running", "--format", "{{.Name}}", node])?;
            ensure!(left.trim().is_empty(), "still on {node}: {left}");
            ["shop_db", "shop_cache"].into_iter().try_for_each(|service| self.node_of(service).map(drop))
        })
    }

    /// The node on which the only task of a service runs now.
    pub(super) fn node_of(&self, service: &str) -> Result<String> {
        match self.cluster.tasks(ASKED, service)?.as_slice() {
            [task] if task.state.starts_with("Running") => Ok(task.node.clone()),
            tasks => bail!("{service} has the tasks {tasks:?}"),
        }
    }

    /// The ids of the tasks of both databases.
    pub(super) fn tasks_with_data(&self) -> Result<String> {
        self.skep(&["service", "ps", "--quiet", "--filter", "desired-state=running", "shop_db", "shop_cache"])
    }

    /// Fails unless both databases have all acknowledged orders.
    pub(super) fn assert_stored(&self, orders: &Orders) -> Result<()> {
        let acknowledged = orders.acknowledged();
        for query in [
            &["shop_db", "sql", "select id from orders"][..],
            &["shop_cache", "redis-cli", "--raw", "smembers", "orders"],
        ] {
            let stored = self.skep(&[&["exec"], query].concat())?;
            let stored: BTreeSet<&str> = stored.lines().collect();
            let lost = acknowledged.iter().filter(|id| !stored.contains(id.as_str())).count();
            ensure!(lost == 0, "{} has lost {lost} of {} orders", query[0], acknowledged.len());
        }
        Ok(())
    }

    pub(super) fn down(self) -> Result<()> {
        self.cluster.down()
    }

    /// Runs a command that makes a revision of the stack. After a killed one, `stack wait` has to give the same result.
    fn revise(&self, client: Client, mut command: Command, status: i32) -> Result<String> {
        if client == Client::Killed {
            let newest = || Ok::<_, anyhow::Error>(self.get("/stacks")?[0]["Revisions"][0]["Revision"].as_u64());
            let before = newest()?;
            self.interrupt(command, || Ok(newest()? > before))?;
            command = self.command(&["stack", "wait", "shop"])?;
        }
        self.run(command, status)
    }

    /// Runs an operation. `is_done` has to hold when its client reports success, or without a client at some time.
    fn operate(
        &self,
        client: Client,
        args: &[&str],
        has_begun: impl Fn() -> Result<bool>,
        is_done: impl Fn() -> Result<()>,
    ) -> Result<()> {
        let done = match client {
            Client::Waits => self.run(self.command(args)?, 0).and_then(|_| is_done()),
            Client::Killed => self
                .interrupt(self.command(args)?, has_begun)
                .and_then(|()| retry(OPERATION_TIMEOUT, POLL_INTERVAL, "the end", is_done)),
        };
        done.with_context(|| format!("{args:?}\n{}", self.describe()))
    }

    /// Starts a command. Kills it and the leader's daemon when its operation has begun, and starts that daemon again
    /// when the others have elected a successor.
    fn interrupt(&self, mut command: Command, has_begun: impl Fn() -> Result<bool>) -> Result<()> {
        let (lab, leader) = (&self.cluster.lab, eventually("a leader", || self.cluster.leader(ASKED))?);
        self.report(&command, &format!("with {leader} killed"));
        let mut child = command.stdout(Stdio::null()).spawn()?;
        let begun = retry(DEADLINE, WATCH_INTERVAL, "the start of the operation", || {
            ensure!(has_begun()?, "the command has the status {:?}", child.try_wait()?);
            Ok(())
        });
        child.kill()?;
        child.wait()?;
        begun?;
        lab.kill_daemon(&leader)?;
        let other = if leader == "n1" { "n2" } else { "n1" };
        eventually("another leader", || {
            ensure!(self.cluster.leader(other)? != leader, "it is still {leader}");
            Ok(())
        })?;
        lab.restart(&leader)?;
        eventually("the former leader", || self.cluster.leader(&leader)).map(drop)
    }

    /// Runs a command to its end. Returns its errors.
    fn run(&self, command: Command, status: i32) -> Result<String> {
        self.report(&command, "to its end");
        let mut limited = Command::new("timeout");
        limited
            .arg(OPERATION_TIMEOUT.as_secs().to_string())
            .arg(command.get_program())
            .args(command.get_args())
            .current_dir(files());
        let output = limited.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?)))).output()?;
        let [said, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text).into_owned());
        ensure!(
            output.status.code() == Some(status),
            "{command:?}: {}\n{said}{errors}{}",
            output.status,
            self.describe()
        );
        Ok(errors)
    }

    fn command(&self, args: &[&str]) -> Result<Command> {
        let mut command = Command::new(artifact("skep")?);
        let node = format!("unix://{}", self.cluster.lab.socket(ASKED).display());
        command.args(args).env("SKEP_HOST", node).current_dir(files()).stdin(Stdio::null());
        Ok(command)
    }

    fn get(&self, path: &str) -> Result<Value> {
        api(&self.cluster.lab.socket(ASKED), path)
    }

    /// Shows in the output of a failed test how far it has come.
    fn report(&self, command: &Command, how: &str) {
        println!("{:5.1} s: {:?} {how}", self.started.elapsed().as_secs_f64(), command.get_args().collect::<Vec<_>>());
    }

    /// The tasks, volumes and conditions, for an error.
    fn describe(&self) -> String {
        let lists = [&["stack", "ps", "--no-trunc", "shop"][..], &["volume", "ls", "--all"], &["status"]];
        lists.map(|args| self.skep(args).unwrap_or_else(|error| format!("{error:#}\n"))).concat()
    }
}
