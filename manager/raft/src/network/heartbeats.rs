//! Sends heartbeats on a stream. A heartbeat is then one frame in each direction; a call has several, and starts tasks
//! on both sides.
//!
//! The stream is opened after a call has succeeded. After any problem it is dropped, and the next heartbeat is a call
//! again, so that errors and slow connections are handled in one place.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::v1;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{CALL_DEADLINE, Connection, ConnectionPool, Health, RaftClient};

/// The stream to one manager.
#[derive(Default)]
pub(super) enum HeartbeatStream {
    #[default]
    Closed,
    Opening(oneshot::Receiver<Self>),
    Open {
        requests: mpsc::Sender<v1::RaftAppendRequest>,
        answers: Box<Streaming<v1::RaftAppendResponse>>,
        health: Arc<Health>,
    },
}

impl HeartbeatStream {
    /// Opens the stream in the background, unless that was done already.
    pub(super) fn open(&mut self, pool: &ConnectionPool, client: (RaftClient<Connection>, Arc<Health>)) {
        if !matches!(self, Self::Closed) {
            return;
        }
        let (mut client, health) = client;
        let opening = pool.spawn(async move {
            let (requests, receiver) = mpsc::channel(1);
            let answers = client.heartbeats(ReceiverStream::new(receiver));
            match tokio::time::timeout(CALL_DEADLINE, answers).await {
                Ok(Ok(answers)) => Self::Open { requests, answers: Box::new(answers.into_inner()), health },
                Ok(Err(_)) | Err(_) => Self::Closed,
            }
        });
        *self = opening.map_or(Self::Closed, Self::Opening);
    }

    /// Sends a heartbeat and returns the answer. `None`: there is no stream, or it has failed.
    pub(super) async fn send(
        &mut self,
        request: &v1::RaftAppendRequest,
        limit: Duration,
    ) -> Option<v1::RaftAppendResponse> {
        if let Self::Opening(opening) = self {
            match opening.try_recv() {
                Ok(opened) => *self = opened,
                Err(oneshot::error::TryRecvError::Empty) => return None,
                Err(oneshot::error::TryRecvError::Closed) => *self = Self::Closed,
            }
        }
        if !matches!(self, Self::Open { .. }) {
            return None;
        }
        // Taken out, so that the stream is dropped if the caller stops waiting: the next answer would be that of this
        // heartbeat.
        let Self::Open { requests, mut answers, health } = std::mem::take(self) else { return None };
        requests.send(request.clone()).await.ok()?;
        let answer = tokio::time::timeout(limit, answers.message()).await.ok()?.ok()??;
        health.record_success();
        *self = Self::Open { requests, answers, health };
        Some(answer)
    }
}
