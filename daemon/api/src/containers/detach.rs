//! The keys that detach a client from a terminal in `attach` and `exec`. Command line clients find them by themselves;
//! SDKs rely on the daemon.

use std::io;

use bytes::Bytes;
use futures::StreamExt;
use tokio::io::AsyncRead;
use tokio_util::io::{ReaderStream, StreamReader};

use crate::ApiError;

const DEFAULT: &str = "ctrl-p,ctrl-q";

/// A sequence of keys, and how many of them were typed last.
pub(crate) struct DetachKeys {
    keys: Vec<u8>,
    typed: usize,
}

impl DetachKeys {
    /// Parses a sequence such as `ctrl-p,q`; empty: the default one.
    pub(crate) fn parse(text: &str) -> Result<Self, ApiError> {
        let key = |key: &str| match (key.as_bytes(), key.strip_prefix("ctrl-").map(str::as_bytes)) {
            ([key], _) => Some(*key),
            (_, Some([key @ (b'a'..=b'z' | b'@' | b'['..=b'_')])) => Some(key & 0x1f),
            _ => None,
        };
        let keys: Option<Vec<u8>> = if text.is_empty() { DEFAULT } else { text }.split(',').map(key).collect();
        let keys = keys.ok_or_else(|| ApiError::bad_request(format!("Invalid detach keys ({text}) provided")))?;
        Ok(Self { keys, typed: 0 })
    }

    /// The input of a client. After the sequence it fails, as if the client had disconnected.
    pub(crate) fn watch(mut self, input: impl AsyncRead) -> impl AsyncRead {
        let detached = || io::Error::from(io::ErrorKind::ConnectionAborted);
        StreamReader::new(ReaderStream::new(input).map(move |chunk| self.filter(&chunk?).ok_or_else(detached)))
    }

    /// Returns the bytes for the process; `None` when the sequence is complete. Keys that arrive in one chunk with
    /// other bytes do not count, because they were not typed.
    fn filter(&mut self, chunk: &[u8]) -> Option<Bytes> {
        let (held, rest) = self.keys.split_at(self.typed);
        if rest.starts_with(chunk) {
            self.typed += chunk.len();
            return (self.typed < self.keys.len()).then(Bytes::new);
        }
        self.typed = 0;
        Some([held, chunk].concat().into())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn detach_keys_are_single_characters() {
        for (keys, valid) in
            [("", true), ("ctrl-p,ctrl-q", true), ("a,ctrl-@", true), ("ctrl-zz", false), ("ab", false)]
        {
            assert_eq!(DetachKeys::parse(keys).is_ok(), valid, "{keys}");
        }
    }

    #[test]
    fn only_the_whole_sequence_detaches() {
        let mut keys = DetachKeys::parse("").unwrap();
        for (chunk, passed) in [
            ("a\x10\x11", Some("a\x10\x11")),
            ("\x10", Some("")),
            ("b", Some("\x10b")),
            ("\x10", Some("")),
            ("\x11", None),
        ] {
            assert_eq!(keys.filter(chunk.as_bytes()).as_deref(), passed.map(str::as_bytes), "{chunk:?}");
        }
    }
}
