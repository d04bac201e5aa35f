//! The format that multiplexes standard output and standard error of a container on one stream, as in the Engine API.
//! Each frame has a header of eight bytes: stream, three zeros, length (big-endian).

/// Length of a header in bytes.
pub const HEADER: usize = 8;
/// Maximum length of a frame's content in bytes. Writers send much shorter frames.
const MAX_FRAME: usize = 16 << 20;

/// The stream of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Output {
    /// Standard output.
    Stdout = 1,
    /// Standard error.
    Stderr = 2,
    /// An error message of the server. Clients print it and stop.
    System = 3,
    /// A remark of the server about a log. Docker has no such stream, so a client has to ask for it.
    Note = 4,
}

/// A header is not valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The first byte is not the number of a stream.
    #[error("the output stream is corrupt: unknown stream type {0}")]
    Stream(u8),
    /// The length is above the limit.
    #[error("the output stream is corrupt: a frame of {0} bytes exceeds the size limit")]
    Length(usize),
}

/// The header of a frame with `length` bytes of content.
pub fn header(output: Output, length: usize) -> [u8; HEADER] {
    let [a, b, c, d] = u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes();
    [output as u8, 0, 0, 0, a, b, c, d]
}

/// Stream and content length of the first frame. `None` if the frame is not complete yet.
pub fn first(buffer: &[u8]) -> Result<Option<(Output, usize)>, Error> {
    let Some(&[output, _, _, _, a, b, c, d]) = buffer.first_chunk() else { return Ok(None) };
    let output = match output {
        // Some servers use 0, which means standard input.
        0 | 1 => Output::Stdout,
        2 => Output::Stderr,
        3 => Output::System,
        4 => Output::Note,
        other => return Err(Error::Stream(other)),
    };
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if length > MAX_FRAME {
        return Err(Error::Length(length));
    }
    Ok((buffer.len() - HEADER >= length).then_some((output, length)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_frames_are_returned() {
        let mut buffer = header(Output::Stderr, 2).to_vec();
        assert_eq!(buffer, b"\x02\0\0\0\0\0\0\x02");
        assert_eq!(first(&buffer[..7]), Ok(None));
        buffer.push(b'h');
        assert_eq!(first(&buffer), Ok(None));
        buffer.extend(b"i\x01");
        assert_eq!(first(&buffer), Ok(Some((Output::Stderr, 2))));
        assert!(first(b"HTTP/1.1 500").is_err());
        assert!(first(b"\x01\0\0\0\xff\0\0\0").is_err());
    }
}
