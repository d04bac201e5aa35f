//! Terminals of containers, and passing their descriptors between processes.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::{Mode, OFlags, ResolveFlags, fstatfs, openat2};
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

/// Magic number of devpts in statfs(2).
const DEVPTS: i64 = 0x1cd1;

/// Both sides of a pseudoterminal.
pub(crate) struct Terminal {
    /// The side for the client: reads the program's output, writes its input.
    pub(crate) master: OwnedFd,
    /// The program's side.
    pub(crate) slave: OwnedFd,
}

impl Terminal {
    /// Opens a new terminal of the devpts instance that is mounted at `path` below `root`. Fails if another file system
    /// is mounted there.
    pub(super) fn open(root: impl AsFd, path: &str, size: Option<(u16, u16)>) -> io::Result<Self> {
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let resolve = ResolveFlags::NO_SYMLINKS | ResolveFlags::BENEATH;
        let master = openat2(root, format!("{path}/ptmx"), flags, Mode::empty(), resolve)?;
        if fstatfs(&master)?.f_type != DEVPTS {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "there are no terminals at /dev/pts"));
        }
        unlockpt(&master)?;
        let slave = ioctl_tiocgptpeer(&master, OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
        resize(&master, size.unwrap_or_default())?;
        Ok(Self { master, slave })
    }
}

/// Sets rows and columns.
pub(crate) fn resize(terminal: impl AsFd, (rows, columns): (u16, u16)) -> io::Result<()> {
    Ok(tcsetwinsize(terminal, Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 })?)
}

/// Makes the slave side the controlling terminal of this process, which must be a session leader.
pub(super) fn take(slave: &OwnedFd) -> io::Result<()> {
    rustix::process::ioctl_tiocsctty(slave)?;
    super::redirect_to(slave, &[0, 1, 2])
}

/// Sends a message, with a descriptor if there is one.
pub(super) fn send(socket: impl AsFd, message: &[u8], descriptor: Option<&OwnedFd>) -> io::Result<()> {
    let descriptors = descriptor.map(AsFd::as_fd);
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if let Some(descriptor) = &descriptors {
        control.push(SendAncillaryMessage::ScmRights(std::slice::from_ref(descriptor)));
    }
    sendmsg(socket, &[IoSlice::new(message)], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Receives a message of [`send`]. An empty message means that the other end was closed.
pub(crate) fn receive(socket: impl AsFd, longest: usize) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
    let mut message = vec![0; longest];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let got = loop {
        match recvmsg(&socket, &mut [IoSliceMut::new(&mut message)], &mut control, RecvFlags::CMSG_CLOEXEC) {
            Err(Errno::INTR) => {}
            Err(Errno::CONNRESET) => return Ok((Vec::new(), None)),
            other => break other?,
        }
    };
    message.truncate(got.bytes);
    let descriptor = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    Ok((message, descriptor))
}
