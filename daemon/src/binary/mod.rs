//! The file of this binary: describes it, and replaces it by another version that a manager sends.
//!
//! The new binary is written beside the old one, checked on this node, and renamed into place. Then the daemon stops
//! as for any restart, while its containers run on, and the new binary starts.

mod check;

use std::fs::{File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use ring::digest::{Context, SHA256};
use skep_api::backends::Upload;
use skep_api::{ApiError, Binary, BinaryFacts, BinaryVersion, ManagerFacts};
use skep_image::Digest;
use tokio::sync::{Mutex, Notify, OnceCell};
use tokio::task::spawn_blocking;

use crate::node::Node;

/// Size limit of a binary in bytes: one that was built without optimisation and with debug information.
const MAX_BYTES: u64 = 1 << 30;
/// The longest pause in an upload. A sender that was cut off must not block the next upgrade.
const UPLOAD_PAUSE: Duration = Duration::from_secs(60);
/// How long the new binary may take to print its version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a manager may take to apply all acknowledged changes before it counts as behind.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the response to reach the client, before the connections of the node close.
const RESPONSE_TIME: Duration = Duration::from_millis(300);
/// Suffix of the new binary's file until the binary is checked.
const CANDIDATE: &str = "new";
/// Suffix of the replaced binary's file.
const PREVIOUS: &str = "previous";
/// The files of Debian's package, one path per line.
const PACKAGE_FILES: &str = "/var/lib/dpkg/info/skep.list";
/// Exit status with which a service manager starts the daemon again.
pub const RESTART_STATUS: u8 = 75;

/// The version of this binary.
pub fn version() -> BinaryVersion {
    BinaryVersion {
        version: crate::VERSION.to_owned(),
        // Set by `make dist` and `make release`. Not read from git, because each commit would rebuild this crate.
        commit: option_env!("SKEP_COMMIT").unwrap_or_default().to_owned(),
        wire_version: skep_proto::formats::WIRE,
        disk_version: skep_proto::formats::DISK,
    }
}

/// The binary of this daemon.
pub(crate) struct BinaryFile {
    node: Arc<Node>,
    /// The file from which the daemon was started. Later, the kernel adds a suffix if the file was replaced.
    path: PathBuf,
    /// The digest of the running binary.
    digest: OnceCell<Digest>,
    /// Held during a replacement.
    replacing: Mutex<()>,
    /// Wakes when the daemon must restart.
    replaced: Notify,
}

impl BinaryFile {
    pub(crate) fn new(node: Arc<Node>) -> io::Result<Self> {
        let path = std::env::current_exe()?;
        Ok(Self { node, path, digest: OnceCell::new(), replacing: Mutex::new(()), replaced: Notify::new() })
    }

    /// Waits until the binary was replaced and the client has the response. Returns the path of the new binary.
    pub(crate) async fn wait_for_replacement(&self) -> &Path {
        self.replaced.notified().await;
        tokio::time::sleep(RESPONSE_TIME).await;
        self.node.hand_over_key();
        &self.path
    }

    async fn running(&self) -> Result<&Digest, ApiError> {
        let read = || digest_of(Path::new("/proc/self/exe"));
        self.digest.get_or_try_init(move || async move { spawn_blocking(read).await?.map_err(file_failure) }).await
    }

    async fn manager(&self) -> Option<ManagerFacts> {
        let manager = self.node.manager()?;
        let raft_id = self.node.member()?.membership().raft_id;
        let has_vote = manager.raft().members().iter().any(|member| member.id == raft_id && member.voter);
        Some(ManagerFacts {
            cluster_wire_version: manager.store().view().state.cluster().map_or(0, |cluster| cluster.wire_version),
            in_step: has_vote && manager.raft().read_barrier(BARRIER_TIMEOUT).await.is_ok(),
        })
    }

    async fn install(&self, digest: Digest, upload: Upload) -> Result<(), ApiError> {
        let _guard = self.replacing.try_lock().map_err(|_| {
            ApiError::conflict("the binary of this node is being replaced by another request; wait for it")
        })?;
        let candidate = Candidate(with_suffix(&self.path, CANDIDATE));
        receive(&candidate.0, &digest, upload).await?;
        let new = ask_version(&candidate.0).await?;
        let cluster = self.manager().await.map_or(0, |manager| manager.cluster_wire_version);
        check::compatible(&new, &version(), cluster)?;
        // No await from here on: if the client goes away, a replaced binary must still start.
        tokio::task::block_in_place(|| swap(&self.path, &candidate.0, &digest))
            .map_err(|error| ApiError::internal(format!("failed to replace {}: {error}", self.path.display())))?;
        self.replaced.notify_one();
        tracing::info!(path = %self.path.display(), version = %new, "the binary was replaced; the daemon restarts");
        Ok(())
    }
}

/// The file of a binary that is not installed yet. It is removed also when the request is cancelled.
struct Candidate(PathBuf);

impl Drop for Candidate {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

impl Binary for BinaryFile {
    fn facts(&self) -> BoxFuture<'_, Result<BinaryFacts, ApiError>> {
        Box::pin(async {
            let files = std::fs::read_to_string(PACKAGE_FILES).unwrap_or_default();
            Ok(BinaryFacts {
                version: version(),
                digest: self.running().await?.to_string(),
                architecture: self.node.host_info().architecture.clone(),
                path: self.path.display().to_string(),
                packaged: files.lines().any(|file| Path::new(file) == self.path),
                refuses: !self.node.config().allow_upgrade,
                connected: self.node.member().is_some_and(|member| member.worker().connected().borrow().is_some()),
                manager: self.manager().await,
            })
        })
    }

    fn replace(&self, digest: Digest, upload: Upload) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async {
            if !self.node.config().allow_upgrade {
                let text = "this node does not let others replace its binary (allow-upgrade = false in its settings)";
                return Err(ApiError::conflict(text));
            }
            self.install(digest, upload).await
        })
    }
}

/// Starts the binary in `path` in place of this one, with the same arguments. Returns only if that fails.
pub(crate) fn start_again(path: &Path) -> anyhow::Error {
    let mut arguments = std::env::args_os();
    let mut command = std::process::Command::new(path);
    command.arg0(arguments.next().unwrap_or_else(|| "skep".into())).args(arguments);
    anyhow::Error::new(command.exec()).context(format!("failed to start the new binary {}", path.display()))
}

/// `skep` becomes `skep.new`.
fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{suffix}"));
    name.into()
}

/// Writes the upload to a file. Fails if it has another digest.
async fn receive(path: &Path, digest: &Digest, mut upload: Upload) -> Result<(), ApiError> {
    let failed = |error: io::Error| ApiError::internal(format!("failed to write {}: {error}", path.display()));
    let mut file = File::create(path).map_err(failed)?;
    let (mut hash, mut bytes) = (Context::new(&SHA256), 0);
    let stalled =
        |_| ApiError::bad_request(format!("no part of the binary arrived for {} s; try again", UPLOAD_PAUSE.as_secs()));
    while let Some(part) = tokio::time::timeout(UPLOAD_PAUSE, upload.next()).await.map_err(stalled)? {
        let part =
            part.map_err(|error| ApiError::bad_request(format!("the binary was not received completely: {error}")))?;
        bytes += part.len() as u64;
        if bytes > MAX_BYTES {
            return Err(ApiError::bad_request(format!("the binary is larger than {} MiB", MAX_BYTES >> 20)));
        }
        hash.update(&part);
        tokio::task::block_in_place(|| file.write_all(&part)).map_err(failed)?;
    }
    if finish(hash) != digest.as_str() {
        return Err(ApiError::bad_request("the binary was corrupted during the upload; try again"));
    }
    file.set_permissions(Permissions::from_mode(0o755)).map_err(failed)?;
    spawn_blocking(move || file.sync_all()).await?.map_err(file_failure)
}

/// Runs the binary to read its version.
async fn ask_version(path: &Path) -> Result<BinaryVersion, ApiError> {
    let failed = |why: String| {
        ApiError::bad_request(format!("the new binary does not run on this node, so nothing was changed: {why}"))
    };
    let mut command = tokio::process::Command::new(path);
    command.arg("--version").stdin(Stdio::null()).kill_on_drop(true);
    let run = async {
        loop {
            match command.output().await {
                // Another thread has started a process while the file was open for writing. That process closes it at
                // once.
                Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                output => return output,
            }
        }
    };
    let output = tokio::time::timeout(VERSION_TIMEOUT, run).await;
    let output = output.map_err(|_| failed(format!("it printed no version within {} s", VERSION_TIMEOUT.as_secs())))?;
    let output = output.map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(failed(format!("{} {}", output.status, said.lines().next().unwrap_or_default())));
    }
    String::from_utf8_lossy(&output.stdout).parse::<BinaryVersion>().map_err(|error| failed(error.to_string()))
}

/// Renames the new binary into place, and keeps the old one beside it.
fn swap(path: &Path, new: &Path, digest: &Digest) -> io::Result<()> {
    // An earlier attempt, or a package, has installed the new binary, and only the restart is missing.
    if digest_of(path).is_ok_and(|installed| installed == *digest) {
        return Ok(());
    }
    let previous = with_suffix(path, PREVIOUS);
    let _ = std::fs::remove_file(&previous);
    std::fs::hard_link(path, &previous)
        .or_else(|_| std::fs::copy(path, &previous).and_then(|_| File::open(&previous)?.sync_all()))?;
    std::fs::rename(new, path)?;
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}

fn digest_of(path: &Path) -> io::Result<Digest> {
    let (mut file, mut hash, mut buffer) = (File::open(path)?, Context::new(&SHA256), vec![0; 1 << 20]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Digest::parse(&finish(hash)).map_err(io::Error::other),
            count => hash.update(&buffer[..count]),
        }
    }
}

fn finish(hash: Context) -> String {
    let hex = hex::encode(hash.finish());
    format!("sha256:{hex}")
}

fn file_failure(error: io::Error) -> ApiError {
    ApiError::internal(format!("failed to read or write the skep binary: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_upload_that_stalls_is_given_up() -> anyhow::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let received = receive(file.path(), &digest_of(file.path())?, Box::pin(futures::stream::pending())).await;
        assert!(received.is_err_and(|error| error.status == 400 && error.message.contains("no part of the binary")));
        Ok(())
    }
}
