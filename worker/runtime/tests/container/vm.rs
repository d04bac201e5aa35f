//! Runs the tests of this binary on kernels with another cgroup layout.
//!
//! An emulated virtual machine boots Debian's kernel with this test binary in memory. It mounts cgroup version 2 alone,
//! or both versions. `make setup-test` downloads what is needed; without it, the tests print UNTESTED.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;

use crate::fixture::BINARY;
use skep_guest::Tree;
use skep_machine::{Machine, find_kernel, script};

/// One virtual machine at a time, because each needs a CPU and a gigabyte of memory.
static TURN: Mutex<()> = Mutex::new(());

/// Kernel modules with their dependencies. All but the first provide swap in compressed memory.
const MODULES: &[&str] = &["overlay", "lzo_rle", "zram"];

/// A file that `make setup-test` has downloaded.
fn fetched(name: &str) -> Option<PathBuf> {
    skep_machine::fetched(Path::new(env!("CARGO_TARGET_TMPDIR")), name)
}

/// Cgroup version 2 alone, as on current distributions.
const UNIFIED: &str = "mount -t cgroup2 -o nsdelegate cgroup2 /sys/fs/cgroup";

/// Version 2 with an enforced SELinux policy.
const LABELLED: &str = "
    mount -t cgroup2 -o nsdelegate cgroup2 /sys/fs/cgroup
    mount -t selinuxfs selinuxfs /sys/fs/selinux && dd if=/policy of=/sys/fs/selinux/load bs=1M ||
        echo 'UNTESTED: SELinux, the kernel refused the policy'";

/// Cgroup version 1 with all controllers, some of them combined, and an empty version 2 hierarchy, as older versions of
/// systemd mount them.
const HYBRID: &str = "
    mount -t tmpfs -o mode=755 cgroup /sys/fs/cgroup
    for set in cpu,cpuacct cpuset memory pids devices freezer blkio net_cls,net_prio perf_event; do
        mkdir /sys/fs/cgroup/$set
        mount -t cgroup -o $set cgroup /sys/fs/cgroup/$set || lacks=\"$lacks $set\"
    done
    ln -s cpu,cpuacct /sys/fs/cgroup/cpu
    ln -s cpu,cpuacct /sys/fs/cgroup/cpuacct
    mkdir /sys/fs/cgroup/systemd /sys/fs/cgroup/unified
    mount -t cgroup -o none,name=systemd cgroup /sys/fs/cgroup/systemd
    mount -t cgroup2 -o nsdelegate cgroup2 /sys/fs/cgroup/unified
    mount -t securityfs securityfs /sys/kernel/security";

/// Shortly before the deadline, prints blocked processes, memory, cgroups and CPU usage.
const WATCH: &str = "
(
    sleep 185
    echo 'machine: the time is nearly over'
    cat /proc/loadavg /proc/meminfo
    ps -o pid,ppid,stat,time,args
    for task in /proc/[0-9]*; do echo $task $(cat $task/comm); cat $task/stack; done
    find /sys/fs/cgroup -path '*skep-rt-*' -type f | grep -E '(procs|events|state|stat)$' | while read file; do
        echo $file: $(cat $file)
    done
    dmesg -n 8
    for key in l m w q; do echo $key > /proc/sysrq-trigger; done
) &
";

/// Tests that must have run and passed in the virtual machine.
const PROOF: &[&str] = &[
    "limits::out_of_memory_sets_a_flag",
    "limits::the_number_of_processes_is_limited",
    "limits::cpu_time_is_limited_and_measured",
    "limits::written_values_match_the_request",
    "devices::rules_limit_the_access_to_devices",
    "exec::exec_has_the_restrictions_of_the_container",
    "exec::a_paused_container_does_not_block_other_calls",
    "isolation::kernel_file_systems",
    "isolation::programs_run_under_an_apparmor_profile",
    "lifecycle::a_container_is_created_started_and_removed",
    "lifecycle::a_running_container_is_removed",
    "crash::killing_a_shim_ends_its_container",
];

/// Tests that depend on cgroups or kernel file systems, and are fast enough for an emulated CPU.
const TEST_FILTERS: &str = "limits:: exec::exec_has exec::a_paused isolation::kernel isolation::containers_have isolation::programs \
    isolation::the_ crash::killing crash::orphaned crash::containers_ lifecycle::a_container_is lifecycle::a_running \
    lifecycle::stop_signals kernel_paths::side devices::rules cgroup_limits::a_stack --skip vm::";

#[test]
fn tests_pass_with_cgroup_v2() -> Result<()> {
    run("cgroup v2", UNIFIED, "cgroup_no_v1=all apparmor=0", TEST_FILTERS, PROOF)
}

#[test]
fn tests_pass_with_cgroup_v1_and_v2() -> Result<()> {
    // Tests that don't depend on cgroups run in the other virtual machine.
    let proof = format!("--exact {}", PROOF.join(" "));
    // Only a few tests, because AppArmor is slow here.
    run("cgroup v1 with joint controllers beside v2", HYBRID, "apparmor=1 security=apparmor", &proof, PROOF)
}

#[test]
fn tests_pass_with_selinux() -> Result<()> {
    if fetched(POLICY_COMPILER).is_none() {
        println!("UNTESTED: SELinux (secilc is not in test-clients; `make setup-test`)");
        return Ok(());
    }
    let proof = "isolation::programs_and_files_have_selinux_labels";
    let words = "cgroup_no_v1=all security=selinux selinux=1 enforcing=1";
    run("SELinux", LABELLED, words, &format!("--exact {proof}"), &[proof])
}

/// Boots the virtual machine, runs the tests that `filter` selects, and checks the result.
fn run(what: &str, layout: &str, kernel_words: &str, filter: &str, proof: &[&str]) -> Result<()> {
    let Some(kernel) = find_kernel(Path::new(env!("CARGO_TARGET_TMPDIR")), what)? else { return Ok(()) };
    let _turn = TURN.lock();
    let mut tree = Tree::with_busybox()?;
    let this = std::env::current_exe()?;
    tree.program(&this)?;
    tree.program(BINARY.as_ref())?;
    match fetched("test-clients/apparmor/sbin/apparmor_parser") {
        Some(parser) => tree.program_at(&parser, "/usr/bin/apparmor_parser".as_ref())?,
        None => println!("UNTESTED: AppArmor (its parser is not in test-clients; `make setup-test`)"),
    }
    selinux(&mut tree)?;
    tree.modules(&kernel, MODULES)?;
    let lines = format!(
        "mkdir -p /sys/fs/cgroup\n{layout}\n{WATCH}\
         if [ \"$lacks\" ]; then echo \"machine: lacks$lacks\"; else\n\
         timeout 200 {} --test-threads 4 --show-output {filter}\n\
         echo \"machine: tests ended with $?\"\n\
         echo \"machine: $(find /sys/fs/cgroup -type d -name 'skep-rt-*' | wc -l) groups left\"\n\
         fi\n",
        this.display()
    );
    script(&mut tree, &lines);
    let transcript = Machine::boot(&kernel, &tree.pack(), kernel_words)?.transcript()?;
    // In Debian 13's kernel, the memory and cpuset controllers only support version 2.
    if let Some(lacks) = transcript.lines().find_map(|line| line.strip_prefix("machine: lacks ")) {
        println!("UNTESTED: {what}, the fetched kernel has no version 1 of {lacks}");
        return Ok(());
    }
    let judged = judge(&transcript, proof);
    if judged.is_err() {
        println!("{transcript}");
    }
    if !transcript.contains("machine: has swap") {
        println!("UNTESTED: limits of swap on {what}, the machine has none");
    }
    judged.context("in the virtual machine, whose words are above")
}

const POLICY_COMPILER: &str = "test-clients/secilc/usr/bin/secilc";

/// Writes an SELinux policy, and the files that describe its labels.
fn selinux(tree: &mut Tree) -> Result<()> {
    let Some(compiler) = fetched(POLICY_COMPILER) else { return Ok(()) };
    let directory = tempfile::tempdir()?;
    let [source, policy] = ["policy.cil", "policy"].map(|name| directory.path().join(name));
    let categories: Vec<String> = (0..1024).map(|number| format!("c{number}")).collect();
    let declared: String = categories.iter().map(|category| format!("(category {category})\n")).collect();
    let order = format!("(categoryorder ({}))\n", categories.join(" "));
    std::fs::write(&source, [include_str!("vm/policy.cil"), &declared, &order].concat())?;
    let libraries = compiler.ancestors().nth(3).unwrap_or(&compiler).join("lib/x86_64-linux-gnu");
    let output = std::process::Command::new(&compiler)
        .env("LD_LIBRARY_PATH", libraries)
        .args(["-c", "33", "-f", "/dev/null", "-o"])
        .args([&policy, &source])
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    tree.file("/policy".as_ref(), std::fs::read(&policy)?);
    tree.file("/etc/selinux/config".as_ref(), b"SELINUXTYPE=test\n".to_vec());
    let labels = "process = \"system_u:system_r:container_t:s0\"\nfile = \"system_u:object_r:container_file_t:s0\"\n";
    tree.file("/etc/selinux/test/contexts/lxc_contexts".as_ref(), labels.into());
    Ok(())
}

/// Checks that the required tests have passed.
fn judge(transcript: &str, proof: &[&str]) -> Result<()> {
    ensure!(transcript.contains("machine: tests ended with 0"), "the tests failed, or the machine died under them");
    ensure!(transcript.contains("machine: 0 groups left"), "control groups were left behind");
    for name in proof {
        let passed = format!("test {name} ... ok");
        ensure!(transcript.lines().any(|line| line == passed), "{name} was not run");
    }
    // Every kernel has cgroups.
    let needed = ["limits", "freezer", "AppArmor", "SELinux"];
    let lacks = |line: &&str| line.starts_with("UNTESTED") && needed.iter().any(|what| line.contains(what));
    if let Some(line) = transcript.lines().find(lacks) {
        anyhow::bail!("a test found less than it needs: {line}");
    }
    Ok(())
}

#[test]
fn missing_test_results_are_failures() {
    let passed: String = PROOF.iter().map(|name| format!("test {name} ... ok\n")).collect();
    let end = "machine: tests ended with 0\nmachine: 0 groups left\n";
    judge(&format!("{passed}{end}"), PROOF).unwrap();
    for (what, transcript) in [
        ("nothing", String::new()),
        ("a dead machine", passed.clone()),
        ("failed", format!("{passed}machine: tests ended with 101\nmachine: 0 groups left\n")),
        ("left", format!("{passed}machine: tests ended with 0\nmachine: 2 groups left\n")),
        ("not run", end.to_owned()),
        ("one failed", format!("{passed}{end}").replacen("... ok", "... FAILED", 1)),
        ("skipped", format!("{passed}UNTESTED: limits, no pids controller here\n{end}")),
        ("no freezer", format!("{passed}UNTESTED: exec into a frozen container, no freezer here\n{end}")),
    ] {
        assert!(judge(&transcript, PROOF).is_err(), "{what} passed");
    }
}
