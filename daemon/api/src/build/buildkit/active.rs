//! The builds and sessions of BuildKit clients, which find each other by their ids over separate connections.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bollard_buildkit_proto::moby::buildkit::v1::BuildHistoryRecord;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;

use super::history::BuildHistory;
use super::progress::{ProgressSender, now};
use super::session::Session;
use super::state::Build;
use crate::ApiError;
use crate::backends::Upload;
use crate::build::client::BuildClient;

/// How long a call waits for its build or session, which are registered over other connections.
const SESSION_WAIT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The most builds, sessions of administrators, and sessions of all others: each uses a connection and files.
const MAX_ACTIVE: usize = 256;
/// The most sessions of one account: one for each image of a large project.
const MAX_OF_ACCOUNT: usize = 32;

/// Running builds and open sessions, by the ids that the clients chose.
#[derive(Clone, Default)]
pub(crate) struct ActiveBuilds(Arc<Mutex<Maps>>);

#[derive(Default)]
pub(super) struct Maps {
    pub(super) builds: HashMap<String, Arc<Build>>,
    pub(super) sessions: HashMap<String, Session>,
    /// The account of each [`SessionSlot`]. Ids can't be counted, because a client may repeat one.
    slots: Vec<Arc<Option<String>>>,
    /// Builds that wait for a build context from another request.
    pub(super) uploads: HashMap<String, oneshot::Sender<Upload>>,
    pub(super) history: BuildHistory,
}

impl ActiveBuilds {
    pub(super) fn maps(&self) -> MutexGuard<'_, Maps> {
        // No statement can panic between two related changes of the maps, so they stay consistent.
        self.0.lock()
    }

    /// Waits until `find` returns an object that another connection registers.
    pub(super) async fn wait<T>(
        &self,
        what: &str,
        id: &str,
        find: impl Fn(&mut Maps) -> Option<T>,
    ) -> Result<T, Status> {
        let until = Instant::now() + SESSION_WAIT;
        loop {
            if let Some(found) = find(&mut self.maps()) {
                return Ok(found);
            }
            if Instant::now() > until {
                return Err(Status::not_found(format!("no such {what}: {id:?}; start the build again")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn build(&self, id: &str) -> Result<Arc<Build>, Status> {
        self.wait("build", id, |maps| maps.builds.get(id).cloned()).await
    }

    /// Returns the client of an open session, for requests of secrets and credentials.
    pub(crate) async fn client(&self, id: &str) -> Result<Arc<dyn BuildClient>, ApiError> {
        let session = self.session(id).await;
        Ok(Arc::new(session.map_err(|status| ApiError::not_found(status.message()))?))
    }

    pub(super) async fn session(&self, id: &str) -> Result<Session, Status> {
        self.wait("session", id, |maps| maps.sessions.get(id).cloned()).await
    }

    /// Reserves a session. `account`: that of a limited caller.
    pub(super) fn reserve_session(&self, account: Option<&str>, id: String) -> Result<SessionSlot, Status> {
        let account = Arc::new(account.map(str::to_owned));
        let mut maps = self.maps();
        let alike = maps.slots.iter().filter(|other| other.is_some() == account.is_some()).count();
        let own = maps.slots.iter().filter(|other| other.is_some() && **other == account).count();
        if alike >= MAX_ACTIVE || own >= MAX_OF_ACCOUNT {
            return Err(Status::resource_exhausted("too many build sessions are open; wait for one of them to finish"));
        }
        maps.slots.push(Arc::clone(&account));
        drop(maps);
        Ok(SessionSlot { active: self.clone(), account, id })
    }

    /// Opens a session on a connection of its client. It is registered until the connection closes.
    pub(super) async fn open_session<T>(&self, connection: T, slot: SessionSlot) -> Result<(), tonic::transport::Error>
    where
        T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let (id, account) = (slot.id.clone(), Arc::clone(&slot.account));
        let session = Session::open(connection, slot).await?;
        let mut maps = self.maps();
        // The connection may have closed already.
        if maps.slots.iter().any(|other| Arc::ptr_eq(other, &account)) {
            maps.sessions.insert(id, session);
        }
        drop(maps);
        Ok(())
    }

    /// Waits for the build context that the client uploads with another request.
    pub(super) async fn upload(&self, id: &str) -> Result<Upload, Status> {
        let (sender, upload) = oneshot::channel();
        self.maps().uploads.insert(id.to_owned(), sender);
        let upload = tokio::time::timeout(SESSION_WAIT, upload).await;
        self.maps().uploads.remove(id);
        upload
            .ok()
            .and_then(Result::ok)
            .ok_or_else(|| Status::deadline_exceeded("the client has sent no build context"))
    }
}

/// The right to one session. Dropping it unregisters the session.
pub(super) struct SessionSlot {
    active: ActiveBuilds,
    account: Arc<Option<String>>,
    id: String,
}

impl Drop for SessionSlot {
    fn drop(&mut self) {
        let mut maps = self.active.maps();
        maps.slots.retain(|other| !Arc::ptr_eq(other, &self.account));
        maps.sessions.remove(&self.id);
    }
}

/// The registration of a running build in [`ActiveBuilds`]. Dropping it ends the build's progress stream.
pub(super) struct BuildRegistration {
    active: ActiveBuilds,
    id: String,
    build: Arc<Build>,
}

impl BuildRegistration {
    /// Registers a build under the id that its client chose.
    pub(super) fn new(active: &ActiveBuilds, id: &str, build: &Arc<Build>) -> Result<Self, Status> {
        let mut maps = active.maps();
        if maps.builds.len() >= MAX_ACTIVE {
            let text = format!("{MAX_ACTIVE} builds are under way; wait for one of them to finish");
            return Err(Status::resource_exhausted(text));
        }
        maps.builds.insert(id.to_owned(), Arc::clone(build));
        drop(maps);
        Ok(Self { active: active.clone(), id: id.to_owned(), build: Arc::clone(build) })
    }
}

impl Drop for BuildRegistration {
    fn drop(&mut self) {
        self.build.progress.end();
        if self.build.progress.is_read() {
            self.active.maps().builds.remove(&self.id);
            return;
        }
        // Keep the build for a while: the client's request for the progress may arrive later.
        let (active, id) = (self.active.clone(), std::mem::take(&mut self.id));
        tokio::spawn(async move {
            tokio::time::sleep(SESSION_WAIT).await;
            active.maps().builds.remove(&id);
        });
    }
}

/// A build that runs. It counts as cancelled if it is dropped without [`HistoryEntry::end`].
pub(super) struct HistoryEntry {
    active: ActiveBuilds,
    id: String,
    progress: Arc<ProgressSender>,
    has_ended: bool,
}

impl HistoryEntry {
    pub(super) fn new(
        active: &ActiveBuilds,
        id: &str,
        frontend: &str,
        attributes: &HashMap<String, String>,
        progress: &Arc<ProgressSender>,
    ) -> Self {
        let record = BuildHistoryRecord {
            r#ref: id.to_owned(),
            frontend: frontend.to_owned(),
            frontend_attrs: attributes.clone(),
            created_at: Some(now()),
            ..BuildHistoryRecord::default()
        };
        active.maps().history.add(record);
        Self { active: active.clone(), id: id.to_owned(), progress: Arc::clone(progress), has_ended: false }
    }

    pub(super) fn end(mut self, built: &Result<HashMap<String, String>, Status>) {
        self.finish(built.as_ref().err().cloned(), built.as_ref().ok().cloned().unwrap_or_default());
    }

    fn finish(&mut self, error: Option<Status>, exporter_response: HashMap<String, String>) {
        if std::mem::replace(&mut self.has_ended, true) {
            return;
        }
        let messages = self.progress.take_kept();
        self.active.maps().history.finish(&self.id, error, exporter_response, messages);
    }
}

impl Drop for HistoryEntry {
    fn drop(&mut self) {
        self.finish(Some(Status::cancelled("the client has cancelled the build")), HashMap::new());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_leaves_sessions_for_others() {
        let active = ActiveBuilds::default();
        let fill = |account: Option<&str>| -> Vec<SessionSlot> {
            (0..300).filter_map(|_| active.reserve_session(account, String::new()).ok()).collect()
        };
        let held = ["a", "b", "c", "d", "e", "f", "g", "h", "i"].map(|account| fill(Some(account)));
        assert_eq!(held.each_ref().map(Vec::len), [32, 32, 32, 32, 32, 32, 32, 32, 0]);
        assert_eq!(fill(None).len(), MAX_ACTIVE);
        drop(held);
        assert_eq!(fill(Some("a")).len(), MAX_OF_ACCOUNT);
    }
}
