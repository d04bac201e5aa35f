//! What a route declares. Each row of the table in `routes` needs all of these declarations.

use std::time::Duration;

use http::Method;
use skep_admission::access::Right;

/// A route without its handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) verb: Verb,
    /// The path without the version. It has at most one variable: `{name}` is one segment, and `{*name}` the rest of
    /// the path.
    pub(crate) path: &'static str,
    pub(crate) access: Access,
    pub(crate) forwarding: Forwarding,
    /// Docker lacks this route, so the OpenAPI document has to describe it.
    pub(crate) is_own: bool,
}

/// The HTTP methods of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    /// Also answers `HEAD`, unless the path has a route for it.
    Get,
    Head,
    Post,
    Put,
    Delete,
    /// All methods for which the path has no other route.
    Any,
}

impl Verb {
    /// How closely this matches a method. Of the routes of a path, the highest one answers. `None`: it does not match.
    pub(crate) fn rank(self, method: &Method) -> Option<u8> {
        match (self, method) {
            (Self::Get, &Method::GET)
            | (Self::Head, &Method::HEAD)
            | (Self::Post, &Method::POST)
            | (Self::Put, &Method::PUT)
            | (Self::Delete, &Method::DELETE) => Some(2),
            (Self::Get, &Method::HEAD) => Some(1),
            (Self::Any, _) => Some(0),
            _ => None,
        }
    }
}

/// What a route lets its caller do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Reads descriptions and counters of objects.
    Read(On),
    /// Reads the output of containers.
    Logs(On),
    /// Reaches into a container, an image or a volume: its processes, ports and files.
    ExecAndFiles(On),
    /// Creates, changes or removes objects.
    Change(On),
    /// Reads the swarm's keys and tokens, or changes its members, its settings or the binary of a node.
    Administration,
    /// Manages tokens, or reads the audit log.
    Delegation,
    /// Like `Administration`, and the Git sync service of the stack in the path may use it too.
    Following,
}

impl Access {
    /// The right that a caller needs, and for what.
    pub(crate) fn needs(self) -> (Right, On) {
        match self {
            Self::Administration
            | Self::Following
            | Self::Read(On::Machine)
            | Self::Logs(On::Machine)
            | Self::ExecAndFiles(On::Machine)
            | Self::Change(On::Machine) => (Right::Admin, On::Machine),
            Self::Read(on) => (Right::View, on),
            Self::Logs(on) => (Right::Logs, on),
            Self::ExecAndFiles(on) => (Right::Exec, on),
            Self::Change(on) => (Right::Deploy, on),
            Self::Delegation => (Right::Admin, On::Swarm),
        }
    }
}

/// What a route is about. It decides how a request is kept within the caller's stacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum On {
    /// Nothing that belongs to a stack.
    Nothing,
    /// Objects of the swarm that the path does not name. The managers filter the answer, and check the change.
    Swarm,
    /// The same, and a manager answers also without a quorum.
    Health,
    /// The stack in the path.
    Stack,
    /// The service in the path.
    Service,
    /// The task in the path.
    Task,
    /// The secret in the path.
    Secret,
    /// The config in the path.
    Config,
    /// The network in the path.
    Network,
    /// The container in the path.
    Container,
    /// The process in the path, which the caller has created.
    Process,
    /// Containers, volumes or events of nodes. The answer is filtered.
    Listed,
    /// Images. The handler checks each name.
    Image,
    /// Objects whose stack is not known. The right is needed for all stacks.
    AllStacks,
    /// The node itself. Only an administrator of the whole swarm may use the route.
    Machine,
}

/// Which node answers a request that a manager has received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Forwarding {
    /// The manager itself. Such a request is never sent to another node.
    Never,
    /// The node that the filter `node` names.
    Node(Reply, TimeLimit),
    /// The node of the container in the path, which may be given as `NODE/NAME`.
    Container(Reply, TimeLimit),
    /// The node of the process in the path.
    Exec(Reply, TimeLimit),
    /// The node that the filter `node` names, or that the path gives as `NODE/NAME`.
    Volume(Reply, TimeLimit),
    /// The node of the container in the field `Container` of the body.
    ContainerInBody,
    /// The manager itself, which refuses if the container in the parameter `container` is on another node.
    OwnContainer,
    /// Several nodes. The manager merges their answers.
    Merged(Merged),
}

impl Forwarding {
    /// What another node may answer, and how long it may take. `None`: no other node gets such a request.
    pub(crate) fn expected(self) -> Option<(Reply, TimeLimit)> {
        match self {
            Self::Never | Self::OwnContainer => None,
            Self::Node(reply, limit)
            | Self::Container(reply, limit)
            | Self::Exec(reply, limit)
            | Self::Volume(reply, limit) => Some((reply, limit)),
            Self::ContainerInBody => Some((Reply::Json, TimeLimit::Work)),
            Self::Merged(Merged::Events) => Some((Reply::JsonLines, TimeLimit::Quick)),
            Self::Merged(_) => Some((Reply::Json, TimeLimit::Quick)),
        }
    }
}

/// An answer that a manager merges from those of several nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Merged {
    /// The containers of the nodes that the filters `scope` and `node` select.
    Containers,
    /// The volumes of the nodes that the filters `scope` and `node` select.
    Volumes,
    /// The resource usage of the containers of all nodes.
    Usage,
    /// The histories of all nodes, or of the one in the parameter `node`.
    History,
    /// The network paths from all nodes, or from the one in the parameter `node`.
    Paths,
    /// With the filter `scope=cluster`, the events of the swarm and of the containers of all nodes.
    Events,
}

/// What the body of a successful answer contains. A manager enforces this, because the node may be hostile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// One JSON text, or nothing. Each string has one line, so that it can't add rows to a table.
    Json,
    /// A stream of such JSON texts, one on each line.
    JsonLines,
    /// One JSON text, or nothing. Its strings may have several lines, as labels and commands do.
    Details,
    /// The details of the container that the path names.
    ContainerDetails,
    /// The details of the volume that the path names.
    VolumeDetails,
    /// The id of a process that the request creates.
    NewExec,
    /// One JSON text, or nothing. Its strings are messages, which may have a hint.
    Report,
    /// A stream of such JSON texts, one on each line.
    ReportLines,
    /// Output or files of a container, which pass unchanged. The connection may be upgraded.
    Bytes,
}

/// How long a node may take for a document, or for the start of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeLimit {
    /// The node only reads its state. It may be starved of CPU time.
    Quick,
    /// The node measures, changes or removes something.
    Work,
    /// The client chooses the duration: uploads, and stops with a grace period.
    Client,
}

impl TimeLimit {
    pub(crate) fn duration(self) -> Duration {
        match self {
            Self::Quick => Duration::from_secs(20),
            Self::Work => Duration::from_secs(30 * 60),
            Self::Client => Duration::from_secs(24 * 3600),
        }
    }
}
