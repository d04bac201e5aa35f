//! Records: objects that have a natural key, and that the log stores without looking at their references.
//!
//! The planners keep them consistent with other objects, so one implementation serves all kinds.

use std::sync::Arc;

use imbl::OrdMap;
use skep_proto::id::{Id, NodeFactsId, NodeId, OwnedNodeId, OwnedVolumeId, Stored, VolumeId};
use skep_proto::v1::{
    AccessToken, AuditEntry, HostCertificate, ImageName, Meta, NodeFacts, NotificationTarget, ObjectKind, Routing,
    ServiceFailures, Stack, StackGrants, StackRevision, Volume, object,
};

use crate::change::Value;
use crate::tables::{State, Table};

/// A kind of object that is stored as it is.
pub trait PlainRecord: Stored + Clone + Into<object::Kind> {
    /// The key in its table.
    fn key(&self) -> &Id<Self>;

    /// The same object with other metadata. `None`: a put creates the object.
    #[must_use]
    fn with_meta(self, meta: Option<Meta>) -> Self;
}

/// The storage of a kind of record.
pub(crate) trait Tabled: PlainRecord {
    fn table(state: &mut State) -> &mut Table<Self>;

    fn value(record: Arc<Self>) -> Value;
}

macro_rules! records {
    ($($record:ident: $one:ident, $all:ident, $key:literal;)*) => {
        /// The tables of all records.
        #[derive(Debug, Clone, Default)]
        pub(crate) struct RecordTables {
            $(pub(crate) $all: Table<$record>,)*
            volumes_by_node: OrdMap<(OwnedNodeId, OwnedVolumeId), Arc<Volume>>,
            moving_volumes: Table<Volume>,
            facts_with_kept_volumes: Table<NodeFacts>,
        }

        $(
            impl PlainRecord for $record {
                fn key(&self) -> &Id<Self> {
                    self.id()
                }

                fn with_meta(mut self, meta: Option<Meta>) -> Self {
                    self.meta = meta;
                    self
                }
            }

            impl Tabled for $record {
                fn table(state: &mut State) -> &mut Table<Self> {
                    &mut state.records.$all
                }

                fn value(record: Arc<Self>) -> Value {
                    Value::$record(record)
                }
            }
        )*

        impl State {
            $(
                #[doc = concat!("The [`", stringify!($record), "`] of ", $key, ".")]
                pub fn $one(&self, id: &Id<$record>) -> Option<Arc<$record>> {
                    self.records.$all.get(id).cloned()
                }

                #[doc = concat!("Each [`", stringify!($record), "`], in the order of the keys.")]
                pub fn $all(&self) -> impl Iterator<Item = &Arc<$record>> {
                    self.records.$all.values()
                }
            )*

            /// The metadata of a record. `None`: it does not exist, or objects of this kind are no records.
            pub fn record_meta(&self, kind: ObjectKind, id: &str) -> Option<Meta> {
                self.record(kind, id)?.0
            }

            pub(crate) fn record(&self, kind: ObjectKind, id: &str) -> Option<(Option<Meta>, Value)> {
                match kind {
                    $(ObjectKind::$record => self.$one(Id::new(id)).map(|found| (found.meta, Value::$record(found))),)*
                    _ => None,
                }
            }

            pub(crate) fn remove_record(&mut self, kind: ObjectKind, id: &str) {
                self.unindex(kind, id);
                match kind {
                    $(ObjectKind::$record => drop(self.records.$all.remove(Id::<$record>::new(id))),)*
                    _ => {}
                }
            }

            /// All records, for a snapshot.
            pub(crate) fn all_records(&self) -> impl Iterator<Item = object::Kind> {
                std::iter::empty()$(.chain(self.$all().map(|record| object::Kind::$record(record.as_ref().clone()))))*
            }
        }
    };
}

records! {
    Stack: stack, stacks, "a name";
    StackRevision: stack_revision, stack_revisions, "a key `STACK/NUMBER`";
    Volume: volume, volumes, "a name";
    ImageName: image_name, image_names, "a normalised name with its tag";
    NodeFacts: node_facts, all_node_facts, "a node's id";
    ServiceFailures: service_failures, all_service_failures, "a service's name";
    Routing: routing, all_routing, "the key `default`";
    HostCertificate: host_certificate, host_certificates, "a host name";
    AccessToken: access_token, access_tokens, "the digest of its text";
    StackGrants: stack_grants, all_stack_grants, "a stack's name";
    AuditEntry: audit_entry, audit_entries, "an id";
    NotificationTarget: notification_target, notification_targets, "a name";
}

impl State {
    /// The length of the audit log.
    pub fn audit_entry_count(&self) -> usize {
        self.records.audit_entries.len()
    }

    /// Stores a record. Returns the one that it replaces.
    pub(crate) fn insert_record<T: Tabled>(&mut self, record: Arc<T>) -> Option<Arc<T>> {
        let id = record.key().to_owned();
        self.unindex(T::KIND, id.as_str());
        let old = T::table(self).insert(id.clone(), record);
        if T::KIND == ObjectKind::Volume
            && let Some(volume) = self.volume(VolumeId::new(id.as_str()))
        {
            if volume.moving.is_some() {
                self.records.moving_volumes.insert(volume.id().to_owned(), Arc::clone(&volume));
            }
            self.records.volumes_by_node.insert((volume.node_id().to_owned(), volume.id().to_owned()), volume);
        }
        if T::KIND == ObjectKind::NodeFacts
            && let Some(facts) = self.node_facts(NodeFactsId::new(id.as_str()))
            && facts.volumes.as_ref().is_some_and(|report| !report.kept.is_empty())
        {
            self.records.facts_with_kept_volumes.insert(facts.id().to_owned(), facts);
        }
        old
    }

    fn unindex(&mut self, kind: ObjectKind, id: &str) {
        if kind == ObjectKind::NodeFacts {
            self.records.facts_with_kept_volumes.remove(NodeFactsId::new(id));
        }
        if kind == ObjectKind::Volume
            && let Some(volume) = self.volume(VolumeId::new(id))
        {
            self.records.moving_volumes.remove(volume.id());
            self.records.volumes_by_node.remove(&(volume.node_id().to_owned(), volume.id().to_owned()));
        }
    }

    /// The facts of the nodes that keep a copy of a volume which has moved away, by id.
    pub fn facts_with_kept_volumes(&self) -> impl Iterator<Item = &Arc<NodeFacts>> {
        self.records.facts_with_kept_volumes.values()
    }

    /// The volumes with a move that has not ended, by id.
    pub fn moving_volumes(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.records.moving_volumes.values()
    }

    /// The volumes of a node by id, also if the node was removed.
    pub fn volumes_of_node(&self, node_id: &NodeId) -> impl Iterator<Item = &Arc<Volume>> {
        let from = (node_id.to_owned(), OwnedVolumeId::default());
        self.records
            .volumes_by_node
            .range(from..)
            .take_while(move |(key, _)| key.0 == node_id)
            .map(|(_, volume)| volume)
    }
}
