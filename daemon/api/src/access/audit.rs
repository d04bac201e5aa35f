//! Records the requests to a manager that change something, enter a container, or are refused.
//!
//! An entry has the route and the name of the object. It has no other value of the query or the body, which may have
//! secrets.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use http::StatusCode;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use skep_admission::access::{Permit, Right};
use skep_common::text;
use skep_proto::v1::{AuditEntries, AuditEntry, ObjectKind, Rights};
use tokio::sync::Notify;

use super::limited::resolve;
use crate::backends::Authority;
use crate::protocol::caller::{Caller, ClientOrigin};
use crate::protocol::clock;
use crate::protocol::query::parameter;
use crate::protocol::route::{Access, On};
use crate::protocol::target::Target;
use crate::{ApiError, Swarm};

/// The most entries that wait for a leader.
const MAX_WAITING: usize = 2000;
/// How long entries are collected for one write, unless a client waits for them.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// How long a client waits for its entry. After that, the entry is stored later.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The most characters of a refusal.
const MAX_REFUSAL: usize = 200;

/// The entries of this node that are not replicated yet.
pub(super) struct AuditLog {
    swarm: Swarm,
    authority: Arc<dyn Authority>,
    waiting: Mutex<VecDeque<AuditEntry>>,
    /// Held during a write. Requests that arrive meanwhile share the next one.
    writing: tokio::sync::Mutex<()>,
    added: Notify,
}

impl AuditLog {
    pub(super) fn new(swarm: Swarm, authority: Arc<dyn Authority>) -> Self {
        Self {
            swarm,
            authority,
            waiting: Mutex::default(),
            writing: tokio::sync::Mutex::default(),
            added: Notify::new(),
        }
    }

    /// Starts the record of a request. `caller`: `None` if it was not authenticated.
    pub(super) fn begin(
        &self,
        origin: &ClientOrigin,
        caller: Option<&Caller>,
        target: Option<&Target>,
        request: &Request,
    ) -> PendingEntry<'_> {
        let access = target.map(|target| target.route.access);
        let is_wanted = caller.is_some()
            && match access {
                None | Some(Access::Read(_) | Access::Logs(_) | Access::ExecAndFiles(On::Process)) => false,
                // The polls of a Git sync service would fill the log. Its builds and deployments are recorded.
                Some(Access::Following) => caller.is_some_and(|caller| caller.permit().is_none()),
                Some(Access::ExecAndFiles(On::Container)) => true,
                // Those that read return keys and files.
                Some(Access::Administration | Access::ExecAndFiles(_))
                    if caller.is_some_and(|caller| caller.proof.is_some()) =>
                {
                    true
                }
                Some(_) => !request.method().is_safe(),
            };
        // A rollback of a service has the route of an update.
        let variant = if parameter(request.uri(), "rollback").is_some_and(|to| !["", "none"].contains(&to.as_str())) {
            "?rollback"
        } else {
            ""
        };
        let at_ns = clock::now_ns();
        let entry = AuditEntry {
            id: format!("{at_ns:016x}{:.8}", skep_proto::id::new()),
            at_ns,
            source: origin.source(),
            request: target.map_or_else(
                || "unknown route".to_owned(),
                |target| format!("{:.10} {}{variant}", request.method().as_str(), target.route.path),
            ),
            ..AuditEntry::default()
        };
        if let Some((caller, target)) = caller.zip(target).filter(|(caller, _)| is_wanted || caller.proof.is_some()) {
            // Before the request, which may remove the object.
            let all = self.authority.permit(&Rights { all_stacks: true, ..Rights::default() }).filter(|_| is_wanted);
            // A service can stand for its container.
            let as_service = |all: &Permit| all.resolve(ObjectKind::Service, &target.name, Right::View).ok();
            let is_container = target.route.access.needs().1 == On::Container;
            let find = |all: Permit| {
                let service = || as_service(&all).filter(|resolved| is_container && resolved.name == target.name);
                resolve(&all, target, Right::View).ok().flatten().or_else(service)
            };
            match all.and_then(find) {
                Some(object) => caller.note_object(&object.name, object.stack.as_deref()),
                None if target.name.is_empty() => caller.note_object(
                    &["name", "fromImage", "repo"]
                        .into_iter()
                        .find_map(|name| parameter(request.uri(), name))
                        .unwrap_or_default(),
                    None,
                ),
                None => caller.note_object(&percent_decode_str(&target.name).decode_utf8_lossy(), None),
            }
        }
        caller.inspect(|caller| caller.begin_audit(entry.clone()));
        // The containers of a node must not wait for the managers.
        let is_local = matches!(access, Some(Access::Change(On::Machine | On::Image) | Access::ExecAndFiles(_)));
        PendingEntry { log: self, caller: caller.cloned(), entry, is_wanted, is_local }
    }

    /// Stores the entries for which no client waits. Never returns.
    pub(super) async fn run(&self) {
        loop {
            self.added.notified().await;
            while !self.waiting.lock().is_empty() {
                tokio::time::sleep(BATCH_DELAY).await;
                self.write().await;
            }
        }
    }

    /// Stores the waiting entries now, if the managers answer in time.
    pub(super) async fn flush(&self) {
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, self.write()).await;
    }

    async fn write(&self) {
        let _writing = self.writing.lock().await;
        let mut entries: Vec<_> = self.waiting.lock().iter().cloned().collect();
        let count = entries.len();
        if let Some(control) = self.swarm.cluster.control().filter(|_| count > 0) {
            entries.iter_mut().for_each(|entry| self.swarm.node.hostname().clone_into(&mut entry.node));
            if let Err(status) = control.append_audit(self.swarm.call(AuditEntries { entries })).await {
                return tracing::debug!(error = status.message(), "entries of the audit log wait for a leader");
            }
        }
        self.waiting.lock().drain(..count);
    }

    fn add(&self, entry: AuditEntry) {
        let mut waiting = self.waiting.lock();
        // Any client can send requests that fail, so their entries may fill only half of the queue.
        let limit = if (1..400).contains(&entry.status) { MAX_WAITING } else { MAX_WAITING / 2 };
        if waiting.len() >= limit {
            return tracing::warn!(
                entry.actor,
                entry.request,
                entry.object,
                entry.status,
                "the audit log queue is full, so this request was not recorded"
            );
        }
        waiting.push_back(entry);
        self.added.notify_one();
    }
}

/// The record of a running request. It is stored when it is dropped, so a client can't avoid it by disconnecting.
pub(super) struct PendingEntry<'a> {
    log: &'a AuditLog,
    caller: Option<Caller>,
    entry: AuditEntry,
    is_wanted: bool,
    is_local: bool,
}

impl PendingEntry<'_> {
    /// Adds the result. A change of the swarm, and a request with a token, is in the log before its client gets the
    /// answer.
    pub(super) async fn finish(mut self, status: StatusCode, error: Option<&ApiError>) {
        let has_proof = self.caller.as_ref().is_some_and(|caller| caller.proof.is_some());
        if status == StatusCode::FORBIDDEN && has_proof || status == StatusCode::UNAUTHORIZED && self.caller.is_none() {
            self.is_wanted = true;
            self.entry.refusal =
                text::line(error.and_then(|error| error.message.lines().next()).unwrap_or("refused"), MAX_REFUSAL);
        }
        self.entry.status = status.as_u16().into();
        // Most changes of the swarm are committed together with their entries.
        self.is_wanted = self.is_wanted && !self.log.authority.is_audited(self.entry.id());
        let (log, waits) = (self.log, self.is_wanted && (has_proof || status.is_success() && !self.is_local));
        drop(self);
        if waits {
            log.flush().await;
        }
    }
}

impl Drop for PendingEntry<'_> {
    fn drop(&mut self) {
        if !self.is_wanted || !self.log.authority.has_audit_log() {
            return;
        }
        let mut entry = std::mem::take(&mut self.entry);
        if let Some(of_caller) = self.caller.as_ref().and_then(Caller::audit_entry) {
            entry = AuditEntry { status: entry.status, refusal: entry.refusal, ..of_caller };
        }
        self.log.add(entry);
    }
}
