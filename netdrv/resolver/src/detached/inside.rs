//! The side of the process: leaves the daemon's session, and gives up its privileges.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;

use rustix::process::{DumpableBehavior, Gid, Resource, Rlimit, Uid};
use rustix::thread::{CapabilitySet, CapabilitySets};
use tokio::time::sleep;

/// Connections of daemons that wait to be accepted.
const BACKLOG: i32 = 16;
/// While no daemon is connected, the process checks at this interval that its directory exists.
const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Separates the process from the daemon, and returns the listener for daemons. Call before a file is opened.
pub fn detach(name: &CStr) -> io::Result<UnixListener> {
    // systemd passes the sockets of the API to the daemon without close-on-exec.
    skep_net_kernel::inherited::close()?;
    // Signals to the daemon's session must not end this process.
    let _ = rustix::process::setsid();
    let _ = rustix::thread::set_name(name);
    let listener = UnixListener::from(rustix::stdio::stdin().try_clone_to_owned()?);
    // Otherwise the listener would stay open after it is dropped.
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    Ok(listener)
}

/// Leaves the process with its sockets only. Its root becomes `directory`, which its user can't search.
pub fn drop_privileges(listener: &UnixListener, directory: &Path, user: u32) -> io::Result<()> {
    // Each listener and each client needs descriptors.
    let files = rustix::process::getrlimit(Resource::Nofile);
    rustix::process::setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    rustix::process::chroot(directory)?;
    std::env::set_current_dir("/")?;
    let (user, group) = (Uid::from_raw(user), Gid::from_raw(user));
    rustix::thread::set_thread_groups(&[])?;
    rustix::thread::set_thread_res_gid(group, group, group)?;
    rustix::thread::set_thread_res_uid(user, user, user)?;
    let none = CapabilitySet::empty();
    rustix::thread::set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
    rustix::thread::set_no_new_privs(true)?;
    // Other processes of this user must not trace it.
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    // From now on, a daemon that connects learns the process id and the user of this process.
    Ok(rustix::net::listen(listener, BACKLOG)?)
}

/// Afterwards, the process can start neither processes nor threads.
pub fn forbid_children() -> io::Result<()> {
    rustix::process::setrlimit(Resource::Nproc, Rlimit { current: Some(0), maximum: Some(0) })?;
    Ok(())
}

/// Waits until the directory was removed.
pub async fn removed(directory: &File) {
    while !directory.metadata().is_ok_and(|found| found.nlink() == 0) {
        sleep(DIRECTORY_CHECK_INTERVAL).await;
    }
}
