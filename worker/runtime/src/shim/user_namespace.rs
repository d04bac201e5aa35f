//! User namespaces: root in the container is an unprivileged user on the host.
//!
//! Files of images and volumes keep their owners on disk. Id-mapped mounts translate them, so all containers can share
//! one copy of an image. The host's user namespace owns the container's other namespaces, so the container can't change
//! them, even as root.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;

use rustix::process::{Pid, Signal, WaitOptions, pidfd_send_signal, waitpid};
use rustix::thread::{LinkNameSpaceType, capabilities, move_into_link_name_space, set_capabilities};

use super::fork::clone;
use super::{Error, failed};
use crate::rootfs::on_disposable_thread;
use crate::spec::Ids;

/// A user namespace with an id mapping.
pub(super) struct UserNamespace {
    pub(super) namespace: OwnedFd,
}

impl UserNamespace {
    /// Creates the namespace. The calling process must have one thread, and /proc must show its PID namespace.
    pub(super) fn new(ids: Ids) -> Result<Self, Error> {
        let flags = u64::from(libc::CLONE_NEWUSER.unsigned_abs());
        // SAFETY: this process has one thread.
        let Some((pid, process)) = unsafe { clone(flags) }.map_err(failed("create a user namespace"))? else {
            // The child keeps the namespace alive until the parent has opened it.
            // SAFETY: plain calls.
            unsafe {
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
                loop {
                    libc::pause();
                }
            }
        };
        let opened = open_namespace(pid, ids);
        let _ = pidfd_send_signal(&process, Signal::KILL);
        let _ = waitpid(Pid::from_raw(pid), WaitOptions::empty());
        Ok(Self { namespace: opened.map_err(failed("set up a user namespace"))? })
    }

    /// Enters the user namespace.
    pub(super) fn enter(&self) -> Result<(), Error> {
        move_into_link_name_space(std::os::fd::AsFd::as_fd(&self.namespace), Some(LinkNameSpaceType::User))
            .map_err(failed("enter the user namespace"))
    }
}

/// Lets this user and group own the files that this thread creates from now on.
pub(super) fn set_owner_of_new_files(uid: u32, gid: u32) -> Result<(), Error> {
    // SAFETY: plain calls, which return the former ids.
    unsafe {
        libc::syscall(libc::SYS_setfsgid, gid);
        libc::syscall(libc::SYS_setfsuid, uid);
    }
    // Changing these ids cleared the effective capabilities for files.
    let mut sets = capabilities(None).map_err(failed("read the capabilities"))?;
    sets.effective = sets.permitted;
    set_capabilities(None, sets).map_err(failed("set the capabilities"))
}

/// Runs `work` so that the files it creates belong to this user and group of the host. Needed for the mounts of a
/// container with a user namespace.
///
/// # Errors
/// The thread can't be created, or the kernel refuses the ids.
pub fn creating_as<T: Send>(uid: u32, gid: u32, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    on_disposable_thread("files", || {
        set_owner_of_new_files(uid, gid).map_err(|error| io::Error::other(error.to_string()))?;
        Ok(work())
    })
}

fn open_namespace(pid: i32, ids: Ids) -> io::Result<OwnedFd> {
    for (file, first) in [("uid_map", ids.uid), ("gid_map", ids.gid)] {
        fs::write(format!("/proc/{pid}/{file}"), format!("0 {first} {}\n", ids.count))?;
    }
    Ok(File::open(format!("/proc/{pid}/ns/user"))?.into())
}
