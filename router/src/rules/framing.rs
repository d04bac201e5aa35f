//! Follows the bytes of an HTTP/1 connection, to find requests whose end is ambiguous.
//!
//! hyper accepts a request with both `Content-Length` and `Transfer-Encoding`, with a repeated length, or with lines
//! that end without a carriage return, and does not tell its caller. A proxy in front may have read such a request
//! differently, so the router refuses it. This check only refuses: hyper alone decides what a request contains.
//! It also finds the characters in the target of a request that [`escape`] has to replace.

use super::escape;

/// How much of a line is examined: more than a valid line with a length needs.
const KEPT: usize = 64;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Expected {
    #[default]
    RequestLine,
    Header(Option<Length>),
    Body(u64),
    ChunkSize,
    Chunk(u64),
    ChunkEnd,
    Trailer,
    /// A request was invalid.
    Nothing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Length {
    Bytes(u64),
    Chunked,
}

/// The position in the requests of a connection. Requests are numbered from 0.
#[derive(Debug, Default)]
pub(crate) struct Framing {
    expected: Expected,
    /// The number of complete, valid requests.
    complete: u64,
    /// The start of the current line.
    line: Vec<u8>,
    last_byte: u8,
    /// The spaces so far in the request line. The target follows the first one.
    spaces: u8,
    /// Whether bytes follow the last complete request.
    has_rest: bool,
}

impl Framing {
    /// Returns the positions of the bytes to escape.
    pub(crate) fn read(&mut self, all: &[u8]) -> Vec<usize> {
        let (mut bytes, mut raw) = (all, Vec::new());
        while !bytes.is_empty() {
            self.has_rest = true;
            if self.expected == Expected::RequestLine {
                self.find_raw(bytes, all.len() - bytes.len(), &mut raw);
            }
            let available = bytes.len() as u64;
            let (used, next) = match self.expected {
                Expected::Nothing => break,
                Expected::Body(left) if left > available => (bytes.len(), Expected::Body(left - available)),
                Expected::Chunk(left) if left > available => (bytes.len(), Expected::Chunk(left - available)),
                Expected::Body(left) => (left as usize, self.finish()),
                Expected::Chunk(left) => (left as usize, Expected::ChunkEnd),
                _ => self.read_line(bytes),
            };
            (bytes, self.expected) = (&bytes[used..], next);
        }
        raw
    }

    /// Examines the next part of a request line. `start`: the position of `bytes`.
    fn find_raw(&mut self, bytes: &[u8], start: usize, raw: &mut Vec<usize>) {
        for (position, byte) in (start..).zip(bytes) {
            match byte {
                b'\n' => {
                    self.spaces = 0;
                    return;
                }
                b' ' => self.spaces = self.spaces.saturating_add(1),
                _ if self.spaces == 1 && escape::needs_escape(*byte) => raw.push(position),
                _ => {}
            }
        }
    }

    /// Whether this request, or one before it, is invalid.
    pub(crate) fn refuses(&self, request: u64) -> bool {
        self.expected == Expected::Nothing && request >= self.complete
    }

    /// Whether the client has sent this request, and nothing after it.
    pub(crate) fn ends_with(&self, request: u64) -> bool {
        self.complete == request + 1 && !self.has_rest
    }

    /// Whether a request has begun, and is not complete.
    pub(crate) fn is_within_request(&self) -> bool {
        self.has_rest
    }

    fn finish(&mut self) -> Expected {
        (self.complete, self.has_rest) = (self.complete + 1, false);
        Expected::RequestLine
    }

    fn read_line(&mut self, bytes: &[u8]) -> (usize, Expected) {
        let end = bytes.iter().position(|byte| *byte == b'\n');
        let part = &bytes[..end.unwrap_or(bytes.len())];
        self.line.extend_from_slice(&part[..part.len().min(KEPT - self.line.len())]);
        self.last_byte = part.last().copied().unwrap_or(self.last_byte);
        let Some(end) = end else { return (bytes.len(), self.expected) };
        let next = if std::mem::take(&mut self.last_byte) == b'\r' { self.after_line() } else { None };
        self.line.clear();
        (end + 1, next.unwrap_or(Expected::Nothing))
    }

    fn after_line(&mut self) -> Option<Expected> {
        let (line, is_whole) = (self.line.strip_suffix(b"\r").unwrap_or(&self.line), self.line.len() < KEPT);
        Some(match (self.expected, line.is_empty()) {
            (Expected::RequestLine, true) | (Expected::Trailer, false) => self.expected,
            (Expected::RequestLine, false) => Expected::Header(None),
            (Expected::Header(None | Some(Length::Bytes(0))) | Expected::Trailer, true) => self.finish(),
            (Expected::Header(Some(Length::Bytes(length))), true) => Expected::Body(length),
            (Expected::Header(Some(Length::Chunked)) | Expected::ChunkEnd, true) => Expected::ChunkSize,
            (Expected::Header(known), false) => {
                let length = match (field(line, b"content-length:"), field(line, b"transfer-encoding:")) {
                    (Some(digits), _) => Length::Bytes(number(digits, 10)?),
                    (_, Some(coding)) => coding.eq_ignore_ascii_case(b"chunked").then_some(Length::Chunked)?,
                    (None, None) => return Some(self.expected),
                };
                (known.is_none() && is_whole).then_some(Expected::Header(Some(length)))?
            }
            (Expected::ChunkSize, _) => {
                let digits = line.split(|byte| *byte == b';').next().filter(|digits| digits.len() < KEPT / 2)?;
                match number(digits.trim_ascii_end(), 16)? {
                    0 => Expected::Trailer,
                    size => Expected::Chunk(size),
                }
            }
            (Expected::ChunkEnd | Expected::Body(_) | Expected::Chunk(_) | Expected::Nothing, _) => return None,
        })
    }
}

fn field<'a>(line: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (start, value) = line.split_at_checked(name.len())?;
    start.eq_ignore_ascii_case(name).then(|| value.trim_ascii())
}

fn number(digits: &[u8], radix: u32) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(digits).ok().filter(|digits| !digits.starts_with('+'))?, radix).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_does_not_depend_on_how_the_bytes_arrive() {
        let bytes = b"PUT /< HTTP/1.1\r\nA: <\r\nContent-Length: 3\r\n\r\n\n <\r\n\
            P#T /?# HTTP/1.1\r\nTransfer-Encoding: Chunked\r\n\r\n2;a=b\r\n\n\n\r\n0\r\nA: b\r\n\r\n\
            PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nContent-Length: 3\r\n\r\n";
        for size in 1..=bytes.len() {
            let mut framing = Framing::default();
            let raw = bytes.chunks(size).flat_map(|part| framing.read(part).into_iter().map(|position| part[position]));
            assert_eq!(raw.collect::<Vec<_>>(), b"<#");
            assert_eq!([0, 1, 2].map(|request| framing.refuses(request)), [false, false, true], "{size}");
        }
    }
}
