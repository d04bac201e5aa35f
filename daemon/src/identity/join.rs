//! Joins a cluster: downloads the root certificate from the given address, compares its digest with the join token,
//! connects again to a manager with a certificate of this root, and only then sends the token.

use std::error::Error as _;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use skep_common::Hinted;
use skep_manager::ca::token::{self, JoinToken, digest_text};
use skep_manager::ca::{Reason, certificate, root};
use skep_proto::v1::certificate_authority_client::CertificateAuthorityClient;
use skep_proto::v1::{
    Availability, GetRootCaRequest, GetRootCaResponse, IssueCertificateRequest, IssueCertificateResponse,
};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::dial::{ConnectError, MAX_ANSWER, channel_over, connect};
use super::{Clock, Error, Identity, clock, dial, tls};
use crate::node_ports;

/// The deadline of the TCP connection.
const CONNECT_DEADLINE: Duration = Duration::from_secs(5);

/// The deadline of the request for the root certificate. A manager without a leader answers after 3 s.
const ROOT_DEADLINE: Duration = Duration::from_secs(12);

/// The deadline of the request for the node's certificate. The manager may have to wait for an election before it can
/// register the node.
const ISSUE_DEADLINE: Duration = Duration::from_secs(20);

/// Why a node could not join.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum JoinError {
    /// The text is not a join token.
    #[error(transparent)]
    Token(#[from] token::Error),
    /// There is no TCP connection to the address.
    #[error("{}", Hinted::new(format!("{address} can't be reached: {source}"), hint))]
    Unreachable { address: String, source: io::Error, hint: String },
    /// Another kind of server answers at the address.
    #[error("{address} is not a manager: {reason}")]
    NotAManager { address: String, reason: String },
    /// The manager has another root certificate than the token. The token was not sent.
    #[error("{}", Hinted::new(
        format!("the manager at {address} belongs to another cluster than the join token: its root certificate has the digest \
         {found}, the token is for {expected}; the token was not sent"),
        "if the swarm's root CA was rotated, its join \
         tokens are new; run `skep swarm join-token worker` (or manager) on a manager",
    ))]
    OtherCluster { address: String, expected: String, found: String },
    /// The secret in the token was never valid.
    #[error("manager {address} refused the join token: {reason}")]
    TokenWrong { address: String, reason: String },
    /// The token was valid before it was rotated.
    #[error("manager {address} refused the join token: {reason}")]
    TokenRotated { address: String, reason: String },
    /// The clocks differ by more than certificates allow.
    #[error(
        "this machine's clock says {local_time}, but that of manager {address} says {manager_time}: certificates would not be \
         valid; set the clocks (for example with NTP) and join again"
    )]
    Clock { address: String, local_time: String, manager_time: String },
    /// The manager can't register a node now.
    #[error("manager {address} can't accept a new node now: {reason}")]
    Unavailable { address: String, reason: String },
    /// The subnets, the data path address or the version of this node do not suit the swarm.
    #[error("manager {address}: {reason}")]
    Unsuitable { address: String, reason: String },
    /// The manager's answer is not valid.
    #[error("manager {address} sent an invalid answer: {reason}")]
    Answer { address: String, reason: String },
    /// This machine can't create a key or set up TLS.
    #[error(transparent)]
    Own(#[from] Error),
}

/// The properties of a new node that the managers need before it connects.
#[derive(Debug, Clone, Default)]
pub struct JoiningNode {
    /// The name of the machine.
    pub hostname: String,
    /// Whether it accepts tasks.
    pub availability: Availability,
    /// The subnets of the machine.
    pub networks: Vec<String>,
    /// Where it receives overlay traffic.
    pub data_path: Option<IpAddr>,
}

/// Requests the first certificate from the manager at `address` (`host` or `host:port`). Writes nothing to disk. Takes
/// at most about 45 s.
pub async fn join(address: &str, join_token: &str, node: &JoiningNode, clock: &Clock) -> Result<Identity, JoinError> {
    let token = JoinToken::parse(join_token)?;
    let address = crate::addresses::with_port(address);
    let found = fetch_root(&address, clock).await.map_err(|error| match error {
        JoinError::Unreachable { address, source, .. } if node_ports::is_filtered(&source) => {
            let advice = node_ports::advice_for_manager(&address, node_ports::DataPorts::default(), node.data_path);
            JoinError::Unreachable { address, source, hint: format!("if a manager runs there, {advice}") }
        }
        other => other,
    })?;
    let not_a_manager =
        |error: root::Error| JoinError::NotAManager { address: address.clone(), reason: error.to_string() };
    let digest = root::digest(&found.root_pem).map_err(not_a_manager)?;
    if !root::is_named_by(&found.root_pem, &token.digest()).map_err(not_a_manager)? {
        let (expected, found) = (token.digest_text(), digest_text(&digest));
        return Err(JoinError::OtherCluster { address, expected, found });
    }
    let now = || (clock::text(clock.now()), manager_time(&found));
    let (key_pem, csr) = certificate::request().map_err(Error::from)?;
    let request = IssueCertificateRequest {
        csr: csr.into(),
        token: token.to_string(),
        now_ns: clock.unix_ns(),
        availability: node.availability.into(),
        hostname: node.hostname.clone(),
        networks: node.networks.clone(),
        data_path_address: node.data_path.map(|address| address.to_string()).unwrap_or_default(),
        wire_version: skep_proto::formats::WIRE,
    };
    let stream = connect(&address, tls::joining_client(&found.root_pem, clock)?, CONNECT_DEADLINE)
        .await
        .map_err(|error| connect_error(error, now))?;
    let channel = channel_over(stream, &address).await.map_err(|error| connect_error(error, now))?;
    let answer = timeout(ISSUE_DEADLINE, client(channel).issue_certificate(request)).await.unwrap_or_else(|_| {
        Err(Status::unavailable(format!("no answer within {ISSUE_DEADLINE:?}; is there a quorum of managers?")))
    });
    let answer = answer.map_err(|status| refusal_error(&address, &status, now))?.into_inner();
    check_answer(&address, &found.root_pem, &answer, &key_pem, clock)
}

/// Downloads the root certificate. The caller must check its digest: the connection is not authenticated.
async fn fetch_root(address: &str, clock: &Clock) -> Result<GetRootCaResponse, JoinError> {
    let none = || (String::new(), String::new());
    let stream = connect(address, tls::unauthenticated_client(clock)?, CONNECT_DEADLINE)
        .await
        .map_err(|error| connect_error(error, none))?;
    let channel = channel_over(stream, address).await.map_err(|error| connect_error(error, none))?;
    let unavailable = |reason: String| JoinError::Unavailable { address: address.to_owned(), reason };
    match timeout(ROOT_DEADLINE, client(channel).get_root_ca(GetRootCaRequest {})).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => match status.code() {
            Code::Unavailable | Code::DeadlineExceeded | Code::FailedPrecondition => {
                Err(unavailable(dial::explain(&status).unwrap_or_else(|| status.message().to_owned())))
            }
            _ => Err(JoinError::NotAManager { address: address.to_owned(), reason: status.message().to_owned() }),
        },
        Err(_) => Err(unavailable(format!("no answer within {ROOT_DEADLINE:?}; is there a quorum of managers?"))),
    }
}

fn client(channel: Channel) -> CertificateAuthorityClient<Channel> {
    CertificateAuthorityClient::new(channel).max_decoding_message_size(MAX_ANSWER)
}

/// Checks that the certificate matches the answer and is valid now.
fn check_answer(
    address: &str,
    root_pem: &str,
    answer: &IssueCertificateResponse,
    key_pem: &str,
    clock: &Clock,
) -> Result<Identity, JoinError> {
    let invalid = |reason: String| JoinError::Answer { address: address.to_owned(), reason };
    let identity =
        Identity::new(root_pem, &answer.chain_pem, key_pem, clock).map_err(|error| invalid(error.to_string()))?;
    let subject = &identity.subject;
    if subject.node_id.as_str() != answer.node_id
        || subject.cluster_id != answer.cluster_id
        || subject.role != answer.role()
    {
        return Err(invalid("the certificate that it issued is for another node or role".into()));
    }
    identity.check(clock.now()).map_err(|error| invalid(error.to_string()))?;
    Ok(identity)
}

fn manager_time(found: &GetRootCaResponse) -> String {
    clock::text(std::time::UNIX_EPOCH + skep_proto::time::duration(found.now_ns))
}

fn connect_error(error: ConnectError, clocks: impl Fn() -> (String, String)) -> JoinError {
    match error {
        ConnectError::Unreachable { address, source } => {
            let hint = "is a manager listening there, and does a firewall let 2377/tcp pass?".to_owned();
            JoinError::Unreachable { address, source, hint }
        }
        ConnectError::NotAManager { address, reason } | ConnectError::Untrusted { address, reason } => {
            JoinError::NotAManager { address, reason }
        }
        ConnectError::PeerClock { address, .. } => {
            let (local_time, manager_time) = clocks();
            JoinError::Clock { address, local_time, manager_time }
        }
        ConnectError::Own(error) => JoinError::Own(error),
    }
}

fn refusal_error(address: &str, status: &Status, clocks: impl Fn() -> (String, String)) -> JoinError {
    let (address, reason) = (address.to_owned(), status.message().to_owned());
    match Reason::of(status) {
        Some(Reason::TokenRotated) => JoinError::TokenRotated { address, reason },
        Some(Reason::TokenWrong | Reason::TokenMalformed | Reason::TokenOtherCluster) => {
            JoinError::TokenWrong { address, reason }
        }
        Some(Reason::Clock) => {
            let (local_time, manager_time) = clocks();
            JoinError::Clock { address, local_time, manager_time }
        }
        Some(Reason::Network | Reason::Version) => JoinError::Unsuitable { address, reason },
        Some(Reason::NodeRemoved | Reason::Request) => JoinError::Answer { address, reason },
        // The connection broke if the error has a source: a manager's refusal has none.
        None if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) || status.source().is_some() => {
            JoinError::Unavailable { address, reason }
        }
        None => JoinError::Answer { address, reason },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broken_connection_is_no_refusal() {
        let broken = Status::from_error(Box::new(std::io::Error::from(std::io::ErrorKind::ConnectionReset)));
        for (status, may_pass) in [
            (broken, true),
            (Status::unavailable("no quorum"), true),
            (Status::invalid_argument("what is this?"), false),
        ] {
            let error = refusal_error("a:1", &status, || (String::new(), String::new()));
            assert_eq!(matches!(error, JoinError::Unavailable { .. }), may_pass, "{error}");
        }
    }
}
