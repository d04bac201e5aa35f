//! The firewalls of other programs. Each base chain of a hook sees a packet, so Skep's own table can't accept what
//! another one drops.
//!
//! [`iptables`] plans the rules for what is [`Admitted`]. [`blocked_links`] and [`closed_ports`] follow packets
//! through all tables, and say what is dropped and what an administrator can do. The driver's module `firewall` calls
//! them.

pub mod iptables;
#[cfg(test)]
mod tests;
mod trace;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::Ipv4Net;
use skep_common::Subnet;
use skep_nftables::{Family, ForeignTable, Hook};

use crate::Config;
use crate::desired::{BridgeLink, Desired, Protocol, ROUTER_PORTS};
use trace::{Packet, dropping_chain};

/// The name of firewalld's table.
pub const FIREWALLD: &str = "firewalld";
/// The name of Skep's zone in firewalld.
pub const ZONE: &str = "skep";

/// Finds the index of a link by its name. 0: the link does not exist, so no rule has its index. `None`: not known.
pub type LinkIndexes<'a> = &'a dyn Fn(&str) -> Option<u32>;

/// What a firewall has to admit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admitted {
    /// For forwarded packets.
    pub links: Links,
    /// Where the router and the proxy for IPv6 clients listen for other machines, with TCP.
    pub listeners: BTreeSet<SocketAddr>,
}

/// The links of the node that carry packets of containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Links {
    /// The gateway bridge, and patterns for the links of balancers and the bridges of networks. A new network must not
    /// wait for a change of the firewall. The ports of bridges need no rule.
    generated: [String; 3],
    /// The bridges that Skep has created with other names.
    named: BTreeSet<String>,
    /// The bridges whose containers reach other machines, each with an address of its subnet.
    routed: Vec<(String, Ipv4Addr)>,
}

impl Links {
    /// The links of a node that has only the gateway bridge, with this subnet. `None`: not even that one.
    #[must_use]
    pub fn new(config: &Config, gateway: Option<Ipv4Net>) -> Self {
        let bridge = &config.gateway_bridge;
        Self {
            generated: [bridge.clone(), config.ingress_link_prefix() + "+", config.bridge_link_prefix() + "+"],
            named: BTreeSet::new(),
            routed: Vec::from_iter(gateway.map(|subnet| (bridge.clone(), subnet.host()))),
        }
    }

    /// The links of a desired state.
    #[must_use]
    pub fn of(config: &Config, desired: &Desired) -> Self {
        let mut links = Self::new(config, desired.swarm.as_ref().map(|_| desired.gateway));
        for bridge in desired.networks.values().filter_map(|network| network.bridge()) {
            let name = match &bridge.link {
                BridgeLink::Unnamed => config.bridge_link(&bridge.id),
                BridgeLink::Named(name) | BridgeLink::Existing(name) => name.clone(),
            };
            // A bridge that existed before may carry the packets of others.
            if bridge.link.is_ours() {
                links.add_own(&name);
            }
            if !bridge.internal {
                links.routed.push((name, bridge.gateway.host()));
            }
        }
        links
    }

    /// Leaves out a name that a firewall could read as a pattern, such as `eth+`.
    fn add_own(&mut self, name: &str) {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if is_plain && !self.is_generated(name) {
            self.named.insert(name.to_owned());
        }
    }

    /// The links that Skep admits. A name that ends with `+` stands for all that start like it.
    pub fn patterns(&self) -> impl Iterator<Item = &String> {
        self.generated.iter().chain(&self.named)
    }

    fn is_generated(&self, link: &str) -> bool {
        self.generated.iter().any(|pattern| covers(pattern, link))
    }

    /// A shell loop that runs `command` with `$link`: for this link, or for all generated ones if it is one of them.
    /// `wildcard`: that of the firewall.
    fn for_each_like(&self, link: &str, wildcard: &str, command: &str) -> String {
        let names = match self.is_generated(link) {
            true => self.generated.each_ref().map(|name| name.replace('+', wildcard)).join("' '"),
            false => link.replace('\'', r"'\''"),
        };
        format!("for link in '{names}'; do {command}; done")
    }
}

fn covers(pattern: &str, link: &str) -> bool {
    pattern.strip_suffix('+').map_or(pattern == link, |prefix| link.starts_with(prefix))
}

/// Packets that Skep needs and a firewall drops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    /// Who drops what.
    pub message: String,
    /// What an administrator can do on the node.
    pub advice: String,
    /// A daemon removes the obstacle, and none has done so yet.
    pub awaits_daemon: bool,
}

impl Obstacle {
    /// What to report if Skep's rules can't be changed. `found`: what the firewall drops meanwhile.
    #[must_use]
    pub fn of_failed_change(found: Option<Self>, error: &str) -> Self {
        let (start, advice) = match found {
            Some(found) => (format!("{}, and ", found.message), found.advice),
            None => (String::new(), "correct that, or add manage-firewall = false to the settings".to_owned()),
        };
        Self { message: format!("{start}Skep can't change its rules: {error}"), advice, awaits_daemon: false }
    }
}

/// The program with which an administrator changes a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TableOwner {
    Ufw,
    Firewalld,
    Iptables,
    Nft,
}

impl TableOwner {
    fn of(table: &ForeignTable) -> Self {
        let has = |start: &str| table.chains.keys().any(|chain| chain.starts_with(start));
        match () {
            () if table.id.name == FIREWALLD => Self::Firewalld,
            () if has("ufw-") || has("ufw6-") => Self::Ufw,
            () if table.id.family != Family::Inet && (has(iptables::INPUT) || has(iptables::FORWARD)) => Self::Iptables,
            () => Self::Nft,
        }
    }

    fn subject(self, table: &ForeignTable, chain: &str) -> String {
        match self {
            Self::Ufw => "ufw".to_owned(),
            Self::Firewalld => FIREWALLD.to_owned(),
            Self::Iptables | Self::Nft => format!("the chain {} {chain}", table.id),
        }
    }
}

/// Whether this is firewalld's table, and Skep's zone is active in it.
#[must_use]
pub fn has_zone(table: &ForeignTable) -> bool {
    table.id.name == FIREWALLD && table.chains.contains_key(&format!("filter_FWD_{ZONE}"))
}

/// The tables that drop all IPv4 connections from or to the containers of a bridge. `uplink`: the link of the default
/// route. `is_managed`: whether Skep may add its rules.
#[must_use]
pub fn blocked_links(
    tables: &[ForeignTable],
    links: &Links,
    uplink: Option<&str>,
    indexes: LinkIndexes<'_>,
    is_managed: bool,
) -> Vec<Obstacle> {
    let of_table = |table: &ForeignTable| {
        links.routed.iter().find_map(|(link, address)| {
            let (link, source) = (link.as_str(), Some(IpAddr::V4(*address)));
            let (family, protocol, incoming) = (Family::Ip, Protocol::Tcp, Some(link));
            let from = Packet {
                family,
                incoming,
                outgoing: uplink,
                indexes,
                source,
                protocol,
                port: None,
                is_translated: false,
                is_tracked: true,
            };
            let to = Packet { incoming: uplink, outgoing: Some(link), source: None, is_translated: true, ..from };
            let (chain, what) = match [from, to].map(|packet| dropping_chain(table, &Hook::Forward, packet)) {
                [None, None] => return None,
                [Some(chain), None] => (chain, "the connections of containers to other machines"),
                [None, Some(chain)] => (chain, "the connections to published ports"),
                [Some(chain), Some(_)] => (chain, "the connections to published ports, and those of containers"),
            };
            let program = TableOwner::of(table);
            let is_supported = program == TableOwner::Firewalld || iptables::is_filter(table, iptables::FORWARD);
            let has_rules = has_zone(table) || table.chains.contains_key(&iptables::own_chain(iptables::FORWARD));
            let commands = admit_link(program, table, chain, links, link);
            let advice = match is_supported && !is_managed {
                true => format!("remove manage-firewall = false from the settings, or run: {commands}"),
                false => commands,
            };
            let message = format!("{} drops {what} (link {link})", program.subject(table, chain));
            Some(Obstacle { message, advice, awaits_daemon: is_supported && is_managed && !has_rules })
        })
    };
    tables.iter().filter_map(of_table).collect()
}

fn admit_link(program: TableOwner, table: &ForeignTable, chain: &str, links: &Links, link: &str) -> String {
    let (id, each) = (&table.id, |command: &str| links.for_each_like(link, "+", command));
    match program {
        TableOwner::Ufw => each("ufw route allow in on $link && ufw route allow out on $link"),
        TableOwner::Firewalld => {
            each("firewall-cmd --permanent --zone=trusted --change-interface=$link") + " && firewall-cmd --reload"
        }
        TableOwner::Iptables => each(&admit_in(&format!("iptables -t {}", id.name))),
        TableOwner::Nft => {
            let rule = |key: &str| format!(r#"nft insert rule {id} {chain} {key} "\"$link\"" accept"#);
            links.for_each_like(link, "*", &format!("{} && {}", rule("iifname"), rule("oifname")))
        }
    }
}

fn admit_in(iptables: &str) -> String {
    format!("{iptables} -I FORWARD -i $link -j ACCEPT && {iptables} -I FORWARD -o $link -j ACCEPT")
}

/// The obstacle in the output of `iptables-legacy -S`: `FORWARD` drops by default, and before that no rule accepts
/// packets from a bridge, or none accepts packets to it.
#[must_use]
pub fn blocked_by_legacy(rules: &str, links: &Links) -> Option<Obstacle> {
    let is_default =
        |rule: &str| ["-A FORWARD -j DROP", "-A FORWARD -j REJECT"].iter().any(|prefix| rule.starts_with(prefix));
    if !rules.lines().any(|rule| rule == "-P FORWARD DROP" || is_default(rule)) {
        return None;
    }
    let accepting = accepting_rules(rules, is_default);
    let is_accepted = |option: &str, link: &str| {
        let names_link = |words: &[&str]| words[0] != "!" && words[1] == option && covers(words[2], link);
        accepting.iter().any(|rule| rule.windows(3).any(names_link))
    };
    let (link, _) = links.routed.iter().find(|(link, _)| !is_accepted("-i", link) || !is_accepted("-o", link))?;
    Some(Obstacle {
        message: format!("iptables-legacy drops forwarded packets (link {link}), and Skep can't add rules to it"),
        advice: links.for_each_like(link, "+", &admit_in("iptables-legacy")),
        awaits_daemon: false,
    })
}

/// The words of the rules with the target `ACCEPT` that `FORWARD` reaches before its default.
fn accepting_rules(rules: &str, is_default: impl Fn(&str) -> bool) -> Vec<Vec<&str>> {
    let (mut accepting, mut visited, mut pending) = (Vec::new(), BTreeSet::new(), vec![iptables::FORWARD]);
    while let Some(chain) = pending.pop() {
        let start = format!("-A {chain} ");
        for rule in rules.lines().filter(|rule| rule.starts_with(&start)).take_while(|rule| !is_default(rule)) {
            let words: Vec<&str> = rule.split(' ').collect();
            match words[..] {
                [.., "-j", "ACCEPT"] => accepting.push(words),
                [.., "-j" | "-g", target] if visited.insert(target) => pending.push(target),
                _ => {}
            }
        }
    }
    accepting
}

/// Whether a table drops VXLAN packets unless connection tracking has seen them, as with `--state NEW`. `port`: that of
/// VXLAN. `peer`: another node. `links`: those through which it may be reached.
#[must_use]
pub fn needs_tracked_vxlan(
    tables: &[ForeignTable],
    (peer, port): (IpAddr, u16),
    links: &[String],
    indexes: LinkIndexes<'_>,
) -> bool {
    let untracked = Packet {
        family: Family::of(peer),
        incoming: None,
        outgoing: None,
        indexes,
        source: None,
        protocol: Protocol::Udp,
        port: Some(port),
        is_translated: false,
        is_tracked: false,
    };
    let depends_on_state = |hook: Hook, packet: Packet<'_>| {
        let tracked = Packet { is_tracked: true, ..packet };
        tables.iter().any(|table| {
            dropping_chain(table, &hook, packet).is_some() && dropping_chain(table, &hook, tracked).is_none()
        })
    };
    links.iter().any(|link| {
        depends_on_state(Hook::Input, Packet { incoming: Some(link), source: Some(peer), ..untracked })
            || depends_on_state(Hook::Output, Packet { outgoing: Some(link), ..untracked })
    })
}

/// The ports on which a node receives from other nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodePorts {
    /// The ports.
    pub ports: Vec<(Protocol, u16)>,
    /// The address family of the nodes.
    pub family: Family,
    /// The address of another node, if one is known.
    pub peer: Option<IpAddr>,
}

impl NodePorts {
    /// The commands for both common firewalls, for a machine whose firewall is not known.
    #[must_use]
    pub fn commands(&self) -> String {
        format!("with ufw: {}; with firewalld: {}", self.in_ufw(), self.in_firewalld())
    }

    fn source(&self) -> String {
        self.peer.map_or_else(|| "ADDRESS".to_owned(), |peer| peer.to_string())
    }

    /// One command for each protocol. `command` gets its name, and its ports with commas.
    fn by_protocol(&self, command: impl Fn(&str, &str) -> String) -> String {
        let of = |protocol| {
            let ports = self.ports.iter().filter(|(of, _)| *of == protocol).map(|(_, port)| port.to_string());
            let ports = ports.collect::<Vec<_>>().join(",");
            (!ports.is_empty()).then(|| command(name_of(protocol), &ports))
        };
        [Protocol::Tcp, Protocol::Udp].into_iter().filter_map(of).collect::<Vec<_>>().join(" && ")
    }

    fn in_ufw(&self) -> String {
        let source = self.source();
        self.by_protocol(|protocol, ports| format!("ufw allow proto {protocol} from {source} to any port {ports}"))
    }

    fn in_firewalld(&self) -> String {
        let (family, source) = (if self.family == Family::Ip6 { "ipv6" } else { "ipv4" }, self.source());
        let rule = |(protocol, port): &(Protocol, u16)| {
            let port = format!("port port={port} protocol={}", name_of(*protocol));
            format!(" --add-rich-rule='rule family={family} source address={source} {port} accept'")
        };
        format!("firewall-cmd --permanent{} && firewall-cmd --reload", self.ports.iter().map(rule).collect::<String>())
    }

    fn open_in(&self, program: TableOwner, table: &ForeignTable, chain: &str) -> String {
        let (id, source, six) = (&table.id, self.source(), if self.family == Family::Ip6 { "6" } else { "" });
        match program {
            TableOwner::Ufw => self.in_ufw(),
            TableOwner::Firewalld => self.in_firewalld(),
            TableOwner::Iptables => self.by_protocol(|protocol, ports| {
                format!("ip{six}tables -I INPUT -s {source} -p {protocol} -m multiport --dports {ports} -j ACCEPT")
            }),
            TableOwner::Nft => self.by_protocol(|protocol, ports| {
                format!("nft 'insert rule {id} {chain} ip{six} saddr {source} {protocol} dport {{ {ports} }} accept'")
            }),
        }
    }
}

fn name_of(protocol: Protocol) -> &'static str {
    if protocol == Protocol::Udp { "udp" } else { "tcp" }
}

/// The tables that close all ports of a router that listens, on each of the `uplinks`.
#[must_use]
pub fn blocked_router(
    tables: &[ForeignTable],
    admitted: &Admitted,
    uplinks: &[String],
    indexes: LinkIndexes<'_>,
) -> Vec<Obstacle> {
    let listens = |port: &u16| admitted.listeners.contains(&(Ipv4Addr::UNSPECIFIED, *port).into());
    let ports: Vec<u16> = ROUTER_PORTS.into_iter().filter(listens).collect();
    let of_table = |table: &ForeignTable| {
        let chains =
            ports.iter().map(|port| closing_chain(table, Family::Ip, None, (Protocol::Tcp, *port), uplinks, indexes));
        let (chain, program) = (*chains.collect::<Option<Vec<_>>>()?.first()?, TableOwner::of(table));
        let advice = match program {
            TableOwner::Ufw => "ufw allow 80,443/tcp".to_owned(),
            TableOwner::Firewalld => {
                "firewall-cmd --permanent --add-port=80/tcp --add-port=443/tcp && firewall-cmd --reload".to_owned()
            }
            TableOwner::Iptables => "iptables -I INPUT -p tcp -m multiport --dports 80,443 -j ACCEPT".to_owned(),
            TableOwner::Nft => format!("nft 'insert rule {} {chain} tcp dport {{ 80, 443 }} accept'", table.id),
        };
        let message = format!("{} closes the ports of the router of host names", program.subject(table, chain));
        Some(Obstacle { message, advice, awaits_daemon: false })
    };
    tables.iter().filter_map(of_table).collect()
}

/// A base chain that drops connections to a port of the node, if the table does so on each of these links.
fn closing_chain<'a>(
    table: &'a ForeignTable,
    family: Family,
    source: Option<IpAddr>,
    (protocol, port): (Protocol, u16),
    links: &'a [String],
    indexes: LinkIndexes<'a>,
) -> Option<&'a str> {
    let (port, is_translated) = (Some(port), false);
    let packet = Packet {
        family,
        incoming: None,
        outgoing: None,
        indexes,
        source,
        protocol,
        port,
        is_translated,
        is_tracked: true,
    };
    let chains =
        links.iter().map(|link| dropping_chain(table, &Hook::Input, Packet { incoming: Some(link), ..packet }));
    chains.collect::<Option<Vec<_>>>()?.first().copied()
}

/// The tables that close ports for other nodes, on each of the `links` through which their packets may arrive.
#[must_use]
pub fn closed_ports(
    tables: &[ForeignTable],
    wanted: &NodePorts,
    links: &[String],
    indexes: LinkIndexes<'_>,
) -> Vec<Obstacle> {
    let of_table = |table: &ForeignTable| {
        let (mut closed, mut chain) = (NodePorts { ports: Vec::new(), ..*wanted }, None);
        for &port in &wanted.ports {
            if let Some(found) = closing_chain(table, wanted.family, wanted.peer, port, links, indexes) {
                closed.ports.push(port);
                chain = Some(found);
            }
        }
        let (chain, program) = (chain?, TableOwner::of(table));
        let ports: Vec<_> =
            closed.ports.iter().map(|(protocol, port)| format!("{port}/{}", name_of(*protocol))).collect();
        Some(Obstacle {
            message: format!("{} closes {} for other nodes", program.subject(table, chain), ports.join(", ")),
            advice: format!("For the address of each other node, run: {}", closed.open_in(program, table, chain)),
            awaits_daemon: false,
        })
    };
    tables.iter().filter_map(of_table).collect()
}
