//! `skep status`: what is not healthy in the cluster, why, and which command helps.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use serde_json::Value;
use skep_compose::NAMESPACE_LABEL;

use super::stack::untyped::{Client, Untyped, escape, is_not_found};
use super::stack::value::At;
use crate::ui::{changes, output};

/// The most lines of a summary.
const MAX_LINES: usize = 10;
/// The most nodes that are named in one line.
const MAX_NAMES: usize = 3;

/// `1 task`, `2 tasks`.
fn count(number: usize, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

/// The state of a service in one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Health {
    Healthy,
    /// Some of its tasks don't run.
    Degraded,
    /// An update or rollback is in progress.
    Deploying,
    /// Tasks are starting.
    Recovering,
    /// The desired number of tasks is zero.
    Stopped,
    Failed,
}

impl Health {
    fn word(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Deploying => "deploying",
            Self::Recovering => "recovering",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
        }
    }
}

/// The state of a service, and the reason if it is not healthy. `tasks`: those of the service.
fn health(service: &Value, tasks: &[&Value]) -> (Health, String) {
    let (running, desired) =
        (service.number("ServiceStatus.RunningTasks"), service.number("ServiceStatus.DesiredTasks"));
    let mut newest: Vec<&&Value> = tasks.iter().filter(|task| !task.text("Status.Err").is_empty()).collect();
    newest.sort_by(|a, b| b.text("CreatedAt").cmp(a.text("CreatedAt")));
    let error = newest.first().map(|task| task.text("Status.Err").to_owned());
    let update = service.text("UpdateStatus.Message").to_owned();
    match service.text("UpdateStatus.State") {
        "updating" | "rollback_started" => return (Health::Deploying, update),
        "paused" | "rollback_paused" => {
            let reason =
                error.filter(|error| !update.contains(error)).map_or(String::new(), |error| format!(": {error}"));
            return (Health::Failed, format!("{update}{reason}"));
        }
        _ => {}
    }
    let count = format!("{running} of {desired} tasks run");
    let is_starting = |task: &&&Value| {
        let state = task.text("Status.State");
        task.text("DesiredState") == "running" && !matches!(state, "running" | "failed" | "rejected" | "pending")
    };
    let reason = error.clone().map_or(count.clone(), |error| format!("{count}; {error}"));
    // With the default policy, a task that has ended successfully is missing like one that has failed.
    let may_end = matches!(service.text("Spec.TaskTemplate.RestartPolicy.Condition"), "none" | "on-failure");
    let completed = service.number("ServiceStatus.CompletedTasks");
    let needed = service.at("Spec.Mode.ReplicatedJob.TotalCompletions").as_i64().unwrap_or(desired);
    let has_ended = may_end && running.saturating_add(completed) >= needed;
    match () {
        // Between two runs of a job with a schedule.
        () if desired == 0 && has_failed(service, tasks) => {
            (Health::Degraded, format!("its last run failed: {}", error.unwrap_or_default()))
        }
        () if desired == 0 => (Health::Stopped, String::new()),
        () if running >= desired || has_ended => (Health::Healthy, String::new()),
        () if tasks.iter().any(|task| is_starting(&task)) => (Health::Recovering, reason),
        () if running == 0 => (Health::Failed, reason),
        () => (Health::Degraded, reason),
    }
}

/// Whether the newest task of a job has failed.
fn has_failed(service: &Value, tasks: &[&Value]) -> bool {
    let newest = tasks.iter().max_by(|a, b| a.text("CreatedAt").cmp(b.text("CreatedAt")));
    service["JobStatus"].is_object() && newest.is_some_and(|task| task.text("Status.State") == "failed")
}

/// What is wrong with a node, and the command that helps; `None`: nothing.
fn node_problem(node: &Value) -> Option<(String, String)> {
    let name = node.text("Description.Hostname");
    let state = node.text("Status.State");
    if state != "ready" {
        let message = node.text("Status.Message");
        let reason = if message.is_empty() { String::new() } else { format!(": {message}") };
        return Some((format!("node {name} is {state}{reason}"), format!("skep node inspect --pretty {name}")));
    }
    if node.text("ManagerStatus.Reachability") == "unreachable" {
        let problem = format!("manager {name} can't be reached by the others");
        return Some((problem, format!("skep node inspect --pretty {name}")));
    }
    let is_drained = node.text("Spec.Availability") == "drain";
    let active = format!("skep node update --availability active {name}");
    is_drained.then(|| (format!("node {name} is drained: it gets no tasks"), active))
}

/// Nodes that are ready although their managers report something: no heartbeat yet, or slow ones. Nodes with the same message share a
/// line.
fn node_notes(nodes: &[Value]) -> Vec<(String, String)> {
    let mut notes: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| node.text("Status.State") == "ready") {
        let message = node.text("Status.Message");
        if !message.is_empty() {
            notes.entry(message).or_default().push(node.text("Description.Hostname"));
        }
    }
    let line = |(message, names): (&str, Vec<&str>)| {
        let shown = names[..names.len().min(MAX_NAMES)].join(", ");
        let name = match names.len() {
            1 => format!("node {shown}"),
            2..=MAX_NAMES => format!("nodes {shown}"),
            more => format!("nodes {shown} and {} more", more - MAX_NAMES),
        };
        (format!("{name}: {message}"), "skep node ls".to_owned())
    };
    notes.into_iter().map(line).collect()
}

/// The objects of the cluster.
struct Cluster {
    nodes: Vec<Value>,
    services: Vec<Value>,
    tasks: Vec<Value>,
}

impl Cluster {
    async fn read(client: &Client) -> Result<Self> {
        let list = async |path: &str, query: &[(&str, &str)]| -> Result<Vec<Value>> {
            Ok(client.get(path, query).await?.as_array().cloned().unwrap_or_default())
        };
        Ok(Self {
            nodes: list("/nodes", &[]).await?,
            services: list("/services", &[("status", "true")]).await?,
            tasks: list("/tasks", &[]).await?,
        })
    }

    fn health(&self, service: &Value) -> (Health, String) {
        let tasks: Vec<&Value> = self.tasks.iter().filter(|task| task["ServiceID"] == service["ID"]).collect();
        health(service, &tasks)
    }

    /// A summary, then each problem with the command that shows more. `width`: that of the terminal.
    fn summary(&self, width: usize, max_lines: usize) -> String {
        // A task keeps its last reported state while its node is down.
        let down: Vec<&Value> = self.nodes.iter().filter(|node| node.text("Status.State") == "down").collect();
        let is_lost = |task: &Value| down.iter().any(|node| node["ID"] == task["NodeID"]);
        let running = self.tasks.iter().filter(|task| task.text("Status.State") == "running" && !is_lost(task)).count();
        let managers = self.nodes.iter().filter(|node| node.text("Spec.Role") == "manager").count();
        // Drained nodes come last, because a user has requested that state.
        let (drained, others): (Vec<_>, Vec<_>) =
            self.nodes.iter().partition(|node| node.text("Spec.Availability") == "drain");
        let mut problems: Vec<(String, String)> = others.into_iter().filter_map(node_problem).collect();
        for service in &self.services {
            let (health, reason) = self.health(service);
            if !matches!(health, Health::Healthy | Health::Stopped) {
                let name = service.text("Spec.Name");
                problems.push((
                    format!("service {name} is {}: {reason}", health.word()),
                    format!("skep service ps {name}"),
                ));
            }
        }
        problems.extend(node_notes(&self.nodes));
        problems.extend(drained.into_iter().filter_map(node_problem));
        let mut text = format!(
            "{}, {managers} of them managers; {}; {} {}\n",
            count(self.nodes.len(), "node"),
            count(self.services.len(), "service"),
            count(running, "task"),
            if running == 1 { "runs" } else { "run" },
        );
        if problems.is_empty() {
            text.push_str("everything is healthy\n");
        }
        for (at, (problem, command)) in problems.iter().enumerate() {
            let next = format!("{}\n    {command}\n", changes::wrap(&format!("- {problem}"), width, "  "));
            let left = problems.len() - at;
            if at > 0 && text.lines().count() + next.lines().count() + usize::from(left > 1) > max_lines {
                text.push_str(&format!("and {}: skep status --all\n", count(left, "more problem")));
                break;
            }
            text.push_str(&next);
        }
        text
    }

    /// Describes one object by its name or id prefix. `None`: no node, service or stack matches.
    fn about(&self, name: &str) -> Option<String> {
        let is_named = |object: &&Value, path: &str| {
            object.text(path) == name || (name.len() > 3 && object.text("ID").starts_with(name))
        };
        if let Some(service) = self.services.iter().find(|service| is_named(service, "Spec.Name")) {
            return Some(self.service(service));
        }
        let by_id = self.nodes.iter().find(|node| node["ID"] == name);
        if let Some(node) = by_id.or_else(|| self.nodes.iter().find(|node| is_named(node, "Description.Hostname"))) {
            let name = node.text("Description.Hostname");
            let mut text = node_problem(node).map_or_else(|| format!("node {name} is ready"), |(problem, _)| problem);
            text.push('\n');
            let tasks =
                self.tasks.iter().filter(|task| task["NodeID"] == node["ID"] && task.text("DesiredState") == "running");
            let mut services: BTreeMap<&str, usize> = BTreeMap::new();
            for task in tasks {
                *services.entry(self.service_name(task)).or_default() += 1;
            }
            for (service, tasks) in services {
                text.push_str(&format!("- {} of service {service}\n", count(tasks, "task")));
            }
            return Some(text);
        }
        let of_stack: Vec<&Value> =
            self.services.iter().filter(|service| service["Spec"]["Labels"][NAMESPACE_LABEL] == name).collect();
        (!of_stack.is_empty()).then(|| of_stack.into_iter().map(|service| self.service(service)).collect())
    }

    fn service_name(&self, task: &Value) -> &str {
        self.services
            .iter()
            .find(|service| service["ID"] == task["ServiceID"])
            .map_or("", |service| service.text("Spec.Name"))
    }

    fn service(&self, service: &Value) -> String {
        let (health, reason) = self.health(service);
        let reason = if reason.is_empty() { reason } else { format!(": {reason}") };
        format!("service {} is {}{reason}\n", service.text("Spec.Name"), health.word())
    }
}

/// Prints the state of the cluster, or of one object.
pub(crate) async fn run(client: &Client, name: Option<&str>, all: bool) -> Result<()> {
    let max_lines = if all { usize::MAX } else { MAX_LINES };
    let cluster = Cluster::read(client).await?;
    let Some(name) = name else { return output::text(&cluster.summary(changes::width(), max_lines)) };
    let is_service = cluster.services.iter().any(|service| service["Spec"]["Name"] == name);
    if !is_service && cluster.nodes.iter().any(|node| node["Description"]["Hostname"] == name) {
        // The managers refuse a name that several nodes have.
        client.get(&format!("/nodes/{}", escape(name)), &[]).await?;
    }
    if let Some(text) = cluster.about(name) {
        return output::text(&text);
    }
    // `web.2` is the newest task of that slot.
    let in_slot = cluster.tasks.iter().filter(|task| task_name(task, cluster.service_name(task)) == name);
    let task = in_slot.max_by(|a, b| a.text("CreatedAt").cmp(b.text("CreatedAt"))).map_or(name, |task| task.text("ID"));
    match client.get(&format!("/tasks/{}", escape(task)), &[]).await {
        Ok(task) => {
            let error = task.text("Status.Err");
            let error = if error.is_empty() { String::new() } else { format!(": {error}") };
            let node = cluster.nodes.iter().find(|node| node["ID"] == task["NodeID"]);
            let node = node.map_or(String::new(), |node| format!(" on node {}", node.text("Description.Hostname")));
            output::line(format!("task {name} is {}{node}{error}", task.text("Status.State")))
        }
        Err(error) if !is_not_found(&error) => Err(error),
        Err(_) => match client.get(&format!("/networks/{}", escape(name)), &[("verbose", "true")]).await {
            Ok(network) => {
                let services = network.at("Services").as_object().map_or(0, serde_json::Map::len);
                output::line(format!("network {name} is used by {}", count(services, "service")))
            }
            Err(error) if is_not_found(&error) => bail!("no node, service, stack, task or network is called {name}"),
            Err(error) => Err(error),
        },
    }
}

/// The name of a task, `web.1`; for a global service `web.<node>`.
fn task_name(task: &Value, service: &str) -> String {
    match task.number("Slot") {
        0 => format!("{service}.{}", task.text("NodeID")),
        slot => format!("{service}.{slot}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_summary_fits_on_narrow_and_wide_terminals() {
        let node = |name: &str, state: &str, availability: &str| {
            let message = match (state, name) {
                ("down", _) => "heartbeat failure",
                (_, "n1") => "",
                _ => "no heartbeat since the leader changed",
            };
            json!({ "ID": name, "Description": { "Hostname": name }, "Status": { "State": state, "Message": message },
                    "Spec": { "Role": "manager", "Availability": availability } })
        };
        let service = |id: &str, name: &str, running: i64, desired: i64| {
            json!({ "ID": id, "Spec": { "Name": name }, "JobStatus": if desired == 0 { json!({}) } else { Value::Null },
                    "ServiceStatus": { "RunningTasks": running, "DesiredTasks": desired } })
        };
        let task = |service: &str, state: &str, error: &str| json!({ "ServiceID": service, "DesiredState": "running", "Status": { "State": state, "Err": error } });
        let long = "No such image: registry.example.com/shop/frontend:2: cannot reach the registry registry.example.com: connection \
                    refused; push it to a registry, or load it: skep image load --input ARCHIVE";
        let cluster = Cluster {
            nodes: vec![node("n1", "ready", "active"), node("n2", "down", "active"), node("n3", "ready", "drain")],
            services: vec![service("a", "shop_frontend", 0, 3), service("b", "backup", 0, 0), service("c", "db", 1, 1)],
            tasks: vec![
                task("a", "rejected", long),
                task("b", "failed", "task: non-zero exit (1)"),
                task("c", "running", ""),
                json!({ "ServiceID": "c", "NodeID": "n2", "Status": { "State": "running" } }),
            ],
        };
        let shown = [80, 160].map(|width| format!("{width} columns\n{}", cluster.summary(width, MAX_LINES)));
        for (shown, width) in shown.iter().zip([80, 160]) {
            assert!(shown.lines().all(|line| line.chars().count() <= width), "{shown}");
        }
        insta::assert_snapshot!(shown.join("\n"));
    }

    #[test]
    fn a_service_has_one_word() {
        let service = |running: i64, desired: i64, update: &str| {
            json!({
                "ServiceStatus": { "RunningTasks": running, "DesiredTasks": desired, "CompletedTasks": 2 },
                "UpdateStatus": { "State": update, "Message": "why" },
            })
        };
        let task = |state: &str| json!({ "DesiredState": "running", "Status": { "State": state, "Err": "broken" } });
        for (service, task, expected) in [
            (service(2, 2, ""), task("running"), (Health::Healthy, "")),
            (service(1, 2, ""), task("failed"), (Health::Degraded, "1 of 2 tasks run; broken")),
            (service(1, 2, ""), task("starting"), (Health::Recovering, "1 of 2 tasks run; broken")),
            (service(0, 2, ""), task("rejected"), (Health::Failed, "0 of 2 tasks run; broken")),
            (service(0, 0, ""), task("shutdown"), (Health::Stopped, "")),
            (service(1, 2, "updating"), task("starting"), (Health::Deploying, "why")),
            (service(2, 2, "paused"), task("running"), (Health::Failed, "why: broken")),
        ] {
            let (health, reason) = health(&service, &[&task]);
            assert_eq!((health, reason.as_str()), expected, "{service}");
        }
    }
}
