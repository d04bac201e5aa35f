//! Containers: their life cycle, their output and their files.

use std::io;

use bytes::Bytes;
use futures::Stream;
use http::Method;
use serde::Serialize;
use serde_json::Value;
use skep_model::container::PortForwardQuery;
use skep_model::docker::{
    ContainerConfig, ContainerCreateBody, ContainerCreateResponse, ContainerInspectResponse, ContainerPruneResponse,
    ContainerStateStatusEnum, ContainerStatsResponse, ContainerSummary, ContainerTopResponse, ContainerUpdateBody,
    ContainerWaitResponse, FilesystemChange, IdResponse,
};

use crate::{ByteStream, Client, Connection, Filters, Frames, LogOptions, Request, Result, escape, frames};

/// The calls for containers. A `container` is a name, an id or a prefix of an id; on a manager also a task or
/// `NODE/NAME`.
#[derive(Debug, Clone, Copy)]
pub struct Containers<'a>(pub(crate) &'a Client);

/// Which containers a list has.
#[derive(Debug, Clone, Default, Serialize)]
pub struct ListOptions {
    /// For example `status`, `label` or `volume`; on a manager also `node` and `scope`.
    pub filters: Filters,
    /// Also those that do not run.
    pub all: bool,
    /// Only this many of the newest ones, in any state.
    pub limit: Option<u64>,
}

/// What a removal does besides removing a stopped container.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct RemoveOptions {
    /// Kills the container if it runs.
    pub force: bool,
    /// Removes its anonymous volumes.
    #[serde(rename = "v")]
    pub volumes: bool,
}

/// The image that a commit makes.
#[derive(Debug, Clone, Default, Serialize)]
pub struct CommitOptions<'a> {
    /// The name without a tag; empty: the image has only an id.
    #[serde(rename = "repo")]
    pub repository: &'a str,
    /// `None` means `latest`.
    pub tag: Option<&'a str>,
    /// Free text for `Author` in the configuration of the image.
    pub author: &'a str,
    /// The comment in its history.
    pub comment: &'a str,
    /// Dockerfile instructions that change its configuration.
    pub changes: &'a [String],
    /// Pauses the container while its files are read.
    pub pause: bool,
}

/// How an archive is extracted in a container.
#[derive(Debug, Clone, Default, Serialize)]
pub struct UploadOptions<'a> {
    /// The existing directory that gets its content.
    pub path: &'a str,
    /// The files belong to the container's user.
    #[serde(rename = "copyUIDGID")]
    pub as_user: bool,
    /// Refuses to replace a directory with something else, or the reverse.
    #[serde(rename = "noOverwriteDirNonDir")]
    pub keep_directories: bool,
}

/// The end of a wait for a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum WaitFor {
    /// It does not run, which may already be the case.
    NotRunning,
    /// It exits the next time.
    NextExit,
    /// It is removed.
    Removed,
}

/// The size of a terminal in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct TerminalSize {
    /// The number of lines.
    #[serde(rename = "h")]
    pub rows: u16,
    /// The number of characters in a line.
    #[serde(rename = "w")]
    pub columns: u16,
}

impl<'a> Containers<'a> {
    /// Lists containers, the newest first.
    pub async fn list(self, options: &ListOptions) -> Result<Vec<ContainerSummary>> {
        self.0.get("/containers/json").params(options).json().await
    }

    /// Reads a container.
    pub async fn get(self, container: &str) -> Result<ContainerInspectResponse> {
        self.read(container, "json").json().await
    }

    /// Creates a container. With an empty name, the node chooses one.
    pub async fn create(self, name: &str, body: &ContainerCreateBody) -> Result<ContainerCreateResponse> {
        self.0.post("/containers/create").query("name", name).body(body).json().await
    }

    /// Creates a container with the settings that another engine has stored. They are sent unchanged, so that the node
    /// can report those that it does not know.
    pub async fn recreate(self, name: &str, stored: &Value) -> Result<ContainerCreateResponse> {
        self.0.post("/containers/create").query("name", name).body(stored).json().await
    }

    /// Starts a container. One that already runs is not an error.
    pub async fn start(self, container: &str) -> Result<()> {
        unless_unchanged(self.change(container, "start").done().await)
    }

    /// Stops a container, and kills it after `seconds`; by default after its own timeout. One that does not run is not
    /// an error.
    pub async fn stop(self, container: &str, seconds: Option<i64>) -> Result<()> {
        unless_unchanged(self.change(container, "stop").query_each("t", seconds).done().await)
    }

    /// Stops a container like [`Self::stop`], and starts it again.
    pub async fn restart(self, container: &str, seconds: Option<i64>) -> Result<()> {
        self.change(container, "restart").query_each("t", seconds).done().await
    }

    /// Sends a signal, given by name or number, to the main process.
    pub async fn kill(self, container: &str, signal: &str) -> Result<()> {
        self.change(container, "kill").query("signal", signal).done().await
    }

    /// Pauses all processes.
    pub async fn pause(self, container: &str) -> Result<()> {
        self.change(container, "pause").done().await
    }

    /// Resumes all processes.
    pub async fn unpause(self, container: &str) -> Result<()> {
        self.change(container, "unpause").done().await
    }

    /// Changes the name.
    pub async fn rename(self, container: &str, name: &str) -> Result<()> {
        self.change(container, "rename").query("name", name).done().await
    }

    /// Changes limits and the restart policy. What the body leaves out stays.
    pub async fn update(self, container: &str, body: &ContainerUpdateBody) -> Result<()> {
        self.change(container, "update").body(body).done().await
    }

    /// Removes a container.
    pub async fn remove(self, container: &str, options: RemoveOptions) -> Result<()> {
        self.0.delete(format!("/containers/{}", escape(container))).params(&options).done().await
    }

    /// Removes the stopped containers.
    pub async fn prune(self, filters: &Filters) -> Result<ContainerPruneResponse> {
        self.0.post("/containers/prune").filters(filters).json().await
    }

    /// Begins to wait. Returns as soon as the node watches the container, with a future for its exit code.
    pub async fn wait(self, container: &str, end: WaitFor) -> Result<impl Future<Output = Result<i64>> + use<>> {
        let response = self.change(container, "wait").query("condition", end).send().await?;
        Ok(async move { Ok(response.json::<ContainerWaitResponse>().await?.status_code) })
    }

    /// Connects to the output of the main process, and with `stdin` to its input. Pass the output through [`frames`].
    pub async fn attach(self, container: &str, stdin: bool) -> Result<Connection> {
        let request = self.change(container, "attach").query("stream", true).query("stdin", stdin);
        request.query("stdout", true).query("stderr", true).upgrade("tcp").await
    }

    /// Changes the size of the main process's terminal.
    pub async fn resize(self, container: &str, size: TerminalSize) -> Result<()> {
        self.change(container, "resize").params(&size).done().await
    }

    /// Connects to a TCP port in a container.
    pub async fn port_forward(self, container: &str, port: u16) -> Result<Connection> {
        self.change(container, "port-forward").params(&PortForwardQuery { port: port.into() }).upgrade("tcp").await
    }

    /// Reads the log of a container.
    pub async fn logs(self, container: &ContainerInspectResponse, options: &LogOptions) -> Result<Frames> {
        Ok(frames(self.read(container.id(), "logs").logs(options).stream().await?, container.has_tty()))
    }

    /// Lists the processes. `options`: those of `ps`.
    pub async fn top(self, container: &str, options: &str) -> Result<ContainerTopResponse> {
        self.read(container, "top").query("ps_args", options).json().await
    }

    /// Reads the counters of resources twice, a second apart.
    pub async fn stats(self, container: &str) -> Result<ContainerStatsResponse> {
        self.read(container, "stats").query("stream", false).json().await
    }

    /// Lists the files that differ from the image.
    pub async fn changes(self, container: &str) -> Result<Vec<FilesystemChange>> {
        self.read(container, "changes").json().await.map(Option::unwrap_or_default)
    }

    /// Reads the whole file system as a tar archive.
    pub async fn export(self, container: &str) -> Result<ByteStream> {
        self.read(container, "export").tar().await
    }

    /// Reads a file or directory as a tar archive.
    pub async fn download(self, container: &str, path: &str) -> Result<ByteStream> {
        self.read(container, "archive").query("path", path).stream().await
    }

    /// Extracts a tar archive in a container.
    pub async fn upload(
        self,
        container: &str,
        options: &UploadOptions<'_>,
        archive: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<()> {
        self.0.request(Method::PUT, path(container, "archive")).params(options).archive(archive).done().await
    }

    /// Makes an image of a container, and returns its id.
    pub async fn commit(self, container: &str, options: &CommitOptions<'_>) -> Result<String> {
        let request = self.0.post("/commit").query("container", container).params(options);
        Ok(request.body(&ContainerConfig::default()).json::<IdResponse>().await?.id)
    }

    fn read(self, container: &str, part: &str) -> Request<'a> {
        self.0.get(path(container, part))
    }

    fn change(self, container: &str, action: &str) -> Request<'a> {
        self.0.post(path(container, action))
    }
}

pub(crate) fn path(container: &str, action: &str) -> String {
    format!("/containers/{}/{action}", escape(container))
}

/// Nodes answer "not modified" if a container already has the wanted state.
fn unless_unchanged(result: Result<()>) -> Result<()> {
    result.or_else(|error| if error.status() == Some(http::StatusCode::NOT_MODIFIED) { Ok(()) } else { Err(error) })
}

/// Reads the optional members of a container.
pub trait ContainerExt {
    /// All 64 hex digits; empty if the node has sent none.
    fn id(&self) -> &str;
    /// Whether it runs, and is neither paused nor waiting for a restart.
    fn is_running(&self) -> bool;
    /// Whether its main process has a terminal.
    fn has_tty(&self) -> bool;
    /// Whether the standard input of its main process is open.
    fn has_stdin(&self) -> bool;
}

impl ContainerExt for ContainerInspectResponse {
    fn id(&self) -> &str {
        self.id.as_deref().unwrap_or_default()
    }

    fn is_running(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.status == Some(ContainerStateStatusEnum::RUNNING))
    }

    fn has_tty(&self) -> bool {
        self.config.as_ref().is_some_and(|config| config.tty == Some(true))
    }

    fn has_stdin(&self) -> bool {
        self.config.as_ref().is_some_and(|config| config.open_stdin == Some(true))
    }
}
