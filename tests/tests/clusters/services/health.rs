//! Services whose tasks never become healthy.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use skep_tests::{Cluster, api, artifact, docker};

#[test]
fn a_task_that_was_never_healthy_never_runs_and_its_deployment_fails() -> Result<()> {
    let cluster = Cluster::up("never-healthy", 1, 1)?;
    cluster.load_shell("n1")?;
    let (socket, directory) = (cluster.lab.socket("n1"), tempfile::tempdir()?);
    let check = json!({ "test": "echo no database; exit 3", "interval": "300ms", "retries": 2 });
    let db = json!({
        "image": "busybox", "command": "sleep 1000", "stop_grace_period": "500ms", "healthcheck": check,
        "deploy": { "restart_policy": { "delay": "100ms" }, "update_config": { "monitor": "100ms" } },
    });
    let mut ends = db.clone();
    (ends["command"], ends["deploy"]["restart_policy"]["condition"]) = (json!("true"), json!("none"));
    let app = json!({ "image": "whoami", "depends_on": { "db": { "condition": "service_healthy" } } });
    let unhealthy = "unhealthy container: the health check exited with 3: no database";
    for (stack, services, error) in [
        ("alone", json!({ "db": db }), unhealthy),
        ("waits", json!({ "db": db, "app": app }), unhealthy),
        ("ends", json!({ "db": ends, "app": app }), "service ends_db is not healthy"),
    ] {
        let file = directory.path().join(format!("{stack}.yaml"));
        std::fs::write(&file, json!({ "services": services }).to_string())?;
        let mut deploy = Command::new("timeout");
        deploy.arg("120").arg(artifact("skep")?).args(["stack", "deploy", "--compose-file"]).arg(file).arg(stack);
        deploy.env("SKEP_HOST", format!("unix://{}", socket.display()));
        let output = std::thread::scope(|scope| {
            let deployment = scope.spawn(|| deploy.output());
            while !deployment.is_finished() {
                for task in api(&socket, "/tasks")?.as_array().context("no list of tasks")? {
                    ensure!(task["Status"]["State"] != "running", "{stack}: {task}");
                }
                for service in api(&socket, "/services?status=1")?.as_array().context("no list of services")? {
                    ensure!(service["ServiceStatus"]["RunningTasks"] == 0, "{stack}: {service}");
                }
                std::thread::sleep(std::time::Duration::from_millis(50));
            }
            Ok(deployment.join().expect("the deployment does not panic")?)
        })?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.code() == Some(1) && errors.contains(error), "{stack}: {output:?}");
    }
    let names = cluster.skep("n1", &["service", "ls", "--format", "{{.Name}}"])?;
    ensure!(!names.contains("_app"), "{names}");
    // The `docker` command judges by the states of tasks.
    let update = ["service", "update", "--force", "--update-monitor", "1s", "alone_db"];
    let result = docker(&cluster.lab, "n1", None, &update);
    ensure!(result.as_ref().is_err_and(|error| error.to_string().contains("update paused")), "{result:?}");
    cluster.down()
}
