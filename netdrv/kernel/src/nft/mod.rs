//! nftables over netlink: encodes the values of `skep-nftables` in atomic batches, and reads the ruleset.
//!
//! It encodes what the caller gives, and changes only tables that the caller names. A change never reads state first.
//! The driver has one table for each family and namespace.
//!
//! The wire format is that of `linux/netfilter/nf_tables.h`. A change of one map element is one message of some hundred
//! bytes, for maps of any size.

mod batch;
mod dump;
mod element;
mod encode;
mod foreign;

use rustix::io::Errno;

use crate::netlink;
use crate::ns::{self, Namespace};

pub use batch::Batch;
pub use dump::{ChainInfo, Generation, RuleInfo, SetInfo, TableInfo};
pub use encode::digest;
pub use skep_nftables::*;

/// Why a request failed. A failed batch changes nothing.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kernel refused messages of a batch. Describes the first one.
    #[error("nftables: {what}: {}{}", std::io::Error::from(*errno), text.as_deref().map(|t| format!(" ({t})")).unwrap_or_default())]
    Refused {
        /// The message, with its object.
        what: String,
        /// Position of the message in its batch, from 0; `None` = the whole batch.
        position: Option<usize>,
        /// The kernel's error number.
        errno: Errno,
        /// The kernel's message, if it has one.
        text: Option<String>,
        /// Number of refused messages in the batch.
        refused: usize,
    },
    /// The ruleset has another generation than the batch expects. Read the ruleset and plan again.
    #[error("nftables: another program changed the ruleset since it was read")]
    Changed,
    /// The batch is larger than the limit of one transaction; split it.
    #[error("nftables: a batch of {0} bytes is too large; split it")]
    TooLarge(usize),
    /// A value exceeds its field (an attribute of 64 KiB, a comment of 127 bytes, a register beyond the last).
    #[error("nftables: {0}: a value is too long")]
    TooLong(String),
    /// The ruleset changed during each attempt to read it; try again later.
    #[error("nftables: {0}: the ruleset changed during each attempt to read it")]
    Interrupted(String),
    /// The kernel did not answer, or the socket's queue was full. Read the generation to find out whether a batch is in
    /// force.
    #[error("nftables: {0}: no answer from the kernel")]
    NoAnswer(String),
    /// The socket failed.
    #[error("nftables: {what}: {}", std::io::Error::from(*errno))]
    Socket {
        /// The request.
        what: String,
        /// The kernel's error number.
        errno: Errno,
    },
    /// The namespace could not be entered.
    #[error(transparent)]
    Namespace(#[from] ns::Error),
}

/// Result of this module.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Whether an object in the request does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { errno: Errno::NOENT, .. })
    }

    /// Whether the object to create already exists.
    pub fn is_already_exists(&self) -> bool {
        matches!(self, Self::Refused { errno: Errno::EXIST, .. })
    }

    fn from_netlink(what: &str, error: netlink::Error) -> Self {
        let what = what.to_owned();
        match error {
            netlink::Error::Namespace(e) => Self::Namespace(e),
            netlink::Error::Socket(Errno::NOBUFS) | netlink::Error::TimedOut => Self::NoAnswer(what),
            netlink::Error::Socket(errno) => Self::Socket { what, errno },
            netlink::Error::Interrupted => Self::Interrupted(what),
            netlink::Error::Refused(errno, text) => Self::Refused { what, position: None, errno, text, refused: 1 },
        }
    }
}

/// An nftables socket in one namespace. Calls block, usually for microseconds.
#[derive(Debug)]
pub struct Socket {
    netlink: netlink::Socket,
}

impl Socket {
    /// Opens a socket in `namespace`.
    pub fn open(namespace: &Namespace) -> Result<Self> {
        let netlink = netlink::Socket::open(namespace).map_err(|error| Error::from_netlink("open a socket", error))?;
        Ok(Self { netlink })
    }

    /// Opens a socket in the namespace of the calling thread.
    pub fn here() -> Result<Self> {
        let netlink = netlink::Socket::here().map_err(|error| Error::from_netlink("open a socket", error))?;
        Ok(Self { netlink })
    }
}

/// `NFNL_SUBSYS_NFTABLES`.
const SUBSYSTEM: u16 = 10;

/// Types of messages: `enum nf_tables_msg_types`.
pub(crate) mod message {
    pub(crate) const NEW_TABLE: u16 = 0;
    pub(crate) const GET_TABLE: u16 = 1;
    pub(crate) const DELETE_TABLE: u16 = 2;
    pub(crate) const NEW_CHAIN: u16 = 3;
    pub(crate) const GET_CHAIN: u16 = 4;
    pub(crate) const DELETE_CHAIN: u16 = 5;
    pub(crate) const NEW_RULE: u16 = 6;
    pub(crate) const GET_RULE: u16 = 7;
    pub(crate) const DELETE_RULE: u16 = 8;
    pub(crate) const NEW_SET: u16 = 9;
    pub(crate) const GET_SET: u16 = 10;
    pub(crate) const DELETE_SET: u16 = 11;
    pub(crate) const NEW_ELEMENT: u16 = 12;
    pub(crate) const GET_ELEMENT: u16 = 13;
    pub(crate) const DELETE_ELEMENT: u16 = 14;
    pub(crate) const GET_GENERATION: u16 = 16;
}
