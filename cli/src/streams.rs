//! Splits the output of containers into standard output and standard error.

use std::io::Write;

use anyhow::{Context, Error, Result, bail};
use bytes::{Buf, Bytes, BytesMut};
use futures::{Stream, StreamExt};
use skep_common::frames::{self, Output};

use crate::ui::output;

/// The output stream of a part of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sink {
    /// Standard output.
    Out,
    /// Standard error.
    Err,
}

impl Sink {
    /// Writes to this program's stream.
    pub(crate) fn write(self, bytes: &[u8]) -> Result<()> {
        match self {
            Self::Out => output::raw(bytes),
            Self::Err => std::io::stderr().lock().write_all(bytes).context("standard error"),
        }
    }
}

/// Reads a log and calls `piece` for each frame. With `tty` there are no frames; all data is standard output.
pub(crate) async fn read<S, F>(mut stream: S, tty: bool, mut piece: F) -> Result<()>
where
    S: Stream<Item = Result<Bytes>> + Unpin,
    F: AsyncFnMut(Sink, &[u8]) -> Result<()>,
{
    let mut buffer = BytesMut::new();
    while let Some(bytes) = stream.next().await {
        buffer.extend_from_slice(&bytes?);
        if tty {
            let all = buffer.split();
            piece(Sink::Out, &all).await?;
            continue;
        }
        while let Some((output, length)) = frames::first(&buffer).map_err(Error::msg)? {
            buffer.advance(frames::HEADER);
            let bytes = buffer.split_to(length);
            match output {
                Output::Stdout => piece(Sink::Out, &bytes).await?,
                Output::Stderr => piece(Sink::Err, &bytes).await?,
                Output::System => bail!("{}", String::from_utf8_lossy(&bytes).trim_end()),
            }
        }
    }
    Ok(())
}
