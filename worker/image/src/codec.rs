//! Compression and hashing of streams. The compression is detected by the first bytes, not by name or media type.
//! Memory use is limited to the window of a decoder.

use std::io::{self, BufReader, Cursor, Read, Write};

use skep_budget::Checked;

use crate::digest::{Digest, Digester};
use crate::limits::{LimitExceeded, LimitedCount};

/// Maximum window size of a zstd frame: 2^27 bytes, the default limit of `zstd`.
const ZSTD_WINDOW_LOG: u32 = 27;
/// Maximum memory of an xz decoder in KiB: the same size.
const XZ_MEMORY: u32 = 1 << (ZSTD_WINDOW_LOG - 10);
const SNIFF: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compression {
    None,
    Gzip,
    Zstd,
}

/// Compression of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Coding {
    /// A compression that image layers can have.
    Layer(Compression),
    Xz,
    Bzip2,
}

impl Coding {
    fn of(head: &[u8]) -> Self {
        match head {
            [0x1f, 0x8b, ..] => Self::Layer(Compression::Gzip),
            // A normal or a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Self::Layer(Compression::Zstd),
            [0xfd, b'7', b'z', b'X', b'Z', 0] => Self::Xz,
            [b'B', b'Z', b'h', b'1'..=b'9', ..] => Self::Bzip2,
            _ => Self::Layer(Compression::None),
        }
    }
}

/// Detects the compression. Returns it with the complete stream.
fn detect<'a, R: Read + 'a>(mut stream: R) -> io::Result<(Coding, impl Read + 'a)> {
    let mut head = Vec::with_capacity(SNIFF);
    stream.by_ref().take(SNIFF as u64).read_to_end(&mut head)?;
    Ok((Coding::of(&head), Cursor::new(head).chain(stream)))
}

/// Detects the compression of a layer. Fails for compressions that registries do not support.
pub(crate) fn sniff<'a, R: Read + 'a>(stream: R) -> io::Result<(Compression, impl Read + 'a)> {
    match detect(stream)? {
        (Coding::Layer(compression), stream) => Ok((compression, stream)),
        _ => {
            let text = "a layer can't be compressed with xz or bzip2; compress it with gzip or zstd instead";
            Err(io::Error::new(io::ErrorKind::Unsupported, text))
        }
    }
}

/// Decompresses a stream, if it is compressed.
pub(crate) fn decompress<'a, R: Read + 'a>(stream: R) -> io::Result<Box<dyn Read + 'a>> {
    let (coding, stream) = detect(Checked(stream))?;
    let plain: Box<dyn Read> = match coding {
        Coding::Layer(Compression::None) => Box::new(stream),
        Coding::Layer(Compression::Gzip) => {
            Box::new(flate2::bufread::MultiGzDecoder::new(BufReader::with_capacity(1 << 16, stream)))
        }
        Coding::Layer(Compression::Zstd) => {
            let mut decoder = zstd::stream::read::Decoder::new(stream)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG)?;
            Box::new(decoder)
        }
        Coding::Xz => {
            Box::new(lzma_rust2::XzReader::new_mem_limit(BufReader::with_capacity(1 << 16, stream), true, XZ_MEMORY))
        }
        Coding::Bzip2 => Box::new(bzip2_rs::DecoderReader::new(stream)),
    };
    Ok(Box::new(Checked(plain)))
}

/// Computes the digest of a stream that is read or written through it.
pub(crate) struct Hashing<T> {
    inner: T,
    hasher: Digester,
    bytes: u64,
}

impl<T> Hashing<T> {
    pub(crate) fn new(inner: T) -> Self {
        Self { inner, hasher: Digester::default(), bytes: 0 }
    }

    /// The inner stream, the digest and the number of bytes.
    pub(crate) fn finish(self) -> (T, Digest, u64) {
        (self.inner, self.hasher.finish(), self.bytes)
    }
}

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buf)?;
        self.hasher.update(&buf[..n]);
        self.bytes += n as u64;
        Ok(n)
    }
}

impl<W: Write> Write for Hashing<W> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        let n = self.inner.write(buf)?;
        self.hasher.update(&buf[..n]);
        self.bytes += n as u64;
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Counts read bytes against a budget. Fails with [`LimitExceeded`] in an I/O error if it is exceeded.
pub(crate) struct Metered<'a, R> {
    pub(crate) inner: R,
    pub(crate) budget: &'a mut LimitedCount,
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buf)?;
        self.budget.spend(n as u64).map_err(io::Error::other)?;
        Ok(n)
    }
}

/// The [`LimitExceeded`] in an I/O error, if there is one.
pub(crate) fn limit_of(error: &io::Error) -> Option<LimitExceeded> {
    error.get_ref()?.downcast_ref::<LimitExceeded>().cloned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn compression_is_detected_by_the_first_bytes() {
        let plain = b"hello, hive".to_vec();
        let mut gz = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gz.write_all(&plain).unwrap();
        let gz = gz.finish().unwrap();
        let zst = zstd::encode_all(plain.as_slice(), 1).unwrap();
        for (bytes, expected) in [(&plain, Compression::None), (&gz, Compression::Gzip), (&zst, Compression::Zstd)] {
            let compression = sniff(bytes.as_slice()).unwrap().0;
            let mut reader = decompress(bytes.as_slice()).unwrap();
            let mut out = Vec::new();
            reader.read_to_end(&mut out).unwrap();
            assert_eq!((compression, &out), (expected, &plain));
        }
        for bytes in [&gz[..gz.len() - 3], &zst[..zst.len() - 3]] {
            let mut reader = decompress(bytes).unwrap();
            reader.read_to_end(&mut Vec::new()).unwrap_err();
        }
        assert!(sniff(&b"BZh91AY"[..]).err().unwrap().to_string().contains("bzip2"));
    }
}
