//! Routes and policy rules.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteProtocol};
pub use netlink_packet_route::route::{RouteScope, RouteType};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::address::family;
use super::{ALL_V4, ALL_V6, Handle, IpNet, Result};

/// The main routing table.
pub const TABLE_MAIN: u32 = 254;

/// A route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// The destination; [`ALL_V4`] for a default route.
    pub destination: IpNet,
    /// The next hop; `None` = the destination is on the link.
    pub via: Option<IpAddr>,
    /// Index of the outgoing link.
    pub device: Option<u32>,
    /// Routing table.
    pub table: u32,
    /// Use the next hop although no address of the link is in its subnet.
    pub onlink: bool,
    /// Scope.
    pub scope: RouteScope,
    /// Preferred source address.
    pub source: Option<IpAddr>,
    /// Type of route.
    pub kind: RouteType,
    /// Metric; among routes to the same destination, the lowest is used. `None` = the kernel's default.
    pub metric: Option<u32>,
    /// MTU in bytes; `None` = that of the link.
    pub mtu: Option<u32>,
}

impl Route {
    /// A unicast route to `destination` in the main table, with default values.
    pub fn to(destination: IpNet) -> Self {
        Self {
            destination,
            via: None,
            device: None,
            table: TABLE_MAIN,
            onlink: false,
            scope: RouteScope::Universe,
            source: None,
            kind: RouteType::Unicast,
            metric: None,
            mtu: None,
        }
    }
}

/// A policy rule: selects the routing table for packets.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Rule {
    /// IPv6 instead of IPv4.
    pub v6: bool,
    /// The rule applies to packets that do *not* match.
    pub invert: bool,
    /// Mark and mask to match. Mark 0 with a full mask matches packets without a mark.
    pub mark: Option<(u32, u32)>,
    /// Name of the incoming link.
    pub input: Option<String>,
    /// Source addresses.
    pub source: Option<IpNet>,
    /// Destination addresses.
    pub destination: Option<IpNet>,
    /// The routing table.
    pub table: u32,
    /// Priority; the lowest is evaluated first. `None` when adding: before all others except the rule of the local
    /// table.
    pub priority: Option<u32>,
}

impl Rule {
    /// A rule for all IPv4 packets.
    pub fn to(table: u32) -> Self {
        Self {
            v6: false,
            invert: false,
            mark: None,
            input: None,
            source: None,
            destination: None,
            table,
            priority: None,
        }
    }
}

impl Handle {
    /// Adds a route. Fails if there is one with the same destination, table and metric.
    pub async fn add_route(&self, route: &Route) -> Result<()> {
        let what = || format!("add route to {} in table {}", route.destination, route.table);
        self.act(RouteNetlinkMessage::NewRoute(route_message(route)), NLM_F_CREATE | NLM_F_EXCL, what).await
    }

    /// Adds a route, or replaces the one with the same destination, table and metric.
    pub async fn replace_route(&self, route: &Route) -> Result<()> {
        let what = || format!("replace route to {} in table {}", route.destination, route.table);
        self.act(RouteNetlinkMessage::NewRoute(route_message(route)), NLM_F_CREATE | NLM_F_REPLACE, what).await
    }

    /// Deletes a route.
    pub async fn delete_route(&self, route: &Route) -> Result<()> {
        let what = || format!("delete route to {} in table {}", route.destination, route.table);
        self.act(RouteNetlinkMessage::DelRoute(route_message(route)), 0, what).await
    }

    /// All routes of one table, or of all tables (`None`). Multipath routes are returned without next hop and link.
    pub async fn routes(&self, table: Option<u32>) -> Result<Vec<Route>> {
        let get = RouteNetlinkMessage::GetRoute(RouteMessage::default());
        let keep = |message| pick_route(message).filter(|route| table.is_none_or(|table| table == route.table));
        self.query(get, true, || "list routes".to_owned(), keep).await
    }

    /// Adds a rule. Fails if the same rule exists.
    pub async fn add_rule(&self, rule: &Rule) -> Result<()> {
        let what = || format!("add rule for table {}", rule.table);
        self.act(RouteNetlinkMessage::NewRule(rule_message(rule)), NLM_F_CREATE | NLM_F_EXCL, what).await
    }

    /// Deletes a rule.
    pub async fn delete_rule(&self, rule: &Rule) -> Result<()> {
        let what = || format!("delete rule for table {}", rule.table);
        self.act(RouteNetlinkMessage::DelRule(rule_message(rule)), 0, what).await
    }

    /// All IPv4 and IPv6 rules that select a routing table.
    pub async fn rules(&self) -> Result<Vec<Rule>> {
        let get = RouteNetlinkMessage::GetRule(RuleMessage::default());
        self.query(get, true, || "list rules".to_owned(), pick_rule).await
    }
}

fn route_message(route: &Route) -> RouteMessage {
    let mut message = RouteMessage::default();
    let header = &mut message.header;
    header.address_family = family(route.destination.addr());
    header.destination_prefix_length = route.destination.prefix_len();
    header.protocol = RouteProtocol::Static;
    header.scope = route.scope;
    header.kind = route.kind;
    if route.onlink {
        header.flags |= RouteFlags::OnLink;
    }
    if route.destination.prefix_len() > 0 {
        message.attributes.push(RouteAttribute::Destination(route.destination.addr().into()));
    }
    let attributes = [
        Some(RouteAttribute::Table(route.table)),
        route.via.map(|address| RouteAttribute::Gateway(address.into())),
        route.device.map(RouteAttribute::Oif),
        route.source.map(|address| RouteAttribute::PrefSource(address.into())),
        route.metric.map(RouteAttribute::Priority),
        route.mtu.map(|mtu| RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)])),
    ];
    message.attributes.extend(attributes.into_iter().flatten());
    message
}

fn pick_route(message: RouteNetlinkMessage) -> Option<Route> {
    let RouteNetlinkMessage::NewRoute(message) = message else {
        return None;
    };
    let header = &message.header;
    let all = match header.address_family {
        AddressFamily::Inet => ALL_V4,
        AddressFamily::Inet6 => ALL_V6,
        _ => return None,
    };
    let mut route = Route::to(all);
    route.table = header.table.into();
    route.onlink = header.flags.contains(RouteFlags::OnLink);
    route.scope = header.scope;
    route.kind = header.kind;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(address) => {
                route.destination = IpNet::new(ip(address)?, header.destination_prefix_length).ok()?;
            }
            RouteAttribute::Gateway(address) => route.via = ip(address),
            RouteAttribute::PrefSource(address) => route.source = ip(address),
            RouteAttribute::Oif(index) => route.device = Some(*index),
            RouteAttribute::Table(table) => route.table = *table,
            RouteAttribute::Priority(metric) => route.metric = Some(*metric),
            RouteAttribute::Metrics(metrics) => {
                route.mtu = metrics
                    .iter()
                    .find_map(|metric| if let RouteMetric::Mtu(mtu) = metric { Some(*mtu) } else { None });
            }
            _ => {}
        }
    }
    Some(route)
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(a) => Some((*a).into()),
        RouteAddress::Inet6(a) => Some((*a).into()),
        _ => None,
    }
}

fn rule_message(rule: &Rule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = if rule.v6 { AddressFamily::Inet6 } else { AddressFamily::Inet };
    message.header.action = RuleAction::ToTable;
    if rule.invert {
        message.header.flags |= RuleFlags::Invert;
    }
    message.attributes.push(RuleAttribute::Table(rule.table));
    if let Some((mark, mask)) = rule.mark {
        message.attributes.extend([RuleAttribute::FwMark(mark), RuleAttribute::FwMask(mask)]);
    }
    if let Some(net) = rule.source {
        message.header.src_len = net.prefix_len();
        message.attributes.push(RuleAttribute::Source(net.addr()));
    }
    if let Some(net) = rule.destination {
        message.header.dst_len = net.prefix_len();
        message.attributes.push(RuleAttribute::Destination(net.addr()));
    }
    message.attributes.extend(rule.input.clone().map(RuleAttribute::IifName));
    message.attributes.extend(rule.priority.map(RuleAttribute::Priority));
    message
}

fn pick_rule(message: RouteNetlinkMessage) -> Option<Rule> {
    let RouteNetlinkMessage::NewRule(message) = message else {
        return None;
    };
    let header = &message.header;
    if header.action != RuleAction::ToTable {
        return None;
    }
    let mut rule = Rule::to(header.table.into());
    rule.v6 = match header.family {
        AddressFamily::Inet => false,
        AddressFamily::Inet6 => true,
        _ => return None,
    };
    rule.invert = header.flags.contains(RuleFlags::Invert);
    // The kernel omits a priority of 0, and a mark of 0.
    rule.priority = Some(0);
    let (mut mark, mut mask) = (None, None);
    for attribute in message.attributes {
        match attribute {
            RuleAttribute::Table(table) => rule.table = table,
            RuleAttribute::FwMark(v) => mark = Some(v),
            RuleAttribute::FwMask(v) => mask = Some(v),
            RuleAttribute::IifName(name) => rule.input = Some(name),
            RuleAttribute::Priority(v) => rule.priority = Some(v),
            RuleAttribute::Source(address) => rule.source = IpNet::new(address, header.src_len).ok(),
            RuleAttribute::Destination(address) => rule.destination = IpNet::new(address, header.dst_len).ok(),
            _ => {}
        }
    }
    if mark.is_some() || mask.is_some() {
        rule.mark = Some((mark.unwrap_or(0), mask.unwrap_or(u32::MAX)));
    }
    Some(rule)
}
