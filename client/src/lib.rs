//! A typed client for the Engine API of a Skep node. It opens a connection for each request.
//!
//! Each resource has a module with its calls, such as `client.services().list(&filters)`, and with extension traits
//! that read the optional members of its objects. Calls named `inspect` return the JSON unchanged, for output that
//! shows all of it.
#![forbid(unsafe_code)]

mod connect;
mod error;
mod filters;
mod logs;
mod pinned_root;
mod request;
mod response;

pub mod access;
pub mod backups;
pub mod binary;
pub mod build;
pub mod build_log;
pub mod containers;
pub mod difference;
pub mod exec;
pub mod history;
pub mod images;
pub mod lines;
pub mod networks;
pub mod nodes;
pub mod notifications;
pub mod revisions;
pub mod routes;
pub mod secrets;
pub mod services;
pub mod stacks;
pub mod swarm;
pub mod system;
pub mod tasks;
mod tls_provider;
pub mod units;
pub mod volumes;

use http::Method;

pub use connect::{AddressError, Certificates, DEFAULT_HOST, NodeAddress, Secret, SshAddress, Stream};
pub use error::{ConnectError, Error, OrNone, Result, rename_commands};
pub use filters::{FilterError, Filters};
pub use logs::LogOptions;
pub use request::{Connection, Request, escape};
pub use response::{ByteStream, Frame, Frames, Messages, Output, Response, frames};

/// A client for the API of one node.
#[derive(Debug, Clone)]
pub struct Client {
    address: NodeAddress,
    /// Credentials for a registry, sent with each request.
    credentials: Option<Secret>,
    on_warning: fn(&str),
}

impl Client {
    /// Creates a client that ignores warnings. It connects at the first request.
    pub fn new(address: NodeAddress) -> Self {
        Self { address, credentials: None, on_warning: |_| {} }
    }

    /// Passes the text of each `Warning` header of a response to `on_warning`.
    pub fn on_warning(self, on_warning: fn(&str)) -> Self {
        Self { on_warning, ..self }
    }

    /// Returns a client that also sends credentials for a registry, encoded as the header `X-Registry-Auth` requires.
    pub fn with_credentials(&self, credentials: String) -> Self {
        Self { credentials: Some(Secret(credentials)), ..self.clone() }
    }

    /// Returns a client for the same node that has the rights of `token`.
    pub fn with_token(&self, token: skep_common::token::TokenText) -> Self {
        Self { address: self.address.clone().with_token(token), ..self.clone() }
    }

    /// The calls for the backups of a volume. A manager passes them on to `node`, if one is given.
    pub fn backups<'a>(&'a self, volume: &'a str, node: Option<&'a str>) -> backups::Backups<'a> {
        backups::Backups { client: self, volume, node }
    }

    /// The calls for tokens, grants and the audit log.
    pub fn access(&self) -> access::AccessCalls<'_> {
        access::AccessCalls(self)
    }

    /// The calls for the targets of notifications.
    pub fn notifications(&self) -> notifications::NotificationCalls<'_> {
        notifications::NotificationCalls(self)
    }

    /// The calls for builds.
    pub fn builds(&self) -> build::Builds<'_> {
        build::Builds(self)
    }

    /// The calls for containers.
    pub fn containers(&self) -> containers::Containers<'_> {
        containers::Containers(self)
    }

    /// The calls for additional processes in containers.
    pub fn execs(&self) -> exec::Execs<'_> {
        exec::Execs(self)
    }

    /// The calls for images.
    pub fn images(&self) -> images::ImageCalls<'_> {
        images::ImageCalls(self)
    }

    /// The calls for networks.
    pub fn networks(&self) -> networks::Networks<'_> {
        networks::Networks(self)
    }

    /// The calls for nodes.
    pub fn nodes(&self) -> nodes::Nodes<'_> {
        nodes::Nodes(self)
    }

    /// The calls for the binary. A manager passes them on to `node`, if one is given.
    pub fn binary<'a>(&'a self, node: Option<&'a str>) -> binary::Binary<'a> {
        binary::Binary { client: self, node }
    }

    /// The calls for secrets.
    pub fn secrets(&self) -> secrets::Secrets<'_> {
        secrets::Secrets { client: self, kind: system::ObjectKind::Secret }
    }

    /// The calls for configs.
    pub fn configs(&self) -> secrets::Secrets<'_> {
        secrets::Secrets { client: self, kind: system::ObjectKind::Config }
    }

    /// The calls for services.
    pub fn services(&self) -> services::Services<'_> {
        services::Services(self)
    }

    /// The calls for stacks.
    pub fn stacks(&self) -> stacks::Stacks<'_> {
        stacks::Stacks(self)
    }

    /// The host names of services.
    pub fn routes(&self) -> routes::Routes<'_> {
        routes::Routes(self)
    }

    /// The calls for the swarm.
    pub fn swarm(&self) -> swarm::Swarm<'_> {
        swarm::Swarm(self)
    }

    /// The calls for the node as a whole.
    pub fn system(&self) -> system::System<'_> {
        system::System(self)
    }

    /// The calls for tasks.
    pub fn tasks(&self) -> tasks::Tasks<'_> {
        tasks::Tasks(self)
    }

    /// The calls for volumes.
    pub fn volumes(&self) -> volumes::Volumes<'_> {
        volumes::Volumes(self)
    }

    /// Opens a connection to the node without sending a request.
    pub async fn connect(&self) -> Result<Box<dyn Stream>> {
        self.address.connect().await
    }

    /// Starts a request for any route. Names in `path` must have passed [`escape`].
    pub fn request(&self, method: Method, path: impl Into<String>) -> Request<'_> {
        Request::new(self, method, path.into())
    }

    pub(crate) fn get(&self, path: impl Into<String>) -> Request<'_> {
        self.request(Method::GET, path)
    }

    pub(crate) fn post(&self, path: impl Into<String>) -> Request<'_> {
        self.request(Method::POST, path)
    }

    pub(crate) fn delete(&self, path: impl Into<String>) -> Request<'_> {
        self.request(Method::DELETE, path)
    }
}
