//! The node as a whole: its description, its version, its events, and what its containers use.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_model::docker::{ContainerSummary, ImageSummary, SystemInfo, SystemVersion};
use skep_model::history::{History, HistoryQuery};
use skep_model::usage::{ContainerUsage, UsageQuery};
use skep_model::volume::Volume;

use crate::{Client, Filters, Messages, Result, escape};

/// The calls for the node as a whole.
#[derive(Debug, Clone, Copy)]
pub struct System<'a>(pub(crate) &'a Client);

/// Which events are sent. Times are Unix seconds; an empty one sets no limit.
#[derive(Debug, Clone, Default, Serialize)]
pub struct EventOptions {
    /// For example `type`, `event` or `service`.
    pub filters: Filters,
    /// Begins with the stored events since this time.
    pub since: String,
    /// Ends the stream at this time.
    pub until: String,
}

/// Something that has happened to an object. Docker's type would refuse kinds that it does not know.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ObjectEvent {
    /// The kind of the object, such as `container`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// What has happened, such as `start`.
    pub action: String,
    /// The container, service or other object that the event is about.
    pub actor: Actor,
    /// Unix nanoseconds.
    #[serde(rename = "timeNano")]
    pub time_ns: i64,
}

/// The object of an [`ObjectEvent`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Actor {
    /// The full id; for a volume or an image, it may be the name.
    #[serde(rename = "ID")]
    pub id: String,
    /// Its name, its labels, and details of the event.
    pub attributes: BTreeMap<String, String>,
}

/// What a node stores. Docker's type has the single objects only as untyped JSON.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiskUsage {
    /// Images. A layer that several of them share counts once.
    pub image_usage: Stored<ImageSummary>,
    /// What containers have written.
    pub container_usage: Stored<ContainerSummary>,
    /// Local volumes, with their `usage_data`.
    pub volume_usage: Stored<Volume>,
    /// Results of builds.
    pub build_cache_usage: StorageTotals,
    /// `None`: the node has none.
    pub btrfs_image: Option<BtrfsImage>,
}

/// The file that contains a node's standby copies, and its volumes that have one.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BtrfsImage {
    /// The bytes of the disk that it occupies.
    pub size: u64,
    /// How many of them are allocated for future writes.
    pub unused: u64,
}

/// The objects of one kind on a node's disk.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, bound = "T: DeserializeOwned + Default")]
pub struct Stored<T> {
    /// The sums of all items.
    #[serde(flatten)]
    pub totals: StorageTotals,
    /// Each object as in its list, with its size measured.
    pub items: Vec<T>,
}

/// What the objects of one kind occupy on a node's disk.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StorageTotals {
    /// The number of objects, used or not.
    pub total_count: u64,
    /// The number of objects that are in use.
    pub active_count: u64,
    /// The size of all objects in bytes.
    pub total_size: u64,
    /// The bytes that removing the unused objects would free.
    pub reclaimable: u64,
}

/// The kinds of objects that have names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
#[expect(missing_docs, reason = "the names say it all")]
pub enum ObjectKind {
    Container,
    Image,
    Network,
    Volume,
    Service,
    Task,
    Node,
    Secret,
    Config,
}

impl ObjectKind {
    /// All kinds, in the order in which Docker searches them for a name.
    pub const ALL: [Self; 9] = {
        use ObjectKind::{Config, Container, Image, Network, Node, Secret, Service, Task, Volume};
        [Container, Image, Network, Volume, Service, Task, Node, Secret, Config]
    };
}

impl System<'_> {
    /// Describes the node and its swarm.
    pub async fn info(self) -> Result<SystemInfo> {
        self.0.get("/info").json().await
    }

    /// [`Self::info`] as the node sends it.
    pub async fn inspect_info(self) -> Result<Value> {
        self.0.get("/info").json().await
    }

    /// Reads the version of the daemon.
    pub async fn version(self) -> Result<SystemVersion> {
        self.0.get("/version").json().await
    }

    /// [`Self::version`] as the node sends it.
    pub async fn inspect_version(self) -> Result<Value> {
        self.0.get("/version").json().await
    }

    /// Reads an object of any kind as the node sends it. `size`: a container's files are measured.
    pub async fn inspect(self, kind: ObjectKind, name: &str, size: bool) -> Result<Value> {
        let suffix = if matches!(kind, ObjectKind::Container | ObjectKind::Image) { "/json" } else { "" };
        let path = match kind {
            ObjectKind::Volume => crate::volumes::path(name),
            _ => format!("/{kind}s/{}{suffix}", escape(name)),
        };
        self.0.get(path).query_each("size", size.then_some(true)).json().await
    }

    /// Follows events.
    pub async fn events(self, options: &EventOptions) -> Result<Messages<ObjectEvent>> {
        self.0.get("/events").params(options).messages().await
    }

    /// [`Self::events`] as the node sends them.
    pub async fn inspect_events(self, options: &EventOptions) -> Result<Messages<Value>> {
        self.0.get("/events").params(options).messages().await
    }

    /// Measures what the node stores. On a manager, the filter `node` selects another one.
    pub async fn disk_usage(self, filters: &Filters) -> Result<DiskUsage> {
        self.0.get("/system/df").filters(filters).json().await
    }

    /// Reads what the running containers use; on a manager, those of all nodes.
    pub async fn usage(self, query: UsageQuery) -> Result<Vec<ContainerUsage>> {
        self.0.get("/usage").params(&query).json().await
    }

    /// Reads what nodes and services have used over time; on a manager, the metrics of all nodes.
    pub async fn history(self, query: &HistoryQuery) -> Result<History> {
        self.0.get("/history").params(query).json().await
    }
}
