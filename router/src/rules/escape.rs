//! Escapes the characters of a request's target that hyper refuses, before hyper reads them.
//!
//! Browsers escape them too, but people and scripts send `?q=up{job="a"}` as it is. An escape means the same to a task,
//! and all rules see the escaped form. Spaces and control characters stay, so their requests are still refused.

use httlib_huffman::DecoderSpeed;

/// The length of the connection preface, and of the header of a frame (RFC 9113, 3.4 and 4.1).
const PREFACE: usize = 24;
const FRAME_HEADER: usize = 9;
/// The largest payload that hyper accepts.
const MAX_PAYLOAD: usize = 16 << 10;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// The size of the table for HPACK that clients may use. An escaped path would take more of it than the client counts.
pub(crate) const TABLE_SIZE: u32 = 0;

/// Whether a byte of a target has to be escaped. hyper would drop all that follows `#`.
pub(super) fn needs_escape(byte: u8) -> bool {
    matches!(byte, b'"' | b'#' | b'<' | b'>' | b'`' | 0x80..)
}

/// Escapes the bytes at these ascending positions.
pub(crate) fn escape_positions(bytes: &[u8], positions: &[usize]) -> Vec<u8> {
    let (mut escaped, mut start) = (Vec::with_capacity(bytes.len() + 2 * positions.len()), 0);
    for position in positions {
        escaped.extend_from_slice(&bytes[start..*position]);
        escaped.extend_from_slice(percent_encoding::percent_encode_byte(bytes[*position]).as_bytes());
        start = position + 1;
    }
    escaped.extend_from_slice(&bytes[start..]);
    escaped
}

/// Follows the frames of an HTTP/2 client, and escapes the field `:path` in each HEADERS frame.
///
/// Clients have to get [`TABLE_SIZE`]. Until then they may fill a table, in which the longer values make hyper forget
/// old entries earlier. A reference to such an entry ends the connection; it never means another field.
pub(crate) struct Http2Paths {
    /// The number of bytes that pass unchanged before the next frame.
    passing: usize,
    /// The start of a frame whose header, or whose payload with fields, is incomplete.
    held: Vec<u8>,
}

impl Http2Paths {
    pub(crate) fn new() -> Self {
        Self { passing: PREFACE, held: Vec::new() }
    }

    /// Takes the next bytes of the client. Returns those for hyper.
    pub(crate) fn read(&mut self, mut bytes: &[u8]) -> Vec<u8> {
        let mut output = Vec::with_capacity(bytes.len());
        while !bytes.is_empty() {
            let wanted = match self.passing {
                0 => FRAME_HEADER + payload_length(&self.held).unwrap_or(0) - self.held.len(),
                passing => passing,
            };
            let (part, rest) = bytes.split_at(wanted.min(bytes.len()));
            bytes = rest;
            if self.passing > 0 {
                self.passing -= part.len();
                output.extend_from_slice(part);
                continue;
            }
            self.held.extend_from_slice(part);
            let Some(length) = payload_length(&self.held) else { continue };
            if self.held[3] != HEADERS || length > MAX_PAYLOAD {
                self.passing = length;
                output.extend(std::mem::take(&mut self.held));
            } else if self.held.len() == FRAME_HEADER + length {
                let frame = std::mem::take(&mut self.held);
                output.extend(with_escaped_path(&frame).unwrap_or(frame));
            }
        }
        output
    }
}

/// `None`: the header of the frame is incomplete.
fn payload_length(frame: &[u8]) -> Option<usize> {
    let [high, middle, low, ..] = *frame.first_chunk::<FRAME_HEADER>()?;
    Some(u32::from_be_bytes([0, high, middle, low]) as usize)
}

/// Rewrites a HEADERS frame (RFC 7541, 6). `None`: it needs no change, or hyper will refuse it.
fn with_escaped_path(frame: &[u8]) -> Option<Vec<u8>> {
    let (flags, mut fields) = (frame[4], &frame[FRAME_HEADER..]);
    let padding = if flags & PADDED == 0 { 0 } else { usize::from(*fields.split_off_first()?) };
    fields = fields.get(if flags & PRIORITY == 0 { 0 } else { 5 }..fields.len().checked_sub(padding)?)?;
    loop {
        let (bits, has_value) = match fields.first()? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let is_path = match integer(&mut fields, bits)? {
            _ if !has_value => continue,
            0 => decoded(string(&mut fields)?)? == b":path",
            index => matches!(index, 4 | 5),
        };
        let start = frame.len() - padding - fields.len();
        let value = string(&mut fields)?;
        if is_path {
            return replace(frame, start..frame.len() - padding - fields.len(), &decoded(value)?);
        }
    }
}

/// Puts the escaped `path` in the place of its string.
fn replace(frame: &[u8], place: std::ops::Range<usize>, path: &[u8]) -> Option<Vec<u8>> {
    let positions: Vec<usize> = (0..path.len()).filter(|position| needs_escape(path[*position])).collect();
    let path =
        (!positions.is_empty()).then(|| escape_positions(path, &positions)).filter(|path| path.len() < MAX_PAYLOAD)?;
    let length = match path.len().checked_sub(127) {
        None => vec![path.len() as u8],
        Some(rest @ ..128) => vec![127, rest as u8],
        Some(rest) => vec![127, rest as u8 | 0x80, (rest >> 7) as u8],
    };
    let mut frame = [&frame[..place.start], &length, &path, &frame[place.end..]].concat();
    let payload = Some(frame.len() - FRAME_HEADER).filter(|length| *length <= MAX_PAYLOAD)?;
    frame[..3].copy_from_slice(&(payload as u32).to_be_bytes()[1..]);
    Some(frame)
}

/// Takes an integer that begins in the low `bits` of a byte (RFC 7541, 5.1).
fn integer(bytes: &mut &[u8], bits: u32) -> Option<usize> {
    let mask = (1 << bits) - 1;
    let mut number = usize::from(*bytes.split_off_first()?) & mask;
    if number < mask {
        return Some(number);
    }
    for shift in [0, 7, 14] {
        let byte = *bytes.split_off_first()?;
        number += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// Takes a string. Returns whether it has the Huffman code, and its bytes.
fn string<'a>(bytes: &mut &'a [u8]) -> Option<(bool, &'a [u8])> {
    let (is_coded, length) = (*bytes.first()? >= 0x80, integer(bytes, 7)?);
    Some((is_coded, bytes.split_off(..length)?))
}

fn decoded((is_coded, bytes): (bool, &[u8])) -> Option<Vec<u8>> {
    if !is_coded {
        return Some(bytes.to_vec());
    }
    let mut text = Vec::with_capacity(2 * bytes.len());
    httlib_huffman::decode(bytes, &mut text, DecoderSpeed::FiveBits).ok().map(|()| text)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::collection::vec;
    use proptest::prelude::any;

    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    fn passed(frames: &[u8], size: usize) -> Vec<u8> {
        let (mut paths, bytes) = (Http2Paths::new(), [&[0; PREFACE], frames].concat());
        bytes.chunks(size).flat_map(|part| paths.read(part)).skip(PREFACE).collect()
    }

    #[test]
    fn only_the_path_changes_however_the_bytes_arrive() {
        let mut coded = Vec::new();
        httlib_huffman::encode("/?\"é".as_bytes(), &mut coded).unwrap();
        let frames = |short: &[u8], long: &[u8]| {
            [
                frame(0, 0, b"\x04\x01\""),
                frame(
                    HEADERS,
                    PADDED | PRIORITY,
                    &[b"\x02\"\"\"\"\"\x20\x82\x41\x01\"\x44", short, b"\x13\x01\"\0\0"].concat(),
                ),
                frame(HEADERS, 0, &[b"\x10\x05:path", long].concat()),
            ]
            .concat()
        };
        let given = frames(&[&[0x80 | coded.len() as u8][..], &coded].concat(), &[&[100][..], &[b'<'; 100]].concat());
        let expected = frames(b"\x0b/?%22%C3%A9", &[&[127, 173, 1][..], &b"%3C".repeat(100)].concat());
        for size in 1..=given.len() {
            assert_eq!(passed(&given, size), expected, "{size}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_fields_stay_one_frame(flags: u8, start in vec(any::<u8>(), 0..3), value in vec(any::<u8>(), 0..9), is_coded: bool) {
            let length = value.len() as u8 | if is_coded { 0x80 } else { 0 };
            let output = passed(&frame(HEADERS, flags, &[&start[..], &[4, length], &value].concat()), 7);
            assert_eq!(payload_length(&output), Some(output.len() - FRAME_HEADER));
        }
    }
}
