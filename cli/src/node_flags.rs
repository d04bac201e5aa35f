//! The flags that select the node to which a command goes.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::Result;
use skep_client::{Certificates, NodeAddress};

use crate::contexts;
use crate::user_config;

/// Flags that select the node.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct NodeArgs {
    /// Node to connect to: unix:///path, tcp://host:port or ssh://user@host [env: SKEP_HOST, DOCKER_HOST]
    #[arg(short = 'H', long, value_name = "HOST", conflicts_with = "context")]
    host: Option<String>,
    /// Name of the context to use [env: DOCKER_CONTEXT]
    #[arg(short, long)]
    context: Option<String>,
    /// Use TLS and verify the node [env: DOCKER_TLS_VERIFY]
    #[arg(long)]
    tlsverify: bool,
    /// Trust certificates signed only by this CA [default: ca.pem in DOCKER_CERT_PATH or ~/.docker]
    #[arg(long, value_name = "FILE")]
    tlscacert: Option<PathBuf>,
    /// Path to TLS certificate file [default: cert.pem in DOCKER_CERT_PATH or ~/.docker]
    #[arg(long, value_name = "FILE")]
    tlscert: Option<PathBuf>,
    /// Path to TLS key file [default: key.pem in DOCKER_CERT_PATH or ~/.docker]
    #[arg(long, value_name = "FILE")]
    tlskey: Option<PathBuf>,
}

impl NodeArgs {
    /// Whether a flag names the node.
    pub(crate) fn is_given(&self) -> bool {
        self.host.is_some() || self.context.is_some()
    }

    /// The same flags, but without one that names the node, the current context is ignored.
    pub(crate) fn or_default_host(self) -> Self {
        if self.is_given() { self } else { Self { host: Some(contexts::default_host()), ..self } }
    }

    /// The node's address, with the user's token.
    pub(crate) fn address(self) -> Result<NodeAddress> {
        let address = self.bare_address()?;
        Ok(match user_config::token()? {
            Some(token) => address.with_token(token),
            None => address,
        })
    }

    /// The flags with which a child process reaches the same node.
    pub(crate) fn flags(self) -> Vec<OsString> {
        let Self { host, context, tlsverify, tlscacert, tlscert, tlskey } = self;
        let values = [
            ("--host=", host.map(OsString::from)),
            ("--context=", context.map(OsString::from)),
            ("--tlsverify", tlsverify.then(OsString::new)),
            ("--tlscacert=", tlscacert.map(OsString::from)),
            ("--tlscert=", tlscert.map(OsString::from)),
            ("--tlskey=", tlskey.map(OsString::from)),
        ];
        values
            .into_iter()
            .filter_map(|(flag, value)| Some(OsString::from_iter([OsString::from(flag), value?])))
            .collect()
    }

    /// The node's address, from the flags, the environment or the current context.
    fn bare_address(self) -> Result<NodeAddress> {
        let set = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let host = self.host.or_else(|| if self.context.is_some() { None } else { contexts::host_of_environment() });
        let Some(host) = host else { return contexts::address(self.context.as_deref()) };
        let certificates = if self.tlsverify || set("DOCKER_TLS_VERIFY").is_some() {
            let directory = set("DOCKER_CERT_PATH").map_or_else(user_config::directory, |path| Ok(path.into()))?;
            let default = Certificates::in_directory(&directory);
            Some(Certificates {
                authority: self.tlscacert.unwrap_or(default.authority),
                certificate: self.tlscert.unwrap_or(default.certificate),
                key: self.tlskey.unwrap_or(default.key),
            })
        } else {
            None
        };
        Ok(NodeAddress::parse(&host, certificates)?)
    }
}
