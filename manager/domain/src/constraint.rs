//! Placement constraints and platforms.

use std::net::Ipv4Addr;

use skep_common::labels::Permission;
use skep_proto::v1::{ContainerSpec, Node, NodeState, Placement, Platform};
use skep_state::subnet::{parse_address, parse_subnet};

/// The node property that a constraint compares.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum NodeProperty {
    Id,
    Hostname,
    Ip,
    Role,
    Os,
    Arch,
    NodeLabel(String),
    EngineLabel(String),
    /// A property that no node has. As in Docker Swarm, the tasks wait.
    Unknown,
}

const UNKNOWN_KEY: &str = "has an unknown key: use node.id, node.hostname, node.ip, node.role, node.platform.os, \
                           node.platform.arch, node.labels.NAME or engine.labels.NAME";

/// A constraint such as `node.labels.zone == a`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Constraint {
    key: NodeProperty,
    equal: bool,
    value: String,
}

/// A constraint that is not valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("constraint `{text}` {why}")]
pub struct ParseError {
    text: String,
    why: &'static str,
}

impl Constraint {
    /// Parses a constraint such as `node.role==manager`.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        let wrong = |why| ParseError { text: text.to_owned(), why };
        // The first operator counts, because values may contain operators.
        let bytes = text.as_bytes();
        let operator = (0..bytes.len().saturating_sub(1)).find_map(|at| match &bytes[at..at + 2] {
            b"==" => Some((at, true)),
            b"!=" => Some((at, false)),
            _ => None,
        });
        let (at, equal) = operator.ok_or_else(|| wrong("has neither == nor !=: write it as node.labels.zone==a"))?;
        let (key, value) = (text[..at].trim(), text[at + 2..].trim());
        if value.is_empty() {
            return Err(wrong("has no value: write one after the operator"));
        }
        let is_word = key.len() > 1
            && key.starts_with(|character: char| character.is_ascii_alphabetic() || character == '_')
            && key.chars().all(|character| character.is_ascii_alphanumeric() || "-_.".contains(character));
        let key =
            NodeProperty::parse(key).or(is_word.then_some(NodeProperty::Unknown)).ok_or_else(|| wrong(UNKNOWN_KEY))?;
        Ok(Self { key, equal, value: value.to_owned() })
    }

    /// Why no node ever has this property or value. `text`: the constraint as the user wrote it.
    pub fn concern(&self, text: &str) -> Option<ParseError> {
        let why = match &self.key {
            NodeProperty::Unknown => UNKNOWN_KEY,
            NodeProperty::Role if !["manager", "worker"].iter().any(|role| self.value.eq_ignore_ascii_case(role)) => {
                "has an unknown role: use manager or worker"
            }
            NodeProperty::Ip if !self.is_address() => "has an invalid address: use an IPv4 address or subnet",
            _ => return None,
        };
        Some(ParseError { text: text.to_owned(), why })
    }

    /// The ids of the nodes that `node.hostname==NAME` selects. Nodes that are down do not count: their machines often
    /// have joined again. Empty for other constraints.
    pub fn named_nodes<'a>(&self, state: &'a skep_state::State) -> Vec<&'a str> {
        if self.key != NodeProperty::Hostname || !self.equal {
            return Vec::new();
        }
        let named = state.nodes().filter(|node| self.matches(node) && node.status().state() != NodeState::Down);
        named.map(|node| node.id.as_str()).collect()
    }

    fn is_address(&self) -> bool {
        parse_subnet(&self.value).is_ok() || parse_address(&self.value).is_some()
    }

    /// Checks the operator and the name of a label. `text`: the constraint as the user wrote it.
    pub fn check(&self, text: &str) -> Result<(), ParseError> {
        let wrong = |why| Err(ParseError { text: text.to_owned(), why });
        let plain =
            |name: &str| name.chars().all(|character| character.is_alphanumeric() || "-_./".contains(character));
        match &self.key {
            _ if self.value.starts_with('=') => wrong("has an unknown operator: use == or !="),
            NodeProperty::NodeLabel(name) | NodeProperty::EngineLabel(name) if !plain(name) => {
                wrong("has an invalid label name or an unknown operator: use letters, digits and -_./ in the name")
            }
            _ => Ok(()),
        }
    }

    fn allows(&self, node: &Node) -> bool {
        let comparable = self.key != NodeProperty::Unknown && (self.key != NodeProperty::Ip || self.is_address());
        comparable && self.matches(node) == self.equal
    }

    /// The comparison ignores case, as in Docker Swarm.
    fn matches(&self, node: &Node) -> bool {
        let same = |text: &str| text.eq_ignore_ascii_case(&self.value);
        let description = node.description();
        let platform = description.platform();
        match &self.key {
            NodeProperty::Id => same(&node.id),
            NodeProperty::Hostname => same(&description.hostname),
            NodeProperty::Ip => self.matches_address(&node.status().address),
            NodeProperty::Role => same(node.spec().role().word()),
            NodeProperty::Os => same(&platform.os),
            NodeProperty::Arch => architecture(&platform.architecture) == architecture(&self.value),
            NodeProperty::NodeLabel(name) => {
                node.spec().annotations().labels.get(name).is_some_and(|value| same(value))
            }
            NodeProperty::EngineLabel(name) => description.engine_labels.get(name).is_some_and(|value| same(value)),
            NodeProperty::Unknown => false,
        }
    }

    fn matches_address(&self, address: &str) -> bool {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        match parse_subnet(&self.value) {
            Ok(subnet) => host.parse::<Ipv4Addr>().is_ok_and(|address| subnet.contains(&address)),
            Err(_) => host == self.value,
        }
    }
}

impl NodeProperty {
    fn parse(text: &str) -> Option<Self> {
        let label = |prefix: &str| {
            let name = text.get(prefix.len()..)?;
            (text[..prefix.len()].eq_ignore_ascii_case(prefix) && !name.is_empty()).then(|| name.to_owned())
        };
        match text.to_ascii_lowercase().as_str() {
            "node.id" => Some(Self::Id),
            "node.hostname" => Some(Self::Hostname),
            "node.ip" => Some(Self::Ip),
            "node.role" => Some(Self::Role),
            "node.platform.os" => Some(Self::Os),
            "node.platform.arch" => Some(Self::Arch),
            lower if lower.starts_with("node.labels.") => label("node.labels.").map(Self::NodeLabel),
            lower if lower.starts_with("engine.labels.") => label("engine.labels.").map(Self::EngineLabel),
            _ => None,
        }
    }
}

/// The constraints and platforms of a placement. The scheduler computes the suitable nodes once for equal classes.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Class {
    /// `None`: a constraint is not valid, so no node matches. Validation refuses such constraints.
    constraints: Option<Vec<Constraint>>,
    platforms: Vec<NormalPlatform>,
    permissions: Vec<Permission>,
}

/// A platform with one spelling for each name. An empty name matches all.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct NormalPlatform {
    architecture: String,
    os: String,
}

/// Why a node does not belong to a class.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mismatch {
    /// A placement constraint excludes the node.
    Constraint,
    /// The node has another operating system or architecture.
    Platform,
    /// The node does not allow a privilege that the task needs.
    Permission(Permission),
}

impl Class {
    /// Parses the constraints and platforms of a placement.
    pub fn of(placement: &Placement) -> Self {
        let constraints: Result<Vec<_>, _> =
            placement.constraints.iter().map(|constraint| Constraint::parse(constraint)).collect();
        let mut constraints = constraints.ok();
        if let Some(list) = &mut constraints {
            list.sort();
            list.dedup();
        }
        let mut platforms: Vec<_> = placement.platforms.iter().map(normalised).collect();
        platforms.sort();
        platforms.dedup();
        Self { constraints, platforms, permissions: Vec::new() }
    }

    /// The class without the nodes whose setting `allow-services` refuses the container.
    pub fn allowing(self, container: &ContainerSpec) -> Self {
        Self { permissions: container.required_permissions(), ..self }
    }

    /// Whether the node may run tasks of this class.
    pub fn check(&self, node: &Node) -> Result<(), Mismatch> {
        let allowed =
            self.constraints.as_ref().is_some_and(|list| list.iter().all(|constraint| constraint.allows(node)));
        if !allowed {
            return Err(Mismatch::Constraint);
        }
        if let Some(permission) = self.permissions.iter().find(|permission| node.description().forbids(**permission)) {
            return Err(Mismatch::Permission(*permission));
        }
        if self.platforms.is_empty() {
            return Ok(());
        }
        let own = normalised(node.description().platform());
        let fits = |wanted: &NormalPlatform| {
            (wanted.architecture.is_empty() || wanted.architecture == own.architecture)
                && (wanted.os.is_empty() || wanted.os == own.os)
        };
        if self.platforms.iter().any(fits) { Ok(()) } else { Err(Mismatch::Platform) }
    }
}

fn normalised(platform: &Platform) -> NormalPlatform {
    NormalPlatform { architecture: architecture(&platform.architecture), os: platform.os.to_ascii_lowercase() }
}

/// The same name for each spelling of an architecture: images and kernels use different ones.
pub fn architecture(name: &str) -> String {
    match name.to_ascii_lowercase().as_str() {
        "x86_64" | "x86-64" | "amd64" => "amd64".to_owned(),
        "aarch64" | "arm64" | "armv8" => "arm64".to_owned(),
        "i386" | "i686" | "386" => "386".to_owned(),
        other => other.to_owned(),
    }
}

/// The value of a node for a placement preference such as `node.labels.zone`. Empty if the node has no such label.
pub fn spread_value<'a>(node: &'a Node, descriptor: &str) -> &'a str {
    let value = match NodeProperty::parse(descriptor) {
        Some(NodeProperty::NodeLabel(name)) => node.spec().annotations().labels.get(&name),
        Some(NodeProperty::EngineLabel(name)) => node.description().engine_labels.get(&name),
        Some(NodeProperty::Hostname) => Some(&node.description().hostname),
        Some(NodeProperty::Id) => Some(&node.id),
        _ => None,
    };
    value.map_or("", String::as_str)
}

/// Whether a placement preference has a known key.
pub fn is_spread(descriptor: &str) -> bool {
    matches!(
        NodeProperty::parse(descriptor),
        Some(NodeProperty::NodeLabel(_) | NodeProperty::EngineLabel(_) | NodeProperty::Hostname | NodeProperty::Id)
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use skep_proto::v1::{Annotations, NodeDescription, NodeSpec, NodeStatus, Role};

    fn node() -> Node {
        Node {
            id: "n1".into(),
            spec: Some(NodeSpec {
                annotations: Some(Annotations {
                    labels: [("zone".into(), "A".into())].into(),
                    ..Annotations::default()
                }),
                role: Role::Manager.into(),
                ..NodeSpec::default()
            }),
            description: Some(NodeDescription {
                hostname: "host-1".into(),
                platform: Some(Platform { architecture: "x86_64".into(), os: "linux".into() }),
                engine_labels: [("disk".into(), "ssd".into())].into(),
                ..NodeDescription::default()
            }),
            status: Some(NodeStatus { address: "10.1.2.3".into(), ..NodeStatus::default() }),
            ..Node::default()
        }
    }

    #[test]
    fn constraints() {
        for (text, expected) in [
            ("node.id==n1", true),
            ("node.id != n1", false),
            ("node.hostname == HOST-1", true),
            ("node.role==manager", true),
            ("node.role!=worker", true),
            ("node.role == worker", false),
            ("node.labels.zone==a", true),
            ("node.labels.zone!=a", false),
            ("node.labels.Zone==a", false),
            ("node.labels.missing==a", false),
            ("node.labels.missing!=a", true),
            ("engine.labels.disk==ssd", true),
            ("node.platform.os==Linux", true),
            ("node.platform.arch==amd64", true),
            ("node.platform.arch==aarch64", false),
            ("node.ip==10.1.0.0/16", true),
            ("node.ip!=10.1.2.3", false),
            ("node.ip!=here", false),
            ("node.role!=nosuch", true),
            ("node.role==nosuch", false),
            ("node.color==red", false),
            ("node.color!=red", false),
        ] {
            assert_eq!(Constraint::parse(text).unwrap().allows(&node()), expected, "{text}");
        }
        for text in ["", "node.role", "node.role=manager", "node role==x", "x==1", "node.id==", ".node.id==1", "é==1"]
        {
            assert!(Constraint::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn constraints_that_no_node_fits_are_wrong_or_a_concern() {
        for (text, fine) in [
            ("node.role==manager", Ok(false)),
            ("node.role!=WORKER", Ok(false)),
            ("node.role==x", Ok(true)),
            ("node.ip==10.0.0.0/8", Ok(false)),
            ("node.ip!=10.0.0.1", Ok(false)),
            ("node.ip==here", Ok(true)),
            ("node.color==red", Ok(true)),
            ("node.labels.zone===a", Err(())),
            ("node.labels.zone>==a", Err(())),
            ("node.labels.a.b/c-d_e==x y", Ok(false)),
            ("engine.labels.a b==x", Err(())),
        ] {
            let parsed = Constraint::parse(text).unwrap();
            let found = parsed.check(text).map(|()| parsed.concern(text).is_some()).map_err(drop);
            assert_eq!(found, fine, "{text}");
        }
    }

    #[test]
    fn platforms() {
        let class = |list: &[(&str, &str)]| {
            let platforms = list
                .iter()
                .map(|(architecture, os)| Platform { architecture: (*architecture).into(), os: (*os).into() })
                .collect();
            Class::of(&Placement { platforms, ..Placement::default() })
        };
        assert_eq!(class(&[]).check(&node()), Ok(()));
        assert_eq!(class(&[("amd64", "linux")]).check(&node()), Ok(()));
        assert_eq!(class(&[("", "linux")]).check(&node()), Ok(()));
        assert_eq!(class(&[("arm64", "linux"), ("amd64", "linux")]).check(&node()), Ok(()));
        assert_eq!(class(&[("arm64", "linux")]).check(&node()), Err(Mismatch::Platform));
        assert_eq!(class(&[("amd64", "windows")]).check(&node()), Err(Mismatch::Platform));
    }
}
