//! The messages between the daemon and a router.
//!
//! A daemon sends `Configure` and `Accept` only to a process of its own binary. All other messages also go to other
//! versions, and must never change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::config::{RouterConfig, Verification};
use crate::traffic::{RouteTraffic, Traffic};

/// The longest order in bytes: enough for 50,000 certificates.
pub(super) const MAX_ORDER: u32 = 256 << 20;
/// The longest answer in bytes. The daemon does not trust the process, which parses requests from the internet.
pub(super) const MAX_ANSWER: u32 = 1 << 20;

/// A message to the process.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// Attach the listening sockets to the answer.
    Listeners,
    /// Apply `config`, and keep the certificates of the names in `kept`. The files of the access log may be attached.
    Configure { config: RouterConfig, kept: Vec<String> },
    /// Accept connections on the attached sockets.
    Accept,
    /// Close the listening sockets, use only these tasks (by service and id), and exit after the last connection.
    Retire {
        tasks: BTreeMap<String, BTreeMap<String, SocketAddr>>,
        /// The ids of those that serve HTTPS.
        tls_tasks: BTreeSet<String>,
    },
    /// Only answer.
    Report,
    /// Exit now.
    Exit,
}

/// The answer to each order.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Answer {
    /// Removed tasks that still answer a request.
    pub(super) busy: BTreeSet<String>,
    /// Host names whose certificate or key can't be used.
    pub(super) unusable: Vec<String>,
    /// The requests since the last answer, by service.
    pub(super) traffic: BTreeMap<String, Traffic>,
    /// The same by route.
    pub(super) route_traffic: Vec<RouteTraffic>,
    /// What the requests and their replays show.
    pub(super) verification: Verification,
    /// Why the order was not carried out.
    pub(super) failure: Option<String>,
}
