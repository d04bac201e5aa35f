//! The gRPC service for the other managers.
//!
//! Each request contains the Raft ids of its sender and of its receiver. The [`Authorizer`] checks the sender's id with
//! the client certificate, and [`crate::membership::admission`] decides whether its calls are accepted. A request
//! for another receiver is refused. Streams have a deadline for each message, and only one snapshot is received at a
//! time.

use std::io::Write as _;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::{FutureExt as _, Stream, StreamExt as _};
use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use openraft::type_config::TypeConfigExt as _;
use skep_proto::v1;
use skep_proto::v1::raft_server;
use skep_proto::v1::raft_snapshot_chunk::Kind;
use tonic::{Extensions, Request, Response, Status, Streaming};

use super::error::Error;
use super::failure_detector::WHILE_LEADING_KEY;
use super::network::SUPERSEDED_KEY;
use super::offload::offload;
use super::propose::QUORUM_LOST_KEY;
use super::snapshot::{CHUNK_BYTES, FrameWriter, Snapshot, SnapshotData, SnapshotFile};
use super::types::{LogId, SnapshotMeta, TypeConfig, Vote, entry_bytes};
use super::{Authorizer, Inner, codec};
use crate::log::anchor::LogPosition;
use crate::membership::admission::LocalState;

/// Deadline for the next message of a snapshot.
const CHUNK_DEADLINE: Duration = Duration::from_secs(30);
/// Size limit of a received snapshot, compressed.
const MAX_SNAPSHOT_BYTES: u64 = 16 << 30;
/// Deadline for removing a member for another manager.
const REMOVE_DEADLINE: Duration = Duration::from_secs(10);

/// The implementation of the `Raft` service. Created by [`super::Raft::service`].
#[derive(Clone)]
pub struct RaftService {
    pub(crate) inner: Arc<Inner>,
    pub(crate) authorizer: Arc<dyn Authorizer>,
}

type GrpcResult<T> = Result<Response<T>, Status>;
type AppendReplies = Pin<Box<dyn Stream<Item = Result<v1::RaftAppendResponse, Status>> + Send>>;

impl RaftService {
    /// Refuses a request for another manager, which may have had the same address.
    fn check_target(&self, to: u64) -> Result<(), Status> {
        if self.inner.ending.is_cancelled() {
            return Err(stopped("it is shutting down"));
        }
        if let Some(error) = self.inner.member_status.failure() {
            return Err(Status::unavailable(error.to_string()));
        }
        let me = self.inner.config.node;
        if to == me {
            return Ok(());
        }
        let text = format!("this is manager {me:x}, not {to:x}: another manager has this address now");
        let mut status = Status::failed_precondition(text);
        if self.inner.config.former.contains(&to) {
            status.metadata_mut().insert(SUPERSEDED_KEY, tonic::metadata::MetadataValue::from_static("1"));
        }
        Err(status)
    }

    /// Refuses a caller that is not the member `from`.
    fn check_member(&self, caller: &Extensions, from: u64) -> Result<(), Status> {
        self.authorizer.authorize(caller, from)?;
        if self.with_state(|state| state.is_member(from)) { Ok(()) } else { Err(not_a_member(from)) }
    }

    /// Refuses a candidate or leader whose calls must not be accepted. `last` is the last entry that it claims to have.
    fn check_leader(&self, caller: &Extensions, from: u64, last: Option<LogId>) -> Result<(), Status> {
        self.authorizer.authorize(caller, from)?;
        if self.with_state(|state| state.accepts(from, last)) { Ok(()) } else { Err(not_a_member(from)) }
    }

    fn check_append(&self, caller: &Extensions, request: &AppendEntriesRequest<TypeConfig>) -> Result<(), Status> {
        let sent = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        self.check_leader(caller, request.vote.leader_id.node_id, sent.max(request.leader_commit))
    }

    /// Passes an append request to openraft and returns its answer.
    ///
    /// Openraft answers a heartbeat only when all earlier entries are durable. But a manager with a slow disk must not
    /// look like one that is down. So heartbeats are answered as soon as openraft has processed them, if the vote for
    /// the leader is durable. Such an answer does not acknowledge entries: leaders send entries only in streams (see
    /// `Peer::stream_append`).
    async fn append_entries(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, Status> {
        let (arrived, vote, prev) = (TypeConfig::now(), request.vote, request.prev_log_id);
        let is_heartbeat = request.entries.is_empty();
        let mut answer = pin!(self.inner.core.append_entries(request));
        if is_heartbeat {
            let (send_result, mut result) = tokio::sync::oneshot::channel();
            // Openraft runs this function after it has processed the heartbeat.
            let check = self.inner.core.external_request(move |state| {
                let is_renewed = state.vote_last_modified().is_some_and(|renewed| renewed >= arrived);
                send_result.send(is_renewed && *state.vote_ref() == vote).ok();
            });
            let mut check = pin!(async {
                check.await.ok();
                (&mut result).await.unwrap_or(false)
            });
            tokio::select! {
                biased;
                answer = &mut answer => return answer.map_err(stopped),
                follows = &mut check => {
                    if follows && self.inner.log.position().vote == Some(vote) {
                        // A refusal seldom waits for the disk, so it is available now.
                        let answer = (&mut answer).now_or_never();
                        return answer.unwrap_or(Ok(Ok(prev))).map_err(stopped);
                    }
                }
            }
        }
        answer.await.map_err(stopped)
    }

    /// Answers a single append request.
    async fn answer_append(
        &self,
        caller: &Extensions,
        request: v1::RaftAppendRequest,
    ) -> Result<v1::RaftAppendResponse, Status> {
        self.check_target(request.to)?;
        let durable = request.leader_durable;
        let request = codec::append_of(request).map_err(invalid)?;
        self.check_append(caller, &request)?;
        let leader = request.vote.leader_id.node_id;
        let durable = request.leader_commit.map_or(0, |committed| committed.index.min(durable));
        let matched = request.prev_log_id.filter(|_| request.entries.is_empty());
        let response = self.append_entries(request).await?;
        // A heartbeat contains the newest entry that this manager has acknowledged. After a conflict, the entry is
        // missing.
        if let (Err(AppendError::Conflict { .. }), Some(matched)) = (&response, matched) {
            self.inner.member_status.record_missing_entry(matched.index);
        }
        if !matches!(response, Err(AppendError::HigherVote(_))) {
            self.inner.detector.record_message();
            self.inner.progress.record_leader(leader, durable);
        }
        Ok(codec::append_response_to(&response))
    }

    fn with_state<T>(&self, decide: impl FnOnce(&LocalState<'_>) -> T) -> T {
        let metrics = self.inner.core.metrics();
        let metrics = metrics.borrow_watched();
        let has_leader = self.inner.leadership.borrow().leader.is_some();
        let LogPosition { last, vote } = self.inner.log.position();
        let membership = metrics.membership_config.membership();
        decide(&LocalState { me: self.inner.config.node, membership, last, vote, has_leader })
    }
}

fn not_a_member(id: u64) -> Status {
    Status::permission_denied(format!("manager {id:x} is not a member of this group"))
}

fn invalid(error: codec::CodecError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("this manager has stopped: {error}"))
}

#[tonic::async_trait]
impl raft_server::Raft for RaftService {
    type AppendStreamStream = AppendReplies;
    type HeartbeatsStream = AppendReplies;

    async fn append(&self, request: Request<v1::RaftAppendRequest>) -> GrpcResult<v1::RaftAppendResponse> {
        let (_, caller, request) = request.into_parts();
        self.answer_append(&caller, request).await.map(Response::new)
    }

    async fn heartbeats(&self, request: Request<Streaming<v1::RaftAppendRequest>>) -> GrpcResult<AppendReplies> {
        let (_, caller, requests) = request.into_parts();
        let this = self.clone();
        let answers = futures::stream::unfold(Some(requests), move |requests| {
            let (this, caller) = (this.clone(), caller.clone());
            async move {
                let mut requests = requests?;
                let request = requests.message().await.ok()??;
                let answer = this.answer_append(&caller, request).await;
                let rest = answer.is_ok().then_some(requests);
                Some((answer, rest))
            }
        });
        Ok(Response::new(Box::pin(answers.take_until(self.inner.ending.clone().cancelled_owned()))))
    }

    async fn append_stream(&self, request: Request<Streaming<v1::RaftAppendRequest>>) -> GrpcResult<AppendReplies> {
        let (_, caller, requests) = request.into_parts();
        let refusal = Arc::new(OnceLock::new());
        let (this, refused) = (self.clone(), Arc::clone(&refusal));
        // No deadline, because a stream may be idle for long. The HTTP/2 keepalive detects a lost connection.
        let accepted = futures::stream::unfold(requests, move |mut requests| {
            let (this, caller, refused) = (this.clone(), caller.clone(), Arc::clone(&refused));
            async move {
                let request = match requests.message().await {
                    Ok(request) => request?,
                    Err(status) => {
                        tracing::debug!(error = %status, "append stream ended");
                        return None;
                    }
                };
                match this.check_streamed(&caller, request) {
                    Ok(request) => {
                        let bytes = request.entries.iter().map(entry_bytes).sum();
                        if bytes > 0 && !this.inner.wait_for_room(bytes).await {
                            let _ = refused.set(Status::unavailable("the raft log of this manager has no space"));
                            return None;
                        }
                        Some((request, requests))
                    }
                    Err(status) => {
                        tracing::debug!(error = status.message(), "append stream refused");
                        let _ = refused.set(status);
                        None
                    }
                }
            }
        });
        let accepted = accepted.take_until(self.inner.ending.clone().cancelled_owned());
        let replies = self.inner.core.stream_append(Box::pin(accepted)).map(|reply| match reply {
            Ok(result) => Ok(codec::appended_to(&result)),
            Err(fatal) => Err(stopped(fatal)),
        });
        // The reason for the end of the stream, after the answers to all accepted requests.
        let end = futures::stream::once(async move { refusal.get().cloned() });
        let end = end.filter_map(|refusal| async move { refusal.map(Err) });
        Ok(Response::new(Box::pin(replies.chain(end))))
    }

    async fn vote(&self, request: Request<v1::RaftVoteRequest>) -> GrpcResult<v1::RaftVoteResponse> {
        let (_, caller, request) = request.into_parts();
        self.check_target(request.to)?;
        let pre_vote = request.pre_vote;
        let request = codec::vote_request_of(request, self.inner.log.position().vote).map_err(invalid)?;
        self.check_leader(&caller, request.vote.leader_id.node_id, request.last_log_id)?;
        let response =
            if pre_vote { self.inner.core.pre_vote(request).await } else { self.inner.core.vote(request).await };
        Ok(Response::new(codec::vote_response_to(&response.map_err(stopped)?)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::RaftSnapshotChunk>>,
    ) -> GrpcResult<v1::RaftSnapshotResponse> {
        let (_, caller, mut chunks) = request.into_parts();
        let (vote, meta) = self.snapshot_header(&caller, &mut chunks).await?;
        // Take the permit after the caller was checked, so that refused callers can't block snapshots.
        let _permit = self
            .inner
            .incoming
            .try_acquire()
            .map_err(|_| Status::aborted("this manager is already receiving a Raft snapshot; try again later"))?;
        let snapshots = Arc::clone(&self.inner.snapshots);
        let writer = offload(move || snapshots.writer(&meta)).await.flatten().map_err(not_stored)?;
        let file = receive(&mut chunks, writer).await?;
        let snapshot = Snapshot { meta: file.meta.clone(), snapshot: SnapshotData(file) };
        let response = self.inner.core.install_full_snapshot(vote, snapshot).await.map_err(stopped)?;
        Ok(Response::new(v1::RaftSnapshotResponse { vote: Some(codec::vote_to(&response.vote)) }))
    }

    async fn transfer_leader(&self, request: Request<v1::RaftTransferRequest>) -> GrpcResult<v1::RaftTransferResponse> {
        let (_, caller, request) = request.into_parts();
        // All voters get this request. The node id in it is that of the next leader, not of the receiver.
        self.check_target(self.inner.config.node)?;
        let request = codec::transfer_of(request).map_err(invalid)?;
        self.check_leader(&caller, request.from_leader().leader_id.node_id, request.last_log_id().copied())?;
        let response = self.inner.core.handle_transfer_leader(request).await.map_err(stopped)?;
        Ok(Response::new(codec::transfer_response_to(&response)))
    }

    async fn read_index(&self, request: Request<v1::RaftReadIndexRequest>) -> GrpcResult<v1::RaftReadIndexResponse> {
        let (_, caller, request) = request.into_parts();
        self.check_target(request.to)?;
        self.check_member(&caller, request.from)?;
        // Answer immediately, without waiting for a quorum, because the caller may want to start an election.
        if !self.inner.metrics().state.is_leader() {
            return Err(Status::failed_precondition("this manager is not the leader"));
        }
        let linearizer = tokio::select! {
            biased;
            linearizer = self.inner.core.get_read_linearizer(ReadPolicy::ReadIndex) => linearizer.map_err(|e| e.to_string()),
            () = self.inner.wait_leaderless() => Err("no majority of managers confirmed this leader".to_owned()),
        };
        let linearizer = linearizer.map_err(|reason| {
            let mut status = Status::unavailable(reason);
            if let Err(Error::NoQuorum { reachable, lost: true, .. }) = self.inner.quorum() {
                status.metadata_mut().insert(QUORUM_LOST_KEY, reachable.into());
            }
            status
        })?;
        let id = Some(codec::log_id_to(linearizer.read_log_id().log_id()));
        Ok(Response::new(v1::RaftReadIndexResponse { id }))
    }

    async fn probe(&self, request: Request<v1::RaftProbeRequest>) -> GrpcResult<v1::RaftProbeResponse> {
        let (metadata, caller, request) = request.into_parts();
        self.authorizer.authorize(&caller, request.from)?;
        self.check_target(request.to)?;
        if metadata.contains_key(WHILE_LEADING_KEY) {
            self.inner.wait_while_leading().await;
        }
        if request.gives_vote {
            self.inner.require_way_to(request.from).await?;
        }
        if request.gives_vote && !self.inner.member_status.expect_vote() {
            return Err(Status::failed_precondition("this manager is no longer trying to join the swarm"));
        }
        let acknowledged = self.inner.progress.acknowledged(request.from);
        Ok(Response::new(v1::RaftProbeResponse { acknowledged }))
    }

    async fn remove_member(
        &self,
        request: Request<v1::RaftRemoveMemberRequest>,
    ) -> GrpcResult<v1::RaftRemoveMemberResponse> {
        let (_, caller, request) = request.into_parts();
        self.check_target(request.to)?;
        self.check_member(&caller, request.from)?;
        match self.inner.remove_other(request.id, REMOVE_DEADLINE).await {
            Ok(()) => Ok(Response::new(v1::RaftRemoveMemberResponse {})),
            Err(e @ Error::NotLeader { .. }) => Err(Status::unavailable(e.to_string())),
            Err(e) => Err(Status::failed_precondition(e.to_string())),
        }
    }
}

impl RaftService {
    /// Decodes and checks a request of an append stream.
    fn check_streamed(
        &self,
        caller: &Extensions,
        request: v1::RaftAppendRequest,
    ) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
        self.check_target(request.to)?;
        let request = codec::append_of(request).map_err(invalid)?;
        self.check_append(caller, &request)?;
        if self.inner.log.position().vote.is_none_or(|own| request.vote >= own) {
            self.inner.detector.record_message();
        }
        Ok(request)
    }

    async fn snapshot_header(
        &self,
        caller: &Extensions,
        chunks: &mut Streaming<v1::RaftSnapshotChunk>,
    ) -> Result<(Vote, SnapshotMeta), Status> {
        let Some(Kind::Header(header)) = next(chunks).await? else {
            return Err(Status::invalid_argument("the first message of a snapshot must be its header"));
        };
        self.check_target(header.to)?;
        let vote = header
            .vote
            .ok_or_else(|| Status::invalid_argument("invalid Raft snapshot header: the vote field is missing"))?;
        let meta = header
            .meta
            .ok_or_else(|| Status::invalid_argument("invalid Raft snapshot header: the log position is missing"))?;
        let meta = codec::meta_of(meta).map_err(invalid)?;
        self.check_leader(caller, vote.node, meta.last_log_id)?;
        Ok((codec::vote_of(vote), meta))
    }
}

/// Writes the data chunks to a file. If the stream ends early, the file is removed.
async fn receive(
    chunks: &mut Streaming<v1::RaftSnapshotChunk>,
    mut writer: FrameWriter,
) -> Result<Arc<SnapshotFile>, Status> {
    let mut bytes = 0;
    loop {
        match next(chunks).await? {
            Some(Kind::Data(data)) => {
                bytes += data.len() as u64;
                if data.len() > CHUNK_BYTES || bytes > MAX_SNAPSHOT_BYTES {
                    return Err(Status::out_of_range("the Raft snapshot or one of its chunks is too large"));
                }
                writer =
                    offload(move || writer.write_all(&data).map(|()| writer)).await.flatten().map_err(not_stored)?;
            }
            Some(Kind::End(end)) if end.bytes == bytes => {
                return offload(move || writer.finish()).await.flatten().map_err(not_stored);
            }
            Some(_) | None => return Err(Status::data_loss("the transfer of the Raft snapshot is incomplete")),
        }
    }
}

async fn next(chunks: &mut Streaming<v1::RaftSnapshotChunk>) -> Result<Option<Kind>, Status> {
    match tokio::time::timeout(CHUNK_DEADLINE, chunks.message()).await {
        Ok(message) => Ok(message?.and_then(|chunk| chunk.kind)),
        Err(_) => Err(Status::deadline_exceeded(format!("no part of the snapshot arrived within {CHUNK_DEADLINE:?}"))),
    }
}

fn not_stored(error: std::io::Error) -> Status {
    Status::internal(format!("the snapshot could not be stored: {error}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use raft_server::Raft as _;

    use super::super::snapshot::SnapshotStore;
    use super::super::tests::{HangingStorage, NoPeers};
    use super::super::types::{Entry, LeaderId, Payload, Runtime};
    use super::super::{Config, Parts, Raft, SnapshotFn, StateMachine, network};
    use super::*;

    /// An empty state machine, and no authorization.
    struct Nothing;

    impl StateMachine for Nothing {
        fn apply(&self, _: u64, _: &[u8]) -> std::io::Result<Vec<u8>> {
            Ok(Vec::new())
        }
        fn snapshot(&self) -> SnapshotFn {
            Box::new(|_| Ok(()))
        }
        fn restore(&self, _: &mut dyn std::io::Read) -> std::io::Result<()> {
            Ok(())
        }
    }

    impl Authorizer for Nothing {
        fn authorize(&self, _: &Extensions, _: u64) -> Result<(), Status> {
            Ok(())
        }
    }

    const LEADER: u64 = 2;

    fn id(term: u64, index: u64) -> LogId {
        LogId { leader_id: LeaderId { term, node_id: LEADER }, index }
    }

    async fn within_deadline<T>(answer: impl Future<Output = T>) -> T {
        tokio::time::timeout(Duration::from_secs(10), answer).await.unwrap()
    }

    #[tokio::test]
    async fn heartbeats_are_answered_while_the_disk_hangs() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::new(dir.path(), 1, "127.0.0.1:1", [5; 32]);
        let (log, closer, storage) = HangingStorage::open(dir.path(), config.key);
        let snapshots = Arc::new(SnapshotStore::open(Arc::clone(&storage.disk.file)).unwrap());
        let parts = Parts { log, closer: Some(closer), snapshots, connect: network::connect_with(Arc::new(NoPeers)) };
        let engine = config.engine().unwrap();
        let raft = Runtime::scope(1, Raft::start(config, engine, Arc::new(Nothing), parts)).await.unwrap();
        let service = RaftService { inner: Arc::clone(&raft.inner), authorizer: Arc::new(Nothing) };
        let send = |term, prev: Option<LogId>, new: Option<LogId>| {
            let entries = new.map(|log_id| Entry { log_id, payload: Payload::Blank }).into_iter().collect();
            let vote = Vote::new_committed(term, LEADER);
            let request = AppendEntriesRequest { vote, prev_log_id: prev, entries, leader_commit: None };
            let service = service.clone();
            async move {
                let answer = service.append(Request::new(codec::append_to(1, &request))).await.unwrap();
                codec::append_response_of(&request, answer.into_inner()).unwrap()
            }
        };
        assert_eq!(within_deadline(send(3, None, Some(id(3, 0)))).await, Ok(Some(id(3, 0))));

        let hanging = storage.hang();
        let mut write = pin!(send(3, Some(id(3, 0)), Some(id(3, 1))));
        assert!((&mut write).now_or_never().is_none());
        assert_eq!(within_deadline(send(3, Some(id(3, 0)), None)).await, Ok(Some(id(3, 0))));
        assert_eq!(raft.inner.log.position().last, Some(id(3, 1)), "the entry was received before the heartbeat");
        assert!((&mut write).now_or_never().is_none(), "the entry is not durable");
        // The heartbeat of a new leader is answered when the vote for this leader is durable.
        let mut next = pin!(send(4, Some(id(3, 0)), None));
        let early = tokio::time::timeout(Duration::from_millis(100), &mut next).await;
        assert!(early.is_err(), "{early:?}");

        drop(hanging);
        assert_eq!(within_deadline(next).await, Ok(Some(id(3, 0))));
        assert_eq!(within_deadline(write).await, Ok(Some(id(3, 1))));
        // A missing entry that this manager has acknowledged before: it refuses, and stops.
        let refused = within_deadline(send(4, Some(id(3, 7)), None)).await;
        assert_eq!(refused, Err(AppendError::Conflict { log_id: id(3, 7), hint: None }));
        assert!(matches!(raft.failure(), Some(Error::LogReverted { index: 7 })));
        raft.shutdown().await;
    }
}
