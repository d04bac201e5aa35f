//! Lets the kernel kill a container at a deadline, also if its daemon and its shim are stopped or wait for a disk.
//!
//! A timer can signal only its own process, and a container loses its parent-death signal when it changes its user. So
//! the shim starts two small processes:
//!
//! - The *timer* reads the deadline, and sets a POSIX timer with `SIGKILL` for itself.
//! - Its child, the *anchor*, dies with it. It is process 1 of a PID namespace around that of the container, so the
//!   kernel then kills all processes in both, and admits no new one.

use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, IntoRawFd as _, OwnedFd};
use std::time::Duration;
use std::{fs, mem, ptr};

use rustix::process::{Signal, WaitId, WaitIdOptions, getpid, getppid, set_parent_process_death_signal, waitid};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::fork::clone;
use crate::spec::Fence;

/// How often the timer reads the deadlines.
const READ_INTERVAL: Duration = Duration::from_secs(1);

impl Fence {
    fn set(&self, timer: libc::timer_t) -> io::Result<()> {
        let mut deadline = Self::now() + self.horizon;
        for file in &self.files {
            deadline = deadline.min(Self::read(file)?.unwrap_or(deadline));
        }
        // Zero would turn the timer off.
        let (tv_sec, tv_nsec) = (deadline.as_secs().cast_signed(), deadline.subsec_nanos().max(1).into());
        let it_interval = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        let setting = libc::itimerspec { it_interval, it_value: libc::timespec { tv_sec, tv_nsec } };
        // SAFETY: the timer exists, and the kernel only reads the setting.
        checked(unsafe { libc::timer_settime(timer, libc::TIMER_ABSTIME, &raw const setting, ptr::null_mut()) })
    }

    /// The main function of the timer process. Returns only an error.
    fn run_timer(&self, mut ready: io::PipeWriter) -> io::Result<()> {
        let _ = rustix::thread::set_name(c"skep-fence");
        let _ = fs::write("/proc/self/oom_score_adj", "-999");
        super::redirect(&[0, 1, 2])?;
        // SAFETY: the structure is plain data, for which all zeros are valid.
        let (mut event, mut timer): (libc::sigevent, libc::timer_t) = (unsafe { mem::zeroed() }, ptr::null_mut());
        (event.sigev_notify, event.sigev_signo) = (libc::SIGEV_SIGNAL, libc::SIGKILL);
        // SAFETY: both pointers are valid during the call.
        checked(unsafe { libc::timer_create(libc::CLOCK_BOOTTIME, &raw mut event, &raw mut timer) })?;
        self.set(timer)?;
        let (mut anchor_reader, mut anchor_writer) = io::pipe()?;
        // SAFETY: this process has one thread.
        let Some((anchor, _)) = unsafe { clone(libc::CLONE_NEWPID.unsigned_abs().into()) }? else {
            drop((ready, anchor_reader));
            set_parent_process_death_signal(Some(Signal::KILL))?;
            // This fails if the timer has died before.
            anchor_writer.write_all(b"!")?;
            loop {
                std::thread::sleep(Duration::MAX);
            }
        };
        drop(anchor_writer);
        anchor_reader.read_exact(&mut [0])?;
        ready.write_all(&anchor.to_ne_bytes())?;
        loop {
            std::thread::sleep(READ_INTERVAL);
            // After an error, the last deadline holds.
            let _ = self.set(timer);
        }
    }
}

/// The two processes of a fence. They die with the shim.
pub(super) struct FenceProcesses {
    timer: OwnedFd,
    namespace: fs::File,
}

impl FenceProcesses {
    /// Call before the shim opens the container's pipes, because the processes inherit its descriptors.
    ///
    /// # Safety
    /// The calling process has one thread.
    pub(super) unsafe fn start(fence: &Fence) -> io::Result<Self> {
        let ((mut is_ready, ready), shim) = (io::pipe()?, getpid());
        // SAFETY: the caller has one thread.
        let Some((_, timer)) = unsafe { clone(0) }? else {
            if set_parent_process_death_signal(Some(Signal::KILL)).is_ok() && getppid() == Some(shim) {
                let _ = fence.run_timer(ready);
            }
            exit(1);
        };
        drop(ready);
        let mut anchor = [0; 4];
        is_ready
            .read_exact(&mut anchor)
            .map_err(|_| io::Error::other("a volume of the container may have failed over to its standby"))?;
        Ok(Self { timer, namespace: fs::File::open(format!("/proc/{}/ns/pid", i32::from_ne_bytes(anchor)))? })
    }

    /// Like [`clone`] with a new PID namespace, but within that of the anchor. Only a process of that namespace can do
    /// this, so a helper creates its own sibling.
    ///
    /// # Safety
    /// The calling process has one thread.
    pub(super) unsafe fn clone_within(&self, flags: u64) -> io::Result<Option<(i32, OwnedFd)>> {
        let own = fs::File::open("/proc/self/ns/pid")?;
        let enter =
            |namespace: &fs::File| move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::ProcessID));
        enter(&self.namespace)?;
        // SAFETY: the caller has one thread. The helper shares its descriptors, and closes none.
        let Some((_, helper)) = unsafe { clone(libc::CLONE_FILES.unsigned_abs().into()) }? else {
            // SAFETY: as above. The sibling has descriptors of its own.
            match unsafe { clone(flags | u64::from(libc::CLONE_PARENT.unsigned_abs())) } {
                Ok(None) => return Ok(None),
                Ok(Some((_, pidfd))) => exit(u8::try_from(pidfd.into_raw_fd()).unwrap_or(0)),
                Err(_) => exit(0),
            }
        };
        let status = waitid(WaitId::PidFd(helper.as_fd()), WaitIdOptions::EXITED)?;
        enter(&own)?;
        let descriptor = status.and_then(|status| status.exit_status()).filter(|descriptor| *descriptor != 0);
        // SAFETY: the helper has opened this descriptor, and nothing else owns it.
        let pidfd = unsafe { OwnedFd::from_raw_fd(descriptor.ok_or(io::ErrorKind::OutOfMemory)?) };
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", pidfd.as_raw_fd()))?;
        let pid = info.lines().find_map(|line| line.strip_prefix("Pid:")?.trim().parse().ok());
        Ok(Some((pid.ok_or(io::ErrorKind::InvalidData)?, pidfd)))
    }

    /// Whether the deadline has passed.
    pub(super) fn has_expired(&self) -> bool {
        matches!(waitid(WaitId::PidFd(self.timer.as_fd()), WaitIdOptions::EXITED | WaitIdOptions::NOHANG), Ok(Some(_)))
    }
}

fn checked(result: i32) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn exit(code: u8) -> ! {
    // SAFETY: ends a forked process without the destructors of its parent.
    unsafe { libc::_exit(code.into()) }
}
