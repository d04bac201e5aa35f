//! Calls to the other managers.
//!
//! There are up to three connections to each manager (heartbeats and votes; log entries; snapshots), so that large
//! transfers do not delay heartbeats. [`Connect`] opens them with the caller's [`Dialer`](super::Dialer).
//!
//! Slow connections are kept. If the library stops waiting for a call, the call continues, so that the TLS handshake
//! can complete on a busy machine, and the next call can use the connection. A connection is replaced if no call has
//! succeeded for some time.

mod chunks;
mod connections;
mod heartbeats;
mod port;

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use skep_proto::v1;
use skep_proto::v1::raft_client::RaftClient;

use self::chunks::chunks;
use self::connections::CALL_DEADLINE;
pub(crate) use self::connections::{Connect, Connection, ConnectionPool, Health, Purpose, connect_with};
use self::heartbeats::HeartbeatStream;
use super::codec;
use super::offload::offload;
use super::snapshot::{Snapshot, SnapshotData};
use super::types::{LogId, Node, TypeConfig, Vote};
use crate::log::store::LogStore;
pub(crate) use port::PortState;

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// Deadline for the next answer on an append stream.
const STREAM_ANSWER_DEADLINE: Duration = Duration::from_secs(5);
/// Deadline for opening an append stream. Long, because a TLS handshake takes seconds on a busy machine.
const STREAM_OPEN_DEADLINE: Duration = Duration::from_secs(10);
/// How long the news of a commit waits for further entries. Followers apply the last entry this much later.
const COMMIT_DELAY: Duration = Duration::from_millis(1);
/// Deadline for sending a snapshot, plus [`SNAPSHOT_DEADLINE_PER_MIB`] for each MiB.
const SNAPSHOT_DEADLINE: Duration = Duration::from_secs(60);
const SNAPSHOT_DEADLINE_PER_MIB: Duration = Duration::from_secs(1);

/// Metadata key of an error: the called manager has created a new cluster without this one.
pub(crate) const SUPERSEDED_KEY: &str = "skep-superseded";

/// Creates the clients for the library.
pub(crate) struct ClientFactory {
    pub(crate) me: u64,
    pub(crate) pool: Arc<ConnectionPool>,
    pub(crate) log: LogStore,
}

/// The client of another manager.
pub(crate) struct PeerClient {
    me: u64,
    target: u64,
    address: String,
    purpose: Purpose,
    pool: Arc<ConnectionPool>,
    log: LogStore,
    heartbeats: HeartbeatStream,
}

impl ClientFactory {
    fn peer(&self, target: u64, node: &Node, purpose: Purpose) -> PeerClient {
        let (address, pool) = (node.addr.clone(), Arc::clone(&self.pool));
        PeerClient {
            me: self.me,
            target,
            address,
            purpose,
            pool,
            log: self.log.clone(),
            heartbeats: HeartbeatStream::default(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for ClientFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &Node) -> PeerClient {
        self.peer(target, node, Purpose::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Node) -> PeerClient {
        self.peer(target, node, Purpose::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Node) -> PeerClient {
        self.peer(target, node, Purpose::Snapshot)
    }
}

impl PeerClient {
    fn client(&self, purpose: Purpose) -> RpcResult<(RaftClient<Connection>, Arc<Health>)> {
        self.pool.client(&self.address, purpose).map_err(|error| Unreachable::new(&error).into())
    }

    /// Makes a unary call. If the answer arrives after the library's deadline, it still proves that the connection
    /// works.
    async fn call<T, F>(
        &self,
        purpose: Purpose,
        action: RPCTypes,
        option: &RPCOption,
        call: impl FnOnce(RaftClient<Connection>) -> F,
    ) -> RpcResult<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>> + Send + 'static,
    {
        let (client, health) = self.client(purpose)?;
        let call = tokio::time::timeout(CALL_DEADLINE, call(client));
        let call = self.pool.spawn(async move {
            let answer = call.await.ok()?;
            if answer.is_ok() {
                health.record_success();
            }
            Some(answer)
        });
        let Some(call) = call else {
            return Err(Unreachable::from_string("too many requests to other managers are pending").into());
        };
        let limit = option.hard_ttl();
        match tokio::time::timeout(limit, call).await {
            Ok(Ok(Some(Ok(response)))) => Ok(response.into_inner()),
            Ok(Ok(Some(Err(status)))) => Err(self.failed(&status)),
            Ok(Ok(None) | Err(_)) | Err(_) => {
                Err(Timeout { action, id: self.me, target: self.target, timeout: limit }.into())
            }
        }
    }

    /// Handles a failed call. The error may report that this node was superseded or is not a member.
    fn failed(&self, status: &tonic::Status) -> RPCError<TypeConfig> {
        if status.metadata().contains_key(SUPERSEDED_KEY) && self.pool.record_superseded() {
            tracing::warn!(
                peer.id = self.target,
                peer.address = self.address,
                "another manager reports that it has created a new cluster without this one"
            );
        }
        if status.code() == tonic::Code::PermissionDenied {
            self.pool.record_refusal(&self.address, status);
        }
        rpc_error(status)
    }

    /// Returns an error if the manager has acknowledged the entry that it lacks. The library does not support this
    /// case: it would wait forever, or panic in a debug build.
    fn check_not_lost(&self, term: u64, missing: &LogId) -> RpcResult<()> {
        if self.pool.acknowledged.is_lost(self.target, term, missing) {
            return Err(Unreachable::from_string("its log lacks an entry that it has acknowledged").into());
        }
        Ok(())
    }

    fn stream_timeout(&self) -> RPCError<TypeConfig> {
        let timeout = STREAM_ANSWER_DEADLINE;
        Timeout { action: RPCTypes::AppendEntries, id: self.me, target: self.target, timeout }.into()
    }
}

/// Converts a status to an error of the library. After `Unreachable`, the library waits before it tries again.
fn rpc_error(status: &tonic::Status) -> RPCError<TypeConfig> {
    match status.code() {
        tonic::Code::Unavailable
        | tonic::Code::FailedPrecondition
        | tonic::Code::Unauthenticated
        | tonic::Code::PermissionDenied => Unreachable::from_string(status).into(),
        _ => NetworkError::from_string(status).into(),
    }
}

fn invalid(error: &codec::CodecError) -> RPCError<TypeConfig> {
    NetworkError::from_string(error).into()
}

fn check_gapless(request: &AppendEntriesRequest<TypeConfig>) -> RpcResult<()> {
    codec::check_gapless(request.prev_log_id.as_ref().map(|id| id.index), &request.entries)
        .map_err(|error| invalid(&error))
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        if self.pool.heartbeats_paused.load(Ordering::Relaxed) {
            return Err(Unreachable::from_string("this leader has no quorum and pauses its heartbeats").into());
        }
        check_gapless(&rpc)?;
        let (mut request, term) = (codec::append_to(self.target, &rpc), rpc.vote.leader_id.term);
        request.leader_durable = self.log.last_durable();
        let response = match self.heartbeats.send(&request, option.hard_ttl()).await {
            Some(response) => response,
            None => {
                let call = |mut client: RaftClient<Connection>| async move { client.append(request).await };
                let response = self.call(self.purpose, RPCTypes::AppendEntries, &option, call).await?;
                if self.purpose == Purpose::Control {
                    let client = self.client(self.purpose)?;
                    self.heartbeats.open(&self.pool, client);
                }
                response
            }
        };
        let response = codec::append_response_of(&rpc, response).map_err(|error| invalid(&error))?;
        // A heartbeat contains the newest entry that the manager has acknowledged. After a conflict, the entry is
        // missing.
        if let (Err(AppendError::Conflict { .. }), Some(matched), []) = (&response, &rpc.prev_log_id, &*rpc.entries) {
            self.pool.acknowledged.record(self.target, term, matched);
            self.check_not_lost(term, matched)?;
        }
        Ok(response)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        if self.purpose == Purpose::Control {
            // Heartbeats are sent one by one, see `append_entries`.
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            let (mut client, health) = self.client(self.purpose)?;
            let target = self.target;
            let (sent, stream_error) = (Arc::default(), StreamError::default());
            let term = Arc::new(AtomicU64::new(0));
            let sent_term = Arc::clone(&term);
            let input = input.inspect(move |request| sent_term.store(request.vote.leader_id.term, Ordering::Relaxed));
            let requests = requests(target, merge_commits(input), &sent, &stream_error);
            let opened = tokio::time::timeout(STREAM_OPEN_DEADLINE, client.append_stream(requests)).await;
            let responses = match opened {
                Ok(Ok(response)) => response.into_inner(),
                Ok(Err(status)) => return Err(self.failed(&status)),
                Err(_) => {
                    health.record_timeout();
                    return Err(self.stream_timeout());
                }
            };
            let replies = Replies { peer: self, responses, health, sent, received: 0, stream_error, term };
            let stream = futures::stream::unfold(Some(replies), |replies| async move {
                let mut replies = replies?;
                let reply = replies.next().await?;
                let more = matches!(reply, Ok(Ok(_)));
                Some((reply, more.then_some(replies)))
            });
            let stream: BoxStream<'s, _> = Box::pin(stream);
            Ok(stream)
        })
    }

    async fn vote(&mut self, rpc: VoteRequest<TypeConfig>, option: RPCOption) -> RpcResult<VoteResponse<TypeConfig>> {
        let request = codec::vote_request_to(self.target, &rpc, false);
        let call = |mut client: RaftClient<Connection>| async move { client.vote(request).await };
        let response = self.call(Purpose::Control, RPCTypes::Vote, &option, call).await?;
        codec::vote_response_of(response).map_err(|error| invalid(&error))
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let request = codec::vote_request_to(self.target, &rpc, true);
        let call = |mut client: RaftClient<Connection>| async move { client.vote(request).await };
        let response = self.call(Purpose::Control, RPCTypes::Vote, &option, call).await?;
        codec::vote_response_of(response).map_err(|error| invalid(&error))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let (mut client, health) = self.client(Purpose::Snapshot)?;
        let (chunks, bytes) = chunks(self.target, &vote, snapshot);
        let mib = u32::try_from(bytes >> 20).unwrap_or(u32::MAX);
        let limit = SNAPSHOT_DEADLINE.saturating_add(SNAPSHOT_DEADLINE_PER_MIB.saturating_mul(mib));
        let sent = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            sent = tokio::time::timeout(limit, client.install_snapshot(chunks)) => sent,
        };
        let response = match sent {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => return Err(self.failed(&status).into()),
            Err(_) => {
                let action = RPCTypes::InstallSnapshot;
                return Err(Timeout { action, id: self.me, target: self.target, timeout: limit }.into());
            }
        };
        health.record_success();
        let vote = response
            .vote
            .ok_or_else(|| NetworkError::from_string("invalid Raft snapshot response: the vote field is missing"))?;
        Ok(SnapshotResponse::new(codec::vote_of(vote)))
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let request = codec::transfer_to(&req);
        let call = |mut client: RaftClient<Connection>| async move { client.transfer_leader(request).await };
        let response = self.call(Purpose::Control, RPCTypes::TransferLeader, &option, call).await?;
        Ok(codec::transfer_response_of(&req, response))
    }
}

/// Leaves out a request without entries if the next one follows soon. That one says the same and more, and its answer
/// acknowledges both. Otherwise, each write of a client that waits for its answers would cost two requests to each
/// follower.
fn merge_commits(
    input: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> {
    futures::stream::unfold(input.peekable(), |mut input| async move {
        let request = input.next().await?;
        if !request.entries.is_empty() {
            return Some((request, input));
        }
        let next = Pin::new(&mut input).next_if(|next| {
            (next.vote, next.prev_log_id) == (request.vote, request.prev_log_id)
                && next.leader_commit >= request.leader_commit
        });
        let next = tokio::time::timeout(COMMIT_DELAY, next).await.ok().flatten();
        Some((next.unwrap_or(request), input))
    })
}

/// The error that ended the requests of an append stream.
type StreamError = Arc<OnceLock<RPCError<TypeConfig>>>;

/// Encodes the requests of an append stream, and counts them in `sent`. A request with a gap ends the stream. After the
/// error, the library decides again which entries the manager needs.
fn requests<S: Stream<Item = AppendEntriesRequest<TypeConfig>>>(
    to: u64,
    input: S,
    sent: &Arc<AtomicU64>,
    stream_error: &StreamError,
) -> impl Stream<Item = v1::RaftAppendRequest> + use<S> {
    let (sent, stream_error) = (Arc::clone(sent), Arc::clone(stream_error));
    tokio_stream::StreamExt::map_while(input, move |request| match check_gapless(&request) {
        Ok(()) => {
            sent.fetch_add(1, Ordering::Relaxed);
            Some(codec::append_to(to, &request))
        }
        Err(error) => {
            tracing::warn!(peer.id = to, %error, "append stream ended");
            let _ = stream_error.set(error);
            None
        }
    })
}

/// The answers of an append stream.
struct Replies<'a> {
    peer: &'a PeerClient,
    responses: tonic::Streaming<v1::RaftAppendResponse>,
    health: Arc<Health>,
    sent: Arc<AtomicU64>,
    received: u64,
    stream_error: StreamError,
    /// The term of the last request.
    term: Arc<AtomicU64>,
}

impl Replies<'_> {
    /// Records acknowledged entries, and checks that no acknowledged entry is missing.
    fn check(&self, reply: AppendResult<TypeConfig>) -> RpcResult<AppendResult<TypeConfig>> {
        let (peer, term) = (self.peer, self.term.load(Ordering::Relaxed));
        match &reply {
            Ok(Some(last)) => peer.pool.acknowledged.record(peer.target, term, last),
            Err(AppendError::Conflict { log_id: at, .. }) => peer.check_not_lost(term, at)?,
            _ => {}
        }
        Ok(reply)
    }

    async fn next(&mut self) -> Option<RpcResult<AppendResult<TypeConfig>>> {
        loop {
            let waiting = self.sent.load(Ordering::Relaxed) > self.received;
            match tokio::time::timeout(STREAM_ANSWER_DEADLINE, self.responses.message()).await {
                Ok(Ok(Some(response))) => {
                    self.received += 1;
                    self.health.record_success();
                    return Some(
                        codec::appended_of(response)
                            .map_err(|error| invalid(&error))
                            .and_then(|reply| self.check(reply)),
                    );
                }
                Ok(Ok(None)) => return self.stream_error.get().cloned().map(Err),
                Ok(Err(status)) => return Some(Err(self.peer.failed(&status))),
                Err(_) if waiting => {
                    self.health.record_timeout();
                    return Some(Err(self.peer.stream_timeout()));
                }
                // The stream is idle: continue, unless an error has ended the requests.
                Err(_) => {
                    if let Some(error) = self.stream_error.get() {
                        return Some(Err(error.clone()));
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
