//! Runs these tests on a kernel with IPVS and SCTP.
//!
//! An emulated virtual machine boots Debian's kernel with this test binary, and runs the tests of published ports with
//! IPVS. `make setup-test` downloads what is needed; without it, the test prints UNTESTED.

use std::path::Path;

use anyhow::{Result, ensure};
use skep_guest::Tree;
use skep_machine::{Machine, find_kernel, script};

/// Kernel modules with their dependencies.
const MODULES: &[&str] = &[
    "bridge",
    "veth",
    "vxlan",
    "nf_tables",
    "nft_ct",
    "nft_nat",
    "nft_chain_nat",
    "nft_masq",
    "nft_numgen",
    "nft_fib_inet",
    "nft_meta_bridge",
    "nf_conntrack_netlink",
    "ip_vs",
    "ip_vs_rr",
    "sctp",
];

/// Tests that must pass in the virtual machine.
const PROOF: &[&str] = &[
    "matrix::all_connections_to_published_ports",
    "mesh::tasks_connect_directly_and_through_the_virtual_address",
    "mesh::services_without_ready_endpoints_refuse_connections",
    "mesh::a_repeated_connection_avoids_a_dead_node",
    "mesh::udp_clients_change_endpoints_when_theirs_is_removed",
    "restart::a_restart_changes_nothing",
];

#[test]
fn published_ports_with_ipvs_and_sctp() -> Result<()> {
    let Some(kernel) =
        find_kernel(Path::new(env!("CARGO_TARGET_TMPDIR")), "balancing by IPVS, published ports with SCTP")?
    else {
        return Ok(());
    };
    let mut tree = Tree::with_busybox()?;
    let this = std::env::current_exe()?;
    tree.program(&this)?;
    tree.modules(&kernel, MODULES)?;
    let lines = format!(
        "ip link set lo up\n\
         timeout 110 {} --test-threads 1 --show-output matrix\n\
         SKEP_TEST_BALANCER=ipvs timeout 260 {} --test-threads 1 --show-output --exact {}\n\
         echo \"machine: tests ended with $?\"\n\
         echo \"machine: $(grep -c FWM /proc/net/ip_vs) virtual services left\"\n",
        this.display(),
        this.display(),
        PROOF.join(" ")
    );
    script(&mut tree, &lines);
    let transcript = Machine::boot(&kernel, &tree.pack(), "")?.transcript()?;
    let passed = |name: &&&str| transcript.lines().any(|line| line == format!("test {name} ... ok"));
    let missing: Vec<_> = PROOF.iter().filter(|name| !passed(name)).collect();
    // Once with each kind of balancing.
    let matrix = transcript.matches("test matrix::all_connections_to_published_ports ... ok").count();
    let whole = !transcript.contains("UNTESTED: published ports");
    ensure!(missing.is_empty() && matrix == 2 && whole, "{missing:?} did not pass:\n{transcript}");
    Ok(())
}
