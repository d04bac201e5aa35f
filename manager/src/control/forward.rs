//! Runs a call on the leader: on this manager if it leads, and otherwise over gRPC. Messages are encoded, so that one
//! loop serves all methods.

use bytes::Bytes;
use skep_proto::v1::Rights;
use tonic::{Response, Status};
use tracing::Instrument as _;

use super::grpc::{self, Answer};
use super::route::{CallMetadata, Router, Target};
use super::{Call, Control};

/// Handles an attempt of a call that changes the state.
type ChangeHandler = for<'a> fn(&'a Control, &'a Call, Bytes) -> Answer<'a>;

/// What the leader does with the message of a call.
#[derive(Clone, Copy)]
pub(super) enum Handler {
    /// Can run again for each attempt.
    Repeatable(for<'a> fn(&'a Control, Option<&'a Rights>, Bytes) -> Answer<'a>),
    /// Changes the state once for all attempts.
    Change(ChangeHandler),
}

/// A call that only the leader can answer.
pub(super) struct LeaderCall {
    /// The method's name in Rust.
    pub(super) method: &'static str,
    pub(super) metadata: CallMetadata,
    pub(super) message: Bytes,
    pub(super) handler: Handler,
}

impl LeaderCall {
    /// Repeats the call until a leader has answered it, or until its deadline.
    pub(super) fn run(self, control: &Control) -> Answer<'_> {
        let span = super::span(self.method);
        let call = async move {
            let mut router = Router::new(control, &self.metadata);
            let answer = self.repeat(control, &mut router).await;
            match self.handler {
                Handler::Repeatable(_) => answer,
                Handler::Change(_) => answer.map_err(|error| router.conclude(error)),
            }
        };
        Box::pin(call.instrument(span))
    }

    async fn repeat(&self, control: &Control, router: &mut Router<'_>) -> Result<Bytes, Status> {
        loop {
            let answer = match router.next().await? {
                Target::Here => router.check_own(self.handle(control).await).await,
                Target::Leader(channel) => {
                    let request = self.metadata.forward(self.message.clone());
                    router.call_leader(Box::pin(grpc::call(channel, self.method, request))).await
                }
            };
            if let Some(answer) = answer {
                return answer.map(Response::into_inner);
            }
        }
    }

    /// Makes an attempt on this manager.
    async fn handle(&self, control: &Control) -> Result<Bytes, Status> {
        let rights = self.metadata.rights.as_ref();
        let work: Answer<'_> = match self.handler {
            Handler::Repeatable(handler) => handler(control, rights, self.message.clone()),
            Handler::Change(handler) => Box::pin(self.change(control, handler)),
        };
        control.within_budget(rights, &self.metadata.author, work).await
    }

    /// Runs the handler, unless an earlier attempt succeeded. An answer that neither a read barrier nor the log has
    /// confirmed is computed again after a barrier.
    async fn change(&self, control: &Control, handler: ChangeHandler) -> Result<Bytes, Status> {
        let CallMetadata { call: id, author, rights, audit, creates, .. } = &self.metadata;
        let mut unconfirmed = control.begin_unconfirmed(id.clone()).filter(|_| *creates);
        loop {
            let call = match unconfirmed.take() {
                Some(call) => call,
                None => control.begin(id.clone()).await?,
            };
            let call = Call { author: author.clone(), rights: rights.clone(), audit: audit.clone(), ..call };
            let stored = call.view.state.answer_of(&call.id).map(Bytes::copy_from_slice);
            let answer = match stored {
                Some(answer) => Ok(answer),
                None => handler(control, &call, self.message.clone()).await,
            };
            if call.is_confirmed.into_inner() {
                return answer;
            }
        }
    }
}
