//! The messages between the client and a shim.
//!
//! The client passes a [`CreateRequest`] in a sealed memory file, so that its secrets are neither on a disk nor on a
//! command line. The shim writes its answer, one line of JSON, to its standard output. Afterwards the shim's socket
//! accepts requests: one line of JSON in each direction.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;

use jiff::Timestamp;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::security::SecurityContext;
use crate::spec::{ContainerSpec, MAX_FILES_BYTES};

/// The longest line on the socket, in bytes.
pub(crate) const MAX_LINE: usize = 4096;
/// The largest [`CreateRequest`].
const MAX_REQUEST: u64 = MAX_FILES_BYTES as u64 + (16 << 20);

/// A request to create a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CreateRequest {
    pub(crate) run: PathBuf,
    pub(crate) state: PathBuf,
    /// Path of the parent cgroup.
    pub(crate) cgroup_parent: PathBuf,
    pub(crate) spec: ContainerSpec,
    pub(crate) security: SecurityContext,
    /// Whether cgroups can limit access to devices. If not, only the device nodes that the shim creates are usable.
    pub(crate) filters_devices: bool,
    /// Lengths of the files' contents, which follow the JSON.
    files: Vec<u64>,
}

impl CreateRequest {
    pub(crate) fn new(
        run: PathBuf,
        state: PathBuf,
        cgroup_parent: PathBuf,
        spec: ContainerSpec,
        security: SecurityContext,
        filters_devices: bool,
    ) -> Self {
        let files = spec.filesystem.files.iter().map(|file| file.bytes.len() as u64).collect();
        CreateRequest { run, state, cgroup_parent, spec, security, filters_devices, files }
    }

    /// The container's own cgroup. Its name is the full id, because all processes in it will be killed.
    pub(crate) fn cgroup(&self) -> PathBuf {
        self.cgroup_parent.join(&self.spec.id)
    }

    /// Writes the request to a sealed memory file.
    pub(crate) fn to_memfd(&self) -> io::Result<OwnedFd> {
        let fd = memfd_create("skep-request", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        let mut file = File::from(fd);
        file.write_all(&framed(self)?)?;
        for injected in &self.spec.filesystem.files {
            file.write_all(&injected.bytes)?;
        }
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::WRITE | SealFlags::SEAL)?;
        rustix::fs::seek(file.as_fd(), rustix::fs::SeekFrom::Start(0))?;
        Ok(file.into())
    }

    /// Reads the content of a file that [`CreateRequest::to_memfd`] wrote.
    pub(crate) fn read(input: impl Read) -> io::Result<Self> {
        let mut input = input.take(MAX_REQUEST);
        let mut request: CreateRequest = read_framed(&mut input, MAX_REQUEST)?;
        let broken = || io::Error::new(io::ErrorKind::InvalidData, "the request to the shim is malformed");
        if request.files.len() != request.spec.filesystem.files.len()
            || request.files.iter().sum::<u64>() > MAX_FILES_BYTES as u64
        {
            return Err(broken());
        }
        for (file, len) in request.spec.filesystem.files.iter_mut().zip(&request.files) {
            file.bytes = vec![0; usize::try_from(*len).map_err(|_| broken())?];
            input.read_exact(&mut file.bytes)?;
        }
        Ok(request)
    }
}

/// A request on the shim's socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// Execute the program. Answered when that has succeeded or failed.
    Start,
    /// Send a signal to process 1.
    Signal(i32),
    /// Return the container's state.
    State,
    /// Close the connection once the container's exit status is stored.
    Wait,
    /// Carry the container's standard streams on this connection after the answer.
    Attach(Attach),
    /// Set the rows and columns of the terminal.
    Resize(u16, u16),
}

/// The streams that a client attaches to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Attach {
    /// Sent bytes are the container's standard input.
    pub stdin: bool,
    /// Receive the standard output.
    pub stdout: bool,
    /// Receive the standard error.
    pub stderr: bool,
}

/// An answer to a [`Request`] or [`CreateRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ShimResponse {
    /// The container is created, but not started.
    Created,
    /// The program runs.
    Running {
        /// Process id of process 1 on the host.
        pid: i32,
        /// When the program was executed. May be absent: a shim runs as long as its container, through any upgrades.
        #[serde(default, with = "crate::state::time_option")]
        started_at: Option<Timestamp>,
    },
    /// The request succeeded.
    Done,
    /// The request failed.
    Failed { reason: String },
}

/// Serialises a message as JSON after its length, so that other data can follow it.
pub(crate) fn framed<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(value)?;
    Ok([&(json.len() as u64).to_le_bytes()[..], &json].concat())
}

/// Reads a message of [`framed`] with at most `limit` bytes, and no byte after it.
pub(super) fn read_framed<T: DeserializeOwned>(mut input: impl Read, limit: u64) -> io::Result<T> {
    let mut length = [0u8; 8];
    input.read_exact(&mut length)?;
    let length = u64::from_le_bytes(length);
    if length > limit {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the request is too large"));
    }
    let mut json = vec![0; usize::try_from(length).map_err(io::Error::other)?];
    input.read_exact(&mut json)?;
    Ok(serde_json::from_slice(&json)?)
}

/// Serialises a message as one line of JSON.
pub(crate) fn line<T: Serialize>(value: &T) -> Vec<u8> {
    let mut out = serde_json::to_vec(value).unwrap_or_default();
    out.push(b'\n');
    out
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
    use super::*;
    use crate::spec::InjectedFile;

    #[test]
    fn a_create_request_contains_secrets() {
        let mut spec = ContainerSpec::new("a", Vec::new(), Vec::new());
        spec.filesystem.files = vec![
            InjectedFile { path: "/s".into(), bytes: vec![0, 255, b'\n'], uid: 1, gid: 2, mode: 0o400 },
            InjectedFile { path: "/e".into(), bytes: vec![], uid: 0, gid: 0, mode: 0o444 },
        ];
        let request = CreateRequest::new(
            "/r".into(),
            "/s".into(),
            "/skep".into(),
            spec,
            SecurityContext {
                caps: vec![],
                filter: Some(vec![1, u64::MAX]),
                no_new_privileges: true,
                ..SecurityContext::default()
            },
            true,
        );
        let file = File::from(request.to_memfd().unwrap());
        assert_eq!(CreateRequest::read(file).unwrap(), request);
    }

    #[test]
    fn an_answer_keeps_the_time_of_the_start() {
        let answer = |text: &str| serde_json::from_str::<ShimResponse>(text).unwrap();
        assert_eq!(answer(r#"{"running":{"pid":7}}"#), ShimResponse::Running { pid: 7, started_at: None });
        let now = ShimResponse::Running { pid: 7, started_at: Some(Timestamp::now()) };
        assert_eq!(answer(&String::from_utf8(line(&now)).unwrap()), now);
    }

    #[test]
    fn a_malformed_request_is_refused() {
        for bytes in [&b""[..], &[0; 8], &[255; 64], b"\x02\0\0\0\0\0\0\0{}"] {
            assert!(CreateRequest::read(bytes).is_err());
        }
    }
}
