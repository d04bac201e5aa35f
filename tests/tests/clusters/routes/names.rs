//! From the labels of a stack to the responses of all nodes.

use anyhow::{Context, Result, ensure};
use skep_lab::layout::OUTSIDE;
use skep_tests::{Cluster, eventually};

use super::{HttpClient, refused, skep};

/// The user `ann` with the password `secret`.
const USERS: &str = "ann:$2b$04$HMi7D2iiatVnIx6eJSFycuH2R2bl5r6AoUb31RWfWGowR53S4wLTe\n";

const STACK: &str = r#"
x-quick: &quick {update_config: {order: start-first, monitor: 1s}}
services:
  FRONT:
    image: whoami
    hostname: FRONT
    deploy:
      <<: *quick
      placement: {constraints: [node.hostname==NODE]}
      labels: {skep.http: shop.test, skep.http.redirect: www.shop.test, skep.http.max-body: "9"}
  api:
    image: whoami
    command: [--port, "8000"]
    deploy:
      <<: *quick
      placement: {constraints: [node.hostname==n1]}
      labels: {skep.http: shop.test/api, skep.http.port: "8000", skep.http.strip-prefix: "true", skep.http.basic-auth: shop_users}
  own:
    image: whoami
    deploy:
      <<: *quick
      labels: {skep.http: "*.example.com", skep.http.certificate: shop_tls, skep.http.forward-auth: shop_api/health}
  office:
    image: whoami
    deploy: {<<: *quick, labels: {skep.http: office, skep.http.tls: "false", skep.allow-from: 203.0.113.0/24}}
secrets: {users: {file: users}, tls: {file: tls.pem}}
"#;

#[test]
fn a_stack_answers_at_its_names_on_all_nodes() -> Result<()> {
    let cluster = Cluster::up("routes", 2, 1)?;
    let http_client = HttpClient::new(&cluster)?;
    http_client.self_sign("own", "DNS:*.example.com", "rsa:2048")?;
    http_client.write("tls.pem", &(http_client.read("own.crt")? + &http_client.read("own.key")?))?;
    http_client.write("users", USERS)?;
    let deploy = |front: &str, node: &str| {
        let file = http_client.write("compose.yml", &STACK.replace("FRONT", front).replace("NODE", node))?;
        skep(&cluster, "n1", &format!("stack deploy --prune --yes -c {file} shop"))
    };
    let said = deploy("web", "n2")?;
    ensure!(said.lines().last() == Some("https://shop.test/api"), "{said}");
    http_client.trust(&skep(&cluster, "n1", "route ca")?)?;
    responses(&http_client, &cluster.lab.address(OUTSIDE)?)?;
    refusals(&cluster, &http_client)?;
    other_containers_cannot_bypass_the_router(&cluster, &http_client)?;

    // The name passes to another service. With its new task on n2, a later deployment would wait a minute for the
    // killed daemon of that node.
    http_client.under_load("shop.test", 0, || deploy("front", "n1").map(drop))?;
    http_client.expect("n2", "https://shop.test", 200, "hostname: front")?;
    // The task would be killed during this request if it got its signal before the end.
    std::thread::scope(|scope| {
        let slow = scope.spawn(|| http_client.expect("n2", "https://shop.test/slow?ms=9000", 200, "hostname: front"));
        skep(&cluster, "n1", "service update --force shop_front")?;
        slow.join().ok().context("the client has panicked")?
    })?;

    a_router_without_its_daemon_is_reported(&cluster, &http_client)?;
    the_dashboard_has_a_name_and_tokens_as_logins(&cluster, &http_client)?;

    let is_closed = |node| {
        let said = http_client.curl(node, "https://shop.test")?;
        ensure!(said.starts_with("curl: (7)"), "{said}");
        Ok(())
    };
    skep(&cluster, "n1", "node update --label-add skep.router=false n2")?;
    eventually("n2 has no router", || is_closed("n2"))?;
    skep(&cluster, "n1", "service scale --detach shop_front=0")?;
    eventually("503", || http_client.expect("n1", "https://shop.test", 503, ""))?;
    skep(&cluster, "n1", "stack rm shop")?;
    eventually("no router without a name", || is_closed("n1"))?;

    skep(&cluster, "n1", "run --detach --publish 443:80 whoami")?;
    refused(
        &cluster,
        "n1",
        "service create --name late --label skep.http=late.test whoami",
        "port 443 is published by",
    )?;
    cluster.down()
}

/// No wait: the deployment has said that they work.
fn responses(http_client: &HttpClient<'_>, client: &str) -> Result<()> {
    for (words, status, text) in [
        ("-H X-Forwarded-For:1.2.3.4 https://shop.test", 200, format!("x-forwarded-for: {client}\n").as_str()),
        ("http://shop.test/a?b", 308, "location: https://shop.test/a?b"),
        ("https://www.shop.test/a", 308, "location: https://shop.test/a"),
        ("--http1.1 -d 0123456789 https://shop.test", 413, ""),
        ("https://shop.test/api/", 401, "www-authenticate"),
        ("-u ann:secret https://shop.test/api/", 200, "get / http"),
        ("https://any.example.com", 200, "host: any.example.com"),
        ("-H X-Forwarded-For:203.0.113.1 http://office", 403, ""),
        ("-k https://other.test", 404, ""),
    ] {
        ["n1", "n2"].iter().try_for_each(|node| http_client.expect(node, words, status, text))?;
    }
    Ok(())
}

fn refusals(cluster: &Cluster, http_client: &HttpClient<'_>) -> Result<()> {
    for (flags, text) in [
        ("--label skep.http=SHOP.test/api/", "is already routed to service shop_api"),
        ("--label skep.http=www.shop.test", "is already routed to service shop_web"),
        ("--publish 443:80", "routers listen there"),
        ("--label skep.http=*.example.org", "can't get a certificate"),
        ("--label skep.http=a.test --label skep.http.certificate=shop_tls", "not valid for a.test"),
        ("--label skep.http=a.test --label skep.http.basic-auth=shop_tls", "htpasswd"),
        ("--label skep.http=a.test --network host", "network host"),
    ] {
        refused(cluster, "n1", &format!("service create --detach --name x {flags} whoami"), text)?;
    }
    refused(cluster, "n1", "route settings --nodes labelled", "none would serve")?;
    http_client.self_sign("other", "DNS:*.example.com", "ec -pkeyopt ec_paramgen_curve:P-256")?;
    let mixed = http_client.write("mixed.pem", &(http_client.read("other.crt")? + &http_client.read("own.key")?))?;
    refused(cluster, "n1", &format!("secret update shop_tls {mixed}"), "does not belong")?;
    refused(cluster, "n1", "secret rm shop_users", "in use")
}

fn a_router_without_its_daemon_is_reported(cluster: &Cluster, http_client: &HttpClient<'_>) -> Result<()> {
    let restrict = |subnet| format!("service update --label-add skep.allow-from={subnet} shop_api");
    let file = http_client.read("compose.yml")?.replace("shop_users}", "shop_users, skep.allow-from: 203.0.113.0/24}");
    let deploy = format!("stack deploy -c {} shop", http_client.write("compose.yml", &file)?);
    let admit = |user: &str| {
        let path = http_client.write(user, &[USERS, &USERS.replace("ann", user)].concat());
        path.map(|path| format!("secret update shop_users {path}"))
    };
    // Before the managers have noticed it.
    cluster.lab.kill_daemon("n2")?;
    for line in [&restrict("198.51.100.0/24"), &deploy, &deploy, &admit("bob")?] {
        refused(cluster, "n1", line, "may have stale routes on node n2")?;
    }
    http_client.expect("n1", "https://shop.test/api/", 403, "")?;
    http_client.expect("n2", "https://shop.test/api/", 401, "")?;
    ensure!(skep(cluster, "n1", "route ls --format {{.State}}")?.contains("problem"));
    cluster.lab.restart_daemon("n2")?;
    eventually("n2 has the rule", || http_client.expect("n2", "https://shop.test/api/", 403, ""))?;
    eventually("the swarm is healthy", || skep(cluster, "n1", "status"))?;
    skep(cluster, "n1", &restrict("0.0.0.0/0"))?;
    skep(cluster, "n1", &admit("eve")?)?;
    http_client.expect("n2", "-u eve:secret https://shop.test/api/", 200, "")?;
    http_client.expect("n2", "https://shop.test/api/", 401, "")
}

fn other_containers_cannot_bypass_the_router(cluster: &Cluster, http_client: &HttpClient<'_>) -> Result<()> {
    let page = http_client.curl("n1", "https://shop.test")?;
    let caller = skep(cluster, "n1", "ps --quiet --filter name=shop_api")?;
    // Both are on the network of their stack, too.
    for (subnet, is_open) in [("10.0.1.", true), ("10.0.0.", false)] {
        let mut addresses = page.lines().filter_map(|line| line.strip_prefix("IP: "));
        let address = addresses.find(|address| address.starts_with(subnet)).with_context(|| page.clone())?;
        let timeout = if is_open { "30s" } else { "1s" };
        let said =
            skep(cluster, "n1", &format!("exec {} /whoami get http://{address}/ --timeout {timeout}", caller.trim()));
        ensure!(said.is_ok() == is_open, "{address}: {said:?}");
    }
    Ok(())
}

fn the_dashboard_has_a_name_and_tokens_as_logins(cluster: &Cluster, http_client: &HttpClient<'_>) -> Result<()> {
    skep(cluster, "n1", "ui --publish first.test")?;
    skep(cluster, "n1", "ui --publish page.test")?;
    http_client.expect("n2", "https://page.test", 303, "location: /login")?;
    let token = skep(cluster, "n1", "token create viewer --role view")?;
    let login =
        format!("-c {} -H Origin:https://page.test -d token={}", http_client.write("cookies", "")?, token.trim());
    http_client.expect("n2", &format!("{login} https://page.test/login"), 303, "set-cookie")?;
    http_client.expect(
        "n2",
        &format!("-b {} https://page.test", http_client.path("cookies").display()),
        200,
        "shop",
    )?;
    skep(cluster, "n1", "service rm skep-page").map(drop)
}
