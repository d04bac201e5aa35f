//! Each row changes one thing of a healthy machine, and names the finding that this causes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use anyhow::Result;
use skep_netdrv::firewall::{NodePorts, Obstacle};
use skep_netdrv::plan::Family;

use super::*;
use crate::Severity::{Error, Note, Ok as Fine, Warning};
use crate::{
    CgroupVersion, Clock, Disk, Feature, Firewall, HostRoute, Kernel, Memory, NeededPort, Protocol, Uplink, UsedPort,
};

/// Changes a healthy machine.
type Change = Box<dyn Fn(&mut Machine)>;

fn settings() -> Result<Settings> {
    Ok(Settings {
        data_dir: "/var/lib/skep".into(),
        ports: vec![
            NeededPort { port: 2377, protocol: Protocol::Tcp, purpose: "for managers" },
            NeededPort { port: 4789, protocol: Protocol::Udp, purpose: "for VXLAN" },
        ],
        node_ports: NodePorts { ports: Vec::new(), family: Family::Ip, peer: None },
        manage_firewall: true,
        subnets: vec![("gateway-subnet", "172.19.0.0/16".parse()?)],
        overlay_pool: "10.0.0.0/8".parse()?,
        bridge_mtu: 1500,
    })
}

fn healthy() -> Machine {
    Machine {
        is_root: true,
        kernel: Kernel { release: "6.1.0".into(), missing: Some(BTreeMap::new()) },
        cgroups: Some((CgroupVersion::V2, controllers("cpu io memory pids"))),
        used_ports: Vec::new(),
        firewall: Some(Firewall::default()),
        uplink: Some(Uplink { name: "eth0".into(), mtu: 1500 }),
        clock: Clock { now: SystemTime::UNIX_EPOCH, newest_file: None, is_synchronized: Some(true) },
        routes: Vec::new(),
        disk: Some(Disk {
            directory: "/var/lib/skep".into(),
            kind: "ext4".into(),
            total: 100 << 30,
            free: 50 << 30,
            inodes: (900, 1000),
            overlay_error: None,
        }),
        memory: Memory { total: 4 << 30, available: 2 << 30 },
    }
}

fn controllers(words: &str) -> BTreeSet<String> {
    words.split(' ').map(str::to_owned).collect()
}

fn lacks(feature: Feature) -> impl Fn(&mut Machine) {
    move |machine| machine.kernel.missing = Some(BTreeMap::from([(feature, "refused".to_owned())]))
}

fn drops(awaits_daemon: bool) -> impl Fn(&mut Machine) {
    move |machine| {
        let obstacle = Obstacle { message: "ufw drops".into(), advice: "ufw route allow".into(), awaits_daemon };
        machine.firewall = Some(Firewall { obstacles: vec![obstacle], has_legacy_rules: false });
    }
}

fn route(destination: &str, has_gateway: bool) -> impl Fn(&mut Machine) {
    move |machine| {
        let destination = destination.parse().into_iter();
        machine.routes =
            destination.map(|net| HostRoute { destination: net, link: "wg0".into(), has_gateway }).collect();
    }
}

fn port(program: Option<(&'static str, u32)>) -> impl Fn(&mut Machine) {
    move |machine| {
        let program = program.map(|(name, pid)| (name.to_owned(), pid));
        machine.used_ports = vec![UsedPort { port: 2377, protocol: Protocol::Tcp, program }];
    }
}

fn behind(time: Duration) -> impl Fn(&mut Machine) {
    move |machine| machine.clock.newest_file = Some(SystemTime::UNIX_EPOCH + time)
}

fn disk(change: impl Fn(&mut Disk)) -> impl Fn(&mut Machine) {
    move |machine| machine.disk.iter_mut().for_each(&change)
}

#[test]
fn a_healthy_machine_has_only_findings_that_say_so() -> Result<()> {
    let found = of(&healthy(), &settings()?);
    assert!(found.iter().all(|finding| finding.severity == Fine && finding.advice.is_empty()), "{found:#?}");
    let checks: Vec<&str> = found.iter().map(|finding| finding.check).collect();
    assert_eq!(
        checks,
        ["kernel", "cgroups", "ports", "firewall", "mtu", "addresses", "clock", "disk", "memory"],
        "each check says something"
    );
    Ok(())
}

#[test]
fn each_problem_has_one_finding() -> Result<()> {
    type Row = (Change, &'static str, Severity, &'static str, &'static str);
    fn row(
        change: impl Fn(&mut Machine) + 'static,
        check: &'static str,
        severity: Severity,
        message: &'static str,
        advice: &'static str,
    ) -> Row {
        (Box::new(change), check, severity, message, advice)
    }
    let rows = [
        row(lacks(Feature::Vxlan), "kernel", Error, "Linux 6.1.0 has no VXLAN", "standard kernel"),
        row(lacks(Feature::Egress), "kernel", Error, "egress hook", "Linux 5.16"),
        row(lacks(Feature::WireGuard), "kernel", Note, "slower program", ""),
        row(lacks(Feature::Tun), "kernel", Warning, "encrypted networks can't be used", "modprobe tun"),
        row(|machine| machine.cgroups = None, "cgroups", Error, "no control groups", "mount -t cgroup2"),
        row(
            |machine| machine.cgroups = Some((CgroupVersion::V2, controllers("cpu pids"))),
            "cgroups",
            Warning,
            "memory is missing",
            "cgroup_enable=memory",
        ),
        row(
            port(Some(("dockerd", 7))),
            "ports",
            Error,
            "port 2377/tcp, for managers, is used by dockerd, process 7",
            "skep migrate",
        ),
        row(port(Some(("nginx", 7))), "ports", Error, "used by nginx", "Stop that program"),
        row(port(None), "ports", Error, "used by another program", "ss -tulpn"),
        row(drops(false), "firewall", Warning, "ufw drops", "ufw route allow"),
        row(drops(true), "firewall", Note, "until the daemon", ""),
        row(
            |machine| machine.firewall = Some(Firewall { obstacles: Vec::new(), has_legacy_rules: true }),
            "firewall",
            Note,
            "can't check whether",
            "iptables-legacy -S",
        ),
        row(
            |machine| machine.uplink = Some(Uplink { name: "eth0".into(), mtu: 1450 }),
            "mtu",
            Warning,
            "can hang",
            "driver.mtu\" = \"1450\"",
        ),
        row(|machine| machine.uplink = None, "mtu", Note, "no default route", ""),
        row(route("172.19.4.0/24", false), "addresses", Error, "172.19.4.0/24 through wg0", "gateway-subnet = "),
        row(route("172.16.0.0/12", false), "addresses", Warning, "172.16.0.0/12", "gateway-subnet = "),
        row(route("10.8.0.0/14", true), "addresses", Warning, "new overlay networks", "--default-addr-pool"),
        row(behind(Duration::from_secs(600)), "clock", Warning, "10 minutes behind", "Set the clock"),
        row(behind(Duration::from_secs(86400)), "clock", Error, "1440 minutes behind", "Set the clock"),
        row(|machine| machine.clock.is_synchronized = Some(false), "clock", Warning, "not synchronized", "chrony"),
        row(disk(|disk| disk.free = 100 << 20), "disk", Error, "only 100 MiB", "skep system prune"),
        row(disk(|disk| disk.free = 1 << 30), "disk", Warning, "only 1.0 GiB", "skep system prune"),
        row(disk(|disk| disk.inodes = (1, 1000)), "disk", Warning, "only 1 free inodes", "skep system prune"),
        row(
            disk(|disk| disk.overlay_error = Some("no d_type".to_owned())),
            "disk",
            Error,
            "(ext4) that can't hold containers (no d_type)",
            "data-dir",
        ),
        row(
            |machine| machine.memory = Memory { total: 256 << 20, available: 128 << 20 },
            "memory",
            Warning,
            "only 256 MiB",
            "as a worker",
        ),
        row(|machine| machine.memory.available = 9 << 20, "memory", Warning, "only 9 MiB", "add memory"),
    ];
    for (change, check, severity, message, advice) in rows {
        let mut machine = healthy();
        change(&mut machine);
        let found = of(&machine, &settings()?);
        let problems: Vec<&Finding> = found.iter().filter(|finding| finding.severity != Fine).collect();
        let [problem] = problems[..] else { anyhow::bail!("{check}, {message}: {problems:#?}") };
        assert_eq!((problem.check, problem.severity), (check, severity), "{message}");
        assert!(problem.message.contains(message), "{message:?} is not in {:?}", problem.message);
        assert!(problem.advice.contains(advice), "{advice:?} is not in {:?}", problem.advice);
    }
    Ok(())
}

#[test]
fn what_is_allowed_or_unknown_is_no_problem() -> Result<()> {
    let unknown = |machine: &mut Machine| {
        machine.clock.is_synchronized = None;
        machine.memory = Memory::default();
        machine.disk = None;
    };
    let changes: [Change; 4] = [
        Box::new(route("10.8.0.0/16", true)),
        Box::new(route("192.168.1.0/24", true)),
        Box::new(behind(Duration::from_secs(5))),
        Box::new(unknown),
    ];
    for (number, change) in changes.iter().enumerate() {
        let mut machine = healthy();
        change(&mut machine);
        let found = of(&machine, &settings()?);
        assert!(found.iter().all(|finding| finding.severity == Fine), "change {number}: {found:#?}");
    }
    Ok(())
}

#[test]
fn without_root_the_unchecked_is_named() -> Result<()> {
    let mut machine = healthy();
    machine.is_root = false;
    machine.kernel.missing = None;
    machine.firewall = None;
    let found = of(&machine, &settings()?);
    assert!(found[0].message.contains("root") && found[0].severity == Note, "{found:#?}");
    assert!(!found.iter().any(|finding| ["kernel", "firewall"].contains(&finding.check)), "{found:#?}");
    Ok(())
}
