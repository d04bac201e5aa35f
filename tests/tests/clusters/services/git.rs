//! A stack follows a repository of a real Git server. What counts is the page that a client gets.

use std::sync::atomic::Ordering;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use skep_tests::git::{GitServer, LOGIN, send_webhook, webhook_secret};
use skep_tests::{Cluster, api, eventually};

use crate::routes::{HttpClient, refused, skep};

const COMPOSE: &str = r#"
include: [jobs.yaml]
services:
  web:
    build: web
    init: true
    command: [sh, -c, 'echo $$(cat /built /bound) $$WORD > /www/index.html; exec httpd -f -h /www']
    env_file: [web.env, .env]
    environment: {PASSWORD: "${PASSWORD}"}
    volumes: [./bound.txt:/bound:ro]
    deploy:
      update_config: {monitor: 1s}
      labels: {skep.http: shop.test, skep.http.port: "80", skep.replicas: 1..2, skep.scale-on: requests=1}
"#;
const JOBS: &str = "services: {migrate: {image: busybox, command: 'true', deploy: {mode: replicated-job}}}";
const DOCKERFILE: &str =
    "FROM busybox\nRUN mkdir /www && cat /proc/sys/kernel/random/uuid > /www/id\nCOPY built /built\n";

/// The stack `shop`, which polls only after a webhook.
struct FollowedStack<'a> {
    cluster: &'a Cluster,
    server: GitServer,
    http_client: HttpClient<'a>,
    secret: String,
    /// The manager that the test asks.
    node: String,
}

impl<'a> FollowedStack<'a> {
    fn create(cluster: &'a Cluster) -> Result<Self> {
        let (server, http_client) = (GitServer::start(&cluster.lab)?, HttpClient::new(cluster)?);
        let shop = Self { cluster, server, http_client, secret: String::new(), node: "n1".to_owned() };
        cluster.load_shell("n1")?;
        shop.set_secret("create", "git", "ada:wrong")?;
        shop.set_secret("create", "variables", "PASSWORD=first")?;
        shop.server.commit(&[
            ("deploy/compose.yaml", COMPOSE),
            ("deploy/jobs.yaml", JOBS),
            ("deploy/web/Dockerfile", DOCKERFILE),
            ("deploy/web/built", "built1"),
            ("deploy/bound.txt", " bound1"),
            ("deploy/web.env", "WORD=word1"),
        ])?;
        let flags = "--path deploy --credentials git --variables variables --every 24h --prune --webhook hooks.test";
        let follow = format!("stack follow shop {} {flags} --branch main", shop.server.url);
        refused(cluster, "n1", &follow, "401")?;
        shop.set_secret("update", "git", LOGIN)?;
        refused(cluster, "n1", &format!("{follow}x"), "no branch")?;
        ensure!(shop.skep("service ls --quiet")?.is_empty(), "a refused request has left a service");
        let followed = cluster.lab.skep("n1", &follow.split(' ').collect::<Vec<_>>())?;
        let warnings = String::from_utf8(followed.stderr)?;
        ensure!(followed.status.success() && warnings.contains("credentials are sent unencrypted"), "{warnings}");
        let secret = webhook_secret(&String::from_utf8(followed.stdout)?)?;
        shop.http_client.trust(&shop.skep("route ca")?)?;
        Ok(Self { secret, ..shop })
    }

    fn skep(&self, line: &str) -> Result<String> {
        skep(self.cluster, &self.node, line)
    }

    fn set_secret(&self, verb: &str, name: &str, text: &str) -> Result<()> {
        self.skep(&format!("secret {verb} {name} {}", self.http_client.write("secret", text)?)).map(drop)
    }

    fn details(&self) -> Result<Value> {
        api(&self.cluster.lab.socket(&self.node), "/stacks/shop")
    }

    fn announce(&self) -> Result<()> {
        eventually("the webhook", || {
            let status = send_webhook(&self.cluster.lab, &self.node, "shop", &self.secret)?;
            (status == "202").then_some(()).context(status)
        })
    }

    fn push(&self, files: &[(&str, &str)]) -> Result<String> {
        let commit = self.server.commit(files)?;
        self.announce().map(|()| commit)
    }

    /// Waits until the managers have the content of a commit, and no deployment is in progress.
    fn await_commit(&self, commit: &str) -> Result<Value> {
        eventually("the commit", || {
            let stack = self.details()?;
            let is_stored = stack["Source"]["Commit"] == commit && stack["Source"]["Revision"].is_u64();
            ensure!(is_stored && stack["Revisions"][0]["Result"] == "deployed", "{stack}");
            Ok(stack)
        })
    }

    fn await_condition(&self, kind: &str, text: &str) -> Result<()> {
        eventually(kind, || {
            let report = api(&self.cluster.lab.socket(&self.node), "/conditions")?;
            let is_it = |condition: &Value| {
                condition["Kind"] == kind && condition["Message"].as_str().is_some_and(|message| message.contains(text))
            };
            ensure!(report["Conditions"].as_array().into_iter().flatten().any(is_it), "{text}: {report}");
            Ok(())
        })
    }

    fn require_page(&self, expected: &str) -> Result<()> {
        let page = self.http_client.curl(&self.node, "https://shop.test")?;
        (page.trim() == expected).then_some(()).with_context(|| format!("expected {expected}, got {page}"))
    }

    /// The newest revision, and the ids of all tasks.
    fn state(&self) -> Result<(Value, String)> {
        Ok((self.details()?["Revisions"][0]["Revision"].clone(), self.skep("stack ps --quiet shop")?))
    }
}

#[test]
fn only_changes_are_deployed_and_faults_of_the_repository_remove_nothing() -> Result<()> {
    let cluster = Cluster::up("git", 1, 1)?;
    let shop = FollowedStack::create(&cluster)?;
    shop.require_page("built1 bound1 word1")?;
    ensure!(send_webhook(&cluster.lab, "n1", "shop", "guessed")? == "403");

    // Requests until the autoscaler adds a task.
    eventually("a second task", || {
        shop.http_client.curl("n1", "https://shop.test/?[1-100]")?;
        ensure!(cluster.tasks("n1", "shop_web")?.len() == 2);
        Ok(())
    })?;
    cluster.wait_for_tasks("n1", "shop_web", 2)?;
    let before = shop.state()?;
    shop.await_commit(&shop.push(&[("README", "new")])?)?;
    ensure!(shop.state()? == before, "a commit without a change has restarted something");

    let changes = [("deploy/web/built", "built2"), ("deploy/bound.txt", " bound2"), ("deploy/web.env", "WORD=word2")];
    let jobs = JOBS.replace("migrate", "seed");
    let commit = shop.push(&[&changes[..], &[("deploy/jobs.yaml", &jobs)]].concat())?;
    ensure!(shop.await_commit(&commit)?["Revisions"][0]["Commit"] == commit);
    shop.require_page("built2 bound2 word2")?;
    ensure!(shop.skep("stack services --format {{.Name}} shop")?.lines().eq(["shop_seed", "shop_web"]));
    for listed in [shop.skep("stack ls")?, shop.skep("stack history shop")?] {
        ensure!(
            listed.contains("shop.git#main")
                && listed.contains(&format!("commit {commit:.7} was deployed"))
                && listed.contains("ago"),
            "{listed}"
        );
    }

    let before = shop.state()?;
    shop.server.git("rm --quiet deploy/jobs.yaml")?;
    shop.push(&[])?;
    shop.await_condition("commit-refused", "deploy/jobs.yaml")?;
    shop.push(&[("deploy/jobs.yaml", "configs: {stolen: {file: /proc/self/environ}}")])?;
    shop.await_condition("commit-refused", "outside of the repository")?;
    shop.push(&[("deploy/jobs.yaml", "services: {root: {image: busybox, volumes: ['/:/host']}}")])?;
    shop.await_condition("commit-refused", "bind")?;
    shop.push(&[("deploy/jobs.yaml", "services: {thief: {build: {context: ., dockerfile: /proc/self/environ}}}")])?;
    shop.await_condition("commit-refused", "shop_thief from /proc/self/environ")?;
    let pointer = "version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 12345\n";
    shop.push(&[("deploy/jobs.yaml", &jobs), ("deploy/web/logo.png", pointer)])?;
    shop.await_condition("commit-refused", "deploy/web/logo.png is stored in Git LFS")?;
    shop.server.git("rm --quiet deploy/web/logo.png")?;
    shop.push(&[("deploy/web.env", "WORD=x9$Rest42")])?;
    shop.await_condition("commit-refused", "the value of WORD refers to a variable that is not set")?;
    ensure!(!shop.skep("service logs follow-shop")?.contains("Rest42"), "a part of a password is in the log");
    shop.push(&[("deploy/web.env", "WORD=word2"), ("deploy/jobs.yaml", "services: [")])?;
    shop.await_condition("commit-refused", "deploy/jobs.yaml")?;
    shop.server.git("branch --move main other")?;
    shop.announce()?;
    shop.await_condition("not-following", "no branch")?;
    shop.server.git("branch --move other main")?;
    shop.set_secret("update", "git", "ada:expired")?;
    shop.announce()?;
    shop.await_condition("not-following", "401")?;
    shop.set_secret("update", "git", LOGIN)?;
    shop.server.is_down.store(true, Ordering::Relaxed);
    shop.announce()?;
    shop.await_condition("not-following", "error sending request")?;
    shop.server.is_down.store(false, Ordering::Relaxed);
    ensure!(shop.state()? == before, "a fault has changed the stack");

    // Neither the repository nor the variables are for the tokens of the stack.
    let token = shop.skep("token create --role deploy --stack shop ci")?;
    let header = format!("Authorization: Bearer {}", token.trim());
    for route in ["source/look", "source"] {
        let mut curl = std::process::Command::new("curl");
        curl.args(["-s", "--noproxy", "*", "-d{}", "-w%{http_code}", "-H", &header, "--unix-socket"]);
        let output = curl.arg(cluster.lab.socket("n1")).arg(format!("http://skep/stacks/shop/{route}")).output()?;
        ensure!(output.stdout.ends_with(b"403"), "{route}: {output:?}");
    }

    shop.skep("stack rm shop")?;
    eventually("the end of the Git sync service", || {
        shop.skep("service ls --quiet")?.is_empty().then_some(()).context("left")
    })?;
    ensure!(shop.skep("stack ls --quiet")?.is_empty());
    cluster.down()
}

#[test]
fn the_newest_commit_runs_unless_it_has_failed_or_a_user_has_rolled_back() -> Result<()> {
    let cluster = Cluster::up("gitlead", 3, 3)?;
    let mut shop = FollowedStack::create(&cluster)?;
    let word = |text| [("deploy/web.env", text)];

    let bad = COMPOSE.replace("exec httpd", "exit 1; exec httpd");
    let stack = shop.await_commit(&shop.push(&[("deploy/compose.yaml", &bad)])?)?;
    ensure!(stack["Revisions"][1]["Result"] == "rolled-back", "{stack}");
    let later = shop.await_commit(&shop.push(&[("README", "new")])?)?;
    ensure!(later["Source"]["Revision"] == 2 && later["Revisions"][0]["Revision"] == 3, "it is tried again: {later}");
    shop.require_page("built1 bound1 word1")?;

    // A force push, and another push while that is deployed.
    shop.server.git("reset --quiet --hard HEAD~2")?;
    shop.push(&word("WORD=word2"))?;
    shop.await_commit(&shop.push(&word("WORD=word3"))?)?;
    shop.require_page("built1 bound1 word3")?;

    shop.skep("stack rollback --to 1 shop")?;
    shop.await_condition("not-following", "Git sync is paused")?;
    let commit = shop.push(&word("WORD=word4"))?;
    eventually("a poll", || (shop.details()?["Source"]["Commit"] == commit).then_some(()).context("none"))?;
    shop.require_page("built1 bound1 word1")?;
    shop.skep("stack follow shop")?;
    shop.require_page("built1 bound1 word4")?;

    // Another manager has no build cache, and still makes the same image.
    let (leader, image) = (cluster.leader("n1")?, shop.http_client.curl("n1", "https://shop.test/id")?);
    shop.node = if leader == "n1" { "n2" } else { "n1" }.to_owned();
    let commit = shop.push(&word("WORD=word5"))?;
    cluster.lab.kill_daemon(&leader)?;
    cluster.lab.restart_daemon(&leader)?;
    shop.await_commit(&commit)?;
    shop.require_page("built1 bound1 word5")?;
    ensure!(shop.http_client.curl(&shop.node, "https://shop.test/id")? == image);

    shop.skep("stack unfollow shop")?;
    ensure!(shop.details()?["Source"].is_null() && !shop.skep("service ls")?.contains("follow-shop"));
    shop.require_page("built1 bound1 word5")?;
    cluster.down()
}

#[test]
fn a_small_commit_with_many_files_keeps_no_inodes_of_a_manager() -> Result<()> {
    // This disk has 65,536 inodes.
    let cluster = Cluster::with_disks("gitfiles", 1, 1, 1 << 30)?;
    let shop = FollowedStack::create(&cluster)?;
    let free_inodes = || -> Result<u64> {
        let output =
            cluster.lab.exec("n1", "stat")?.args(["-f", "-c", "%d"]).arg(cluster.lab.data_dir("n1")).output()?;
        Ok(String::from_utf8(output.stdout)?.trim().parse()?)
    };
    let before = free_inodes()?;
    let await_inodes = || {
        eventually("the inodes are free again", || {
            let free = free_inodes()?;
            ensure!(free + 1000 > before, "{free} of {before}");
            Ok(())
        })
    };
    for (levels, reason) in [(4, "not enough disk space or inodes"), (5, "more than 200000 files")] {
        shop.server.commit_empty_files(levels)?;
        shop.announce()?;
        shop.await_condition("commit-refused", reason)?;
        await_inodes()?;
    }
    let fitting = shop.server.commit_empty_files(3)?;
    shop.announce()?;
    shop.await_commit(&fitting)?;
    await_inodes()?;

    // The build keeps the attempt open until its task is killed.
    let container = shop.skep("ps --quiet --filter name=follow-shop")?.trim().to_owned();
    shop.server.commit(&[("deploy/web/Dockerfile", "FROM busybox\nRUN sleep 1000\n")])?;
    shop.announce()?;
    let has_files = || shop.skep(&format!("container diff {container}")).map(|diff| diff.contains("/tmp/repository/"));
    eventually("the files of the commit", || has_files()?.then_some(()).context("there are none"))?;
    shop.skep(&format!("container kill {container}"))?;
    eventually("the removal of the files", || (!has_files()?).then_some(()).context("they are still there"))?;
    cluster.down()
}
