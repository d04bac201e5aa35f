//! Restarting the daemon must not disturb existing connections.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use skep_net_kernel::link::Handle;
use skep_net_kernel::nft;
use skep_net_kernel::ns::Namespace;
use skep_net_plan::Config as Names;
use skep_net_testkit::{ANSWER_TIMEOUT, eventually, http_get};
use skep_netdrv::{Ipv4Net, SandboxState};

use crate::common::*;

fn generation(namespace: &Namespace) -> Result<u32> {
    Ok(nft::Socket::open(namespace)?.generation()?.id)
}

/// Waits until the node filters frames on its bridge, if this kernel translates bridged packets.
async fn frames_filtered(c: &Cluster) -> Result<()> {
    let node = &c.machines[0].node.namespace;
    if !node.sysctl("net/bridge/bridge-nf-call-iptables").is_ok_and(|value| value == "1") {
        println!("UNTESTED: ports of bridges whose packets are translated (this kernel translates none)");
        return Ok(());
    }
    eventually("frames filtered", || async {
        let chains = nft::Socket::open(node)?.chains(&nft::TableId::new(nft::Family::Bridge, "skep"))?;
        ensure!(chains.iter().any(|chain| chain.name == "isolation"), "{chains:?}");
        Ok(())
    })
    .await
}

/// An open connection, the rulesets and the addresses of containers stay unchanged.
async fn undisturbed(gateway: Option<Ipv4Net>) -> Result<()> {
    let mut c = Cluster::new(2, &[("t1", 0), ("t2", 1)]).await?;
    if let Some(gateway) = gateway {
        c.gateway = gateway;
        c.apply().await?;
    }
    // The second container's name sorts first, so without its lease it would get another address.
    c.add("a1", 0).await?;
    frames_filtered(&c).await?;
    let addresses = |cluster: &Cluster| anyhow::Ok([cluster.gateway_address("t1")?, cluster.gateway_address("a1")?]);
    let before = addresses(&c)?;
    let client = c.topology.client.namespace.clone();
    // An open connection to a published port.
    let mut stream = client.tcp_connect((c.address(0), PORT).into(), ANSWER_TIMEOUT)?;
    let namespaces = [c.balancer(0, "id-ing")?, c.machines[0].node.namespace.clone(), c.inside("t1")?];
    let rulesets = || namespaces.iter().map(generation).collect::<Result<Vec<_>>>();
    let held = rulesets()?;

    c.restart(0).await?;
    for _ in 0..3 {
        http_get(&client, (c.address(0), PORT).into(), ANSWER_TIMEOUT).await.context("nothing known yet")?;
    }
    c.machines[0].desired.send_replace(Arc::new(c.desired(0)));
    c.settled().await?;
    ensure!(addresses(&c)? == before, "other gateway addresses: {before:?} -> {:?}", addresses(&c)?);
    let now = rulesets()?;
    ensure!(held == now, "rulesets changed: {held:?} -> {now:?}");
    ensure!(c.status(0).repaired == 0, "{:?}", c.status(0));

    stream.write_all(b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n")?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    ensure!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_changes_nothing() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    undisturbed(None).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_changes_nothing_with_another_gateway_subnet() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    undisturbed(Some("172.31.7.0/24".parse().unwrap())).await
}

/// Rules of another version with the same names are replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_of_another_version_are_replaced() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let mut c = Cluster::new(1, &[("t1", 0)]).await?;
    let (balancer, table) = (c.balancer(0, "id-ing")?, nft::TableId::new(nft::Family::Ip, "skep"));
    let shown = || -> Result<_> {
        let mut socket = nft::Socket::open(&balancer)?;
        let (chains, rules) = (socket.chains(&table)?, socket.rules(&table)?);
        let chains: BTreeSet<_> = chains.into_iter().map(|chain| (chain.name, chain.hook)).collect();
        Ok((
            chains,
            rules.into_iter().map(|rule| (rule.chain, rule.comment, rule.expressions)).collect::<BTreeSet<_>>(),
        ))
    };
    let right = shown()?;
    let (_, comment, _) = right.1.iter().find(|(chain, ..)| chain == "post").context("no rule in the chain")?;
    let tag = comment.as_deref().and_then(|text| text.split_once(" #")).context("no digest in the comment")?.0;
    for priority in [100, 101] {
        if let Some(driver) = c.machines[0].driver.take() {
            driver.stop().await;
        }
        let chain =
            nft::Chain::base(nft::ChainType::Nat, nft::Hook::Postrouting, priority, vec![nft::Rule::tagged(tag)]);
        let mut batch = nft::Batch::new();
        batch.delete_chain(&table, "post").add_chain(&table, "post", &chain);
        batch.commit(&mut nft::Socket::open(&balancer)?)?;
        ensure!(shown()? != right, "nothing was changed");
        c.restart(0).await?;
        c.machines[0].desired.send_replace(Arc::new(c.desired(0)));
        c.settled().await?;
        ensure!(shown()? == right, "priority {priority}: {:?}", shown()?);
        http_get(&c.topology.client.namespace, (c.address(0), PORT).into(), ANSWER_TIMEOUT).await?;
    }
    Ok(())
}

/// A sandbox that can't be read keeps its address and links while other sandboxes are added. After the deadline it
/// loses its link, and only then can others get its address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreadable_sandbox_keeps_its_address() -> Result<()> {
    if !privileged() {
        return Ok(());
    }
    let mut c = Cluster::new(1, &[("t1", 0)]).await?;
    let (node, pin) = (c.machines[0].node.clone(), c.machines[0].config.run_dir.join("netns/t1"));
    let link = Names::default().gateway_link("t1");
    let (held, index) = (c.gateway_address("t1")?, node.link.index(&link).await?);

    let hidden = || mount_bind("/proc/self/ns/uts", &pin);
    let shown = || unmount(&pin, UnmountFlags::DETACH);
    let failed = |cluster: &Cluster| matches!(cluster.status(0).sandboxes.get("t1"), Some(SandboxState::Failed { .. }));
    for (new_sandbox, for_ever) in [("n1", false), ("n2", true)] {
        hidden()?;
        c.restart(0).await?;
        let number = 11 + u8::try_from(c.tasks.len())?;
        let task = Task { id: new_sandbox.into(), host: 0, number, ready: true, ingress: true };
        c.serve(&task).await?;
        c.tasks.push(task);
        c.generation += 1;
        c.machines[0].desired.send_replace(Arc::new(c.desired(0)));
        eventually("the new sandbox was planned", || async {
            ensure!(failed(&c) && c.status(0).sandboxes.contains_key(new_sandbox), "{:?}", c.status(0));
            if for_ever {
                c.gateway_address(new_sandbox)?;
            }
            Ok(())
        })
        .await?;
        let there = node.link.index(&link).await;
        ensure!(there.is_ok_and(|found| found == index) != for_ever, "the link of t1, for ever: {for_ever}");
        shown()?;
        c.settled().await?;
        let all = c.tasks.iter().map(|task| c.gateway_address(&task.id)).collect::<Result<BTreeSet<_>>>()?;
        ensure!(all.len() == c.tasks.len(), "an address twice: {:?}", c.status(0));
        if !for_ever {
            ensure!(c.gateway_address("t1")? == held, "{held} -> {}", c.gateway_address("t1")?);
            ensure!(node.link.index(&link).await? == index, "the link was created again");
        }
        let inside = Handle::open(&c.inside("t1")?)?.addresses().await?;
        let subnet =
            inside.iter().filter(|a| matches!(a.net.addr(), std::net::IpAddr::V4(a) if c.gateway.contains(&a)));
        ensure!(subnet.count() == 1, "{inside:?}");
    }
    Ok(())
}
