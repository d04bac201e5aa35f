//! What clients get while a bad release is deployed, and while the only task is replaced.

use anyhow::{Result, ensure};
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
        refused(&cluster, "n1", &deploy(BAD, "")?, "GET / returns 500")?;
        skep(&cluster, "n1", &deploy(WITH_DATA, "")?)?;
        skep(&cluster, "n1", "service update --force shop_web").map(drop)
    })?;

    // Without the probe and without clients, nothing shows that it is bad.
    skep(&cluster, "n1", &deploy(BAD, "skep.http.ready: \"off\"")?)?;
    eventually("the conditions", || {
        http_client.expect("n1", "https://shop.test", 500, "")?;
        let found = findings(&cluster.lab, "n1")?;
        let has = |kind| found.iter().any(|finding| finding.kind == kind);
        ensure!(has("requests-fail") && has("revision-failed"), "{found:?}");
        Ok(())
    })?;
    cluster.down()
}
