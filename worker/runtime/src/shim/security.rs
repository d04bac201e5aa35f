//! Applies a container's security settings to a process, right before it executes a program.
//!
//! Process 1 and exec use the same code, so that their privileges can't differ. The seccomp filter is loaded before the
//! capability for that is dropped, so the filter must allow all calls after it.

use std::io;

use rustix::fs::{Mode, OFlags, ResolveFlags, open, openat2};
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities};
use serde::{Deserialize, Serialize};
use skep_common::container::CAPABILITIES;
use skep_tree::user::Identity;

use super::{Error, failed};
use crate::security::selinux::Labels;

/// The security settings of a container's processes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct SecurityContext {
    /// Names of the capabilities in the bounding, permitted and effective sets.
    pub(crate) caps: Vec<String>,
    /// The seccomp program, one instruction per number; `None`: no filter.
    pub(crate) filter: Option<Vec<u64>>,
    /// Whether the no-new-privileges bit is set.
    #[serde(default)]
    pub(crate) no_new_privileges: bool,
    /// Name of the AppArmor profile; `None`: unconfined.
    #[serde(default)]
    pub(crate) apparmor: Option<String>,
    /// SELinux labels of the processes and of new files.
    #[serde(default)]
    pub(crate) selinux: Option<Labels>,
}

impl SecurityContext {
    /// The SELinux label of the container's files.
    pub(super) fn label(&self) -> Option<&str> {
        self.selinux.as_ref().map(|labels| labels.files.as_str())
    }

    /// Applies the AppArmor profile now, and the SELinux label when a program is executed.
    pub(super) fn set_labels(&self) -> Result<(), Error> {
        // AppArmor could also change the profile at exec, but the kernel then clears the parent-death signal.
        if let Some(profile) = &self.apparmor {
            write_attribute("apparmor/current", &format!("changeprofile {profile}")).map_err(|error| {
                Error::Container(format!("AppArmor profile {profile:?}: {error}; load it with apparmor_parser"))
            })?;
        }
        // SELinux only changes the label at exec, which clears the parent-death signal. If the shim dies, the daemon
        // kills the container.
        if let Some(labels) = &self.selinux {
            write_attribute("exec", &labels.process).map_err(|error| {
                Error::Container(format!(
                    "SELinux label {:?}: {error}; the policy must allow it to containers",
                    labels.process
                ))
            })?;
        }
        Ok(())
    }

    /// Changes the user, capabilities and seccomp filter of this process, which must have one thread and all
    /// privileges. `tied`: the kernel kills the process when its parent exits.
    pub(super) fn apply(&self, identity: &Identity, tied: bool) -> Result<(), Error> {
        let has = |name: &&str| self.caps.iter().any(|cap| cap == name);
        for (number, _) in (0..).zip(CAPABILITIES).filter(|(_, name)| !has(name)) {
            // SAFETY: a plain prctl. It fails for capabilities that the kernel doesn't know.
            unsafe { libc::prctl(libc::PR_CAPBSET_DROP, number, 0, 0, 0) };
        }
        become_user(identity)?;
        let all = rustix::thread::capabilities(None).map_err(failed("read the capabilities"))?.permitted;
        let sets = |effective| CapabilitySets { effective, permitted: effective, inheritable: CapabilitySet::empty() };
        // Changing the user cleared the effective capabilities, which are needed to load the filter.
        set_capabilities(None, sets(all)).map_err(failed("set the capabilities"))?;
        if tied {
            // Changing the user also cleared the parent-death signal.
            // SAFETY: a plain prctl.
            unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) };
        }
        if self.no_new_privileges {
            rustix::thread::set_no_new_privs(true).map_err(failed("set the no-new-privileges bit"))?;
        }
        if let Some(filter) = &self.filter {
            load(filter)?;
        }
        // Inheritable and ambient sets stay empty: a program of another user only gets the capabilities of its file.
        let own = (0..).zip(CAPABILITIES).filter(|(_, name)| has(name)).fold(0_u64, |set, (bit, _)| set | 1 << bit);
        set_capabilities(None, sets(CapabilitySet::from_bits_retain(own) & all)).map_err(failed("set the capabilities"))
    }
}

/// Writes a security attribute of this process through the container's /proc.
fn write_attribute(name: &str, value: &str) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let proc = open("/proc", flags, Mode::empty())?;
    // The container may have mounted something else on /proc.
    if rustix::fs::fstatfs(&proc)?.f_type != libc::PROC_SUPER_MAGIC {
        return Err(io::Error::other("something else than procfs is mounted on /proc in the container"));
    }
    let path = format!("{}/attr/{name}", std::process::id());
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let file = openat2(&proc, path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty(), resolve)?;
    Ok(rustix::io::write(&file, value.as_bytes()).map(drop)?)
}

fn become_user(identity: &Identity) -> Result<(), Error> {
    let groups = &identity.groups;
    // SAFETY: plain calls; one reads as many group ids as it is told. The raw calls change one thread, and there is no
    // other.
    let done = unsafe {
        libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) == 0
            && libc::prctl(libc::PR_SET_KEEPCAPS, 1) == 0
            && libc::syscall(libc::SYS_setresgid, identity.gid, identity.gid, identity.gid) == 0
            && libc::syscall(libc::SYS_setresuid, identity.uid, identity.uid, identity.uid) == 0
            && libc::prctl(libc::PR_SET_KEEPCAPS, 0) == 0
    };
    if done { Ok(()) } else { Err(failed("change the user")(io::Error::last_os_error())) }
}

/// Loads the filter with CAP_SYS_ADMIN, so that the no-new-privileges bit isn't needed.
fn load(filter: &[u64]) -> Result<(), Error> {
    let too_long = |_| Error::Container("the seccomp filter is too long".into());
    let program = libc::sock_fprog {
        len: u16::try_from(filter.len()).map_err(too_long)?,
        // An instruction has 8 bytes, and the kernel only reads them.
        filter: filter.as_ptr().cast_mut().cast(),
    };
    // SAFETY: the program and its instructions live through the call.
    let done = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const program) };
    if done == 0 { Ok(()) } else { Err(failed("load the seccomp filter")(io::Error::last_os_error())) }
}
