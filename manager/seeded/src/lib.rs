//! Makes a simulation repeatable: replaces the C library's `getrandom`, so that the random numbers of the standard
//! library and Tokio come from a seed. Then hash maps and `select!` have the same order in all runs.
//!
//! Only for test binaries.

use std::cell::Cell;
use std::ffi::{c_uint, c_void};

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

thread_local! {
    /// The seed for the next call in this thread. `None`: this thread uses the kernel's random numbers.
    static NEXT: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Seeds the calling thread. Call this before the thread creates a hash map or a runtime.
pub fn seed(seed: u64) {
    NEXT.set(Some(seed));
}

/// Replaces the C library's function in this test binary.
///
/// # Safety
/// `buffer` has room for `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    let Some(seed) = NEXT.get() else {
        // SAFETY: the caller's buffer has room for `length` bytes.
        let written = unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) };
        return isize::try_from(written).unwrap_or(-1);
    };
    NEXT.set(Some(seed.wrapping_add(1)));
    // SAFETY: the buffer has room for `length` bytes, and they are only written.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length) };
    StdRng::seed_from_u64(seed).fill_bytes(bytes);
    isize::try_from(length).unwrap_or(-1)
}
