//! A task on a worker gets a socket with a role.

use anyhow::{Result, ensure};
use skep_tests::{Cluster, eventually};

use super::{admin, output, refused};

#[test]
fn a_task_on_a_worker_views_the_swarm_through_its_socket() -> Result<()> {
    let cluster = Cluster::up("socket", 2, 1)?;
    cluster.load_shell("n1")?;
    admin(
        &cluster,
        "service create -d --name proxy --label skep.socket=view --env KEY=value --constraint node.hostname==n2 --stop-signal KILL busybox sleep 1000",
    )?;
    // The client uses the socket that the container sees.
    let ask = |line: &str| {
        let pid = admin(&cluster, "container inspect --format {{.State.Pid}} proxy.1")?;
        output(
            cluster
                .lab
                .exec("n2", "skep")?
                .args(["-H", &format!("unix:///proc/{pid}/root/var/run/docker.sock")])
                .args(line.split(' ')),
        )
    };
    ensure!(eventually("the socket answers", || ask("service inspect proxy"))?.contains("KEY=<hidden>"));
    refused(ask("service rm proxy"), "the role deploy")?;
    refused(ask("run busybox true"), "the role admin")?;
    refused(ask("service logs proxy"), "the right logs")?;
    ensure!(admin(&cluster, "audit --refused")?.contains("service:proxy"));

    cluster.lab.restart("n2")?;
    eventually("the socket answers after a restart of the daemon", || ask("node ls"))?;
    admin(&cluster, "service update -d --label-add skep.socket=view,logs proxy")?;
    eventually("the next task has the new right", || ask("service logs proxy"))?;
    admin(&cluster, "service update -d --label-rm skep.socket proxy")?;
    eventually("the next task has no socket", || admin(&cluster, "exec proxy test ! -e /var/run/docker.sock"))?;
    cluster.down()
}
