//! Connects the CLI's standard streams, or its terminal, to a process in a container.

use std::io::{IsTerminal, Read};

use anyhow::{Context, Result};
use bytes::{Bytes, BytesMut};
use futures::TryStreamExt;
use skep_client::containers::TerminalSize;
use skep_client::{Connection, Error, Frames, frames};
use skep_terminal::{SavedModes, SignalSet, WindowSize};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio_util::io::ReaderStream;

use crate::ui::logs;

/// Key sequence that detaches the client, Ctrl-P Ctrl-Q. The container continues to run.
const DETACH: [u8; 2] = [0x10, 0x11];

/// Why an attached session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionEnd {
    /// The process has closed its output.
    Closed,
    /// The user has detached.
    Detached,
}

/// Prints the output of a container until it ends.
pub(crate) async fn print(mut frames: Frames) -> Result<()> {
    while let Some(frame) = frames.try_next().await? {
        logs::write(frame.output, &frame.bytes)?;
    }
    Ok(())
}

/// Copies in both directions until the process closes its output. `resize` tells the node the size of the terminal.
pub(crate) async fn attach_streams(
    connection: Connection,
    input: bool,
    tty: bool,
    resize: impl AsyncFn(TerminalSize) -> skep_client::Result<()>,
) -> Result<SessionEnd> {
    let is_terminal = tty && std::io::stdin().is_terminal();
    let _raw = if is_terminal && input {
        let raw = SavedModes::new().and_then(|modes| modes.enter_raw_mode().map(|()| modes));
        Some(raw.context("the terminal can't be set to raw mode")?)
    } else {
        None
    };
    let (output, mut program) = tokio::io::split(connection);
    let printed = print(frames(ReaderStream::new(output).map_err(Error::Closed), tty));
    let typed = async {
        if !input {
            return std::future::pending().await;
        }
        let (mut stdin, mut keys) = (standard_input(is_terminal), DetachDetector::default());
        while let Some(bytes) = stdin.recv().await {
            let (bytes, detached) = if is_terminal { keys.pass(&bytes) } else { (bytes, false) };
            if program.write_all(&bytes).await.is_err() {
                break;
            }
            if detached {
                return SessionEnd::Detached;
            }
        }
        // The process sees the end of its input, and may continue to write output.
        let _ = program.shutdown().await;
        std::future::pending().await
    };
    let sized = async {
        if !is_terminal {
            return std::future::pending::<Result<()>>().await;
        }
        let mut changes = SignalSet::resize()?;
        loop {
            if let Some(WindowSize { rows, columns }) = skep_terminal::size() {
                // Ignored: the process may have ended.
                let _ = resize(TerminalSize { rows, columns }).await;
            }
            changes.recv().await;
        }
    };
    tokio::select! {
        printed = printed => printed.map(|()| SessionEnd::Closed),
        ended = typed => Ok(ended),
        sized = sized => sized.map(|()| SessionEnd::Closed),
    }
}

/// Reads standard input on a separate thread, because a blocking read can't be cancelled.
fn standard_input(is_raw: bool) -> mpsc::Receiver<Bytes> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut buffer = vec![0; 32 << 10];
        let read = if is_raw { skep_terminal::read_raw } else { |buffer: &mut [u8]| std::io::stdin().read(buffer) };
        while let Ok(count @ 1..) = read(&mut buffer) {
            if sender.blocking_send(Bytes::copy_from_slice(&buffer[..count])).is_err() {
                return;
            }
        }
    });
    receiver
}

/// Detects the detach sequence in the user's input.
#[derive(Debug, Default)]
struct DetachDetector {
    /// Whether the last key was the first one of the sequence.
    partial: bool,
}

impl DetachDetector {
    /// Returns the input for the process, and whether the user detaches.
    fn pass(&mut self, typed: &[u8]) -> (Bytes, bool) {
        let mut passed = BytesMut::with_capacity(typed.len() + 1);
        for &key in typed {
            if self.partial && key == DETACH[1] {
                return (passed.freeze(), true);
            }
            passed.extend(self.partial.then_some(DETACH[0]));
            self.partial = key == DETACH[0];
            passed.extend((!self.partial).then_some(key));
        }
        (passed.freeze(), false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_detach_sequence_ends_the_session() {
        let mut keys = DetachDetector::default();
        assert_eq!(keys.pass(b"ab\x10"), (Bytes::from_static(b"ab"), false));
        assert_eq!(keys.pass(b"c"), (Bytes::from_static(b"\x10c"), false));
        assert_eq!(keys.pass(b"d\x10\x11e"), (Bytes::from_static(b"d"), true));
    }
}
