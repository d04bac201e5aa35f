//! Percent-encodes the characters of request lines that Docker's server accepts and hyper does not, such as the quotes
//! in `?filters={"status":["running"]}`. hyper has no option for that, so the connection is changed before hyper reads
//! it.
//!
//! To find each request line of a connection, [`Scanner`] follows the framing of requests (RFC 9112). It validates
//! nothing: hyper closes the connection after a malformed request. Headers, bodies and upgraded connections are never
//! changed.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum size of the request headers, and of response data that is buffered for a slow client, in bytes.
pub(crate) const MAX_BUFFERED: usize = 64 << 10;

/// A client's connection whose request lines are percent-encoded.
pub(crate) struct Escaping<T> {
    inner: T,
    scanner: Scanner,
    /// Changed bytes that were not read yet.
    unread: Bytes,
}

impl<T> Escaping<T> {
    pub(crate) fn new(inner: T) -> Self {
        Self { inner, scanner: Scanner::default(), unread: Bytes::new() }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Escaping<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            let start = buf.filled().len();
            ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;
            let Some(changed) = self.scanner.escape(&buf.filled()[start..]) else { return Poll::Ready(Ok(())) };
            buf.set_filled(start);
            self.unread = changed.into();
        }
        let length = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Escaping<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// The part of a request that the next line belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RequestPart {
    #[default]
    RequestLine,
    Headers {
        length: u64,
        is_chunked: bool,
    },
    ChunkSize,
    Trailers,
    /// The rest of the connection is not HTTP, or is malformed.
    Opaque,
}

/// Follows the requests of one connection. Pure.
#[derive(Debug, Default)]
struct Scanner {
    /// The bytes of a body or chunk that come before the next line.
    skip: u64,
    part: RequestPart,
    /// The beginning of the current line.
    line: Vec<u8>,
}

impl Scanner {
    /// Takes the next bytes of the connection. Returns their replacement; `None`: they need no change.
    fn escape(&mut self, input: &[u8]) -> Option<Vec<u8>> {
        let (mut output, mut copied, mut at) = (Vec::new(), 0, 0);
        while at < input.len() && self.part != RequestPart::Opaque {
            if self.skip > 0 {
                let length = usize::try_from(self.skip).unwrap_or(usize::MAX).min(input.len() - at);
                self.skip -= length as u64;
                at += length;
                continue;
            }
            let byte = input[at];
            // Docker's server does not treat `#` as the start of a fragment, and accepts text that is not UTF-8.
            if self.part == RequestPart::RequestLine && matches!(byte, b'"' | b'<' | b'>' | b'`' | b'#' | 0x80..) {
                output.extend_from_slice(&input[copied..at]);
                output.extend_from_slice(percent_encoding::percent_encode_byte(byte).as_bytes());
                copied = at + 1;
            }
            at += 1;
            match byte {
                b'\n' => {
                    self.part = self.after_line().unwrap_or(RequestPart::Opaque);
                    self.line.clear();
                }
                _ if self.line.len() >= MAX_BUFFERED => self.part = RequestPart::Opaque,
                _ => self.line.push(byte),
            }
        }
        (copied > 0).then(|| [output.as_slice(), &input[copied..]].concat())
    }

    /// The part that follows the current line; `None`: the line is malformed.
    fn after_line(&mut self) -> Option<RequestPart> {
        let line = String::from_utf8_lossy(self.line.trim_ascii());
        Some(match self.part {
            RequestPart::RequestLine | RequestPart::Trailers if line.is_empty() => RequestPart::RequestLine,
            RequestPart::RequestLine => RequestPart::Headers { length: 0, is_chunked: false },
            RequestPart::Headers { is_chunked: true, .. } if line.is_empty() => RequestPart::ChunkSize,
            RequestPart::Headers { length, .. } if line.is_empty() => {
                self.skip = length;
                RequestPart::RequestLine
            }
            RequestPart::Headers { length, is_chunked } => {
                let (name, value) = line.split_once(':')?;
                match name.to_ascii_lowercase().as_str() {
                    "content-length" => RequestPart::Headers { length: value.trim().parse().ok()?, is_chunked },
                    "transfer-encoding" => RequestPart::Headers { length, is_chunked: true },
                    // The client may send the bytes of the other protocol before it has the response.
                    "upgrade" => RequestPart::Opaque,
                    _ => self.part,
                }
            }
            RequestPart::ChunkSize => match u64::from_str_radix(line.split(';').next()?.trim(), 16).ok()? {
                0 => RequestPart::Trailers,
                size => {
                    self.skip = size.checked_add("\r\n".len() as u64)?;
                    RequestPart::ChunkSize
                }
            },
            RequestPart::Trailers | RequestPart::Opaque => self.part,
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn only_request_lines_change_however_the_bytes_arrive() {
        // `@` marks the places that change.
        let body = "GET /\"<#> HTTP/1.1\r\n\r\n";
        let length = body.len();
        let requests = [
            "\r\nGET /?@ HTTP/1.1\r\nEtag: \"a\"\r\n\r\n".to_owned(),
            format!("POST /@ HTTP/1.1\ncontent-LENGTH:  {length} \n\n{body}"),
            format!(
                "POST /?@ HTTP/1.1\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n{length:X};a=\"b\"\r\n{body}\r\n\
                 {length:x}\r\n{body}\r\n0\r\nEtag: \"a\"\r\n\r\n"
            ),
            format!("POST /?@ HTTP/1.1\r\nUpgrade: tcp\r\nContent-Length: 2\r\n\r\n\"\"{body}{body}"),
        ];
        let requests = requests.concat();
        for piece in [1, 2, 3, 7, 50, 1000] {
            let (mut client, server) = tokio::io::duplex(piece);
            let sent = requests.replace('@', "{\"é\":[<`#>]}");
            let write = async move { client.write_all(sent.as_bytes()).await };
            let (mut server, mut received) = (Escaping::new(server), String::new());
            tokio::try_join!(write, server.read_to_string(&mut received)).unwrap();
            assert_eq!(received, requests.replace('@', "{%22%C3%A9%22:[%3C%60%23%3E]}"), "{piece}");
        }
    }
}
