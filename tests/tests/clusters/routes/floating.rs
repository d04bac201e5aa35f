//! The floating IP under failures of routers, daemons, networks and machines.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use skep_lab::Lab;
use skep_lab::layout::OUTSIDE;
use skep_tests::{Cluster, eventually};

use super::{refused, skep};

const ADDRESS: &str = "192.168.77.100";

fn has_address(lab: &Lab, node: &str) -> bool {
    let routes = || anyhow::Ok(std::fs::read_to_string(format!("/proc/{}/net/fib_trie", lab.init(node)?.pid))?);
    routes().is_ok_and(|routes| routes.contains(ADDRESS))
}

fn holders(lab: &Lab) -> Vec<String> {
    lab.nodes().into_iter().filter(|node| has_address(lab, node)).collect()
}

/// Waits until a client reaches a router at the address, on another node than `former`. Returns that node.
fn next_holder(lab: &Lab, former: &str, cause: &str) -> Result<String> {
    let started = Instant::now();
    let holder = eventually(&format!("another holder after {cause}"), || {
        let holder = holders(lab).into_iter().find(|node| node != former).context("no other node has the address")?;
        let words = format!("-si --noproxy * --max-time 2 -H Host:shop.test http://{ADDRESS}/");
        let answer = lab.exec(OUTSIDE, "curl")?.args(words.split(' ')).output()?;
        ensure!(String::from_utf8_lossy(&answer.stdout).contains("https://shop.test"), "{answer:?}");
        Ok(holder)
    })?;
    println!("{cause}: {holder} answers after {:?}", started.elapsed());
    Ok(holder)
}

fn signal_router(lab: &Lab, node: &str, signal: &str) -> Result<()> {
    // The node has its own PID namespace.
    let user = skep_net_plan::ROUTER_USER;
    let script = format!("kill -{signal} $(grep -ls '^Uid:.{user}' /proc/[0-9]*/status | cut -d/ -f3)");
    ensure!(lab.exec(node, "sh")?.args(["-c", &script]).status()?.success(), "{node} has no router");
    Ok(())
}

fn cause_failures(cluster: &Cluster) -> Result<()> {
    let lab = &cluster.lab;
    let first = next_holder(lab, "", "the setting")?;
    signal_router(lab, &first, "STOP")?;
    let second = next_holder(lab, &first, "a frozen router")?;
    signal_router(lab, &first, "CONT")?;

    lab.pause_daemon(&second, true)?;
    let third = next_holder(lab, &second, "a frozen daemon")?;
    lab.pause_daemon(&second, false)?;

    let others: Vec<_> = lab.nodes().into_iter().filter(|node| *node != third).collect();
    lab.partition(&[others.join(","), third.clone()])?;
    next_holder(lab, &third, "a partition")?;
    lab.heal()?;
    let fourth = eventually("a healthy swarm that names the holder", || {
        ensure!(skep(cluster, "n1", "node ls")?.matches("Ready").count() == 3, "a node is not ready");
        let (said, holder) = (skep(cluster, "n1", "route settings")?, holders(lab).pop().context("no holder")?);
        ensure!(said.contains(&format!("{ADDRESS}, on {holder}")), "{said}");
        Ok(holder)
    })?;

    lab.kill(&fourth)?;
    next_holder(lab, &fourth, "a power failure").map(drop)
}

#[test]
fn the_address_moves_to_a_working_router_and_is_never_on_two_nodes() -> Result<()> {
    let cluster = Cluster::up("floating", 3, 3)?;
    skep(&cluster, "n1", "service create --detach --name web --label skep.http=shop.test whoami")?;
    skep(&cluster, "n1", &format!("route settings --floating-ip {ADDRESS}"))?;
    let (lab, is_done) = (&cluster.lab, AtomicBool::new(false));
    std::thread::scope(|scope| {
        let observer = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                // The address may move between the readings of two nodes.
                let found = holders(lab);
                ensure!(found.len() < 2 || !has_address(lab, &found[0]), "{found:?} have the address");
                std::thread::sleep(Duration::from_millis(20));
            }
            Ok(())
        });
        let result = cause_failures(&cluster);
        is_done.store(true, Ordering::Relaxed);
        observer.join().map_err(|_| anyhow!("the observer has panicked"))?.and(result)
    })?;
    cluster.down()
}

#[test]
fn the_address_leaves_a_node_that_is_drained_cut_off_or_shutting_down() -> Result<()> {
    let cluster = Cluster::up("floatleave", 3, 1)?;
    let lab = &cluster.lab;
    skep(&cluster, "n1", "service create --detach --mode global --name web --label skep.http=shop.test whoami")?;
    skep(&cluster, "n1", &format!("route settings --floating-ip {ADDRESS}"))?;
    let first = next_holder(lab, "", "the setting")?;
    skep(&cluster, "n1", &format!("node update --availability drain {first}"))?;
    let second = next_holder(lab, &first, "a drain")?;
    skep(&cluster, "n1", &format!("node update --availability active {first}"))?;
    cluster.wait_for_tasks("n1", "web", 3)?;

    lab.block_overlay(std::slice::from_ref(&second))?;
    next_holder(lab, &second, "a blocked overlay")?;
    lab.heal()?;
    eventually("a healthy status", || skep_tests::status::require_healthy(lab, "n1"))?;

    let third = next_holder(lab, "", "the repair")?;
    let script = "mount -t tmpfs none /usr/local/sbin; cd /usr/local/sbin; printf '#!/bin/sh\\necho stopping' > systemctl; \
                  chmod +x systemctl";
    ensure!(lab.exec(&third, "sh")?.args(["-ec", script]).status()?.success());
    lab.restart_daemon(&third)?;
    let log = std::fs::read_to_string(lab.log(&third))?;
    ensure!(log.contains("the machine shuts down"), "the address was left to expire");
    next_holder(lab, "", "a shutdown")?;
    cluster.down()
}

#[test]
fn an_address_that_cannot_be_taken_is_reported_and_a_hook_moves_a_routed_one() -> Result<()> {
    let cluster = Cluster::up("floathook", 1, 1)?;
    let lab = &cluster.lab;
    let set = |address: &str| format!("route settings --floating-ip={address}");
    let status_says = |text: &str| {
        eventually(text, || {
            let said = lab.skep("n1", &["status"])?;
            let words: Vec<_> = std::str::from_utf8(&said.stdout)?.split_whitespace().collect();
            ensure!(words.join(" ").contains(text), "{said:?}");
            Ok(())
        })
    };
    refused(&cluster, "n1", &set(&lab.address("n1")?), "that no node has")?;
    skep(&cluster, "n1", &set(&lab.address(OUTSIDE)?))?;
    status_says("already in use by the machine")?;
    skep(&cluster, "n1", &set("203.0.113.9"))?;
    status_says("no active network interface")?;

    let hook = lab.data_dir("n1").join("hook");
    std::fs::write(&hook, "#!/bin/sh\n[ \"$1\" != 203.0.113.9 ] || exit 7\n")?;
    std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o700))?;
    let settings = std::fs::read_to_string(lab.settings("n1")).unwrap_or_default();
    std::fs::write(lab.settings("n1"), format!("floating-address-hook = '{}'\n{settings}", hook.display()))?;
    lab.restart_daemon("n1")?;
    status_says("exit status: 7")?;

    cluster.web(1)?;
    skep(&cluster, "n1", &set(ADDRESS))?;
    let published = (ADDRESS.parse::<std::net::IpAddr>()?, cluster.published_address("n1")?.port()).into();
    eventually("an answer at a published port", || lab.ask(OUTSIDE, published, skep_tests::REQUEST_TIMEOUT))?;
    // It would be refused if the node reported it as its own address, which it does with each start.
    lab.restart_daemon("n1")?;
    cluster.wait_for_tasks("n1", "web", 1)?;
    skep(&cluster, "n1", &set(ADDRESS))?;
    skep(&cluster, "n1", &set(""))?;
    eventually("the address to be removed", || holders(lab).is_empty().then_some(()).context("n1 has it"))?;
    cluster.down()
}
