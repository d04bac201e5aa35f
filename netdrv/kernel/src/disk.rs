//! Simulates a power failure of a file system, and a disk that hangs, for the lab.

use std::io;
use std::os::fd::BorrowedFd;

use rustix::io::Errno;
use rustix::ioctl::{NoArg, Opcode, Setter, ioctl, opcode};

/// `EXT4_IOC_SHUTDOWN`. The kernel declares it as a read, although it takes a value.
const SHUTDOWN: Opcode = opcode::read::<u32>(b'X', 125);
/// `EXT4_GOING_FLAGS_NOLOGFLUSH`: neither data nor the journal is written.
const WITHOUT_FLUSH: u32 = 2;
/// `FIFREEZE` and `FITHAW`. The kernel declares an argument, and does not use it.
const FREEZE: Opcode = opcode::read_write::<i32>(b'X', 119);
const THAW: Opcode = opcode::read_write::<i32>(b'X', 120);

/// Stops the ext4 file system of an open file. All changes that are only in memory are lost, and each access fails
/// until it is mounted again.
pub fn shut_down(file: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: this request reads one 32-bit value through its argument, and writes nothing.
    Ok(unsafe { ioctl(file, Setter::<SHUTDOWN, u32>::new(WITHOUT_FLUSH)) }?)
}

/// Freezes the file system of an open file: each write waits until [`thaw`], and its process can't be killed. Succeeds
/// if it is frozen already.
pub fn freeze(file: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: this request neither reads nor writes through its argument.
    match unsafe { ioctl(file, NoArg::<FREEZE>::new()) } {
        Ok(()) | Err(Errno::BUSY) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Undoes [`freeze`]. Succeeds if the file system is not frozen.
pub fn thaw(file: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: this request neither reads nor writes through its argument.
    match unsafe { ioctl(file, NoArg::<THAW>::new()) } {
        Ok(()) | Err(Errno::INVAL) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
