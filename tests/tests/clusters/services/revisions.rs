//! The managers deploy the revisions of a stack: without their client, and without the leader that began.

use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_tests::{Cluster, api, artifact, docker, eventually};
use tempfile::TempDir;

/// A cluster, and the directory with the files of the stack `shop`.
struct Project {
    cluster: Cluster,
    directory: TempDir,
}

impl Project {
    fn write(&self, file: &Value) -> Result<()> {
        Ok(std::fs::write(self.directory.path().join("compose.yaml"), file.to_string())?)
    }

    fn command(&self, node: &str, words: &str) -> Result<Command> {
        let mut command = Command::new(artifact("skep")?);
        command.arg("stack").args(words.split(' ')).arg("shop").current_dir(&self.directory).stdin(Stdio::null());
        command.env("SKEP_HOST", format!("unix://{}", self.cluster.lab.socket(node).display()));
        Ok(command)
    }

    /// Runs `skep stack`, and checks its exit status and a part of its output. `--timeout` of the managers limits its
    /// time.
    fn expect(&self, node: &str, words: &str, status: i32, part: &str) -> Result<()> {
        let Output { status: found, stdout, stderr } = self.command(node, words)?.output()?;
        let text = String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned();
        ensure!(found.code() == Some(status) && text.contains(part), "stack {words}: {found}\n{text}");
        Ok(())
    }

    /// The value of the variable `VERSION` of a service.
    fn version(&self, node: &str, service: &str) -> Result<String> {
        let found = api(&self.cluster.lab.socket(node), &format!("/services/shop_{service}"))?;
        let entry = found["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"][0].as_str();
        Ok(entry.with_context(|| format!("{service}: {found}"))?.trim_start_matches("VERSION=").to_owned())
    }
}

fn web(version: &str) -> Value {
    let deploy = json!({ "update_config": { "monitor": "1s" }, "restart_policy": { "delay": "100ms" } });
    json!({ "image": "whoami", "environment": { "VERSION": version }, "deploy": deploy })
}

/// An application that waits for a migration, which waits until the test lets it end. Its configs exceed a log entry.
fn application(project: &Project, version: &str) -> Result<Value> {
    let mut app = web(version);
    app["depends_on"] = json!({ "migrate": { "condition": "service_completed_successfully" } });
    app["configs"] = json!(["a", "b"]);
    std::fs::write(project.directory.path().join("large"), version.repeat(900_000))?;
    let migrate = json!({
        "image": "busybox", "environment": { "VERSION": version }, "stop_signal": "SIGKILL",
        "command": ["sh", "-c", "until test -e /go || test $$VERSION != 2; do sleep 0.1; done"],
        "deploy": { "placement": { "constraints": ["node.role==worker"] } },
    });
    let large = json!({ "file": "large" });
    Ok(json!({ "services": { "web": app, "migrate": migrate }, "configs": { "a": large, "b": large } }))
}

/// `config update` exits with the result of the service that uses the config.
fn check_config_update(project: &Project, node: &str) -> Result<()> {
    let (cluster, file) = (&project.cluster, project.directory.path().join("script"));
    let skep = |line: &str| cluster.lab.skep(node, &line.split(' ').collect::<Vec<_>>());
    let store = |verb: &str, script: &str| {
        std::fs::write(&file, script)?;
        skep(&format!("config {verb} script {}", file.display()))
    };
    store("create", "sleep 1000")?;
    let policy = "--update-monitor 500ms --stop-signal SIGKILL --restart-delay 100ms";
    let created = skep(&format!("service create --name user --config script {policy} busybox sh /script"))?;
    ensure!(created.status.success(), "{created:?}");
    // The second attempt changes nothing, and is no success either.
    for _ in 0..2 {
        let Output { status, stderr, .. } = store("update", "exit 7")?;
        let errors = String::from_utf8_lossy(&stderr);
        ensure!(status.code() == Some(1) && errors.contains("user: service update paused"), "{status}: {errors}");
    }
    cluster.skep(node, &["service", "rm", "user"])?;
    eventually("the removal of the config", || cluster.skep(node, &["config", "rm", "script"])).map(drop)
}

#[test]
fn a_deployment_completes_without_its_client_and_its_leader_and_a_failed_one_is_undone() -> Result<()> {
    let project = Project { cluster: Cluster::up("revisions", 4, 3)?, directory: tempfile::tempdir()? };
    let cluster = &project.cluster;
    let leader = cluster.leader("n1")?;
    let node = if leader == "n1" { "n2" } else { "n1" };
    cluster.load_shell(node)?;

    // A stack of the `docker` command is adopted with its tasks.
    project.write(&json!({ "version": "3.8", "services": { "web": web("1") } }))?;
    let file = project.directory.path().join("compose.yaml");
    docker(&cluster.lab, node, None, &["stack", "deploy", "--compose-file", &file.to_string_lossy(), "shop"])?;
    let tasks = cluster.wait_for_tasks(node, "shop_web", 1)?;
    project.expect(node, "deploy --timeout 60s", 0, "of stack shop is deployed")?;
    ensure!(cluster.wait_for_tasks(node, "shop_web", 1)? == tasks, "the adoption has replaced a task");
    project.expect(node, "deploy", 0, "Stack shop is unchanged")?;

    project.write(&application(&project, "2")?)?;
    let mut client = project.command(node, "deploy --timeout 60s --note second")?.stdout(Stdio::null()).spawn()?;
    let migration = cluster.wait_for_tasks(node, "shop_migrate", 1);
    client.kill()?;
    client.wait()?;
    migration?;
    cluster.lab.kill(&leader)?;
    eventually("a new leader", || {
        ensure!(cluster.leader(node)? != leader);
        Ok(())
    })?;
    ensure!(project.version(node, "web")? == "1", "the application has not waited for its migration");
    cluster.skep(node, &["exec", "--detach", "shop_migrate.1", "touch", "/go"])?;
    project.expect(node, "wait", 0, "of stack shop is deployed")?;
    ensure!(project.version(node, "web")? == "2");

    let mut broken = application(&project, "3")?;
    broken["services"]["web"]["command"] = json!("--broken");
    broken["services"]["added"] = web("3");
    project.write(&broken)?;
    project.expect(node, "deploy --timeout 60s", 2, "usage: whoami")?;
    project.expect(node, "wait", 2, "job shop_migrate already ran, and the rollback does not undo its work")?;
    project.expect(node, "history", 0, "failed, rolled back")?;
    project.expect(node, "history --revision 4", 0, "rolled back: service shop_web failed: task shop_web.1 on n")?;
    project.write(&application(&project, "2")?)?;
    project.expect(node, "diff --prune", 0, "= 5 objects unchanged")?;
    ensure!(!cluster.skep(node, &["service", "ls"])?.contains("shop_added"), "the rollback has left a service");

    project.expect(node, "rollback --timeout 60s", 0, "- service shop_migrate")?;
    ensure!(project.version(node, "web")? == "1");
    check_config_update(&project, node)?;
    project.expect(node, "rm --detach", 0, "Removing service shop_web")?;
    for list in ["stack ls", "service ls", "config ls --filter label=skep.version-of"] {
        eventually(list, || {
            let left = cluster.skep(node, &list.split(' ').chain(["--quiet"]).collect::<Vec<_>>())?;
            ensure!(left.trim().is_empty(), "{left}");
            Ok(())
        })?;
    }
    project.cluster.down()
}
