//! Requests to a shim over its Unix socket. The caller sets the deadlines; the size of an answer is limited.

use std::io;
use std::os::fd::AsRawFd;

use rustix::fs::{Mode, OFlags, open};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

use crate::shim::protocol::{Attach, MAX_LINE, Request, ShimResponse, line};
use crate::state::Dirs;

/// The longest answer in bytes. The reason of a failed start can fill a line, and grows when it is escaped.
const MAX_ANSWER: u64 = 5 * MAX_LINE as u64;

/// Connects through a descriptor of the directory, because the path may be longer than a socket address allows.
pub(super) async fn connect(dirs: &Dirs) -> io::Result<UnixStream> {
    let directory = open(&dirs.run, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    UnixStream::connect(format!("/proc/self/fd/{}/{}", directory.as_raw_fd(), crate::state::SOCKET)).await
}

/// Sends one request and reads one answer.
pub(super) async fn ask(dirs: &Dirs, request: Request) -> io::Result<ShimResponse> {
    let mut stream = connect(dirs).await?;
    stream.write_all(&line(&request)).await?;
    let mut answer = Vec::new();
    BufReader::new(stream.take(MAX_ANSWER)).read_until(b'\n', &mut answer).await?;
    Ok(serde_json::from_slice(&answer)?)
}

/// Opens a connection that carries the container's standard streams.
pub(super) async fn attach(dirs: &Dirs, wanted: Attach) -> io::Result<UnixStream> {
    let mut stream = connect(dirs).await?;
    stream.write_all(&line(&Request::Attach(wanted))).await?;
    let mut answer = Vec::new();
    // Byte by byte, because the container's output follows the answer.
    while answer.last() != Some(&b'\n') && answer.len() <= MAX_LINE {
        answer.push(stream.read_u8().await?);
    }
    match serde_json::from_slice(&answer)? {
        ShimResponse::Done => Ok(stream),
        ShimResponse::Failed { reason } => Err(io::Error::other(reason)),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
