//! Simulates a power failure of a file system, for the lab.

use std::io;
use std::os::fd::BorrowedFd;

use rustix::ioctl::{Opcode, Setter, ioctl, opcode};

/// `EXT4_IOC_SHUTDOWN`. The kernel declares it as a read, although it takes a value.
const SHUTDOWN: Opcode = opcode::read::<u32>(b'X', 125);
/// `EXT4_GOING_FLAGS_NOLOGFLUSH`: neither data nor the journal is written.
const WITHOUT_FLUSH: u32 = 2;

/// Stops the ext4 file system of an open file. All changes that are only in memory are lost, and each access fails until it is
/// mounted again.
pub fn shut_down(file: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: this request reads one 32-bit value through its argument, and writes nothing.
    Ok(unsafe { ioctl(file, Setter::<SHUTDOWN, u32>::new(WITHOUT_FLUSH)) }?)
}
