//! Encodes the state as a stream of length-delimited records: a header, then all objects. Equal states have equal
//! encodings.
//!
//! The caller compresses, encrypts and stores the stream.

use std::io::{Read, Write};
use std::sync::Arc;

use prost::Message;
use skep_proto::id::ServiceId;
use skep_proto::time::{duration, duration_ns};
use skep_proto::v1::{Object, SharedTaskSpec, SnapshotHeader, SnapshotRecord, Task, object, snapshot_record::Kind};

use crate::answered::Answered;
use crate::health;
use crate::removed::RemovedNodes;
use crate::tables::State;

/// Version of the format. Other versions are refused.
const FORMAT: u32 = 1;
/// Maximum size of a record in bytes. Much larger than a service with two specifications of the maximum size.
const MAX_RECORD_SIZE: usize = 8 << 20;

/// Why a snapshot can't be written or read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// An I/O error of the stream.
    #[error("failed to read or write a snapshot of the swarm's state: {0}")]
    Io(#[from] std::io::Error),
    /// A record can't be decoded.
    #[error("record {number} of the snapshot is damaged: {source}")]
    Damaged {
        /// Counted from 0, the header.
        number: u64,
        /// The decoder's error.
        source: prost::DecodeError,
    },
    /// A record is too large.
    #[error("record {number} of the snapshot has {bytes} bytes; the maximum is {MAX_RECORD_SIZE}")]
    TooLarge {
        /// Counted from 0, the header.
        number: u64,
        /// Its size.
        bytes: u64,
    },
    /// The stream is no snapshot, or one with another version of the format.
    #[error("invalid snapshot of the swarm's state (expected format {FORMAT}): {0}")]
    Format(String),
}

impl State {
    /// Writes the state. `index`: the log index of the last applied command.
    pub fn encode_snapshot(&self, index: u64, out: &mut dyn Write) -> Result<(), SnapshotError> {
        let mut number = 0;
        let mut write = |kind: Kind| -> Result<(), SnapshotError> {
            let record = SnapshotRecord { kind: Some(kind) };
            let bytes = record.encoded_len();
            if bytes > MAX_RECORD_SIZE {
                return Err(SnapshotError::TooLarge { number, bytes: bytes as u64 });
            }
            number += 1;
            Ok(out.write_all(&record.encode_length_delimited_to_vec())?)
        };
        let (removed_nodes, lifetime) = self.removed.to_list();
        let certificate_life_ns = duration_ns(lifetime);
        let answered = self.answered.to_list();
        write(Kind::Header(SnapshotHeader { format: FORMAT, index, answered, removed_nodes, certificate_life_ns }))?;
        let object = |kind| Kind::Object(Object { kind: Some(kind) });
        if let Some(cluster) = &self.cluster {
            write(object(object::Kind::Cluster(cluster.as_ref().clone())))?;
        }
        for node in self.nodes.values() {
            write(object(object::Kind::Node(node.as_ref().clone())))?;
        }
        for network in self.networks.values() {
            write(object(object::Kind::Network(network.as_ref().clone())))?;
        }
        for secret in self.secrets.values() {
            write(object(object::Kind::Secret(secret.as_ref().clone())))?;
        }
        for config in self.configs.values() {
            write(object(object::Kind::Config(config.as_ref().clone())))?;
        }
        for record in self.all_records() {
            write(object(record))?;
        }
        // Specifications come before the tasks that use them, because the state counts these tasks.
        for ((service_id, version), shared) in &self.specs {
            let spec = Some(shared.spec.as_ref().clone());
            write(Kind::TaskSpec(SharedTaskSpec { service_id: service_id.to_string(), version: *version, spec }))?;
        }
        for service in self.services.values() {
            write(object(service.as_ref().clone().into()))?;
        }
        for task in self.tasks.values() {
            write(object(object::Kind::Task(Task { verified_in_wire_6: task.is_verified(), ..Task::clone(task) })))?;
        }
        Ok(())
    }

    /// Reads a state that [`State::encode_snapshot`] wrote, up to the end of the stream. Returns it with its log index.
    pub fn decode_snapshot(input: &mut dyn Read) -> Result<(u64, Self), SnapshotError> {
        let mut records = Records { input, number: 0, buffer: Vec::new() };
        let header = match records.next()? {
            Some(Kind::Header(header)) if header.format == FORMAT => header,
            Some(Kind::Header(header)) => {
                return Err(SnapshotError::Format(format!("found format {}", header.format)));
            }
            _ => return Err(SnapshotError::Format("the first record is not a header".into())),
        };
        let mut state = Self {
            answered: Answered::from_list(header.answered),
            removed: RemovedNodes::from_list(header.removed_nodes, duration(header.certificate_life_ns)),
            ..Self::default()
        };
        while let Some(kind) = records.next()? {
            match kind {
                Kind::Header(_) => return Err(SnapshotError::Format("duplicate header".into())),
                Kind::TaskSpec(shared) => {
                    let spec = Arc::new(shared.spec.unwrap_or_default());
                    state.insert_spec(ServiceId::new(&shared.service_id), shared.version, spec);
                }
                Kind::Object(object) => state.restore(object),
            }
        }
        Ok((header.index, state))
    }

    fn restore(&mut self, object: Object) {
        match object.kind {
            None => {}
            Some(object::Kind::Cluster(cluster)) => {
                self.removed.update_settings(&cluster);
                self.cluster = Some(Arc::new(cluster));
            }
            Some(object::Kind::Node(node)) => self.insert_node(Arc::new(node)),
            Some(object::Kind::Service(service)) => self.insert_service(service.into()),
            Some(object::Kind::Task(mut task)) => {
                health::initialize(&mut task);
                self.insert_task(Arc::new(task));
            }
            Some(object::Kind::Network(network)) => self.insert_network(Arc::new(network)),
            Some(object::Kind::Secret(secret)) => self.insert_secret(Arc::new(secret)),
            Some(object::Kind::Config(config)) => self.insert_config(Arc::new(config)),
            Some(object::Kind::Stack(record)) => drop(self.insert_record(Arc::new(record))),
            Some(object::Kind::StackRevision(record)) => drop(self.insert_record(Arc::new(record))),
            Some(object::Kind::Volume(record)) => drop(self.insert_record(Arc::new(record))),
            Some(object::Kind::ImageName(record)) => drop(self.insert_record(Arc::new(record))),
            Some(object::Kind::Routing(record)) => drop(self.insert_record(Arc::new(record))),
            Some(object::Kind::HostCertificate(record)) => drop(self.insert_record(Arc::new(record))),
            Some(object::Kind::AccessToken(record)) => drop(self.insert_record(Arc::new(record))),
            Some(object::Kind::StackGrants(record)) => drop(self.insert_record(Arc::new(record))),
            Some(object::Kind::AuditEntry(record)) => drop(self.insert_record(Arc::new(record))),
            Some(object::Kind::NotificationTarget(record)) => drop(self.insert_record(Arc::new(record))),
            Some(object::Kind::StackSource(record)) => drop(self.insert_record(Arc::new(record))),
            Some(object::Kind::NodeFacts(record)) => drop(self.insert_record(Arc::new(record))),
            Some(object::Kind::ServiceFailures(record)) => drop(self.insert_record(Arc::new(record))),
        }
    }
}

struct Records<'a> {
    input: &'a mut dyn Read,
    number: u64,
    buffer: Vec<u8>,
}

impl Records<'_> {
    /// The next record. `None`: the stream has ended.
    fn next(&mut self) -> Result<Option<Kind>, SnapshotError> {
        let Some(bytes) = self.length()? else { return Ok(None) };
        if bytes > MAX_RECORD_SIZE as u64 {
            return Err(SnapshotError::TooLarge { number: self.number, bytes });
        }
        self.buffer.resize(usize::try_from(bytes).unwrap_or(MAX_RECORD_SIZE), 0);
        self.input.read_exact(&mut self.buffer)?;
        let record = SnapshotRecord::decode(self.buffer.as_slice())
            .map_err(|source| SnapshotError::Damaged { number: self.number, source })?;
        self.number += 1;
        match record.kind {
            Some(kind) => Ok(Some(kind)),
            None => Err(SnapshotError::Format(format!("record {} has an unknown kind", self.number - 1))),
        }
    }

    fn length(&mut self) -> Result<Option<u64>, SnapshotError> {
        let mut value = 0_u64;
        for shift in (0..64).step_by(7) {
            let mut byte = [0];
            match self.input.read_exact(&mut byte) {
                Ok(()) => {}
                Err(error) if shift == 0 && error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
                Err(error) => return Err(error.into()),
            }
            value |= u64::from(byte[0] & 0x7f) << shift;
            if byte[0] & 0x80 == 0 {
                return Ok(Some(value));
            }
        }
        Err(SnapshotError::TooLarge { number: self.number, bytes: u64::MAX })
    }
}
