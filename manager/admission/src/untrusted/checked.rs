//! The proof that a message was validated, and the checks that all messages share.

use std::net::IpAddr;
use std::ops::Deref;

use skep_proto::id::{self, NodeId, OwnedNodeId};
use skep_proto::time::UnixTime;
use skep_state::State;

/// The most characters of a task's message, and of a name.
pub(super) const MAX_NAME_CHARS: usize = 255;

/// The most characters of an error.
pub(super) const MAX_ERROR_CHARS: usize = 2048;

/// Why a node's message is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A field has a value that no node sends.
    #[error("the node sent an invalid {0}")]
    Invalid(&'static str),
    /// A field exceeds its limit.
    #[error("the node sent more than {limit} {what}")]
    TooMany {
        /// The unit and the field.
        what: &'static str,
        /// The largest allowed number.
        limit: usize,
    },
    /// Another node has the address.
    #[error(
        "the data path address {address} belongs to node {owner}: give this node another one, or remove that node if it is gone"
    )]
    AddressInUse {
        /// The address that the node reported.
        address: IpAddr,
        /// The id of the other node.
        owner: OwnedNodeId,
    },
}

/// A validated message. Only `untrusted` creates one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checked<T>(pub(super) T);

impl<T> Checked<T> {
    /// Gives up the proof of validation, to take the message apart.
    pub fn into_inner(self) -> T {
        self.0
    }
}

impl<T> Deref for Checked<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// What a manager knows about the sender of a message, without believing the message.
#[derive(Debug, Clone, Copy)]
pub struct Reporter<'a> {
    /// The manager's state.
    pub state: &'a State,
    /// The id in the sender's certificate.
    pub node_id: &'a NodeId,
    /// The source address of the connection.
    pub address: Option<IpAddr>,
    /// The manager's clock.
    pub now: UnixTime,
}

/// A message of a node.
pub trait Untrusted {
    /// The validated content.
    type Content;

    /// Validates the message.
    ///
    /// # Errors
    /// The message can't be used.
    fn check(self, source: &Reporter<'_>) -> Result<Checked<Self::Content>, Error>;
}

pub(super) fn at_most(count: usize, limit: usize, what: &'static str) -> Result<(), Error> {
    if count > limit { Err(Error::TooMany { what, limit }) } else { Ok(()) }
}

pub(super) fn checked_id(text: String, field: &'static str) -> Result<String, Error> {
    let is_valid = (1..=id::LENGTH).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    if is_valid { Ok(text) } else { Err(Error::Invalid(field)) }
}

pub(super) fn optional_id(text: String) -> Result<Option<String>, Error> {
    (!text.is_empty()).then(|| checked_id(text, "instance id")).transpose()
}

pub(super) fn checked_digest(digest: String) -> Result<String, Error> {
    let is_valid = digest.strip_prefix("sha256:").is_some_and(id::is_container_id);
    if is_valid { Ok(digest) } else { Err(Error::Invalid("digest: it is sha256: and 64 hexadecimal digits")) }
}

/// The status of an error of HTTP. Any other number becomes 0, which stands for no answer.
pub(super) fn error_status(status: u32) -> u32 {
    if (400..1000).contains(&status) { status } else { 0 }
}
