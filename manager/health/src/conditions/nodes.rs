//! Conditions of nodes: what the managers know about them, and the faults that they report.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use jiff::{SignedDuration, Timestamp};
use skep_admission::membership::{address_owners, family_conflict};
use skep_common::phrases::NodeProblem;
use skep_domain::allocate::uses_ingress;
use skep_domain::defaults;
use skep_domain::facts::{NodeReport, report, taint_of};
use skep_domain::nodes::{down_cause, has_left};
use skep_domain::text::names;
use skep_proto::id::{NodeId, OwnedNodeId, ServiceId, TaskId, VolumeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::node_fault::Kind as Fault;
use skep_proto::v1::{
    Availability, ConditionKind, DiskFault, DiskState, DownCause, LimitFault, Node, NodeFault, NodeRemark, NodeState,
    OverlayFault, Role, Severity,
};
use skep_state::State;
use skep_state::subnet::{parse_subnet, subnets_of};

use super::finding::{Finding, FindingId, Findings, explained, size};
use super::observations::Observations;
use super::subjects;

/// How a condition of a node harms the tasks that run there.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Danger {
    /// The file system of the data directory takes no writes.
    Disk,
    /// The same for the file system of this volume.
    Volume(String),
    Network,
    Memory,
    /// The node reports nothing, so its tasks may have ended.
    Silence,
}

/// The findings about nodes that can be the cause of others.
#[derive(Debug, Default)]
pub(super) struct NodeCauses(BTreeMap<OwnedNodeId, CausesOnNode>);

#[derive(Debug, Default)]
struct CausesOnNode {
    /// The worst reason why the node is absent, or fails to run tasks.
    harm: Option<(Severity, FindingId)>,
    /// A user has drained or paused the node.
    unavailable: Option<FindingId>,
    dangers: Vec<(FindingId, Danger)>,
}

impl NodeCauses {
    /// Why tasks fail or do not start on the node.
    pub(super) fn harm(&self, node: &NodeId) -> Option<FindingId> {
        Some(self.0.get(node)?.harm?.1)
    }

    /// Why the node gets no tasks.
    pub(super) fn obstacle(&self, node: &NodeId) -> Option<FindingId> {
        self.harm(node).or_else(|| self.0.get(node)?.unavailable)
    }

    pub(super) fn dangers(&self, node: &NodeId) -> &[(FindingId, Danger)] {
        self.0.get(node).map(|causes| causes.dangers.as_slice()).unwrap_or_default()
    }

    /// Why packets of the node are lost.
    pub(super) fn network_fault(&self, node: &NodeId) -> Option<FindingId> {
        self.dangers(node).iter().find(|(_, danger)| *danger == Danger::Network).map(|(id, _)| *id)
    }

    /// The nodes that have dangers.
    pub(super) fn endangered(&self) -> impl Iterator<Item = &NodeId> {
        self.0.iter().filter(|(_, causes)| !causes.dangers.is_empty()).map(|(id, _)| &**id)
    }

    fn of(&mut self, node: &NodeId) -> &mut CausesOnNode {
        self.0.entry(node.to_owned()).or_default()
    }

    fn add_harm(
        &mut self,
        node: &Node,
        finding: Finding,
        danger: Option<Danger>,
        findings: &mut Findings,
    ) -> FindingId {
        let (severity, causes) = (finding.severity, self.of(node.id()));
        let id = findings.add(finding);
        if causes.harm.is_none_or(|(worst, _)| severity > worst) && !matches!(danger, Some(Danger::Volume(_))) {
            causes.harm = Some((severity, id));
        }
        causes.dangers.extend(danger.map(|danger| (id, danger)));
        id
    }
}

/// A warning. `predicate` follows the name of the node.
fn finding(node: &Node, kind: ConditionKind, predicate: &str) -> Finding {
    let separator = if predicate.starts_with(':') { "" } else { " " };
    Finding::new(&subjects::node(node), kind, format!("node {}{separator}{predicate}", node.name()))
}

pub(super) fn derive(state: &State, observed: &Observations, findings: &mut Findings) -> NodeCauses {
    let mut causes = NodeCauses::default();
    let isolated = isolated_nodes(state);
    let has_ingress_users =
        LazyCell::new(|| state.services().any(|service| !service.removing && uses_ingress(service.spec())));
    let subnets: BTreeMap<Ipv4Net, &str> =
        state.networks().flat_map(|network| subnets_of(network).map(move |subnet| (subnet, network.name()))).collect();
    for stored in state.nodes() {
        let node = observed.listed_nodes.get(stored.id()).unwrap_or(stored);
        if let Some((found, danger)) = absence(state, node) {
            causes.add_harm(node, found, danger, findings);
        } else {
            let mut has_clock_fault = false;
            // The facts of an absent node are old, so only those of the others count.
            match report(state, stored) {
                NodeReport::Stored(facts) => {
                    for fault in &facts.faults {
                        has_clock_fault |= matches!(fault.kind, Some(Fault::Clock(_)));
                        add_fault(state, observed.now, node, fault, &isolated, &mut causes, findings);
                    }
                }
                NodeReport::Missing => {
                    let predicate = "has an unknown status: no report on its disk, memory and networks yet";
                    findings.add(finding(node, ConditionKind::NotReported, predicate).hint(on(node, "skep info")));
                }
            }
            let remark =
                remark(node, observed).filter(|found| !(has_clock_fault && found.kind == ConditionKind::ClockDiffers));
            for found in remark
                .into_iter()
                .chain(shared_name(state, stored))
                .chain(unusable_address(state, stored))
                .chain(overlapping_subnet(&subnets, stored))
                .chain(outside_of_ingress(state, stored).filter(|_| *has_ingress_users))
                .chain(
                    unreachable(node, observed)
                        .or_else(|| without_vote(node, observed))
                        .map(|found| found.caused_by(causes.harm(node.id()))),
                )
            {
                findings.add(found);
            }
        }
        causes.of(node.id()).unavailable =
            availability(node).filter(|_| !has_left(node)).map(|found| findings.add(found));
    }
    causes
}

/// A hint to run a command on the machine of a node.
fn on(node: &Node, command: &str) -> String {
    format!("on {}: {command}", node.name())
}

/// Finds that a node sends no heartbeats.
fn absence(state: &State, node: &Node) -> Option<(Finding, Option<Danger>)> {
    let (status, name) = (node.status(), node.name());
    let (found, danger) = match status.state() {
        NodeState::Ready if status.host_reachable => {
            let details = status.message.strip_prefix(&NodeProblem::Slow.message("")).unwrap_or(&status.message);
            let found = finding(node, ConditionKind::Slow, &explained("is slow", details));
            return Some((found.hint(on(node, "check its load and its disk")), Some(Danger::Silence)));
        }
        NodeState::Ready => return None,
        NodeState::Unknown => {
            (finding(node, ConditionKind::NotReported, "is not connected yet").hint(on(node, "skep info")), None)
        }
        NodeState::Disconnected => {
            let found = finding(node, ConditionKind::Disconnected, &explained("is disconnected", &status.message));
            (found.hint(on(node, "systemctl start skep")), Some(Danger::Silence))
        }
        NodeState::Down => {
            let kind = match down_cause(node) {
                DownCause::CertificateExpired => ConditionKind::CertificateExpired,
                DownCause::ClockDiffers => ConditionKind::ClockDiffers,
                _ => ConditionKind::Down,
            };
            let is_drained = node.spec().availability() == Availability::Drain;
            // A new machine may have got the name.
            let unique = if state.find_node(name).is_ok() { name } else { &node.id };
            let hint = match &node.manager {
                // The message says what to do.
                _ if down_cause(node) == DownCause::OtherSwarm => String::new(),
                _ if has_left(node) => format!("skep node rm {}", node.id),
                _ if status.host_reachable => on(node, "systemctl status skep; skep info"),
                _ if is_drained => format!("start {name} when its maintenance is over"),
                Some(_) => {
                    format!("start {name}; only if it is lost: skep node demote {unique}; skep node rm {unique}")
                }
                None => format!("start {name}; only if it is lost: skep node rm {unique}"),
            };
            (
                finding(node, kind, &explained("is down", &status.message))
                    .critical_if(!is_drained && !has_left(node))
                    .hint(hint),
                None,
            )
        }
    };
    Some((found.since(status.since()), danger))
}

/// What the leader says about a node that is ready.
fn remark(node: &Node, observed: &Observations) -> Option<Finding> {
    let message = &node.status().message;
    let (kind, hint) = match node.status().remark() {
        _ if message.is_empty() => return None,
        NodeRemark::Conflict if observed.conflict.is_some() => return None,
        NodeRemark::NoHeartbeatYet => (ConditionKind::NotReported, "skep node ls".to_owned()),
        NodeRemark::ClockDiffers => (ConditionKind::ClockDiffers, on(node, "timedatectl set-ntp true")),
        NodeRemark::Conflict | NodeRemark::Unspecified => (ConditionKind::Misconfigured, on(node, "skep info")),
    };
    Some(finding(node, kind, &format!(": {message}")).hint(hint).provisional_if(kind == ConditionKind::NotReported))
}

/// Finds that a node has joined while the ingress network was full.
fn outside_of_ingress(state: &State, node: &Node) -> Option<Finding> {
    let ingress = state
        .ingress()
        .filter(|ingress| node.attachments.iter().all(|attachment| attachment.network_id != ingress.id))?;
    let predicate =
        format!("can't serve published ports or host names: network {} has no free IP address", ingress.name());
    let hint = "remove tasks with published ports or host names, or other networks if the address pool is full";
    Some(finding(node, ConditionKind::NetworkError, &predicate).critical().hint(hint))
}

/// Reports a node that has the host name of an older, ready node. An older node that is not ready may be the same
/// machine.
fn shared_name(state: &State, node: &Node) -> Option<Finding> {
    let name = Some(&node.description().hostname).filter(|name| !name.is_empty())?;
    let is_earlier = |other: &Node| (other.meta().created_ns, &other.id) < (node.meta().created_ns, &node.id);
    let other =
        state.nodes_named(name).find(|other| is_earlier(other) && other.status().state() == NodeState::Ready)?;
    let predicate = format!(
        "({}) has the same host name as node {}: tasks and secrets for node.hostname=={name} can go to either",
        node.id, other.id
    );
    let hint =
        format!("give its machine another host name and restart its daemon, or run: skep node rm --force {}", node.id);
    Some(finding(node, ConditionKind::Misconfigured, &predicate).hint(hint))
}

/// Finds that other nodes can't send overlay traffic to the data path address of a node.
fn unusable_address(state: &State, node: &Node) -> Option<Finding> {
    let text = &node.description().data_path_address;
    let address: IpAddr = text.parse().ok()?;
    // A node that connects from its address owns it.
    let is_rival =
        |other: &&Arc<Node>| other.id != node.id && absence(state, other).is_none() && node.status().address != *text;
    let problem = match address_owners(state, text).find(is_rival) {
        Some(other) => format!("node {} uses the same address", other.name()),
        None => family_conflict(state, address)?,
    };
    let predicate = format!("is unreachable at its data path address {address}: {problem}");
    let hint = on(node, "set data-path-addr in its settings, and restart its daemon");
    Some(finding(node, ConditionKind::Misconfigured, &predicate).critical().hint(hint))
}

/// Finds an interface or a route of a node that overlaps with a network. `subnets` has the names of the networks.
fn overlapping_subnet(subnets: &BTreeMap<Ipv4Net, &str>, node: &Node) -> Option<Finding> {
    let own = node.description().networks.iter().filter_map(|subnet| parse_subnet(subnet).ok());
    // The allocator accepts a machine whose network is as large as the default pool.
    own.filter(|own| own.prefix_len() > 8).find_map(|own| {
        // Networks do not overlap each other, so one candidate is enough.
        let last = subnets.range(..=Ipv4Net::from(own.broadcast())).next_back();
        let (subnet, name) = last.filter(|(subnet, _)| subnet.broadcast() >= own.network())?;
        let predicate = format!("has a route to {own}, which overlaps with {subnet} of network {name}");
        let hint = "if containers must reach hosts in that range, recreate the network with another subnet";
        Some(finding(node, ConditionKind::Misconfigured, &predicate).hint(hint))
    })
}

/// Only the leader knows which managers follow its log.
fn unreachable(node: &Node, observed: &Observations) -> Option<Finding> {
    observed.listed_nodes.get(node.id())?.manager.as_ref().filter(|manager| !manager.reachable)?;
    let message = format!("manager {} is unreachable, or is not replicating the Raft log", node.name());
    Some(
        Finding::new(&subjects::node(node), ConditionKind::Unreachable, message)
            .hint(on(node, "skep info; skep doctor")),
    )
}

/// A promoted node gets its vote only when the leader has reached it and sent it the state.
fn without_vote(node: &Node, observed: &Observations) -> Option<Finding> {
    if node.spec().role() != Role::Manager || observed.counts_as_manager(node) {
        return None;
    }
    let hint = format!(
        "if this lasts, let the other managers reach {0} on port 2377/tcp, or run: skep node demote {0}",
        node.name()
    );
    Some(finding(node, ConditionKind::Unreachable, "was promoted, but is not a voting manager yet").hint(hint))
}

fn availability(node: &Node) -> Option<Finding> {
    let found = match node.spec().availability() {
        Availability::Active => return None,
        Availability::Pause => finding(node, ConditionKind::Paused, "is paused: it gets no new tasks"),
        Availability::Drain => finding(node, ConditionKind::Drained, "is drained: it gets no tasks"),
    };
    Some(found.notice().hint(format!("skep node update --availability active {}", node.name())))
}

fn add_fault(
    state: &State,
    now: UnixTime,
    node: &Node,
    fault: &NodeFault,
    isolated: &BTreeSet<&NodeId>,
    causes: &mut NodeCauses,
    findings: &mut Findings,
) {
    let Some(kind) = &fault.kind else { return };
    let effect = match taint_of(fault) {
        Some(taint) if taint.prevents_starts() => "; it gets no new tasks",
        _ => "",
    };
    let mut peers = Vec::new();
    let (found, danger) = match kind {
        Fault::Disk(disk) => self::disk(state, node, disk, effect),
        Fault::Memory(memory) => {
            let (available, total) = (size(memory.available_bytes), size(memory.total_bytes));
            let predicate = format!("is low on memory: {available} of {total} available{effect}");
            (finding(node, ConditionKind::MemoryLow, &predicate).hint("skep top"), Some(Danger::Memory))
        }
        Fault::Limit(fault) => {
            let Some(found) = limit(state, node, fault) else { return };
            (found, None)
        }
        // The reports of all routers become one finding.
        Fault::Requests(_) => return,
        Fault::Image(images) => {
            let predicate =
                format!("found a corrupt layer in image {}", names(images.names.iter().map(String::as_str)));
            let hint = on(node, "pull or load the image again, or remove it; check the disk with dmesg");
            (finding(node, ConditionKind::ImageDamaged, &predicate).hint(hint), None)
        }
        Fault::Clock(clock) => {
            let offset = SignedDuration::from_secs(SignedDuration::from_nanos(clock.ahead_ns).as_secs().abs());
            let direction = if clock.ahead_ns < 0 { "behind" } else { "ahead of" };
            let predicate = format!("has clock skew: {offset:#} {direction} the managers");
            (finding(node, ConditionKind::ClockDiffers, &predicate).hint(on(node, "timedatectl set-ntp true")), None)
        }
        Fault::Certificate(certificate) => {
            let time = Timestamp::from_nanosecond(certificate.expires_ns.into()).unwrap_or_default();
            let predicate = format!("failed to renew its certificate, which expires at {time:.0}");
            let is_urgent = UnixTime::from_ns(certificate.expires_ns).since(now) < Duration::from_hours(24);
            let found = finding(node, ConditionKind::CertificateExpires, &predicate).critical_if(is_urgent);
            (found.hint(on(node, "journalctl -u skep")), None)
        }
        Fault::Router(router) => {
            let predicate = format!("can't route HTTP requests: {}", router.error);
            (
                finding(node, ConditionKind::RouterError, &predicate).critical().hint(on(node, "journalctl -u skep")),
                None,
            )
        }
        Fault::Network(network) => {
            let predicate = format!("can't configure its networks: {}{effect}", network.error);
            (
                finding(node, ConditionKind::NetworkError, &predicate).critical().hint(on(node, "skep doctor")),
                Some(Danger::Network),
            )
        }
        Fault::Firewall(firewall) => {
            let predicate = format!("has a firewall problem: {}", firewall.error);
            (finding(node, ConditionKind::NetworkError, &predicate).critical().hint(on(node, &firewall.advice)), None)
        }
        Fault::Overlay(overlay) => {
            // An isolated node has a finding of its own, which explains why it does not answer this one.
            peers = silent_peers(state, overlay);
            peers.retain(|peer| overlay.isolated || !isolated.contains(peer.id()));
            if peers.is_empty() {
                return;
            }
            (self::overlay(state, node, overlay, &peers), Some(Danger::Network))
        }
        Fault::Backup(backup) => {
            let message = format!("backup of volume {} on {} failed: {}", backup.volume, node.name(), backup.error);
            let found = Finding::new(&subjects::volume(state, &backup.volume), ConditionKind::BackupFailed, message);
            let command = |verb| format!("skep backup {verb} {} --node {}", backup.volume, node.name());
            let hint = match state.volume(VolumeId::new(&backup.volume)) {
                Some(used) if used.node_id != node.id => format!(
                    "services use the volume on {}; to stop backing up this copy: {}",
                    used.hostname,
                    command("disable")
                ),
                used => match used.and_then(|volume| skep_domain::volumes::arguments_to_resume(&volume)) {
                    Some(arguments) => format!("{} {arguments}", command("enable")),
                    None => command("create"),
                },
            };
            (found.hint(hint), None)
        }
    };
    // A fault that the managers could not store has the time of this request.
    let found = found.since(Some(UnixTime::from_ns(fault.since_ns)).filter(|since| *since < now).unwrap_or_default());
    let id = if danger.is_some() { causes.add_harm(node, found, danger, findings) } else { findings.add(found) };
    if let Fault::Disk(disk) = kind {
        for consumer in super::disk_usage::consumers(state, node, disk) {
            findings.add(consumer.caused_by(Some(id)));
        }
    }
    if !isolated.contains(node.id()) {
        peers.iter().for_each(|peer| causes.of(peer.id()).dangers.push((id, Danger::Network)));
    }
}

/// `None`: the task or its service was removed.
fn limit(state: &State, node: &Node, fault: &LimitFault) -> Option<Finding> {
    let (kind, predicate) = match fault.processes {
        true => (ConditionKind::OutOfProcesses, "reached its PID limit: it can't start more processes or threads"),
        false => (ConditionKind::OutOfMemory, "ran out of memory: one of its processes was killed"),
    };
    let (subject, name) = if fault.task_id.is_empty() {
        (subjects::node(node), format!("container {:.12}", fault.container_id))
    } else {
        let task = state.task(TaskId::new(&fault.task_id))?;
        let service = state.service(ServiceId::new(&task.service_id))?;
        (subjects::service(&service), format!("task {}", subjects::task_name(state, &service, &task)))
    };
    Some(Finding::new(&subject, kind, format!("{name} on {} {predicate}", node.name())).hint("skep top"))
}

fn disk(state: &State, node: &Node, disk: &DiskFault, effect: &str) -> (Finding, Option<Danger>) {
    let (low, full, usage) = if disk.inodes {
        let free = format!("{} of {} are free", disk.free, disk.total);
        (
            format!("is low on inodes (too many files): {free}"),
            format!("is out of inodes (too many files): {free}"),
            count_files(node, &disk.volume),
        )
    } else {
        let free = format!("{} of {} are free", size(disk.free), size(disk.total));
        (
            format!("is low on disk space: {free}"),
            format!("has a full disk: {free}"),
            format!("skep system df --verbose --filter node={}", node.name()),
        )
    };
    let (kind, predicate, hint) = match disk.state() {
        DiskState::Low => (ConditionKind::DiskLow, low, usage),
        DiskState::Full | DiskState::Exhausted => (ConditionKind::DiskFull, full, usage),
        DiskState::Failed => (ConditionKind::DiskError, explained("has disk errors", &disk.error), on(node, "dmesg")),
        DiskState::Stalled => (ConditionKind::DiskHangs, "has an unresponsive disk".to_owned(), on(node, "dmesg")),
    };
    let (found, danger) = match disk.volume.as_str() {
        "" => (finding(node, kind, &format!("{predicate}{effect}")), Danger::Disk),
        volume => {
            let message = format!("volume {volume} on {} {predicate}", node.name());
            (Finding::new(&subjects::volume(state, volume), kind, message), Danger::Volume(volume.to_owned()))
        }
    };
    let refuses_writes = disk.state() != DiskState::Low;
    (found.critical_if(refuses_writes).hint(hint), refuses_writes.then_some(danger))
}

/// How to find the directories with the most files. `volume` is empty for the data directory.
fn count_files(node: &Node, volume: &str) -> String {
    let print_path = match volume {
        "" => "skep info --format '{{.DockerRootDir}}'".to_owned(),
        volume => format!("skep volume inspect --format '{{{{.Mountpoint}}}}' {volume}"),
    };
    let command = format!("du --inodes -x $({print_path})/ | sort -n | tail -20");
    format!("find the directories with the most files; {}", on(node, &command))
}

fn overlay(state: &State, node: &Node, fault: &OverlayFault, peers: &[Arc<Node>]) -> Finding {
    let is_plain = peers.iter().any(|peer| fault.node_ids.contains(&peer.id));
    let port = defaults::data_path_port(state);
    let (networks, port) = match (defaults::is_encrypted(state), is_plain) {
        (true, _) => ("overlay", port.saturating_add(1)),
        (false, true) => ("overlay", port),
        (false, false) => ("encrypted", port.saturating_add(1)),
    };
    let predicate =
        format!("has packet loss on {networks} networks to {}", names(peers.iter().map(|peer| peer.name())));
    let hint = match peers.first().filter(|_| peers.iter().all(|peer| absence(state, peer).is_some())) {
        // Without its daemon, a node does not learn of new nodes on its networks.
        Some(peer) => format!("{} sends no heartbeats; {}", peer.name(), on(peer, "systemctl status skep")),
        None => format!("open {port}/udp between the nodes; {}", on(node, "skep doctor")),
    };
    finding(node, ConditionKind::OverlayDown, &predicate).critical().hint(hint)
}

/// The nodes that do not answer over an overlay although they are not down.
fn silent_peers(state: &State, fault: &OverlayFault) -> Vec<Arc<Node>> {
    let peers = fault.node_ids.iter().chain(&fault.encrypted_node_ids).filter_map(|id| state.node(NodeId::new(id)));
    peers.filter(|peer| peer.status().state() != NodeState::Down).collect()
}

/// The nodes that report that no other node answers them.
fn isolated_nodes(state: &State) -> BTreeSet<&NodeId> {
    let says_so = |fault: &NodeFault| matches!(&fault.kind, Some(Fault::Overlay(overlay)) if overlay.isolated && !silent_peers(state, overlay).is_empty());
    let is_isolated = |node: &&Arc<Node>| {
        matches!(report(state, node), NodeReport::Stored(facts) if facts.faults.iter().any(says_so))
            && absence(state, node).is_none()
    };
    state.nodes().filter(is_isolated).map(|node| node.id()).collect()
}
