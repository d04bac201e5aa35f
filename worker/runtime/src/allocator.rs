//! Settings of the C library's memory allocator, for work of the daemon that needs much memory for a short time.

/// The initial limit of the C library in bytes. Larger blocks are mappings of their own.
const MAPPING_THRESHOLD: libc::c_int = 128 << 10;

/// The most heaps of the C library. Its default is eight for each core.
const MAX_ARENAS: usize = 4;

/// Lets threads share few heaps. Each heap keeps what was freed in it, and a manager plans on changing threads: with the default, a
/// leader needs half as much memory again. Call this before the threads start.
pub fn share_heaps() {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let arenas = libc::c_int::try_from((cores / 2).clamp(1, MAX_ARENAS)).unwrap_or(1);
    // SAFETY: the call takes two integers, and changes a setting under the allocator's lock.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, arenas) };
}

/// From now on, this process returns large blocks to the kernel when they are freed. By default, the C library raises its limit
/// to the largest freed block, and keeps twice as much for each thread.
pub fn release_large_blocks() {
    // SAFETY: the call takes two integers, and changes a setting under the allocator's lock.
    unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, MAPPING_THRESHOLD) };
}
