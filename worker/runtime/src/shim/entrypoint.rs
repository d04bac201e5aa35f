//! The last steps before a process executes a container's program: finding the program, restoring signal actions, and
//! reporting why a program can't be executed.

use std::ffi::{CString, c_char};
use std::os::fd::RawFd;

use rustix::pipe::{PipeFlags, pipe_with};
use skep_common::container::IDLE_PROGRAM;
use skep_common::phrases::{NO_SUCH_FILE, NOT_IN_PATH, PERMISSION_DENIED};
use skep_tree::user::{self, Identity};

use super::security::SecurityContext;
use super::user_namespace::UserNamespace;
use super::{Error, exit_code, failed, memory};
use crate::isolation;
use crate::rootfs::Root;
use crate::spec::ContainerSpec;

/// Exit code if the container could not be entered, as `docker exec` uses it.
pub(crate) const EXIT_CANNOT_ENTER: i32 = 125;

/// The settings with which process 1 executes the program.
pub(super) struct Entrypoint {
    /// Pipe to the shim, closed by a successful exec.
    pub(super) error_fd: RawFd,
    /// Whether this process remains as a small init and runs the program as a child.
    pub(super) init: bool,
    /// The container's user namespace; `None`: the host's.
    pub(super) users: Option<UserNamespace>,
    pub(super) security: SecurityContext,
    pub(super) identity: Identity,
}

impl Entrypoint {
    pub(super) fn run(&self, program: &Program) -> ! {
        let entered = self.users.as_ref().map_or(Ok(()), UserNamespace::enter);
        let ready = entered.and_then(|()| self.security.apply(&self.identity, true));
        if let Err(error) = ready.and_then(|()| self.security.set_labels()) {
            self.fail(EXIT_CANNOT_ENTER, &error.to_string());
        }
        if self.init && program.args.first().is_some_and(|name| name.as_bytes() == IDLE_PROGRAM.as_bytes()) {
            idle()
        } else if self.init {
            self.run_as_init(program)
        } else {
            reset_signals();
            self.exec_program(program)
        }
    }
}

/// Looks up the program's user and groups in the container's own files.
pub(super) fn identity(root: &Root, spec: &ContainerSpec) -> Result<Identity, Error> {
    let read = |path| root.read(path, user::MAX_FILE).map(Option::unwrap_or_default);
    Ok(user::resolve(&spec.process.user, &spec.process.groups, &read("etc/passwd")?, &read("etc/group")?)?)
}

/// Changes to the program's working directory, which must be in the container.
pub(super) fn change_directory(directory: &str) -> Result<(), Error> {
    let directory = if directory.is_empty() { "/" } else { directory };
    std::env::set_current_dir(directory).map_err(failed("change to the working directory"))?;
    let real = std::env::current_dir().map_err(failed("the working directory is outside of the container"))?;
    if !real.is_absolute() {
        return Err(Error::Container("the working directory is outside of the container".into()));
    }
    Ok(())
}

/// A program with its arguments and environment.
pub(crate) struct Program {
    pub(crate) args: Vec<CString>,
    pub(crate) env: Vec<CString>,
}

impl Program {
    pub(super) fn new(spec: &ContainerSpec, identity: &Identity) -> Self {
        let strings = |list: Vec<String>| list.into_iter().filter_map(|text| CString::new(text).ok()).collect();
        Self { args: strings(spec.process.args.clone()), env: strings(isolation::environment(spec, &identity.home)) }
    }

    /// Executes the program. Returns only on failure: with the exit code that shells use, and the reason.
    pub(crate) fn exec(&self) -> (i32, String) {
        let Some(name) = self.args.first() else { return (126, "no program was given".into()) };
        let shown = name.to_string_lossy().into_owned();
        let pointers = |list: &[CString]| -> Vec<*const c_char> {
            list.iter().map(|text| text.as_ptr()).chain([std::ptr::null()]).collect()
        };
        let (args, env) = (pointers(&self.args), pointers(&self.env));
        let (mut worst, mut lacks_interpreter) = (libc::ENOENT, false);
        for candidate in candidates(&shown, self.path()) {
            let Ok(path) = CString::new(candidate) else { continue };
            // SAFETY: all three are NUL-terminated and outlive the call.
            unsafe { libc::execve(path.as_ptr(), args.as_ptr(), env.as_ptr()) };
            match std::io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO) {
                // Tries the next directory. "Permission denied" takes precedence over "not found".
                libc::ENOENT | libc::ENOTDIR => {
                    lacks_interpreter |= rustix::fs::access(&path, rustix::fs::Access::EXISTS).is_ok();
                }
                libc::EACCES => worst = libc::EACCES,
                other => {
                    worst = other;
                    break;
                }
            }
        }
        // Docker clients choose their exit code by these texts.
        let (code, reason) = match worst {
            libc::ENOENT if lacks_interpreter => {
                (127, format!("{NO_SUCH_FILE}: the file exists, but the image lacks its interpreter or loader"))
            }
            libc::ENOENT if shown.contains('/') => (127, NO_SUCH_FILE.to_string()),
            libc::ENOENT => (127, format!("executable file {NOT_IN_PATH}")),
            libc::EACCES => (126, PERMISSION_DENIED.to_string()),
            other => {
                let error = std::io::Error::from_raw_os_error(other);
                (126, format!("{error}; check the image's architecture"))
            }
        };
        (code, format!("exec {shown:?}: {reason}"))
    }

    fn path(&self) -> String {
        let found = self.env.iter().find_map(|pair| pair.to_str().ok()?.strip_prefix("PATH="));
        found.unwrap_or("/bin:/usr/bin").to_owned()
    }
}

/// Paths at which a program may be: its name if that contains a slash, otherwise one in each directory of `path`.
fn candidates(name: &str, path: String) -> Vec<String> {
    if name.contains('/') {
        return vec![name.to_owned()];
    }
    path.split(':')
        .map(|directory| if directory.is_empty() { format!("./{name}") } else { format!("{directory}/{name}") })
        .collect()
}

/// Restores default actions and unblocks all signals, because the shim and Rust's runtime ignore some.
pub(crate) fn reset_signals() {
    // The kernel's structure has at most 32 bytes on every architecture; all zero is the default action. This is the
    // raw system call because the C library refuses the two signals that it reserves, which can be inherited as
    // ignored.
    let default = [0u64; 4];
    for signal in 1..=64 {
        // SAFETY: the kernel reads the array and writes nothing; for SIGKILL and SIGSTOP it fails, which is fine.
        unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, default.as_ptr(), std::ptr::null_mut::<u64>(), 8usize) };
    }
    block_signals(false);
}

/// Blocks or unblocks all signals.
fn block_signals(block: bool) -> libc::sigset_t {
    // SAFETY: a signal set is plain data, filled by the call that follows.
    unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&mut set);
        libc::sigprocmask(if block { libc::SIG_BLOCK } else { libc::SIG_UNBLOCK }, &set, std::ptr::null_mut());
        set
    }
}

impl Entrypoint {
    fn exec_program(&self, program: &Program) -> ! {
        let (code, reason) = program.exec();
        self.fail(code, &reason)
    }

    fn fail(&self, code: i32, reason: &str) -> ! {
        // SAFETY: the written buffer is valid during the call, and `_exit` runs none of the parent's destructors.
        unsafe {
            libc::write(self.error_fd, reason.as_ptr().cast(), reason.len());
            libc::_exit(code)
        }
    }

    /// A small init: runs the program as a child, reaps orphans, forwards signals, and exits with the program's exit
    /// code.
    fn run_as_init(&self, program: &Program) -> ! {
        reset_signals();
        let set = block_signals(true);
        // Closed once this process has closed its descriptors. The program must not start before.
        let closed = pipe_with(PipeFlags::CLOEXEC);
        // SAFETY: one thread.
        let child = unsafe { libc::fork() };
        if child == 0 {
            if let Ok((reader, writer)) = closed {
                drop(writer);
                let _ = rustix::io::retry_on_intr(|| rustix::io::read(&reader, &mut [0u8; 1]));
            }
            block_signals(false);
            self.exec_program(program);
        }
        hide_command_line();
        // The call below closes it with all other descriptors.
        std::mem::forget(closed);
        serve_as_init(&set, Some(child))
    }
}

/// An init without a program: keeps the container for the processes of `exec`, until it gets `SIGTERM`.
fn idle() -> ! {
    reset_signals();
    let set = block_signals(true);
    hide_command_line();
    serve_as_init(&set, None)
}

/// Closes the descriptors of the shim, and then handles the blocked signals. `child`: the result of the fork for the
/// program.
fn serve_as_init(blocked: &libc::sigset_t, child: Option<i32>) -> ! {
    // This process executes nothing, so close-on-exec has no effect. The program must not find these descriptors in
    // /proc.
    // SAFETY: this function never returns to the values that own descriptors above 2.
    unsafe { libc::syscall(libc::SYS_close_range, 3u32, u32::MAX, 0u32) };
    if child.is_some_and(i32::is_negative) {
        // SAFETY: see above.
        unsafe { libc::_exit(126) };
    }
    loop {
        let mut signal = 0;
        // SAFETY: both point to live values.
        if unsafe { libc::sigwait(blocked, &mut signal) } != 0 {
            continue;
        }
        match (signal, child) {
            (libc::SIGCHLD, _) => reap_until(child),
            // SAFETY: the child has not been reaped yet, so its number is still valid.
            (_, Some(child)) => _ = unsafe { libc::kill(child, signal) },
            // SAFETY: ends process 1, and with it the container.
            (libc::SIGTERM, None) => unsafe { libc::_exit(0) },
            (_, None) => {}
        }
    }
}

/// Replaces the command line inherited from the shim, because it contains paths of the host.
fn hide_command_line() {
    const NAME: &[u8] = b"init";
    let _ = rustix::thread::set_name(c"init");
    let Some((start, end)) = memory::own_arguments().filter(|(start, end)| end - start >= NAME.len() as u64) else {
        return;
    };
    // SAFETY: the kernel says that the arguments are there; they are writable, and nobody reads them any more.
    let arguments = unsafe { std::slice::from_raw_parts_mut(start as *mut u8, (end - start) as usize) };
    arguments.fill(0);
    arguments[..NAME.len()].copy_from_slice(NAME);
}

/// Reaps children that have exited. Exits when `main` has.
fn reap_until(main: Option<i32>) {
    loop {
        let mut status = 0;
        // SAFETY: waits for any child without blocking.
        let pid = unsafe { libc::waitpid(-1, &mut status, libc::WNOHANG) };
        if pid <= 0 {
            return;
        }
        if Some(pid) == main {
            // SAFETY: ends process 1, and with it the container.
            unsafe { libc::_exit(exit_code(status)) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_searched_in_path() {
        assert_eq!(candidates("sh", "/a:/b".into()), ["/a/sh", "/b/sh"]);
        assert_eq!(candidates("sh", "/a:".into()), ["/a/sh", "./sh"]);
        assert_eq!(candidates("./sh", "/a".into()), ["./sh"]);
    }

    #[test]
    fn a_missing_interpreter_is_not_a_missing_program() -> std::io::Result<()> {
        use std::os::unix::fs::PermissionsExt as _;
        let directory = tempfile::tempdir()?;
        let script = directory.path().join("script");
        std::fs::write(&script, "#!/no/such/interpreter\n")?;
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755))?;
        let path = CString::new(format!("PATH=/nowhere:{}", directory.path().display()))?;
        for (name, reason) in [(c"script", "interpreter"), (c"other", "executable file not found in $PATH")] {
            let program = Program { args: vec![name.to_owned()], env: vec![path.clone()] };
            let (code, message) = program.exec();
            assert!(code == 127 && message.contains(reason), "{code}: {message}");
        }
        Ok(())
    }
}
