//! The errors of a request.

use std::io;
use std::path::PathBuf;

use http::StatusCode;
use skep_common::Hinted;
use skep_common::phrases::OUT_OF_SEQUENCE;
use tokio_rustls::rustls;
use tokio_rustls::rustls::pki_types::{InvalidDnsNameError, pem};

/// The result of a request.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a request has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The node has answered with an error status.
    #[error("{}", rename_commands(message))]
    Response {
        /// Neither 2xx nor 101. It is 304 if there was nothing to change.
        status: StatusCode,
        /// The node's message.
        message: String,
    },
    /// The node has reported an error within a stream, after a successful status.
    #[error("{0}")]
    Stream(String),
    /// The user has selected no node, and this system can't be one.
    #[error("{}", no_node())]
    NoNode,
    /// There is no connection to the node.
    #[error("{}", cannot_connect(host))]
    Connect {
        /// The node's address as the user wrote it.
        host: String,
        /// The step that has failed: the socket, TLS or ssh.
        source: ConnectError,
    },
    /// The connection has ended before the response began.
    #[error("no response from {host}")]
    NoResponse {
        /// The node's address as the user wrote it.
        host: String,
        /// How the connection has ended.
        source: hyper::Error,
    },
    /// The answer is not HTTP, which usually means that it is TLS.
    #[error("{}", Hinted::new(format!("{host} does not answer in plain HTTP"), "if this port has TLS, set SKEP_TOKEN, or give a client certificate"))]
    NotHttp {
        /// The node's address as the user wrote it.
        host: String,
    },
    /// The connection has ended before the response was complete.
    #[error("the connection closed during the response")]
    Closed(#[source] std::io::Error),
    /// The node has answered a request for an upgrade with an ordinary response.
    #[error("{host} refused to upgrade the connection")]
    NotUpgraded {
        /// The node's address as the user wrote it.
        host: String,
    },
    /// A response that is read into memory exceeds this number of bytes.
    #[error("the response is larger than {} MiB", .0 >> 20)]
    TooLarge(usize),
    /// The response is not JSON, or does not have the expected type.
    #[error("the response of {host} to {path} is not {}", if source.is_data() { "valid" } else { "JSON" })]
    Decode {
        /// The node's address as the user wrote it.
        host: String,
        /// The path of the request, without its query.
        path: String,
        /// Names the line and column in the body.
        source: serde_json::Error,
    },
    /// The response has a successful status, but lacks the result that this names.
    #[error("the daemon's response has no {0}")]
    NoResult(&'static str),
    /// A segment of the path is empty, so the request would reach another route.
    #[error("the name or id in the request is empty: give a name or an id")]
    EmptyName,
    /// The path or a header has characters that HTTP does not allow.
    #[error("invalid request path {path:?}")]
    Request {
        /// The path of the request, without its query.
        path: String,
        /// Says whether the path or a header is invalid.
        source: http::Error,
    },
    /// The body or the query has no JSON form.
    #[error("the request can't be encoded")]
    Encode(#[source] serde_json::Error),
}

impl Error {
    /// The status of the response, if the node has refused the request.
    pub fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Response { status, .. } => Some(*status),
            _ => None,
        }
    }

    /// Whether the object does not exist.
    pub fn is_not_found(&self) -> bool {
        self.status() == Some(StatusCode::NOT_FOUND)
    }

    /// Whether the object has changed since it was read.
    pub fn is_version_conflict(&self) -> bool {
        matches!(self, Self::Response { message, .. } if OUT_OF_SEQUENCE.is_in(message))
    }

    /// Whether the node may answer later: it restarts, or the managers elect a leader.
    pub fn is_temporary(&self) -> bool {
        !matches!(self, Self::NoNode) && self.status().is_none_or(|status| status == StatusCode::SERVICE_UNAVAILABLE)
    }
}

/// For requests whose object may be missing.
pub trait OrNone<T> {
    /// Turns "not found" into `None`.
    fn or_none(self) -> Result<Option<T>>;
}

impl<T> OrNone<T> for Result<T> {
    fn or_none(self) -> Result<Option<T>> {
        match self {
            Err(error) if error.is_not_found() => Ok(None),
            result => result.map(Some),
        }
    }
}

/// Replaces `docker` with `skep` in commands that the node's messages suggest.
pub fn rename_commands(message: &str) -> String {
    message.replace("\"docker ", "\"skep ")
}

fn no_node() -> Hinted {
    let hint = "for a new server, run `skep swarm init ssh://root@SERVER`; for one that has Skep, run `skep context \
                create NAME --docker host=ssh://root@SERVER` and `skep context use NAME`";
    Hinted::new("no server to connect to is configured, and the Skep daemon runs only on Linux", hint)
}

fn cannot_connect(host: &str) -> Hinted {
    let message = format!("Cannot connect to the Skep daemon at {host}");
    Hinted::new(message, "Is the skep daemon running? `--host` names the node to connect to.")
}

/// Why there is no connection to a node.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The socket or the TLS handshake has failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The node has not answered in time.
    #[error(transparent)]
    Timeout(#[from] tokio::time::error::Elapsed),
    /// No certificate can have the host's name.
    #[error(transparent)]
    Name(#[from] InvalidDnsNameError),
    /// A file with certificates is missing or damaged.
    #[error("can't read a certificate from {}", .0.display())]
    Certificate(PathBuf, #[source] pem::Error),
    /// A certificate can't serve as a CA.
    #[error("invalid certificate in {}", .0.display())]
    Authority(PathBuf, #[source] rustls::Error),
    /// The file with the key is missing or damaged.
    #[error("can't read a private key from {}", .0.display())]
    Key(PathBuf, #[source] pem::Error),
    /// The key belongs to another certificate.
    #[error("the client certificate does not match its key")]
    KeyMismatch(#[source] rustls::Error),
    /// The server has not proved that it is a manager of the token's swarm.
    #[error("the token was not sent: the server is not a manager of the swarm that issued it")]
    OtherSwarm(#[source] io::Error),
    /// The program `ssh` does not start.
    #[error("ssh can't be run")]
    Ssh(#[source] io::Error),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_commands_name_skep() {
        let message = "Use \"docker swarm init\" or \"docker swarm join\"; docker".to_owned();
        let refused = Error::Response { status: StatusCode::SERVICE_UNAVAILABLE, message };
        assert_eq!(refused.to_string(), "Use \"skep swarm init\" or \"skep swarm join\"; docker");
    }
}
