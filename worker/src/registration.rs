//! Opens a session. The manager of a large cluster may redirect the node to another one.

use skep_proto::v1::dispatcher_client::DispatcherClient;
use skep_proto::v1::session_message::Kind;
use skep_proto::v1::{Registered, SessionMessage, SessionRequest};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// The largest message of a manager, in bytes.
const MAX_MESSAGE: usize = 64 * 1024 * 1024;

/// A manager's answer to the request for a session.
#[derive(Debug)]
pub enum SessionAnswer<S> {
    /// The manager has opened the session.
    Open(S),
    /// The manager at this address should have it.
    Redirect(String),
}

/// A session after its first message.
#[derive(Debug)]
pub struct OpenSession {
    /// The client that uses the session's connection.
    pub client: DispatcherClient<Channel>,
    /// The session's id and the period of its heartbeats.
    pub registered: Registered,
    /// The messages that the manager sends after the registration.
    pub messages: Streaming<SessionMessage>,
}

/// Asks one manager for a session. The caller has to set a deadline.
pub async fn request(channel: Channel, request: SessionRequest) -> Result<SessionAnswer<OpenSession>, Status> {
    let mut client = DispatcherClient::new(channel).max_decoding_message_size(MAX_MESSAGE);
    let mut messages = client.session(request).await?.into_inner();
    match messages.message().await?.and_then(|message| message.kind) {
        Some(Kind::Registered(registered)) => Ok(SessionAnswer::Open(OpenSession { client, registered, messages })),
        Some(Kind::RedirectAddress(address)) => Ok(SessionAnswer::Redirect(address)),
        _ => Err(Status::internal("the manager's first message is not a registration")),
    }
}

/// Opens a session, and returns it with the address of its manager. `ask` gets an address and
/// `SessionRequest::follows_redirect`.
///
/// If the target of a redirect fails, the first manager has to take the node: it may be the only one that the node
/// reaches.
pub async fn open<S, F>(first: &str, ask: impl Fn(String, bool) -> F) -> Result<(String, S), Status>
where
    F: Future<Output = Result<SessionAnswer<S>, Status>>,
{
    let target = match ask(first.to_owned(), true).await? {
        SessionAnswer::Open(session) => return Ok((first.to_owned(), session)),
        SessionAnswer::Redirect(target) => target,
    };
    let mut error = Status::internal("this node can't register: the managers redirected it more than once");
    for address in [target, first.to_owned()] {
        match ask(address.clone(), false).await {
            Ok(SessionAnswer::Open(session)) => return Ok((address, session)),
            Ok(SessionAnswer::Redirect(_)) => {}
            Err(status) => error = status,
        }
    }
    Err(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_follows_one_redirect_and_returns_if_its_target_fails() {
        for (first, target, expected) in [
            ("follower", "", Some("follower")),
            ("leader", "follower", Some("follower")),
            ("leader", "dead", Some("leader")),
            ("leader", "loop", Some("leader")),
            ("loop", "loop", None),
            ("dead", "", None),
        ] {
            let ask = |address: String, follows_redirect| async move {
                match (address.as_str(), follows_redirect) {
                    ("leader", true) | ("loop", _) => Ok(SessionAnswer::Redirect(target.to_owned())),
                    ("dead", _) => Err(Status::unavailable("no connection")),
                    _ => Ok(SessionAnswer::Open(())),
                }
            };
            let manager = open(first, ask).await.ok().map(|(address, ())| address);
            assert_eq!(manager.as_deref(), expected, "from {first} to {target}");
        }
    }
}
