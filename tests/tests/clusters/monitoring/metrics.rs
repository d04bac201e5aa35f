//! Debian's Prometheus reads a cluster under load, and the nodes' own history agrees.

use std::fs;
use std::process::{Child, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_lab::layout::OUTSIDE;
use skep_tests::{Cluster, api, client, eventually};

use crate::routes::{HttpClient, skep};

const REFERENCE: &str = include_str!("../../../../docs/reference/metrics.md");

/// Queries of the usual dashboards for Swarm, and of the guide. Each must have a result.
const QUERIES: [&str; 26] = [
    r#"count(node_meta * on(instance) group_left(nodename) node_uname_info) == 2"#,
    r#"sum(node_memory_MemTotal_bytes * on(instance) group_left(node_name) node_meta{node_id=~".+"}) by (node_name) > 1e8"#,
    r#"node_memory_MemAvailable_bytes / node_memory_MemTotal_bytes < 1"#,
    r#"100 - avg(irate(node_cpu_seconds_total{mode="idle"}[1m]) * on(instance) group_left(node_name) node_meta * 100) by (node_name) > 0"#,
    r#"node_filesystem_free_bytes{mountpoint="/"} <= node_filesystem_size_bytes"#,
    r#"node_filesystem_avail_bytes > 0 and on (instance, device, mountpoint) node_filesystem_readonly == 0 and node_filesystem_device_error == 0"#,
    r#"node_nf_conntrack_entries / node_nf_conntrack_entries_limit > 0 and node_filefd_allocated / node_filefd_maximum < 1"#,
    r#"node_vmstat_pgmajfault + node_vmstat_oom_kill + node_timex_sync_status + node_timex_maxerror_seconds + node_timex_offset_seconds"#,
    r#"rate(node_network_receive_errs_total[1m]) / rate(node_network_receive_packets_total[1m]) < 1"#,
    r#"container_spec_cpu_quota / container_spec_cpu_period == 0.5"#,
    r#"container_oom_events_total + container_threads_max"#,
    r#"time() - node_boot_time_seconds > node_load1 * 0 + node_load5 * 0 + node_load15 * 0"#,
    r#"sum(irate(container_cpu_usage_seconds_total{id=~"/docker/.*"}[1m])) by (container_label_com_docker_swarm_service_name) > 0"#,
    r#"count(container_last_seen{container_label_com_docker_stack_namespace="shop"}) == 2"#,
    r#"count(count(container_last_seen) by (container_label_com_docker_swarm_node_id, container_label_com_docker_swarm_task_id)) == 2"#,
    r#"container_memory_usage_bytes >= container_memory_working_set_bytes >= container_memory_cache * 0 + 1e4"#,
    r#"container_spec_memory_limit_bytes == 64 * 1024 * 1024"#,
    r#"sum(rate(container_network_receive_bytes_total[1m])) > 0 and sum(rate(container_network_transmit_bytes_total[1m])) > 0"#,
    r#"sum(irate(container_fs_reads_total[1m])) + sum(irate(container_fs_writes_total[1m])) >= 0"#,
    r#"count(swarm_node_info * on(instance) group_left(version) engine_daemon_engine_info) == 2"#,
    r#"sum(swarm_manager_leader) == 1 and sum(swarm_manager_nodes{state="ready"}) == 2"#,
    r#"histogram_quantile(0.5, sum(rate(skep_router_request_duration_seconds_bucket{service="shop_web"}[1m])) by (le)) < 10"#,
    r#"skep_certificate_expiry_timestamp_seconds{host="shop.test"} > time()"#,
    r#"skep_condition{kind="unplaced", name="nowhere"} == 1 and on() skep_healthy == 0"#,
    r#"sum(skep_dns_queries_total{result="local"}) > 0 and sum(skep_mesh_sandboxes{state="ready"}) == 2"#,
    r#"skep_planner_plans_total > 0 and skep_raft_applied_index > 0 and on() skep_service_running_tasks{stack="shop"} == 2"#,
];

struct Prometheus(Child);

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn curl(cluster: &Cluster, args: &[&str]) -> Result<String> {
    let output = cluster.lab.exec(OUTSIDE, "curl")?.args(["-sSf", "--noproxy", "*", "-m", "20"]).args(args).output()?;
    ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

fn query(cluster: &Cluster, query: &str) -> Result<()> {
    let answer = curl(cluster, &["--data-urlencode", &format!("query={query}"), "127.0.0.1:9090/api/v1/query"])?;
    let found = serde_json::from_str::<Value>(&answer)?["data"]["result"].as_array().map_or(0, Vec::len);
    ensure!(found > 0, "{query}: {answer}");
    Ok(())
}

#[test]
fn prometheus_and_the_history_see_the_load_of_a_service() -> Result<()> {
    let Some(programs) = client("prometheus").map(|path| path.join("usr/bin")) else { return Ok(()) };
    let (cluster, files) = (Cluster::up("metrics", 2, 1)?, tempfile::tempdir()?);
    let mut targets = Vec::new();
    for node in ["n1", "n2"] {
        fs::write(cluster.lab.settings(node), "metrics-addr = \"0.0.0.0:9323\"\n")?;
        cluster.lab.restart(node)?;
        targets.push(format!("{}:9323", cluster.lab.address(node)?));
    }
    let job = json!({"job_name": "skep", "scrape_interval": "2s", "static_configs": [{"targets": targets}]});
    fs::write(files.path().join("prometheus.yml"), json!({"scrape_configs": [job]}).to_string())?;
    let mut command = cluster.lab.exec(OUTSIDE, &programs.join("prometheus").to_string_lossy())?;
    command.current_dir(&files).args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
    let prometheus = Prometheus(command.stderr(Stdio::null()).spawn()?);

    skep(&cluster, "n1", "network create -d overlay inner")?;
    let stack = "com.docker.stack.namespace=shop";
    let flags = format!(
        "-l {stack} --container-label {stack} -l skep.http=shop.test --limit-memory 64M --limit-cpu 0.5 --network inner"
    );
    skep(&cluster, "n1", &format!("service create --name shop_web --replicas 2 --update-monitor 1ms {flags} whoami"))?;
    skep(&cluster, "n1", "service create -d --name nowhere --constraint node.hostname==none whoami")?;
    skep(&cluster, "n1", "exec shop_web.1 /whoami get http://shop_web/")?;
    let http_client = HttpClient::new(&cluster)?;
    http_client.trust(&skep(&cluster, "n1", "route ca")?)?;
    let sent = http_client.under_load("shop.test", 2000, || Ok(()))?;
    let counted = format!(r#"sum(skep_router_requests_total{{service="shop_web", code="2xx"}}) == {sent}"#);
    eventually("the routers have counted each request", || query(&cluster, &counted))?;
    let by_route =
        format!(r#"sum(skep_router_route_requests_total{{service="shop_web", route="POST /health"}}) == {sent}"#);
    eventually("they have counted it for its route", || query(&cluster, &by_route))?;
    http_client.under_load("shop.test", 0, || {
        QUERIES.iter().try_for_each(|expression| eventually("a result", || query(&cluster, expression)))
    })?;
    drop(prometheus);

    let text = curl(&cluster, &[&format!("{}/metrics", targets[0])])?;
    // It objects to the capital letters of `node_memory_MemTotal_bytes` and the like, which dashboards need. Nothing
    // else may be wrong.
    let rename = |word: &str| if word.starts_with("node_memory_") { word.to_lowercase() } else { word.to_owned() };
    let renamed: String = text.split_inclusive([' ', '\n']).map(rename).collect();
    fs::write(files.path().join("metrics"), renamed)?;
    let mut promtool = std::process::Command::new(programs.join("promtool"));
    let checked = promtool.args(["check", "metrics"]).stdin(fs::File::open(files.path().join("metrics"))?).output()?;
    ensure!(checked.status.success(), "{checked:?}");
    for name in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        ensure!(!name.starts_with("skep_") || REFERENCE.contains(&format!("`{name}`")), "the reference lacks {name}");
    }
    ensure!(curl(&cluster, &[&format!("{}/services", targets[0])]).is_err(), "the port serves the API");
    history_outlives_tasks_and_daemons(&cluster)?;
    cluster.down()
}

fn history_outlives_tasks_and_daemons(cluster: &Cluster) -> Result<()> {
    let read = || api(&cluster.lab.socket("n1"), "/history?range=600&points=60&service=shop_web");
    let peak = |metric: &str| {
        let history = read()?;
        let values = history["Services"][0][metric].as_array().with_context(|| history.to_string())?;
        anyhow::Ok(values.iter().filter_map(Value::as_f64).fold(0.0, f64::max))
    };
    let has_metrics = || {
        ensure!(peak("Tasks")? == 2.0 && peak("CPU")? > 0.0 && peak("Requests")? > 0.0 && peak("Errors")? == 0.0);
        Ok(())
    };
    eventually("the history has both tasks", has_metrics)?;
    let service = read()?["Services"][0].clone();
    let route = &service["Routes"][0];
    ensure!(route["Name"] == "POST /health" && route["Requests"] == service["Requests"], "{service}");
    for (stack, is_visible) in [("shop", true), ("bank", false)] {
        let token = skep(cluster, "n1", &format!("token create {stack} --role view --stack {stack}"))?;
        let mut command = cluster.lab.exec("n1", "skep")?;
        let output = command.args(["stats", "--history"]).env("SKEP_TOKEN", token.trim()).output()?;
        let table = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success() && table.contains("shop_web") == is_visible, "{stack}: {output:?}");
    }
    skep(cluster, "n1", "service rm shop_web")?;
    cluster.lab.restart("n2")?;
    eventually("it still has them", has_metrics)?;
    let table = skep(cluster, "n1", "stats --history=memory --since 7d")?;
    ensure!(table.contains("shop_web"), "{table}");

    cluster.lab.kill("n2")?;
    let history = read()?;
    ensure!(history["Missing"][0].as_str().is_some_and(|why| why.starts_with("node n2 ")), "{history}");
    ensure!(peak("Tasks")? == 1.0, "{history}");

    let file = cluster.lab.data_dir("n1").join("history");
    fs::write(&file, vec![0xa5; fs::metadata(&file)?.len().try_into()?])?;
    eventually("new metrics replace the damaged ones", || {
        let history = read()?;
        ensure!(history["Nodes"][0]["MemoryTotal"].as_f64() > Some(0.0), "{history}");
        Ok(())
    })
}
