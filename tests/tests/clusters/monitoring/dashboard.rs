//! Chromium uses the dashboard of a cluster. The steps are in `web/browser/flows.mjs`.

use std::process::Command;

use anyhow::{Result, ensure};
use skep_lab::layout::OUTSIDE;
use skep_tests::{Cluster, artifact};

const FLOWS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../web/browser/flows.mjs");

#[test]
#[expect(clippy::print_stdout, reason = "tells what the test leaves out")]
fn a_person_watches_and_changes_a_cluster_in_a_browser() -> Result<()> {
    if Command::new("chromium").arg("--version").output().is_err() {
        println!("UNTESTED: chromium is not on the PATH: `make setup-test` installs it on Debian");
        return Ok(());
    }
    let cluster = Cluster::up("dashboard", 3, 3)?;
    cluster.load_shell("n1")?;
    // Only the network is that of the lab, because the script also kills a node.
    let network = format!("--net=/proc/{}/ns/net", cluster.lab.init(OUTSIDE)?.pid);
    let output =
        Command::new("nsenter").args([&network, "node", FLOWS]).arg(artifact("skep")?).arg(cluster.name()).output()?;
    println!("{}", String::from_utf8_lossy(&output.stdout));
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    cluster.down()
}
