//! Additional processes in running containers.

use skep_model::docker::{ExecConfig, ExecInspectResponse, ExecStartConfig, IdResponse};

use crate::containers::{self, TerminalSize};
use crate::{Client, Connection, Result, escape};

/// The calls for additional processes. An `id` is one that [`Execs::create`] has returned.
#[derive(Debug, Clone, Copy)]
pub struct Execs<'a>(pub(crate) &'a Client);

impl Execs<'_> {
    /// Prepares a process, and returns its id. On a manager, `container` may also be a service.
    pub async fn create(self, container: &str, config: &ExecConfig) -> Result<String> {
        Ok(self.0.post(containers::path(container, "exec")).body(config).json::<IdResponse>().await?.id)
    }

    /// Starts a process and connects to its streams. Pass the output through [`crate::frames`] with the same `tty`.
    pub async fn start(self, id: &str, tty: bool) -> Result<Connection> {
        let config = ExecStartConfig { detach: Some(false), tty: Some(tty), console_size: None };
        self.0.post(path(id, "start")).body(&config).upgrade("tcp").await
    }

    /// Starts a process in the background.
    pub async fn start_detached(self, id: &str) -> Result<()> {
        let config = ExecStartConfig { detach: Some(true), ..ExecStartConfig::default() };
        self.0.post(path(id, "start")).body(&config).done().await
    }

    /// Changes the size of a process's terminal.
    pub async fn resize(self, id: &str, size: TerminalSize) -> Result<()> {
        self.0.post(path(id, "resize")).params(&size).done().await
    }

    /// Sends a signal, such as `SIGTERM`, to a process.
    pub async fn kill(self, id: &str, signal: &str) -> Result<()> {
        self.0.post(path(id, "kill")).query("signal", signal).done().await
    }

    /// Reads the state of a process.
    pub async fn get(self, id: &str) -> Result<ExecInspectResponse> {
        self.0.get(path(id, "json")).json().await
    }
}

fn path(id: &str, action: &str) -> String {
    format!("/exec/{}/{action}", escape(id))
}
