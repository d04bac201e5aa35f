//! Returns memory to the kernel after the container was created. From then on, the shim mostly waits.

use std::fs;

/// Stack space that later calls may need, in bytes.
const STACK_RESERVE: usize = 16 << 10;
/// Size of a page, in bytes.
const PAGE: usize = 4096;

/// Frees unused heap memory and the unused part of the stack. Errors are ignored.
pub(super) fn release_memory() {
    // SAFETY: no argument is a pointer, and there is no other thread.
    unsafe { libc::malloc_trim(0) };
    let here = 0u8;
    let end = ((&raw const here as usize) & !(PAGE - 1)).saturating_sub(STACK_RESERVE);
    let maps = fs::read_to_string("/proc/self/maps").unwrap_or_default();
    let Some(start) = stack_start(&maps).filter(|start| *start < end) else { return };
    // SAFETY: the range goes from the lowest address of this thread's stack to well below the current frame. It
    // contains no live data, and reads as zeros when it is used again.
    unsafe { libc::madvise(start as *mut libc::c_void, end - start, libc::MADV_DONTNEED) };
}

/// Lowest address of the main thread's stack.
fn stack_start(maps: &str) -> Option<usize> {
    let line = maps.lines().find(|line| line.ends_with("[stack]"))?;
    usize::from_str_radix(line.split('-').next()?, 16).ok().filter(|start| start % PAGE == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stack_is_found() {
        let maps = "555578e37000-555578e4f000 rw-p 00000000 00:00 0                          [heap]\n\
                    7ffc49f7c000-7ffc49f9d000 rw-p 00000000 00:00 0                          [stack]\n";
        assert_eq!(stack_start(maps), Some(0x7ffc_49f7_c000));
        assert_eq!(stack_start("nothing"), None);
    }
}
