//! What clients get while a bad release is deployed, and while the only task is replaced.

use anyhow::{Context, Result, ensure};
use skep_tests::status::findings;
use skep_tests::{Cluster, eventually};

use super::{HttpClient, refused, skep};

const STACK: &str = r##"
services:
  web: {RELEASE, deploy: {labels: {skep.http: shop.test, skep.http.port: "80", LABEL}}}
configs:
  page: {content: "#!/bin/sh\nprintf 'Status: 500 Broken\\r\\n\\r\\n'"}
volumes: {data: {}}
"##;
const GOOD: &str = "image: whoami";
const BAD: &str = "image: busybox, init: true, command: httpd -f -h /www, \
                   configs: [{source: page, target: /www/cgi-bin/index.cgi, mode: 0755}]";
const WITH_DATA: &str = "image: whoami, command: [--delay, 1s], volumes: [data:/data]";

#[test]
fn no_request_fails_during_a_bad_release_and_failing_requests_are_a_condition() -> Result<()> {
    let cluster = Cluster::up("releases", 1, 1)?;
    cluster.load_shell("n1")?;
    let http_client = HttpClient::new(&cluster)?;
    let deploy = |release: &str, label: &str| {
        let file = http_client.write("compose.yml", &STACK.replace("RELEASE", release).replace("LABEL", label));
        file.map(|file| format!("stack deploy --yes -c {file} shop"))
    };
    skep(&cluster, "n1", &deploy(GOOD, "")?)?;
    http_client.trust(&skep(&cluster, "n1", "route ca")?)?;
    http_client.under_load("shop.test", 0, || {
        refused(&cluster, "n1", &deploy(BAD, "")?, "GET / returns 500 on the new version (200 on the current one)")?;
        skep(&cluster, "n1", &deploy(WITH_DATA, "")?)?;
        skep(&cluster, "n1", "service update --force shop_web").map(drop)
    })?;

    // The flag overrules all checks, so only clients notice.
    skep(&cluster, "n1", &deploy(BAD, "")?.replace("--yes", "--yes --no-verify"))?;
    eventually("the condition", || {
        http_client.expect("n1", "https://shop.test", 500, "")?;
        let found = findings(&cluster.lab, "n1")?;
        let has = |kind| found.iter().any(|finding| finding.kind == kind);
        ensure!(has("requests-fail") && !has("revision-failed"), "{found:?}");
        Ok(())
    })?;
    cluster.down()
}

/// `/cgi-bin/page?NAME` would be one route, so each page is a copy of one script. `FAULT` chooses what is broken.
const SHOP: &str = r##"
x-server: &server
  image: busybox
  init: true
  command: httpd -f -h /www
  configs:
    - {source: page, target: /www/cgi-bin/index.cgi, mode: 0755}
    - {source: page, target: /www/cgi-bin/cart, mode: 0755}
    - {source: page, target: /www/cgi-bin/stock, mode: 0755}
services:
  web: {<<: *server, environment: [FAULT=WEB], deploy: {labels: {skep.http: shop.test, skep.http.port: "80"}}}
  api: {<<: *server, environment: [FAULT=API]}
configs:
  page:
    content: |
      #!/bin/sh
      fail() { echo "$$1" >&2; printf 'Status: 500 Broken\r\n\r\n'; exit; }
      case "$$FAULT $$REQUEST_METHOD $$SCRIPT_NAME" in
        "reads GET /cgi-bin/cart" | "writes POST /cgi-bin/cart") fail "no table carts" ;;
        *stock) busybox wget -qO /dev/null http://api/cgi-bin/cart || fail "the API failed" ;;
      esac
      printf 'Content-Type: text/html\r\n\r\nfault=%s' "$$FAULT"
"##;

#[test]
fn replays_find_a_broken_route_and_a_broken_internal_service() -> Result<()> {
    let cluster = Cluster::up("replays", 2, 1)?;
    cluster.load_shell("n1")?;
    let http_client = HttpClient::new(&cluster)?;
    let deploy = |web: &str, api: &str| {
        let file = http_client
            .write("compose.yml", &SHOP.replace("=WEB", &format!("={web}")).replace("=API", &format!("={api}")));
        file.map(|file| format!("stack deploy --yes -c {file} shop"))
    };
    skep(&cluster, "n1", &deploy("none", "none")?)?;
    http_client.trust(&skep(&cluster, "n1", "route ca")?)?;
    // One visit at one router is enough.
    for words in
        ["https://shop.test/cgi-bin/cart", "https://shop.test/cgi-bin/stock", "-d x https://shop.test/cgi-bin/cart"]
    {
        http_client.expect("n2", words, 200, "fault=none")?;
    }

    let error = skep(&cluster, "n1", &deploy("reads", "none")?).err().context("a broken route was deployed")?;
    for text in
        ["GET /cgi-bin/cart returns 500 on the new version (200 on the current one)", "--no-verify", "no table carts"]
    {
        ensure!(format!("{error:#}").contains(text), "{error:#}");
    }
    let broken_api = "GET /cgi-bin/stock returns 500 at service shop_web (200 before the deployment)";
    refused(&cluster, "n1", &deploy("none", "reads")?, broken_api)?;
    http_client.expect("n2", "https://shop.test/cgi-bin/stock", 200, "fault=none")?;

    let output = skep(&cluster, "n1", &deploy("writes", "none")?)?;
    ensure!(output.contains("2 routes compared"), "{output}");
    eventually("the condition", || {
        http_client.expect("n2", "-d x https://shop.test/cgi-bin/cart", 500, "")?;
        let found = format!("{:?}", findings(&cluster.lab, "n1")?);
        ensure!(found.contains("POST /cgi-bin/cart returns 500 since revision 6"), "{found}");
        Ok(())
    })?;
    cluster.down()
}

#[test]
fn a_service_without_update_settings_is_protected_with_the_docker_client() -> Result<()> {
    let cluster = Cluster::up("protected", 1, 1)?;
    cluster.load_shell("n1")?;
    let http_client = HttpClient::new(&cluster)?;
    let docker = |line: &str| skep_tests::docker(&cluster.lab, "n1", None, &line.split(' ').collect::<Vec<_>>());
    docker("service create --name web --label skep.http=shop.test --label skep.http.port=80 whoami")?;
    eventually("the route", || {
        http_client.trust(&skep(&cluster, "n1", "route ca")?)?;
        http_client.expect("n1", "https://shop.test", 200, "")
    })?;
    http_client.under_load("shop.test", 0, || {
        // This server has no pages, so it answers 404.
        let update = ["service", "update", "--init", "--image", "busybox", "--args", "httpd -f -h /proc", "web"];
        let output = skep_tests::docker(&cluster.lab, "n1", None, &update).unwrap_or_else(|error| format!("{error:#}"));
        // The client polls, so it may see only the end of the rollback.
        ensure!(output.contains("rollback: ") && output.contains("GET / returns 404"), "{output}");
        let image = docker("service inspect web --format {{.Spec.TaskTemplate.ContainerSpec.Image}}")?;
        ensure!(image.starts_with("whoami"), "{image}");
        Ok(())
    })?;
    cluster.down()
}
