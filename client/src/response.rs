//! Reads a response: as one value, as bytes, as JSON lines, or as the output of a container.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use http::{StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use skep_common::frames as format;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use crate::{Error, Result};

const UNKNOWN_ROUTE: &str = "the daemon does not support this request; check with `skep version` that it is Skep, and not older than this client";

/// Maximum length of one JSON message in a stream, in bytes.
const MAX_LINE: usize = 1 << 20;

/// Maximum size of a response that is not a stream, in bytes.
const MAX_RESPONSE: usize = 256 << 20;

/// The body of a response, as it arrives.
pub type ByteStream = BoxStream<'static, Result<Bytes>>;

/// The JSON messages of a response, as they arrive.
pub type Messages<T> = BoxStream<'static, Result<T>>;

/// The output of a container, as it arrives.
pub type Frames = BoxStream<'static, Result<Frame>>;

/// An output stream of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Output {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
    /// Not from the container: a sentence about lines that a log lacks, without a line break.
    Note,
}

/// A part of the output of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The stream that the container wrote to.
    pub output: Output,
    /// Any bytes: a frame may end within a line or a character.
    pub bytes: Bytes,
}

/// A successful response whose body is not read yet.
#[derive(Debug)]
pub struct Response {
    http: http::Response<Incoming>,
    host: String,
    path: String,
}

impl Response {
    pub(crate) fn new(http: http::Response<Incoming>, host: String, path: String) -> Self {
        Self { http, host, path }
    }

    /// Turns an error status into an error with the node's message.
    pub(crate) async fn check_status(self) -> Result<Self> {
        let status = self.http.status();
        if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(self);
        }
        let bytes = self.bytes().await?;
        let message = match serde_json::from_slice::<skep_model::ErrorBody>(&bytes) {
            Ok(body) => body.message,
            Err(_) => format!("{status}: {}", String::from_utf8_lossy(&bytes).trim()),
        };
        // Docker's answer, and Skep's, for a route that does not exist.
        let message = if message == "page not found" { UNKNOWN_ROUTE.to_owned() } else { message };
        Err(Error::Response { status, message })
    }

    /// The texts of the `Warning` headers, which have the form `299 skep "text"`.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = &str> {
        self.http
            .headers()
            .get_all(header::WARNING)
            .into_iter()
            .filter_map(|value| value.to_str().ok()?.split('"').nth(1))
    }

    pub(crate) fn into_http(self) -> http::Response<Incoming> {
        self.http
    }

    /// The size of the body in bytes, if the node has announced it.
    pub fn size(&self) -> Option<u64> {
        self.http.headers().get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
    }

    /// Decodes the body. An empty body counts as `null`.
    pub async fn json<T: DeserializeOwned>(self) -> Result<T> {
        self.json_or(b"null").await
    }

    /// Decodes the body, or `empty` if there is none.
    pub(crate) async fn json_or<T: DeserializeOwned>(self, empty: &[u8]) -> Result<T> {
        let (host, path) = (self.host.clone(), self.path.clone());
        let bytes = self.bytes().await?;
        let json: &[u8] = if bytes.is_empty() { empty } else { &bytes };
        serde_json::from_slice(json).map_err(|source| Error::Decode { host, path, source })
    }

    /// Reads the whole body.
    pub async fn bytes(self) -> Result<Bytes> {
        let (mut pieces, mut all) = (self.stream(), BytesMut::new());
        while let Some(piece) = pieces.try_next().await? {
            all.extend_from_slice(&piece);
            if all.len() > MAX_RESPONSE {
                return Err(Error::TooLarge(MAX_RESPONSE));
            }
        }
        Ok(all.freeze())
    }

    /// The body as a stream of bytes.
    pub fn stream(self) -> ByteStream {
        self.http.into_body().into_data_stream().map_err(|error| Error::Closed(io::Error::other(error))).boxed()
    }

    /// The body as a stream with one JSON message on each line.
    pub fn messages<T: DeserializeOwned + 'static>(self) -> Messages<T> {
        let Self { http, host, path } = self;
        let reader = StreamReader::new(http.into_body().into_data_stream().map_err(io::Error::other));
        let messages = FramedRead::new(reader, LinesCodec::new_with_max_length(MAX_LINE)).map(move |line| {
            let line = line.map_err(|error| Error::Closed(io::Error::other(error)))?;
            serde_json::from_str(&line).map_err(|source| Error::Decode {
                host: host.clone(),
                path: path.clone(),
                source,
            })
        });
        messages.boxed()
    }
}

/// Passes a stream on if it starts as a tar archive does: with a header, or with the zeros that end an empty one.
pub(crate) async fn expect_tar(mut pieces: ByteStream) -> Result<ByteStream> {
    const BLOCK: usize = 512;
    const MAGIC_OFFSET: usize = 257;
    let mut start = BytesMut::new();
    while start.len() < BLOCK {
        let piece = pieces.try_next().await?.ok_or(Error::NoResult("tar archive"))?;
        start.extend_from_slice(&piece);
    }
    if !start[MAGIC_OFFSET..].starts_with(b"ustar") && start[..BLOCK].iter().any(|byte| *byte != 0) {
        return Err(Error::NoResult("tar archive"));
    }
    let first: Result<Bytes> = Ok(start.freeze());
    Ok(stream::iter([first]).chain(pieces).boxed())
}

/// Splits the output of a container into standard output and standard error. With `tty` all of it is standard output.
pub fn frames(bytes: impl Stream<Item = Result<Bytes>> + Send + 'static, tty: bool) -> Frames {
    if tty {
        return bytes.map_ok(|bytes| Frame { output: Output::Stdout, bytes }).boxed();
    }
    let frames = stream::try_unfold((Box::pin(bytes), BytesMut::new()), |(mut source, mut buffer)| async move {
        loop {
            if let Some(frame) = take_frame(&mut buffer)? {
                return Ok(Some((frame, (source, buffer))));
            }
            let Some(bytes) = source.try_next().await? else { return Ok(None) };
            buffer.extend_from_slice(&bytes);
        }
    });
    frames.boxed()
}

/// Removes the first frame from the buffer, if it is complete.
fn take_frame(buffer: &mut BytesMut) -> Result<Option<Frame>> {
    let first = format::first(buffer).map_err(|damage| Error::Stream(damage.to_string()))?;
    let Some((output, length)) = first else { return Ok(None) };
    buffer.advance(format::HEADER);
    let bytes = buffer.split_to(length).freeze();
    match output {
        format::Output::Stdout => Ok(Some(Frame { output: Output::Stdout, bytes })),
        format::Output::Stderr => Ok(Some(Frame { output: Output::Stderr, bytes })),
        format::Output::Note => Ok(Some(Frame { output: Output::Note, bytes })),
        format::Output::System => Err(Error::Stream(String::from_utf8_lossy(&bytes).trim_end().to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn only_a_tar_archive_is_passed_on() {
        let mut archive = vec![1_u8; 1024];
        archive[257..262].copy_from_slice(b"ustar");
        for (body, is_tar) in [(archive, true), (vec![0; 1024], true), (Vec::new(), false), (vec![b'<'; 1024], false)] {
            let pieces: Vec<Result<Bytes>> = body.chunks(100).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
            let read = async {
                let passed: Vec<Bytes> = expect_tar(stream::iter(pieces).boxed()).await?.try_collect().await?;
                Ok::<Vec<u8>, Error>(passed.concat())
            };
            assert_eq!(read.now_or_never().and_then(Result::ok), is_tar.then_some(body));
        }
    }
}
