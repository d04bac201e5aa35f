//! Certificates from `pebble`, the ACME server that Let's Encrypt makes for tests. It runs outside of the cluster, with
//! its DNS server.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use skep_lab::layout::OUTSIDE;
use skep_tests::{Cluster, client, eventually};

use super::{HttpClient, refused, skep};

/// Lines in the log of the CA.
const ORDERED: &str = "POST /order-plz";
const SIGNED: &str = "Issued certificate";

/// A server that ends with the lab at the latest.
struct Background(Child);

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Pebble<'a> {
    http_client: &'a HttpClient<'a>,
    port: u16,
    _process: Background,
}

impl<'a> Pebble<'a> {
    /// Starts a CA, and makes the swarm use it. It looks for HTTP-01 at `http_port`; its certificates last `seconds`.
    fn start(
        http_client: &'a HttpClient<'a>,
        programs: &Path,
        port: u16,
        http_port: u16,
        seconds: u32,
    ) -> Result<Self> {
        let (lab, management) = (http_client.lab, port + 1000);
        let settings = serde_json::json!({"pebble": {
            "listenAddress": format!(":{port}"), "managementListenAddress": format!(":{management}"),
            "certificate": http_client.path("ca.crt"), "privateKey": http_client.path("ca.key"), "httpPort": http_port, "tlsPort": 443,
            "domainBlocklist": ["blocked.example.com"], "certificateValidityPeriod": seconds,
        }});
        let mut command = lab.exec(OUTSIDE, "env")?;
        command
            .args(["PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0", "PEBBLE_AUTHZREUSE=0"])
            .arg(programs.join("pebble"));
        command.args([
            "-dnsserver",
            "127.0.0.1:8053",
            "-config",
            &http_client.write("pebble.json", &settings.to_string())?,
        ]);
        let process = Background(command.stdout(File::create(http_client.path(&format!("{port}.log")))?).spawn()?);
        eventually("the CA answers", || {
            http_client.expect(OUTSIDE, &format!("-k https://ca:{port}/dir"), 200, "")?;
            let root = http_client.curl(OUTSIDE, &format!("-k https://ca:{management}/roots/0"))?;
            ensure!(root.starts_with("-----BEGIN"), "{root}");
            http_client.trust(&root)
        })?;
        let (directory, roots) = (format!("https://{}:{port}/dir", lab.address(OUTSIDE)?), http_client.path("ca.crt"));
        let change = ["route", "settings", "--acme-directory", &directory, "--acme-roots", &roots.to_string_lossy()];
        eventually("the settings", || lab.skep_ok("n1", &change))?;
        Ok(Self { http_client, port, _process: process })
    }

    fn count(&self, line: &str) -> Result<usize> {
        Ok(self.http_client.read(&format!("{}.log", self.port))?.matches(line).count())
    }

    fn wait_for(&self, line: &str, count: usize) -> Result<()> {
        eventually(line, || {
            ensure!(self.count(line)? >= count, "{}", self.http_client.read(&format!("{}.log", self.port))?);
            Ok(())
        })
    }
}

#[test]
fn names_get_certificates_through_a_change_of_leader_and_a_refusing_ca_is_left_alone() -> Result<()> {
    let Some(programs) = client("pebble").map(|root| root.join("usr/bin")) else { return Ok(()) };
    let cluster = Cluster::up("acme", 4, 3)?;
    let (lab, http_client) = (&cluster.lab, HttpClient::new(&cluster)?);
    let leader = eventually("a leader", || cluster.leader("n1"))?;
    let follower = if leader == "n2" { "n3" } else { "n2" };
    let _dns = start_dns(&http_client, &programs, follower)?;
    let alternative = format!("IP:{}", lab.address(OUTSIDE)?);
    http_client.self_sign("ca", &alternative, "ec -pkeyopt ec_paramgen_curve:P-256")?;
    let ca = Pebble::start(&http_client, &programs, 14000, 80, 90 * 86_400)?;
    let all_serve = |host: &str| {
        lab.nodes().iter().try_for_each(|node| http_client.expect(node, &format!("https://{host}"), 200, ""))
    };
    let create = |name: &str| {
        format!("service create --name {name} --update-monitor 1s --label skep.http={name}.example.com whoami")
    };

    let said = skep(&cluster, follower, &create("shop"))?;
    ensure!(said.lines().last() == Some("https://shop.example.com"), "{said}");
    eventually("all nodes serve", || all_serve("shop.example.com"))?;
    refused(&cluster, follower, &create("blocked"), "the CA rejected blocked.example.com")?;
    skep(&cluster, follower, "service rm blocked")?;
    refused(&cluster, follower, &create("elsewhere"), "elsewhere.example.com does not point to this cluster")?;
    // One with each challenge.
    ensure!(ca.count(ORDERED)? == 4, "{} orders", ca.count(ORDERED)?);
    let next_order = || skep(&cluster, follower, "route ls --format {{.URL}}={{.NextOrder}}");
    let backoff = next_order()?.lines().find(|line| line.contains("elsewhere")).context("no route")?.to_owned();

    // The order waits for the router of the worker, whose daemon is stopped.
    let worker = lab.daemon_pid("n4").context("no daemon")?.to_string();
    Command::new("kill").args(["-STOP", &worker]).status()?;
    skep(&cluster, follower, "service update --detach --label-add skep.http=shop.example.com,blog.example.com shop")?;
    ca.wait_for(ORDERED, 5)?;
    lab.kill_daemon(&leader)?;
    Command::new("kill").args(["-CONT", &worker]).status()?;
    eventually("the routers outlive their daemons", || all_serve("shop.example.com"))?;
    ca.wait_for(SIGNED, 2)?;
    lab.restart_daemon(&leader)?;
    eventually("all nodes serve", || all_serve("blog.example.com"))?;
    ensure!(ca.count(SIGNED)? == 2, "the CA has signed twice for one name");
    ensure!(next_order()?.contains(&backoff), "the new leader has forgotten the back-off: {}", next_order()?);
    let status = String::from_utf8(lab.skep(follower, &["status"])?.stdout)?;
    ensure!(status.contains("has no certificate"), "{status}");
    skep(&cluster, follower, "service rm elsewhere")?;
    skep(&cluster, follower, "route renew shop.example.com")?;
    ensure!(ca.count(SIGNED)? == 3, "the renewal has not reached the CA");

    // This CA finds only TLS-ALPN-01, and its certificates are due after ten seconds.
    Pebble::start(&http_client, &programs, 14001, 81, 15)?.wait_for(SIGNED, 4)?;
    drop(ca);
    cluster.down()
}

/// Starts a DNS server in which all names but one lead to `node`.
fn start_dns(http_client: &HttpClient<'_>, programs: &Path, node: &str) -> Result<Background> {
    let mut command = http_client.lab.exec(OUTSIDE, &programs.join("pebble-challtestsrv").to_string_lossy())?;
    command.args([
        "-http01=",
        "-https01=",
        "-tlsalpn01=",
        "-defaultIPv6=",
        "-defaultIPv4",
        &http_client.lab.address(node)?,
    ]);
    let server = Background(command.stdout(Stdio::null()).spawn()?);
    let record = r#"-d {"host":"elsewhere.example.com","addresses":["127.0.0.1"]} http://dns:8055/add-a"#;
    eventually("the DNS server answers", || http_client.expect(OUTSIDE, record, 200, ""))?;
    Ok(server)
}
