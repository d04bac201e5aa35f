//! Requests to a shim over its Unix socket. The caller sets the deadlines; the size of an answer is limited.

use std::io;
use std::os::fd::AsRawFd;

use rustix::fs::{Mode, OFlags, open};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::shim::protocol::{Attach, MAX_LINE, Request, ShimResponse, line};
use crate::state::Dirs;

/// Connects through a descriptor of the directory, because the path may be longer than a socket address allows.
pub(super) async fn connect(dirs: &Dirs) -> io::Result<UnixStream> {
    let directory = open(&dirs.run, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    UnixStream::connect(format!("/proc/self/fd/{}/{}", directory.as_raw_fd(), crate::state::SOCKET)).await
}

/// Sends one request and reads one answer.
pub(super) async fn ask(dirs: &Dirs, request: Request) -> io::Result<ShimResponse> {
    let mut stream = connect(dirs).await?;
    stream.write_all(&line(&request)).await?;
    let mut out = Vec::new();
    loop {
        let mut buffer = [0u8; 1024];
        let count = stream.read(&mut buffer).await?;
        out.extend_from_slice(&buffer[..count]);
        if let Some(end) = out.iter().position(|byte| *byte == b'\n') {
            return Ok(serde_json::from_slice(&out[..end])?);
        }
        if count == 0 || out.len() > 4 * MAX_LINE {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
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
