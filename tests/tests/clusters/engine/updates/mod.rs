//! What the `docker` command and other clients observe of the updates of a service.

mod events;
mod long;
mod observation;
mod scenario;

use anyhow::{Result, ensure};
use skep_tests::Cluster;

use observation::ObservedService;

#[test]
fn an_update_has_completed_when_the_docker_command_returns() -> Result<()> {
    let cluster = Cluster::up("completed", 1, 1)?;
    cluster.load_shell("n1")?;
    let mut service = ObservedService::create(&cluster.lab.socket("n1"), "web", "")?;
    // The old task ignores the signal, so with start-first it outlasts the monitoring period.
    for options in ["--stop-signal CONT --stop-grace-period 3s", "--force --update-order start-first"] {
        let succeeded = service.run(&format!("update --no-resolve-image {options}"))?;
        let seen = service.observe()?;
        ensure!(succeeded && seen.state() == Some("completed"), "{options}: {seen:#?}");
        ensure!(seen.tasks == ["running, should be running"], "{options}: {seen:#?}");
        let expected = ["", "updatestate.new=updating", "updatestate.new=completed updatestate.old=updating"];
        ensure!(seen.events == expected, "{options}: {seen:#?}");
    }
    cluster.down()
}
