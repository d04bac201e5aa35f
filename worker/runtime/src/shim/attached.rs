//! Clients that are attached to a container's standard streams.
//!
//! The container blocks while a client doesn't read, as it would with a terminal or a pipe.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use skep_common::frames::{self, Output};

use super::protocol::Attach;

/// When more bytes wait for a client, the container's output is not read.
const MAX_PENDING: usize = 1 << 20;
/// When more input waits for the container, clients' input is not read.
const MAX_INPUT: usize = 64 << 10;

/// An attached client.
pub(super) struct Attached {
    pub(super) stream: UnixStream,
    wants: Attach,
    pending: Vec<u8>,
}

impl Attached {
    pub(super) fn new(stream: UnixStream, wants: Attach) -> Self {
        Self { stream, wants, pending: Vec::new() }
    }

    /// Whether the client may still send input.
    pub(super) fn writes(&self) -> bool {
        self.wants.stdin
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.pending.len() >= MAX_PENDING
    }

    /// Queues output for the client: raw, or in frames of stream, three zero bytes and length.
    pub(super) fn push(&mut self, bytes: &[u8], stderr: bool, raw: bool) {
        if !(if stderr { self.wants.stderr } else { self.wants.stdout }) {
            return;
        }
        if !raw {
            let output = if stderr { Output::Stderr } else { Output::Stdout };
            self.pending.extend(frames::header(output, bytes.len()));
        }
        self.pending.extend_from_slice(bytes);
    }

    /// Sends as much as possible without blocking.
    pub(super) fn send(&mut self) -> io::Result<()> {
        send(&mut self.stream, &mut self.pending)
    }

    /// Moves all pending output into the socket's buffer, where a slow client can read it after the shim has ended.
    pub(super) fn send_rest(&mut self) {
        // Errors are ignored: the shim then sends the output until its deadline.
        let _ = rustix::net::sockopt::set_socket_send_buffer_size_force(&self.stream, self.pending.len() + MAX_PENDING);
        let _ = self.send();
    }

    /// Reads input. Returns `false` at its end.
    pub(super) fn read(&mut self, input: &mut Input) -> bool {
        let mut buffer = [0_u8; 4096];
        match self.stream.read(&mut buffer) {
            Ok(0) => {}
            Ok(count) => {
                input.push(&buffer[..count]);
                return true;
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                return true;
            }
            Err(_) => {}
        }
        self.wants.stdin = false;
        false
    }
}

/// The standard input of a container.
pub(super) struct Input {
    pub(super) writer: Option<File>,
    pending: Vec<u8>,
    /// Whether the input is closed after the pending bytes are written.
    ends: bool,
}

impl Input {
    pub(super) fn new(writer: Option<OwnedFd>) -> Self {
        Self { writer: writer.map(File::from), pending: Vec::new(), ends: false }
    }

    pub(super) fn has_pending(&self) -> bool {
        self.writer.is_some() && !self.pending.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.pending.len() >= MAX_INPUT
    }

    /// Queues input. Dropped if the container has closed its standard input.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        if self.writer.is_some() && !self.ends {
            self.pending.extend_from_slice(bytes);
            self.send();
        }
    }

    /// Drops the pending bytes. The input stays open, because a process may open its terminal again.
    pub(super) fn discard(&mut self) {
        self.pending = Vec::new();
    }

    pub(super) fn end(&mut self) {
        self.ends = true;
        self.send();
    }

    /// Writes as much as possible without blocking.
    pub(super) fn send(&mut self) {
        let Some(writer) = &mut self.writer else { return };
        let written = send(writer, &mut self.pending);
        if written.is_err() || (self.ends && self.pending.is_empty()) {
            (self.writer, self.pending) = (None, Vec::new());
        }
    }
}

/// Writes pending bytes until the other side would block.
fn send(to: &mut impl Write, pending: &mut Vec<u8>) -> io::Result<()> {
    let mut sent = 0;
    let result = loop {
        if sent == pending.len() {
            break Ok(());
        }
        match to.write(&pending[sent..]) {
            Ok(0) => break Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => sent += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break Ok(()),
            Err(error) => break Err(error),
        }
    };
    pending.drain(..sent);
    // Frees the memory, because the shim runs for a long time and rarely needs it again.
    if pending.is_empty() {
        *pending = Vec::new();
    }
    result
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn output_is_framed_without_a_terminal() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let wants = Attach { stdin: false, stdout: true, stderr: true };
        let mut attached = Attached::new(ours, wants);
        attached.push(b"a", false, false);
        attached.push(b"bc", true, false);
        attached.push(b"d", false, true);
        attached.send().unwrap();
        assert!(!attached.has_pending());
        drop(attached);
        let mut seen = Vec::new();
        theirs.read_to_end(&mut seen).unwrap();
        assert_eq!(seen, b"\x01\0\0\0\0\0\0\x01a\x02\0\0\0\0\0\0\x02bcd");
    }

    #[test]
    fn a_slow_client_gets_all_output_after_the_shim_has_ended() {
        if !rustix::process::geteuid().is_root() {
            return writeln!(io::stdout(), "UNTESTED: large socket buffers need root").unwrap();
        }
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let mut attached = Attached::new(ours, Attach { stdout: true, ..Attach::default() });
        attached.push(&vec![0; 3 * MAX_PENDING], false, true);
        attached.send().unwrap();
        attached.send_rest();
        drop(attached);
        assert_eq!(theirs.read_to_end(&mut Vec::new()).unwrap(), 3 * MAX_PENDING);
    }

    #[test]
    fn buffers_are_limited_and_input_is_closed() {
        let (ours, _theirs) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let mut attached = Attached::new(ours, Attach { stdout: true, ..Attach::default() });
        while !attached.is_full() {
            attached.push(&[0; 65536], false, true);
            attached.send().unwrap();
        }
        let (reader, writer) = rustix::pipe::pipe().unwrap();
        let mut input = Input::new(Some(writer));
        input.push(b"in");
        input.end();
        assert!(input.writer.is_none());
        let mut seen = String::new();
        std::fs::File::from(reader).read_to_string(&mut seen).unwrap();
        assert_eq!(seen, "in");
    }
}
