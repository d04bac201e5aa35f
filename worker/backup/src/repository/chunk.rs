//! Content-defined chunking: an insertion into a file changes one chunk, and not all later chunks.
//!
//! The limits and the rolling hash are restic's, so that both programs cut the same file at the same places.

use std::io::{self, Read};

use rustic_cdc::{Polynom as _, Rabin64, RollingHash64 as _};

/// Size limits of a chunk in bytes. The last chunk of a file may be smaller.
const MIN: usize = 512 << 10;
const MAX: usize = 8 << 20;
/// A chunk ends where these bits of the hash are zero: after 1 MiB on average.
const MASK: u64 = (1 << 20) - 1;
/// The rolling hash is that of the last 64 bytes.
const WINDOW_BITS: u32 = 6;
const WINDOW: usize = 1 << WINDOW_BITS;
/// Bytes that are read at once.
const READ: usize = 256 << 10;
/// Degree of the polynomial that the hash is computed with.
const DEGREE: i32 = 53;

/// Cuts files into chunks.
#[derive(Debug)]
pub(super) struct Chunker {
    hash: Rabin64,
    buffer: Vec<u8>,
}

impl Chunker {
    pub(super) fn new(polynomial: u64) -> Self {
        Self { hash: Rabin64::new_with_polynom(WINDOW_BITS, &polynomial), buffer: Vec::new() }
    }

    /// Calls `chunk` with the chunks of a file in order.
    pub(super) fn cut(
        &mut self,
        mut file: impl Read,
        mut chunk: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        self.buffer.clear();
        // The part of the buffer that contains no chunk boundary.
        let mut searched = 0;
        loop {
            let read = file.by_ref().take(READ as u64).read_to_end(&mut self.buffer)?;
            while let Some(end) = self.find_end(&mut searched) {
                chunk(&self.buffer[..end])?;
                self.buffer.drain(..end);
                searched = 0;
            }
            if read == 0 {
                return if self.buffer.is_empty() { Ok(()) } else { chunk(&self.buffer) };
            }
        }
    }

    /// The length of the first chunk in the buffer, if it is complete.
    fn find_end(&mut self, searched: &mut usize) -> Option<usize> {
        if self.buffer.len() < MIN {
            return None;
        }
        if *searched < MIN {
            self.hash.reset_and_prefill_window(&mut self.buffer[MIN - WINDOW..MIN].iter().copied());
            // `reset_and_prefill_window` reads one byte less than the window size, so add the last byte.
            self.hash.slide(self.buffer[MIN - 1]);
            *searched = MIN;
            if self.hash.hash & MASK == 0 {
                return Some(MIN);
            }
        }
        let end = self.buffer.len().min(MAX);
        for position in *searched..end {
            self.hash.slide(self.buffer[position]);
            if self.hash.hash & MASK == 0 {
                return Some(position + 1);
            }
        }
        *searched = end;
        (end == MAX).then_some(MAX)
    }
}

/// A random irreducible polynomial: chunk boundaries then reveal nothing about the content of files.
pub(super) fn random_polynomial() -> u64 {
    loop {
        // The highest coefficient gives the degree; without the lowest one, it could be divided by x.
        let polynomial = rand::random::<u64>() & ((1 << DEGREE) - 1) | 1 << DEGREE | 1;
        if is_irreducible(polynomial) {
            return polynomial;
        }
    }
}

/// Ben-Or's test: an irreducible polynomial has no factor in common with x^(2^i) - x, for all i up to half of its degree.
fn is_irreducible(polynomial: u64) -> bool {
    let mut power = 2;
    (1..=polynomial.degree() / 2).all(|_| {
        power = multiply(power, power, polynomial);
        greatest_common_divisor(polynomial, power ^ 2) == 1
    })
}

fn multiply(mut a: u64, mut b: u64, modulus: u64) -> u64 {
    let mut product = 0;
    while b != 0 {
        if b & 1 != 0 {
            product ^= a;
        }
        a = (a << 1).modulo(&modulus);
        b >>= 1;
    }
    product
}

fn greatest_common_divisor(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { greatest_common_divisor(b, a.modulo(&b)) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn polynomials_are_irreducible() {
        // The example of restic's documentation, and products.
        assert!(is_irreducible(0x25_b468_838d_cb75));
        for reducible in [0x25_b468_838d_cb77, 0b101, 1 << 53 | 1] {
            assert!(!is_irreducible(reducible), "{reducible:x}");
        }
        assert!(is_irreducible(random_polynomial()));
    }

    #[test]
    fn an_insertion_changes_few_chunks() {
        let mut state = 1_u64;
        let mut next = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            state.to_be_bytes()[0]
        };
        let mut content: Vec<u8> = (0..12 << 20).map(|_| next()).collect();
        let mut chunker = Chunker::new(0x25_b468_838d_cb75);
        let mut cut = |content: &[u8]| {
            let mut chunks = Vec::new();
            let add = |chunk: &[u8]| {
                chunks.push(chunk.to_vec());
                Ok(())
            };
            chunker.cut(content, add).unwrap();
            chunks
        };
        let before = cut(&content);
        assert_eq!(before.concat(), content);
        assert!(before.len() > 4 && before.iter().rev().skip(1).all(|chunk| (MIN..=MAX).contains(&chunk.len())));
        content.splice(100..100, *b"inserted");
        let after = cut(&content);
        let new = after.iter().filter(|chunk| !before.contains(chunk)).count();
        assert_eq!(new, 1);
        assert!(cut(&[]).is_empty());
        assert_eq!(cut(&vec![0; MIN * 2 + 1]).iter().map(Vec::len).collect::<Vec<_>>(), [MIN, MIN, 1]);
    }
}
