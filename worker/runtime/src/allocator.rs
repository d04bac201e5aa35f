//! The binary's memory allocator.
//!
//! That of the C library needs the least memory in a small process, such as a shim or the daemon of a small cluster.
//! With the millions of objects of a large cluster, it takes a fifth of a manager's time. So a daemon that has grown
//! gets its small blocks from mimalloc.
//!
//! That costs memory: 150 log clients that do not read took 113 MiB after the change, and less than 75 MiB before.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};

use libmimalloc_sys::{mi_any_heap_contains, mi_free, mi_malloc_aligned, mi_zalloc_aligned};
use rustix::fs::{Mode, OFlags};

/// The initial limit of the C library in bytes. Larger blocks are mappings of their own.
const MAPPING_THRESHOLD: libc::c_int = 128 << 10;
/// A process with more anonymous memory has grown.
const GROWN_BYTES: usize = 128 << 20;
/// The largest block from mimalloc, in bytes.
const SMALL_BLOCK: usize = 32 << 10;
/// In a grown process, each heap of the C library keeps at most this many free bytes at its end, and larger blocks are
/// mappings of their own. By default, each of its many heaps keeps up to 64 MiB after a large plan.
const GROWN_THRESHOLD: libc::c_int = 4 << 20;
/// A grown process returns the C library's free pages whenever this many bytes of its earlier small blocks were freed.
/// Nothing else would use them again.
const TRIM_BYTES: usize = 4 << 20;

/// About what an allocator needs for each block besides its content, in bytes.
const BLOCK_OVERHEAD: isize = 16;

/// The stage of this process only rises. A thread that has a block of mimalloc therefore sees [`GROWN`].
static STAGE: AtomicU8 = AtomicU8::new(0);
const MAY_GROW: u8 = 1;
const GROWN: u8 = 2;
/// The bytes of the C library's small blocks that were freed since the process has grown.
static FREED_BYTES: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// A thread looks at the size of the process when this overflows.
    static ALLOCATIONS: Cell<u16> = const { Cell::new(0) };
}

/// The global allocator of the binary. It is that of the C library until [`Allocator::adapt`] is called.
/// It reports all blocks to [`skep_budget`].
#[derive(Debug)]
pub struct Allocator;

impl Allocator {
    /// Lets this process change to mimalloc when it has grown. Only for a process that does not fork.
    pub fn adapt() {
        STAGE.fetch_max(MAY_GROW, Ordering::Relaxed);
    }

    fn is_for_mimalloc(size: usize) -> bool {
        let stage = STAGE.load(Ordering::Relaxed);
        if stage == MAY_GROW && ALLOCATIONS.replace(ALLOCATIONS.get().wrapping_add(1)) == u16::MAX && has_grown() {
            STAGE.store(GROWN, Ordering::Relaxed);
            for setting in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
                // SAFETY: the call takes two integers, and changes a setting under the allocator's lock.
                unsafe { libc::mallopt(setting, GROWN_THRESHOLD) };
            }
        }
        stage == GROWN && size <= SMALL_BLOCK
    }

    fn is_of_mimalloc(block: *mut u8, size: usize) -> bool {
        // SAFETY: the call looks the address up in a table, and accepts any address.
        size <= SMALL_BLOCK && STAGE.load(Ordering::Relaxed) == GROWN && unsafe { mi_any_heap_contains(block.cast()) }
    }

    /// Call after the C library has freed a block.
    fn count_freed(size: usize) {
        if size <= SMALL_BLOCK
            && STAGE.load(Ordering::Relaxed) == GROWN
            && FREED_BYTES.fetch_add(size, Ordering::Relaxed) % TRIM_BYTES + size >= TRIM_BYTES
        {
            // SAFETY: the call takes an integer, and locks each heap while it releases pages without blocks.
            unsafe { libc::malloc_trim(0) };
        }
    }
}

/// Allocates nothing. Pages of the binary's file do not count: those of a debug build alone exceed the limit.
fn has_grown() -> bool {
    let mut buffer = [0; 128];
    let file = rustix::fs::open(c"/proc/self/statm", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
    let Ok(length) = file.and_then(|file| rustix::io::read(file, &mut buffer)) else { return false };
    // The second field has all resident pages, and the third those of files.
    let mut pages = str::from_utf8(&buffer[..length]).unwrap_or_default().split(' ').skip(1).map(str::parse::<usize>);
    let (Some(Ok(resident)), Some(Ok(of_files))) = (pages.next(), pages.next()) else { return false };
    resident.saturating_sub(of_files) * rustix::param::page_size() > GROWN_BYTES
}

// SAFETY: each block comes from one of two allocators, and returns to the same one.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        skep_budget::count(layout.size() as isize + BLOCK_OVERHEAD);
        // SAFETY: the caller passes a valid layout.
        unsafe {
            match Self::is_for_mimalloc(layout.size()) {
                true => mi_malloc_aligned(layout.size(), layout.align()).cast(),
                false => System.alloc(layout),
            }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        skep_budget::count(layout.size() as isize + BLOCK_OVERHEAD);
        // SAFETY: the caller passes a valid layout. The C library does not touch new mappings, which are zero already.
        unsafe {
            match Self::is_for_mimalloc(layout.size()) {
                true => mi_zalloc_aligned(layout.size(), layout.align()).cast(),
                false => System.alloc_zeroed(layout),
            }
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        skep_budget::count(-(layout.size() as isize) - BLOCK_OVERHEAD);
        // SAFETY: the caller passes a block of this allocator with its layout.
        unsafe {
            match Self::is_of_mimalloc(block, layout.size()) {
                true => mi_free(block.cast()),
                false => {
                    System.dealloc(block, layout);
                    Self::count_freed(layout.size());
                }
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller passes a block of this allocator with its layout, and a size that is valid with its
        // alignment.
        unsafe {
            if !Self::is_of_mimalloc(block, layout.size()) && !Self::is_for_mimalloc(size) {
                skep_budget::count(size as isize - layout.size() as isize);
                return System.realloc(block, layout, size);
            }
            let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(block, size.min(layout.size()));
                self.dealloc(block, layout);
            }
            moved
        }
    }
}

/// From now on, this process returns large blocks to the kernel when they are freed. By default, the C library raises
/// its limit to the largest freed block, and keeps twice as much for each thread.
pub fn release_large_blocks() {
    // SAFETY: the call takes two integers, and changes a setting under the allocator's lock.
    unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, MAPPING_THRESHOLD) };
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_process_has_grown_when_it_uses_much_memory() {
        let used = std::hint::black_box(vec![1_u8; GROWN_BYTES]);
        assert!(has_grown());
        drop(used);
    }

    #[test]
    fn a_block_keeps_its_content_between_the_allocators() {
        let layout = |size| Layout::from_size_align(size, 64).unwrap();
        // SAFETY: each call gets the block of the one before, with its size. Only the first byte is used.
        unsafe {
            let (mut block, mut size) = (Allocator.alloc(layout(10)), 10);
            block.write(7);
            STAGE.store(GROWN, Ordering::Relaxed);
            assert!(!Allocator::is_of_mimalloc(block, size));
            for next in [20, SMALL_BLOCK, SMALL_BLOCK + 1, 1 << 20, 1] {
                (block, size) = (Allocator.realloc(block, layout(size), next), next);
                assert_eq!((block.read(), block.addr() % 64), (7, 0), "{size} bytes");
                assert_eq!(mi_any_heap_contains(block.cast()), size <= SMALL_BLOCK, "{size} bytes");
            }
            Allocator.dealloc(block, layout(size));
        }
    }
}
