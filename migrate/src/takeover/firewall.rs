//! Removes Docker's firewall rules, with the programs that Docker itself uses: `iptables-save` and `iptables-restore`.

use std::fmt::Write as _;
use std::io::Write as _;
use std::process::{Command, Stdio};

use skep_net_plan::firewall::iptables::CHAIN_PREFIX;

use crate::{Error, Result};

/// The chain for rules of users. It stays if it has some.
const USER_CHAIN: &str = "DOCKER-USER";
/// Docker marks packets of encrypted networks with this number.
const ENCRYPTED: &str = "0xd0c4e3";

/// What was removed from the firewall, and what stays.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Firewall {
    /// The number of rules that were removed.
    pub removed: usize,
    /// Rules of users in the chain `DOCKER-USER`.
    pub kept: Vec<String>,
}

/// Removes Docker's rules for IPv4 and IPv6. `bridges`: names of Docker's bridges. Without `iptables`, there are no
/// such rules.
///
/// # Errors
/// The rules can't be changed.
pub fn remove_firewall(bridges: &[String]) -> Result<Firewall> {
    let mut all = Firewall::default();
    for family in ["iptables", "ip6tables"] {
        let Ok(saved) = Command::new(format!("{family}-save")).stderr(Stdio::null()).output() else { continue };
        let (script, found) = removal(&String::from_utf8_lossy(&saved.stdout), bridges);
        if !script.is_empty() {
            restore(family, &script)?;
        }
        all.removed += found.removed;
        all.kept.extend(found.kept);
    }
    Ok(all)
}

fn restore(family: &str, script: &str) -> Result<()> {
    let failed = |why: &dyn std::fmt::Display| {
        Error::Unsupported(format!("failed to remove Docker's firewall rules: {family}-restore: {why}"))
    };
    let mut command = Command::new(format!("{family}-restore"));
    let command = command.arg("--noflush").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| failed(&error))?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(script.as_bytes()).map_err(|error| failed(&error))?;
    }
    let output = child.wait_with_output().map_err(|error| failed(&error))?;
    if output.status.success() { Ok(()) } else { Err(failed(&String::from_utf8_lossy(&output.stderr).trim())) }
}

/// The input of `iptables-restore` that removes Docker's rules from the output of `iptables-save`. Pure.
fn removal(saved: &str, bridges: &[String]) -> (String, Firewall) {
    let mut script = String::new();
    let mut result = Firewall::default();
    let subnets = subnets(saved, bridges);
    for table in saved.split_inclusive("COMMIT\n") {
        let Some(name) = table.lines().find_map(|line| line.strip_prefix('*')) else { continue };
        let rules = table.lines().filter_map(|line| line.strip_prefix("-A "));
        let rules: Vec<&str> = rules.filter(|rule| !rule.contains(CHAIN_PREFIX)).collect();
        let kept = rules.iter().filter(|rule| rule.starts_with("DOCKER-USER ") && **rule != "DOCKER-USER -j RETURN");
        let kept: Vec<String> = kept.map(|rule| (*rule).to_owned()).collect();
        let is_kept = |chain: &str| chain == USER_CHAIN && !kept.is_empty();
        let chains = table.lines().filter_map(|line| line.strip_prefix(':')?.split(' ').next());
        let chains: Vec<&str> = chains.filter(|chain| chain.starts_with("DOCKER") && !is_kept(chain)).collect();
        let of_chain = |rule: &&&str| chains.contains(&rule.split(' ').next().unwrap_or_default());
        let is_docker = |rule: &&&str| {
            !of_chain(rule) && !rule.starts_with(USER_CHAIN) && is_docker_rule(rule, &chains, bridges, &subnets)
        };
        let deleted: Vec<&&str> = rules.iter().filter(is_docker).collect();
        let mut changes = String::new();
        for rule in &deleted {
            let _ = writeln!(changes, "-D {rule}");
        }
        // A chain can only be removed once no other one refers to it.
        for (option, chain) in chains.iter().map(|chain| ("-F", chain)).chain(chains.iter().map(|chain| ("-X", chain)))
        {
            let _ = writeln!(changes, "{option} {chain}");
        }
        let drops = name == "filter" && table.lines().any(|line| line.starts_with(":FORWARD DROP"));
        // Rules of other programs may rely on the policy that Docker has set.
        let has_others = rules.iter().any(|rule| rule.starts_with("FORWARD ") && !deleted.contains(&rule));
        if drops && !changes.is_empty() && !has_others {
            changes.push_str("-P FORWARD ACCEPT\n");
        }
        result.removed += deleted.len() + rules.iter().filter(of_chain).count();
        result.kept.extend(kept);
        if !changes.is_empty() {
            let _ = write!(script, "*{name}\n{changes}COMMIT\n");
        }
    }
    (script, result)
}

/// Whether Docker added a rule to a chain of the system.
fn is_docker_rule(rule: &str, chains: &[&str], bridges: &[String], subnets: &[ipnet::IpNet]) -> bool {
    let words: Vec<&str> = rule.split(' ').collect();
    let after = |option: &str| words.iter().skip_while(|word| **word != option).nth(1).copied();
    let names_bridge =
        ["-i", "-o"].iter().filter_map(|option| after(option)).any(|link| bridges.iter().any(|bridge| bridge == link));
    // A container that calls its own published port.
    let is_loop = after("-j") == Some("MASQUERADE")
        && after("-s").is_some_and(|source| {
            after("-d") == Some(source)
                && source
                    .parse()
                    .is_ok_and(|source: ipnet::IpNet| subnets.iter().any(|subnet| subnet.contains(&source)))
        });
    // Encrypted networks. Newer engines read the VNI with a BPF program.
    let reads_vni = rule.contains("-m u32 --u32 \"0x0>>0x16") || after("-p") == Some("udp") && rule.contains("-m bpf");
    let is_encryption = rule.contains(ENCRYPTED) || rule.contains("-m policy --dir in") && reads_vni;
    after("-j").is_some_and(|target| chains.contains(&target)) || names_bridge || is_loop || is_encryption
}

/// The subnets of Docker's bridges, from the rules that translate their addresses.
fn subnets(saved: &str, bridges: &[String]) -> Vec<ipnet::IpNet> {
    let of_bridge = |line: &&str| bridges.iter().any(|bridge| line.ends_with(&format!(" ! -o {bridge} -j MASQUERADE")));
    let rules = saved.lines().filter(of_bridge).filter_map(|line| line.strip_prefix("-A POSTROUTING -s "));
    rules.filter_map(|rule| rule.split(' ').next()?.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAVED: &str = include_str!("../../samples/iptables-save.txt");

    fn bridges() -> Vec<String> {
        ["docker0", "docker_gwbridge", "br-98f580f1113a"].map(str::to_owned).to_vec()
    }

    #[test]
    fn all_rules_of_docker_are_removed_and_no_other_one() {
        let (script, result) = removal(SAVED, &bridges());
        let rules = SAVED.lines().filter(|line| line.starts_with("-A")).count();
        assert_eq!((result.removed, result.kept.len()), (rules, 0));
        assert!(script.contains("-P FORWARD ACCEPT") && script.contains("-X DOCKER-USER"), "{script}");
        assert_eq!(removal(&SAVED.replace("-m u32 --u32", "-m bpf --bytecode"), &bridges()).1.removed, rules);

        let own = "-A FORWARD -i eth1 -j DROP\n-A DOCKER-USER -s 192.0.2.0/24 -j DROP\n";
        let saved = SAVED.replacen("-A FORWARD -j DOCKER-USER\n", &format!("-A FORWARD -j DOCKER-USER\n{own}"), 1);
        let (script, result) = removal(&saved, &bridges());
        assert_eq!(result.kept, ["DOCKER-USER -s 192.0.2.0/24 -j DROP"]);
        for kept in ["eth1", "192.0.2.0", "DOCKER-USER", "-P"] {
            assert!(!script.contains(kept), "{kept}: {script}");
        }
        assert_eq!(removal("*filter\n:FORWARD DROP [0:0]\n-A FORWARD -i eth0 -j ACCEPT\nCOMMIT\n", &bridges()).0, "");
    }
}
