//! Chromium uses the dashboard of a cluster. The steps are in `web/browser/`.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use skep_lab::layout::OUTSIDE;
use skep_tests::git::{GitServer, LOGIN};
use skep_tests::{Cluster, artifact};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../web/browser");

#[test]
fn a_person_watches_and_changes_a_cluster_in_a_browser() -> Result<()> {
    if lacks_browser() {
        return Ok(());
    }
    let cluster = Cluster::up("dashboard", 3, 3)?;
    run(&cluster, "flows.mjs", &[])?;
    cluster.down()
}

#[test]
fn daily_work_needs_no_terminal_and_a_viewer_can_do_none_of_it() -> Result<()> {
    if lacks_browser() {
        return Ok(());
    }
    let cluster = Cluster::up("daily", 2, 1)?;
    let (server, backups) = (GitServer::start(&cluster.lab)?, tempfile::tempdir()?);
    let work_tree = server.work_tree();
    run(&cluster, "daily.mjs", &[server.url.as_ref(), LOGIN.as_ref(), work_tree.as_ref(), backups.path().as_ref()])?;
    cluster.down()
}

#[expect(clippy::print_stdout, reason = "tells what the test leaves out")]
fn lacks_browser() -> bool {
    let lacks = Command::new("chromium").arg("--version").output().is_err();
    if lacks {
        println!("UNTESTED: chromium is not on the PATH: `make setup-test` installs it on Debian");
    }
    lacks
}

#[expect(clippy::print_stdout, reason = "shows the steps that have passed")]
fn run(cluster: &Cluster, script: &str, arguments: &[&OsStr]) -> Result<()> {
    cluster.load_shell("n1")?;
    // Only the network is that of the lab, because the script also kills a node.
    let network = format!("--net=/proc/{}/ns/net", cluster.lab.init(OUTSIDE)?.pid);
    let mut node = Command::new("nsenter");
    node.args([&network, "node"]).arg(Path::new(SCRIPTS).join(script));
    let output = node.arg(artifact("skep")?).arg(cluster.name()).args(arguments).output()?;
    println!("{}", String::from_utf8_lossy(&output.stdout));
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
