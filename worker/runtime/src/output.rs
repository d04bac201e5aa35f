//! Options for a container's output: how much is stored, and where it is forwarded.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skep_common::log_driver::Address;

/// How much output is stored: `max_files` files of `max_size` bytes. The oldest file is removed first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogOptions {
    /// Bytes of one file, at least 4 KiB.
    pub max_size: u64,
    /// Files, at least 1.
    pub max_files: u32,
    /// Whether nothing is stored.
    #[serde(default)]
    pub discard: bool,
    /// A log server that also receives each line.
    #[serde(default)]
    pub forward: Option<Forward>,
    /// The directory to which files move instead of being removed: [`crate::KeptLogs::of_task`].
    #[serde(default)]
    pub keep: Option<PathBuf>,
}

impl Default for LogOptions {
    fn default() -> Self {
        LogOptions { max_size: 10 << 20, max_files: 3, discard: false, forward: None, keep: None }
    }
}

/// A log server, such as the systemd journal or syslog, that receives a container's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forward {
    /// A socket of this node, or an address whose name is resolved already.
    pub address: Address,
    /// The format that it expects.
    pub format: LogFormat,
    /// Number of the syslog facility, as in RFC 5424.
    pub facility: u8,
    /// Identifies the container in the log.
    pub tag: String,
    /// Name of this node.
    pub hostname: String,
    /// Additional fields of an entry. Syslog has none.
    pub fields: Vec<(String, String)>,
}

/// The format of log messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogFormat {
    /// The native protocol of the systemd journal.
    Journal,
    /// Syslog on the same machine, without a host name.
    Local,
    /// Syslog as in RFC 3164.
    Rfc3164,
    /// Syslog as in RFC 5424.
    Rfc5424,
    /// GELF, the format of Graylog: a JSON object.
    Gelf,
    /// The forward protocol of Fluentd: an array in MessagePack.
    Fluentd,
}
