//! Work that lasts as long as its request to the API: a backup, a restore into a new volume, a one-off command. The
//! dashboard holds that request instead of the tab, and keeps the result for the caller who has started it.
//!
//! The work ends with the dashboard's process. That leaves nothing half done: these requests either complete or change
//! nothing, and the managers remove the task of a command.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use skep_client::lines::LogEntry;
use tokio::task::JoinSet;

use crate::error::{Error, Result};

/// The most operations that are kept, and that run for one caller.
const MAX_KEPT: usize = 32;
const MAX_RUNNING: usize = 8;
/// The last lines of output that an operation keeps, each with up to 4 kB.
pub(crate) const MAX_LINES: usize = 500;
/// The tab may be closed, so a command that hangs has to end by itself.
const TIMEOUT: Duration = Duration::from_hours(24);

/// The operations of one caller. Clones share the list.
#[derive(Clone, Default)]
pub(crate) struct Operations {
    /// The digest of the caller's token. `None`: the dashboard has only one caller.
    caller: Option<String>,
    /// Those of all callers, the newest first.
    all: Arc<Mutex<VecDeque<KeptOperation>>>,
}

struct KeptOperation {
    caller: Option<String>,
    report: OperationReport,
    /// The work ends when this is dropped.
    work: JoinSet<()>,
}

/// An operation as a screen shows it.
#[derive(Clone)]
pub(crate) struct Operation {
    pub(crate) id: String,
    pub(crate) title: String,
    /// The address of the screen that lists it.
    pub(crate) home: String,
    pub(crate) started_at: Timestamp,
    pub(crate) state: OperationState,
    /// What it is doing, or its result.
    pub(crate) message: String,
    pub(crate) output: Arc<VecDeque<LogEntry>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OperationState {
    Running,
    Succeeded,
    Failed,
    Stopped,
}

/// Lets the work say how far it has come.
#[derive(Clone)]
pub(crate) struct OperationReport(Arc<Mutex<Operation>>);

impl OperationReport {
    pub(crate) fn progress(&self, message: String) {
        self.end(OperationState::Running, message);
    }

    pub(crate) fn print(&self, lines: impl IntoIterator<Item = LogEntry>) {
        let mut operation = self.0.lock();
        let output = Arc::make_mut(&mut operation.output);
        output.extend(lines);
        output.drain(..output.len().saturating_sub(MAX_LINES));
    }

    /// The first result stays.
    fn end(&self, state: OperationState, message: String) {
        let mut operation = self.0.lock();
        if operation.state == OperationState::Running {
            (operation.state, operation.message) = (state, message);
        }
    }

    fn is_running(&self) -> bool {
        self.0.lock().state == OperationState::Running
    }
}

impl Operations {
    pub(crate) fn of_caller(&self, caller: Option<String>) -> Self {
        Self { caller, all: Arc::clone(&self.all) }
    }

    /// Starts work that returns a sentence about its success. Returns the id of the operation.
    ///
    /// # Errors
    /// Too many operations run.
    pub(crate) fn start<F>(
        &self,
        title: String,
        home: String,
        work: impl FnOnce(OperationReport) -> F,
    ) -> Result<String>
    where
        F: Future<Output = Result<String>> + Send + 'static,
    {
        let mut all = self.all.lock();
        let own = all.iter().filter(|kept| kept.caller == self.caller && kept.report.is_running()).count();
        if all.len() >= MAX_KEPT
            && let Some(oldest) = all.iter().rposition(|kept| !kept.report.is_running())
        {
            all.remove(oldest);
        }
        if own >= MAX_RUNNING || all.len() >= MAX_KEPT {
            return Err(Error::Refused(
                "too many backups and commands are running; wait until one finishes, or stop one".to_owned(),
            ));
        }
        let id = format!("{:016x}", rand::random::<u64>());
        let (started_at, state, message) = (Timestamp::now(), OperationState::Running, "Starting".to_owned());
        let operation = Operation { id: id.clone(), title, home, started_at, state, message, output: Arc::default() };
        let report = OperationReport(Arc::new(Mutex::new(operation)));
        let mut kept = KeptOperation { caller: self.caller.clone(), report: report.clone(), work: JoinSet::new() };
        let result = tokio::time::timeout(TIMEOUT, work(report.clone()));
        kept.work.spawn(async move {
            match result.await {
                Ok(Ok(message)) => report.end(OperationState::Succeeded, message),
                Ok(Err(error)) => report.end(OperationState::Failed, error.text()),
                Err(_) => report.end(OperationState::Failed, "it was stopped after 24 hours".to_owned()),
            }
        });
        all.push_front(kept);
        Ok(id)
    }

    /// The newest first.
    pub(crate) fn list(&self) -> Vec<Operation> {
        let all = self.all.lock();
        all.iter().filter(|kept| kept.caller == self.caller).map(|kept| kept.report.0.lock().clone()).collect()
    }

    pub(crate) fn get(&self, id: &str) -> Result<Operation> {
        let unknown = "this operation is not known: the dashboard has restarted, or another user has started it";
        self.list().into_iter().find(|operation| operation.id == id).ok_or_else(|| Error::Refused(unknown.to_owned()))
    }

    /// Closes the request of an operation, which cancels its work.
    pub(crate) fn stop(&self, id: &str) {
        let mut all = self.all.lock();
        for kept in all.iter_mut().filter(|kept| kept.caller == self.caller && kept.report.0.lock().id == id) {
            kept.work.abort_all();
            kept.report.end(OperationState::Stopped, "You stopped it.".to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn callers_see_and_stop_only_their_own_operations() -> Result<()> {
        let ada = Operations::default().of_caller(Some("ada".to_owned()));
        let bo = ada.of_caller(Some("bo".to_owned()));
        let start = |caller: &Operations| caller.start(String::new(), String::new(), |_| std::future::pending());
        let ids = (0..MAX_RUNNING).map(|_| start(&ada)).collect::<Result<Vec<_>>>()?;
        bo.stop(&ids[0]);
        assert!(start(&ada).is_err() && bo.get(&ids[0]).is_err() && start(&bo).is_ok());
        ada.stop(&ids[0]);
        assert_eq!(ada.get(&ids[0])?.state, OperationState::Stopped);
        start(&ada).map(drop)
    }
}
