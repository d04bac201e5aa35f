//! Records: objects that have a natural key, and that the log stores without looking at their references.
//!
//! The planners keep them consistent with other objects, so one implementation serves all kinds.

use std::sync::Arc;

use skep_proto::id::{Id, Stored};
use skep_proto::v1::{
    AccessToken, AuditEntry, HostCertificate, ImageName, Meta, NodeFacts, NotificationTarget, ObjectKind, Routing,
    ServiceFailures, Stack, StackGrants, StackRevision, StackSource, Volume, object,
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
                    &mut Arc::make_mut(&mut state.records).$all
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
                let old = match kind {
                    $(ObjectKind::$record => $record::table(self).remove(Id::<$record>::new(id)).map(Value::$record),)*
                    _ => None,
                };
                self.index_record(old, None);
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
    StackSource: stack_source, stack_sources, "a stack's name";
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
        let old = T::table(self).insert(record.key().to_owned(), Arc::clone(&record));
        self.index_record(old.clone().map(T::value), Some(T::value(record)));
        old
    }
}
