//! The memory of a shim: where its command line is, and how it returns memory to the kernel once it mostly waits.

use std::fs;
use std::ops::Range;

use procfs::FromRead as _;
use procfs::process::Stat;

/// Stack space that the frame of [`release_stack`] and its call of `madvise` may need, in bytes.
const STACK_RESERVE: usize = 4 << 10;
/// Size of a page, in bytes.
const PAGE: usize = 4096;

/// Frees the code that created and started the container, unused heap memory and the unused part of the stack. Errors
/// are ignored.
pub(super) fn release_memory() {
    let maps = fs::read_to_string("/proc/self/maps").unwrap_or_default();
    let stack = stack_start(&maps);
    let unchanged: Vec<_> = maps.lines().filter_map(unchanged_file_range).collect();
    drop(maps);
    // SAFETY: no argument is a pointer, and there is no other thread.
    unsafe { libc::malloc_trim(0) };
    if let Some(start) = stack {
        release_stack(start);
    }
    // Last, because the steps above need code.
    for range in unchanged {
        // SAFETY: this process has not written to the range, so the kernel reads the same bytes from the file when they
        // are used again.
        unsafe { libc::madvise(range.start as *mut libc::c_void, range.len(), libc::MADV_DONTNEED) };
    }
}

/// Frees the stack from its lowest address to the current frame.
///
/// It needs a small frame of its own. In that of a caller, `here` may be above a buffer that is larger than the
/// reserve.
#[inline(never)]
fn release_stack(start: usize) {
    let here = 0u8;
    let end = ((&raw const here as usize) & !(PAGE - 1)).saturating_sub(STACK_RESERVE);
    // SAFETY: the range goes from the lowest address of this thread's stack to well below the current frame. It
    // contains no live data, and reads as zeros when it is used again.
    unsafe { libc::madvise(start as *mut libc::c_void, end.saturating_sub(start), libc::MADV_DONTNEED) };
}

/// Lowest address of the main thread's stack. `procfs` would allocate for each mapping, in the heap that was just
/// trimmed.
fn stack_start(maps: &str) -> Option<usize> {
    let line = maps.lines().find(|line| line.ends_with("[stack]"))?;
    usize::from_str_radix(line.split('-').next()?, 16).ok().filter(|start| start % PAGE == 0)
}

/// The addresses in a line of `/proc/self/maps` if they have the code of a file, or its first, read-only part. Later
/// read-only parts were writable at the start, and have relocated addresses.
fn unchanged_file_range(line: &str) -> Option<Range<usize>> {
    let mut fields = line.split(' ');
    let (range, rights, offset, inode) = (fields.next()?, fields.next()?, fields.next()?, fields.nth(1)?);
    let number = |text| usize::from_str_radix(text, 16).ok();
    let is_unchanged = inode != "0" && (rights == "r-xp" || (rights == "r--p" && number(offset)? == 0));
    let (start, end) = range.split_once('-').filter(|_| is_unchanged)?;
    Some(number(start)?..number(end)?)
}

/// The address range of this process's command line.
pub(super) fn own_arguments() -> Option<(u64, u64)> {
    arguments_range(&fs::read_to_string("/proc/self/stat").ok()?)
}

fn arguments_range(stat: &str) -> Option<(u64, u64)> {
    let stat = Stat::from_read(stat.as_bytes()).ok()?;
    stat.arg_start.zip(stat.arg_end).filter(|(start, end)| *start != 0 && start < end)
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

    #[test]
    fn only_unchanged_parts_of_files_are_released() {
        for (line, expected) in [
            ("1000-3000 r--p 00000000 fe:00 17    /skep", Some(0x1000..0x3000)),
            ("3000-5000 r-xp 00002000 fe:00 17    /skep", Some(0x3000..0x5000)),
            ("5000-6000 r--p 00004000 fe:00 17    /skep", None),
            ("6000-7000 rw-p 00000000 fe:00 17    /skep", None),
            ("8000-9000 r-xp 00000000 00:00 0     [vdso]", None),
        ] {
            assert_eq!(unchanged_file_range(line), expected, "{line}");
        }
    }

    #[test]
    fn the_range_of_arguments_is_parsed() {
        let stat = |start: u64, end: u64| {
            let before: Vec<String> = (3..48).map(|field| field.to_string()).collect();
            format!("7 (a) b) {} {start} {end} 50 51", before.join(" "))
        };
        assert_eq!(arguments_range(&stat(1000, 1010)), Some((1000, 1010)));
        assert_eq!(arguments_range(&stat(0, 0)), None);
        assert_eq!(arguments_range("7 (a) S 1 2"), None);
    }
}
