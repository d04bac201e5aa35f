//! What all connections of a router share.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::RwLock;
use tokio_rustls::TlsAcceptor;

use super::access_log::AccessLog;
use super::passwords::Passwords;
use super::tls::{self, Certificates};
use crate::limits::Limits;
use crate::quota::Quota;
use crate::rules::headers;
use crate::rules::routes::Routes;
use crate::tasks::Balancer;
use crate::traffic::Unreported;

/// Responses that are compressed at a time. Each needs 400 kB; further ones are sent as they are.
const MAX_COMPRESSED: usize = 128;

/// The routes of one configuration, with a balancer for each of [`Routes::sites`].
#[derive(Default)]
pub(super) struct Routing {
    pub(super) routes: Routes,
    pub(super) balancers: Vec<Arc<Balancer>>,
}

pub(super) struct ServerState {
    pub(super) limits: Limits,
    pub(super) routing: RwLock<Arc<Routing>>,
    pub(super) certificates: Arc<Certificates>,
    pub(super) tls: TlsAcceptor,
    pub(super) connections: Arc<Quota>,
    pub(super) requests: Arc<Quota>,
    pub(super) compressors: Arc<Quota>,
    pub(super) passwords: Passwords,
    pub(super) log: AccessLog,
    pub(super) traffic: Unreported,
    /// When the listeners were closed.
    pub(super) retired: OnceLock<Instant>,
}

impl ServerState {
    pub(super) fn start(limits: Limits) -> io::Result<Self> {
        let certificates = Arc::new(Certificates::new()?);
        Ok(Self {
            limits,
            routing: RwLock::default(),
            tls: tls::acceptor(certificates.clone()).map_err(io::Error::other)?,
            certificates,
            connections: Quota::new(limits.clients),
            requests: Quota::new(limits.requests),
            compressors: Quota::new(MAX_COMPRESSED),
            passwords: Passwords::start()?,
            log: AccessLog::start()?,
            traffic: Unreported::new(limits.threads),
            retired: OnceLock::new(),
        })
    }

    pub(super) fn is_retired(&self) -> bool {
        self.retired.get().is_some()
    }

    /// Whether there are so many connections that their memory matters more than a little time for each request.
    pub(super) fn is_crowded(&self) -> bool {
        self.connections.used() > self.limits.buffered
    }

    pub(super) fn trusts(&self, peer: IpAddr) -> bool {
        headers::contains(&self.routing.read().routes.trusted_proxies, peer)
    }
}
