//! Host names for two ports of one service, and the protocols in which routers reach its tasks.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, anyhow, ensure};
use skep_tests::{Cluster, client};

use super::{HttpClient, refused, skep};

const STACK: &str = r#"
services:
  store:
    image: busybox
    command: /caddy run --config /Caddyfile
    environment: {HOME: /tmp}
    volumes: ["PROGRAM:/caddy:ro", "LOADER:LOADER:ro"]
    configs: [{source: sites, target: /Caddyfile}]
    deploy: {labels: {LABELS}}
configs:
  sites:
    content: |
      {
        auto_https disable_redirects
        local_certs
        skip_install_trust
      }
      (site) {
        respond /health "ok
      "
        respond "{args[0]} {scheme}" {args[1]}
      }
      SCHEME://s3.test:9000 {
        import site objects 200
      }
      SCHEME://console.test:PORT {
        import site console STATUS
      }
"#;
/// Caddy needs no library, but it is started by this loader.
const LOADER: &str =
    if cfg!(target_arch = "x86_64") { "/lib64/ld-linux-x86-64.so.2" } else { "/lib/ld-linux-aarch64.so.1" };
const NAMES: &str = r#"skep.http: s3.test, skep.http.port: "9000", skep.http.9001: console.test"#;

#[test]
#[ignore = "long: make test-full"]
fn each_port_of_a_task_is_probed_and_tried_out_also_when_a_release_turns_on_tls() -> Result<()> {
    let Some(caddy) = client("caddy") else { return Ok(()) };
    let program = caddy.join("bin/caddy").canonicalize()?;
    let cluster = Cluster::up("two-ports", 1, 1)?;
    cluster.load_shell("n1")?;
    let http_client = HttpClient::new(&cluster)?;
    let deploy = |labels: &str, scheme: &str, port: &str, status: &str| {
        let stack =
            STACK.replace("LOADER", LOADER).replace("SCHEME", scheme).replace("PORT", port).replace("STATUS", status);
        let stack = stack.replace("LABELS", labels).replace("PROGRAM", &program.to_string_lossy());
        http_client.write("compose.yml", &stack).map(|file| format!("stack deploy --yes --timeout 25s -c {file} shop"))
    };
    let of_traefik = deploy(r#"traefik.http.routers.a.rule: "Host(`s3.test`)""#, "http", "9001", "200")?;
    let plan = || skep(&cluster, "n1", &of_traefik.replace("--yes", "--plan"));
    ensure!(plan()?.contains("labels of the service: skep.http=s3.test"), "{}", plan()?);
    skep(&cluster, "n1", "service create --detach --name proxy --replicas 0 busybox --providers.swarm")?;
    ensure!(!plan()?.contains("Traefik"), "{}", plan()?);

    skep(&cluster, "n1", &deploy(NAMES, "http", "9001", "200")?)?;
    http_client.trust(&skep(&cluster, "n1", "route ca")?)?;
    http_client.expect("n1", "https://s3.test", 200, "objects http")?;
    http_client.expect("n1", "https://console.test", 200, "console http")?;

    let with_tls = format!(r#"{NAMES}, skep.http.task-tls: "true""#);
    http_client.under_load("console.test", 0, || {
        refused(&cluster, "n1", &deploy(&with_tls, "http", "9001", "200")?, "but a request over TLS")?;
        refused(&cluster, "n1", &deploy(NAMES, "https", "9001", "200")?, "set the label skep.http.task-tls=true")?;
        skep(&cluster, "n1", &deploy(&with_tls, "https", "9001", "200")?)?;
        refused(&cluster, "n1", &deploy(&with_tls, "https", "9002", "200")?, "ports 9000, 9001 of its routes")
    })?;
    http_client.expect("n1", "https://s3.test", 200, "objects https")?;
    // curl sends the quotes as they are.
    http_client.expect("n1", r#"--http2 -g https://console.test/?q=up{job="a"}"#, 200, "console https")?;

    refused(&cluster, "n1", &deploy(&with_tls, "https", "9001", "500")?, "9001 of its routes returns 500")?;

    // With a chosen path, only clients show that the second port is broken.
    let chosen = format!("{with_tls}, skep.http.ready: /health");
    let (is_done, broken) = (AtomicBool::new(false), deploy(&chosen, "https", "9001", "500")?);
    std::thread::scope(|scope| {
        let visits = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                http_client.expect("n1", "https://console.test", 200, "console https")?;
            }
            Ok(())
        });
        let result = refused(&cluster, "n1", &broken, "500");
        is_done.store(true, Ordering::Relaxed);
        result.and(visits.join().map_err(|_| anyhow!("the client has panicked"))?)
    })?;
    cluster.down()
}

#[test]
#[ignore = "long: make test-full"]
fn a_protocol_that_the_running_tasks_do_not_speak_is_rolled_back() -> Result<()> {
    const ONLY_HTTP1: &str = r#"
services:
  web:
    image: busybox
    command: [sh, -c, "echo hello > /index.html && httpd -f -p 80 -h /"]
    deploy: {labels: {skep.http: web.test, skep.http.port: "80", skep.http.tls: "false", skep.http.h2c: "H2C"}}
"#;
    let cluster = Cluster::up("other-protocol", 1, 1)?;
    cluster.load_shell("n1")?;
    let http_client = HttpClient::new(&cluster)?;
    let deploy = |h2c: &str| {
        let file = http_client.write("compose.yml", &ONLY_HTTP1.replace("H2C", h2c))?;
        anyhow::Ok(format!("stack deploy --yes -c {file} shop"))
    };
    skep(&cluster, "n1", &deploy("false")?)?;
    refused(&cluster, "n1", &deploy("true")?, "GET / in HTTP/2 gets no response")?;
    http_client.expect("n1", "http://web.test", 200, "hello")?;
    cluster.down()
}
