//! The standard streams and the log of a container, and further programs in it.

use std::path::PathBuf;

use tokio::net::UnixStream;

use super::error::{Error, Result, io_error};
use super::shim_socket::attach;
use super::{Runtime, State};
use crate::exec::{Exec, ExecSpec};
use crate::kept_logs::KeptLogs;
use crate::log_files;
use crate::log_reader::LogReader;
use crate::shim::exec::ExecRequest;
use crate::shim::protocol::{Attach, Request};
use crate::state::read;

impl Runtime {
    /// Sets the size of a container's terminal.
    pub async fn resize(&self, id: &str, rows: u16, columns: u16) -> Result<()> {
        self.command(id, Request::Resize(rows, columns)).await
    }

    /// Connects to the standard streams of a created or running container. Reading returns the output from now on: raw
    /// if the container has a terminal, otherwise in frames of stream (1 = stdout, 2 = stderr), three zero bytes,
    /// length (big-endian) and content. Written bytes are the container's input. The container blocks while a client
    /// does not read.
    pub async fn attach(&self, id: &str, wanted: Attach) -> Result<UnixStream> {
        let dirs = self.inner.checked_dirs(id)?;
        self.group_of_running(id).await?;
        let attached = tokio::time::timeout(self.inner.config.answer_timeout, attach(&dirs, wanted)).await;
        attached.map_err(|_| Error::Unresponsive(id.into()))?.map_err(io_error("attach to", &dirs.run))
    }

    /// Runs another program in a running container, with the same limits, seccomp filter and capabilities. Returns once
    /// a detached one is executed.
    pub async fn exec(&self, id: &str, exec: &ExecSpec) -> Result<Exec> {
        if !matches!(self.state(id).await?, State::Running { .. }) {
            return Err(Error::NotRunning(id.into()));
        }
        let mut spec = self.inspect(id).await?.spec;
        exec.apply(&mut spec);
        spec.validate()?;
        let dirs = self.inner.dirs(id);
        let init = read(&dirs.init_pid()).map_err(io_error("read", &dirs.init_pid()))?;
        let init = init.ok_or_else(|| Error::NotRunning(id.into()))?;
        let exec_spec = spec.clone();
        let security = self.blocking(move |inner| inner.security(&exec_spec)).await?;
        let request = ExecRequest { init, cgroup: self.inner.group(id), spec, security, detached: exec.detached };
        let failed = || io_error("run a program in", &dirs.run);
        let mut started = Exec::start(&self.inner.exe, &request).await.map_err(failed())?;
        if exec.detached
            && let Some(reason) = started.failure().await.map_err(failed())?
        {
            return Err(Error::Failed { id: id.into(), reason });
        }
        Ok(started)
    }

    /// A reader of the container's log. The log exists until the container is removed.
    pub fn logs(&self, id: &str) -> LogReader {
        LogReader::new(self.inner.dirs(id))
    }

    /// Like [`Runtime::remove`] for a container that has ended, but its log moves to `kept`: [`KeptLogs::of_task`].
    pub async fn remove_keeping_log(&self, id: &str, kept: PathBuf) -> Result<()> {
        let (logs, owned) = (self.inner.checked_dirs(id)?.logs(), id.to_owned());
        self.exclusively(id, move |inner| {
            let keep = |number| log_files::keep(&logs, number, &kept);
            let moved = log_files::numbers(&logs).and_then(|all| all.into_iter().try_for_each(keep));
            // A full disk must not prevent the removal that frees it.
            inner.remove(&owned)?;
            if let Err(error) = moved {
                tracing::warn!(container.id = owned, %error, "failed to keep the log of the removed container");
                let _ = KeptLogs::mark_lost(&kept);
            }
            Ok(())
        })
        .await
    }

    /// The logs that outlive the containers of tasks. They are beside the containers, so that a file moves there
    /// without a copy.
    pub fn kept_logs(&self) -> KeptLogs {
        KeptLogs(self.inner.config.state_dir.join(".logs"))
    }
}
