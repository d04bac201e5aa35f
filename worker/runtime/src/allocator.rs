//! Settings of the C library's memory allocator, for work of the daemon that needs much memory for a short time.

/// The initial limit of the C library in bytes. Larger blocks are mappings of their own.
const MAPPING_THRESHOLD: libc::c_int = 128 << 10;

/// From now on, this process returns large blocks to the kernel when they are freed. By default, the C library raises its limit
/// to the largest freed block, and keeps twice as much for each thread.
pub fn release_large_blocks() {
    // SAFETY: the call takes two integers, and changes a setting under the allocator's lock.
    unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, MAPPING_THRESHOLD) };
}
