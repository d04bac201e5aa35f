//! A container without limits can't take the memory or the process ids of others.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use skep_runtime::{Config, ContainerSpec, Reserve, Resource, Runtime, StackLimits, State};

use crate::fixture::{Fixture, limits, unified};

const MEMORY: u64 = 96 << 20;
const LEAK: &str = "cat /dev/zero > /dev/shm/leak";

fn file(controller: &str, group: &str, name: &str) -> PathBuf {
    Path::new("/sys/fs/cgroup").join(if unified() { "" } else { controller }).join(group).join(name)
}

fn memory_limit(group: &str) -> PathBuf {
    file("memory", group, if unified() { "memory.max" } else { "memory.limit_in_bytes" })
}

/// A node with 80 MiB and 30 processes for containers.
async fn small_node() -> Result<Option<Fixture>> {
    if !["memory", "cpu", "pids"].into_iter().all(limits) {
        return Ok(None);
    }
    let mut fixture = Fixture::new()?;
    // Creates the parent cgroup with its controllers, and keeps it.
    fixture.runtime.create(&fixture.spec("first", &["true"])).await?;
    let parent = &fixture.config.cgroup_parent;
    fs::write(memory_limit(parent), MEMORY.to_string())?;
    let _ = fs::write(file("memory", parent, "memory.swap.max"), "0");
    let _ = fs::write(file("memory", &format!("{parent}/workloads"), "memory.swappiness"), "0");
    fs::write(file("pids", parent, "pids.max"), "40")?;
    let reserve = Reserve { memory_bytes: Some(16 << 20), pids: Some(10) };
    fixture.runtime = Runtime::new(Config { reserve, ..fixture.config.clone() })?;
    Ok(Some(fixture))
}

/// A container with one large process, which the kernel would choose to kill.
fn holder(fixture: &Fixture, id: &str, mebibytes: u32) -> ContainerSpec {
    let reader = "head -c 1 > /dev/null; echo ready; exec sleep 1000";
    fixture.shell(id, &format!("mkfifo /pipe; ({reader}) < /pipe & exec dd if=/dev/zero of=/pipe bs={mebibytes}M"))
}

async fn start_ready(fixture: &Fixture, spec: &ContainerSpec) -> Result<()> {
    fixture.start(spec).await?;
    fixture.printed(&spec.id, "ready").await
}

#[tokio::test]
async fn the_container_that_leaks_or_forks_is_the_one_that_is_stopped() -> Result<()> {
    let Some(fixture) = small_node().await? else { return Ok(()) };
    start_ready(&fixture, &holder(&fixture, "large", 45)).await?;
    fixture.start(&fixture.shell("leak", LEAK)).await?;
    assert!(fixture.wait("leak").await?.oom_killed);
    assert!(matches!(fixture.runtime.state("large").await?, State::Running { .. }));
    let hits: Vec<_> = fixture.runtime.limit_hits().into_iter().map(|hit| (hit.id, hit.resource)).collect();
    assert_eq!(hits, [("leak".to_owned(), Resource::Memory)]);

    start_ready(&fixture, &fixture.shell("fork", "(while :; do sleep 1000 & done); echo ready; exec sleep 1000"))
        .await?;
    let (exit, lines) = fixture.run(&fixture.shell("other", "sleep 1000 & sleep 1000 & sleep 1000 &")).await?;
    assert_eq!(exit.code, 0, "{lines:?}");
    Ok(())
}

#[tokio::test]
async fn the_services_of_a_stack_share_its_quota() -> Result<()> {
    let Some(fixture) = small_node().await? else { return Ok(()) };
    let set_quota = |memory_bytes| {
        let stack = StackLimits { name: "shop".into(), restricted: true, memory_bytes, nano_cpus: Some(900_000_000) };
        fixture.runtime.set_stacks(["a", "b"].map(|service| (service.to_owned(), stack.clone())).into());
    };
    let task = |service: &str, mebibytes| {
        let mut spec = holder(&fixture, service, mebibytes);
        service.clone_into(&mut spec.resources.service);
        spec
    };
    set_quota(Some(40 << 20));
    start_ready(&fixture, &task("a", 28)).await?;
    assert!(fixture.run(&task("b", 28)).await?.0.oom_killed);
    let stack = format!("{}/workloads/_stack.shop", fixture.config.cgroup_parent);
    let cpu = fs::read_to_string(file("cpu", &stack, if unified() { "cpu.max" } else { "cpu.cfs_quota_us" }))?;
    assert!(cpu.starts_with("90000"), "{cpu}");

    set_quota(Some(u64::MAX));
    start_ready(&fixture, &task("b", 24)).await?;
    Ok(())
}

#[tokio::test]
async fn reserved_memory_is_kept_free_also_in_a_restricted_stack() -> Result<()> {
    let Some(fixture) = small_node().await? else { return Ok(()) };
    fixture.runtime.set_reservations([("database".to_owned(), 68 << 20)].into());
    let shop = StackLimits { name: "shop".into(), restricted: true, memory_bytes: Some(MEMORY), nano_cpus: None };
    fixture.runtime.set_stacks([("database".to_owned(), shop)].into());
    let mut database = holder(&fixture, "database", 50);
    database.resources.restricted_stack = Some("shop".into());
    start_ready(&fixture, &database).await?;
    assert!(fixture.run(&holder(&fixture, "unreserved", 18)).await?.0.oom_killed);
    assert!(fixture.run(&fixture.shell("leak", LEAK)).await?.0.oom_killed);
    assert!(matches!(fixture.runtime.state("database").await?, State::Running { .. }));
    Ok(())
}
