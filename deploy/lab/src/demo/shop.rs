//! The two promises, as a user sees them: a bad release fails no request, and the data survives its node.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};

use super::{REQUESTS, STEP, line, restart, running};
use crate::layout::OUTSIDE;
use crate::{Lab, output, poll, until};

const STACK: &str = r#"
services:
  web:
    image: whoami
    environment: [RELEASE=1]
    deploy: {replicas: 3, labels: {skep.http: shop.test, skep.readiness.timeout: 5s}}
  db:
    image: whoami
    volumes: [data:/data]
    deploy: {labels: {skep.http: db.shop.test}}
volumes:
  data:
    labels: {skep.volume.standby: auto}
"#;

pub(super) fn show(lab: &Lab, say: &mut dyn FnMut(&str)) -> Result<()> {
    let [file, ca] = ["shop.yaml", "ca.pem"].map(|name| lab.settings("n1").with_file_name(name));
    let deploy = |stack: &str| {
        fs::write(&file, stack)?;
        let mut command = lab.exec("n1", "skep")?;
        command.args(["stack", "deploy", "shop", "--compose-file"]).arg(&file);
        output(command, 3 * STEP)
    };
    let begun = Instant::now();
    let deployed = deploy(STACK)?;
    ensure!(deployed.status.success(), "stack deploy: {}", String::from_utf8_lossy(&deployed.stderr));
    fs::write(&ca, lab.skep_ok("n1", &["route", "ca"])?)?;
    let count = |node: &str| anyhow::Ok(get(lab, node, &ca, "https://db.shop.test/visits")?.trim().parse::<usize>()?);
    (0..REQUESTS).try_for_each(|_| count("n1").map(drop))?;
    say(&line(begun, &format!("stack shop: https://shop.test, and {REQUESTS} visits in the volume of its database")));

    let (begun, mut requests) = (Instant::now(), 0);
    let released = std::thread::scope(|scope| {
        let release = scope.spawn(|| deploy(&STACK.replace("RELEASE=1", "WHOAMI_FAILS=1")));
        while !release.is_finished() {
            get(lab, "n1", &ca, "https://shop.test")
                .context("a request failed while the broken release was rolled out")?;
            requests += 1;
        }
        release.join().map_err(|_| anyhow!("the deployment has panicked"))?
    })?;
    ensure!(!released.status.success(), "the bad release was deployed");
    say(&line(
        begun,
        &format!("a release that answers 500 is rolled back: all {requests} requests meanwhile succeeded"),
    ));

    if lab.size().1 < 3 || String::from_utf8_lossy(&[deployed.stdout, deployed.stderr].concat()).contains("no standby")
    {
        say("             (a standby copy needs btrfs and three managers: that step is left out)");
        return Ok(());
    }
    until(STEP, "the standby copy", || {
        let status = lab.skep("n1", &["status"]).ok()?.stdout;
        (!String::from_utf8_lossy(&status).contains("not protected")).then_some(())
    })?;
    let victim = running(lab, "n1", "shop_db")?.pop().context("the database does not run")?;
    let other = lab
        .nodes()
        .into_iter()
        .find(|node| *node != victim)
        .context("the lab has no other node to move the database to")?;
    let begun = Instant::now();
    lab.kill(&victim)?;
    let visits = poll(STEP, super::REQUEST / 10, || count(&other))?;
    ensure!(visits > REQUESTS, "the database has lost visits: it counts {visits}");
    say(&line(begun, &format!("{victim} killed with the database: its standby answers, and counts visit {visits}")));
    restart(lab, &other, &victim, say)
}

/// The body of a successful answer of a node's router to the machine outside.
fn get(lab: &Lab, node: &str, ca: &Path, url: &str) -> Result<String> {
    let mut curl = lab.exec(OUTSIDE, "curl")?;
    curl.args(["--silent", "--show-error", "--fail", "--noproxy", "*", "--max-time", "30", url, "--cacert"]).arg(ca);
    curl.args(["--connect-to", &format!("::{}:", lab.address(node)?)]);
    let answer = output(curl, STEP)?;
    ensure!(answer.status.success(), "{url}: {}", String::from_utf8_lossy(&answer.stderr).trim());
    Ok(String::from_utf8(answer.stdout)?)
}
