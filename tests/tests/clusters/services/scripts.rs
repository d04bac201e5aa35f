//! Runs scripts of the simulator with real daemons and containers, and expects the output that the simulator gives.
//!
//! The times of a script are ignored: `create` and `deploy` wait for convergence, and `show services` waits for its
//! output. Other tables name what only the simulator has, and are not compared. Each image of a script is `whoami`,
//! with the name of that image in a label of the container.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use skep_tests::{Cluster, api, eventually};

/// The last output of a script must repeat so often, so that a transient state does not pass.
const FINAL_OBSERVATIONS: usize = 15;

struct Interpreter {
    cluster: Cluster,
    project: tempfile::TempDir,
}

impl Interpreter {
    fn skep(&self, node: &str, command: &str) -> Result<String> {
        self.cluster.skep(node, &command.split_whitespace().collect::<Vec<_>>())
    }

    fn list(&self, node: &str, path: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(api(&self.cluster.lab.socket(node), path)?)?)
    }

    fn step(&self, line: &str) -> Result<()> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let command = match words[..] {
            ["nodes" | "run", _] | ["settle"] | ["show", "status" | "tasks"] => return Ok(()),
            ["create", name, ref settings @ ..] => {
                format!("service create --name {name} --container-label image=good:1 {} whoami", self.flags(settings)?)
            }
            ["update", name, ref settings @ ..] => format!("service update --detach {} {name}", self.flags(settings)?),
            ["rollback", name] => format!("service rollback --detach {name}"),
            ["remove", name] => format!("service rm {name}"),
            ["drain", node] => format!("node update --availability drain {node}"),
            ["deploy", name, ref settings @ ..] => return self.deploy(name, settings),
            ["kill", name, slot] => return self.kill(&format!("{name}.{slot}.")),
            ["lose-volumes", node] => return self.lose_volumes(node),
            _ => bail!("the lab does not have this step"),
        };
        self.skep("n1", &command).map(drop)
    }

    fn flags(&self, settings: &[&str]) -> Result<String> {
        let memory = api(&self.cluster.lab.socket("n1"), "/info")?["MemTotal"].as_u64().context("no MemTotal")?;
        let mut flags = Vec::new();
        for setting in settings {
            flags.push(match setting.split_once('=').unwrap_or_default() {
                ("image", image) if image.starts_with("good:") => format!("--container-label-add {setting}"),
                ("image", image) if image.starts_with("exits:") => format!("--container-label-add {setting} --args no"),
                ("memory", percent) => format!("--reserve-memory {}", memory / 100 * percent.parse::<u64>()?),
                ("volume", name) => format!("--mount type=volume,source={name},target=/data"),
                ("order", order) => format!("--update-order {order}"),
                ("replicas" | "restart-delay", _) => format!("--{setting}"),
                _ => bail!("the lab does not have the setting {setting}"),
            });
        }
        Ok(flags.join(" "))
    }

    fn deploy(&self, name: &str, settings: &[&str]) -> Result<()> {
        let project = self.project.path();
        let mut service = json!({ "image": "whoami", "labels": { "image": "good:1" } });
        for setting in settings {
            match setting.split_once('=').unwrap_or_default() {
                ("image", image) if image.starts_with("good:") => service["labels"]["image"] = json!(image),
                ("order", order) => service["deploy"] = json!({ "update_config": { "order": order } }),
                ("reads", path) => {
                    // Too large for a config, so it stays a directory of the node.
                    fs::create_dir_all(project.join("site"))?;
                    fs::write(project.join("site/page"), vec![0_u8; 2 << 20])?;
                    service["volumes"] = json!([format!("./site:{path}:ro")]);
                }
                _ => bail!("stacks in the lab do not have the setting {setting}"),
            }
        }
        let file = project.join("compose.yaml");
        fs::write(&file, json!({ "services": { name: service } }).to_string())?;
        self.cluster.skep("n1", &["stack", "deploy", "--detach=false", "-c", &file.to_string_lossy(), "app"]).map(drop)
    }

    fn kill(&self, task_prefix: &str) -> Result<()> {
        let containers = self.serving_containers()?;
        let (node, container) = containers
            .iter()
            .find(|(_, container)| text(&container["Labels"]["com.docker.swarm.task.name"]).starts_with(task_prefix))
            .context("the slot does not serve")?;
        self.skep(node, &format!("kill {}", text(&container["Id"]))).map(drop)
    }

    fn lose_volumes(&self, node: &str) -> Result<()> {
        let lab = &self.cluster.lab;
        let volumes = api(&lab.socket(node), "/volumes")?;
        lab.kill(node)?;
        for volume in volumes["Volumes"].as_array().context("no volumes")? {
            fs::remove_dir_all(text(&volume["Mountpoint"]))?;
        }
        lab.restart(node)?;
        eventually("a task that waits for its volume", || {
            let tasks = self.list("n1", "/tasks")?;
            ensure!(tasks.iter().any(|task| task["Status"].to_string().contains("missing")), "{tasks:?}");
            Ok(())
        })
    }

    /// The containers that answer a request, each with its node.
    fn serving_containers(&self) -> Result<Vec<(String, Value)>> {
        let mut containers = Vec::new();
        for node in self.cluster.lab.nodes() {
            for container in self.list(&node, "/containers/json")? {
                if self.skep(&node, &format!("exec {} /whoami get http://127.0.0.1/", text(&container["Id"]))).is_ok() {
                    containers.push((node.clone(), container));
                }
            }
        }
        Ok(containers)
    }

    fn expect_services(&self, expected: &[&str]) -> Result<()> {
        let services = self.list("n1", "/services")?;
        let containers = self.serving_containers()?;
        let mut lines: Vec<String> = services.iter().map(|service| service_line(service, &containers)).collect();
        lines.sort();
        let expected = expected.join("\n");
        ensure!(lines.join("\n").eq_ignore_ascii_case(&expected), "the lab has {lines:?}, the script {expected:?}");
        Ok(())
    }
}

/// A line of `show services`, in lower case.
fn service_line(service: &Value, containers: &[(String, Value)]) -> String {
    let name = text(&service["Spec"]["Name"]);
    let labels = containers.iter().map(|(_, container)| &container["Labels"]);
    let mut images: Vec<&str> = labels
        .filter(|labels| text(&labels["com.docker.swarm.service.name"]) == name)
        .map(|labels| text(&labels["image"]))
        .collect();
    images.sort_unstable();
    let update = service["UpdateStatus"]["State"].as_str().map(|state| format!(", update {}", state.replace('_', "")));
    format!("{} serves [{}]{}", name.trim_start_matches("app_"), images.join(" "), update.unwrap_or_default())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn run(name: &str) -> Result<()> {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../manager/sim/scripts");
    let script = fs::read_to_string(scripts.join(format!("{name}.sim")))?;
    let nodes: usize = script.lines().find_map(|line| line.strip_prefix("nodes ")).context("no nodes")?.parse()?;
    let interpreter = Interpreter { cluster: Cluster::up("script", nodes, 1)?, project: tempfile::tempdir()? };
    let mut expected: Vec<&str> = Vec::new();
    for (index, line) in script.lines().enumerate() {
        let place = format!("{name}.sim:{}: {line}", index + 1);
        if line == "show services" {
            expected = script.lines().skip(index + 1).map_while(|line| line.strip_prefix("> ")).collect();
            eventually(&place, || interpreter.expect_services(&expected))?;
        } else if line.starts_with(char::is_alphabetic) {
            interpreter.step(line).context(place)?;
        }
    }
    for _ in 0..FINAL_OBSERVATIONS {
        interpreter.expect_services(&expected).with_context(|| format!("{name}.sim: the outcome does not last"))?;
    }
    interpreter.cluster.down()
}

#[test]
fn a_script_has_the_same_outcome_as_in_the_simulator() -> Result<()> {
    run("program-exits-at-once")
}

mod long {
    #[test]
    #[ignore = "long: make test-full"]
    fn scripts_have_the_same_outcome_as_in_the_simulator() -> anyhow::Result<()> {
        let scripts = [
            "drain-without-room",
            "restart-during-pause",
            "rollback",
            "start-first-waits-for-verification",
            "start-first-with-directory",
            "stop-first-on-full-node",
            "successor-without-room",
            "blocked-rollout-resumes",
            "replica-loses-volume",
        ];
        scripts.into_iter().try_for_each(super::run)
    }
}
