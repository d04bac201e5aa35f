//! Terminals of Linux and macOS.

use std::io::{self, Read as _, Stdin};

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::WindowSize;

/// Restores the present modes of the terminal on drop.
#[derive(Clone)]
pub struct SavedModes(Termios);

impl SavedModes {
    /// Fails if standard input is not a terminal.
    pub fn new() -> io::Result<Self> {
        Ok(Self(tcgetattr(io::stdin())?))
    }

    /// Passes on each key at once, without echo and without signals.
    pub fn enter_raw_mode(&self) -> io::Result<()> {
        let mut raw = self.0.clone();
        raw.make_raw();
        Ok(tcsetattr(io::stdin(), OptionalActions::Now, &raw)?)
    }
}

impl Drop for SavedModes {
    fn drop(&mut self) {
        // Ignored: the terminal may be closed.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// Lets the terminal interpret escape sequences in the output. These terminals always do.
pub fn enable_escape_sequences() {}

/// `None`: standard output is not a terminal.
pub fn size() -> Option<WindowSize> {
    tcgetwinsize(io::stdout()).ok().map(|size| WindowSize { rows: size.ws_row, columns: size.ws_col })
}

/// Blocks until a terminal in raw mode has input. Returns 0 when the terminal is closed.
pub fn read_raw(buffer: &mut [u8]) -> io::Result<usize> {
    io::stdin().read(buffer)
}

/// Reads keys without a thread. Nothing is read outside of [`Self::read`], so a shell gets all of its input.
pub struct Keyboard(AsyncFd<Stdin>);

impl Keyboard {
    /// Call inside a Tokio runtime.
    #[expect(deprecated, reason = "the replacement is unsafe; standard input is never closed or replaced")]
    pub fn new() -> io::Result<Self> {
        AsyncFd::with_interest(io::stdin(), Interest::READABLE).map(Self)
    }

    /// Waits for keys. A cancelled call loses none.
    pub async fn read(&self) -> io::Result<String> {
        // The size of the kernel's buffer, so that no read ends within a key.
        let mut buffer = [0; 4096];
        // The descriptor stays blocking, because other processes share that flag.
        let read = |input: &Stdin| match rustix::io::ioctl_fionread(input)? {
            0 => Err(io::ErrorKind::WouldBlock.into()),
            _ => Ok(rustix::io::read(input, &mut buffer)?),
        };
        let count = self.0.async_io(Interest::READABLE, read).await?;
        Ok(String::from_utf8_lossy(&buffer[..count]).into_owned())
    }
}

/// Signals that the process handles itself from now on. Create them inside a Tokio runtime.
pub struct SignalSet(Vec<Signal>);

impl SignalSet {
    /// The terminal has another size.
    pub fn resize() -> io::Result<Self> {
        Self::of(&[SignalKind::window_change()])
    }

    /// The user has pressed Ctrl-C.
    pub fn interrupt() -> io::Result<Self> {
        Self::of(&[SignalKind::interrupt()])
    }

    /// The process has to end for another reason, for example because its terminal is closed.
    pub fn end() -> io::Result<Self> {
        Self::of(&[SignalKind::terminate(), SignalKind::hangup(), SignalKind::quit()])
    }

    /// Another program asks this one to end. Unlike [`Self::end`], this leaves `nohup` in effect.
    pub fn terminate() -> io::Result<Self> {
        Self::of(&[SignalKind::terminate()])
    }

    /// The signals that would end this process and can be passed on to another one, each with its name.
    pub fn forwardable() -> io::Result<Vec<(&'static str, Self)>> {
        let mut kinds = vec![
            ("SIGINT", SignalKind::interrupt()),
            ("SIGTERM", SignalKind::terminate()),
            ("SIGQUIT", SignalKind::quit()),
            ("SIGUSR1", SignalKind::user_defined1()),
            ("SIGUSR2", SignalKind::user_defined2()),
            ("SIGALRM", SignalKind::alarm()),
        ];
        // A handler would undo `nohup`.
        if is_ignored(SignalKind::hangup()) == Some(false) {
            kinds.push(("SIGHUP", SignalKind::hangup()));
        }
        kinds.into_iter().map(|(name, kind)| Ok((name, Self::of(&[kind])?))).collect()
    }

    fn of(kinds: &[SignalKind]) -> io::Result<Self> {
        kinds.iter().copied().map(signal).collect::<io::Result<_>>().map(Self)
    }

    /// Waits for one of the signals. A cancelled call loses none.
    pub async fn recv(&mut self) {
        futures::future::select_all(self.0.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    }
}

/// Whether this process ignores a signal. `None`: the system has no `/proc`. See proc_pid_status(5).
fn is_ignored(kind: SignalKind) -> Option<bool> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    let mask = u64::from_str_radix(mask.trim(), 16).ok()?;
    Some(mask & (1 << (kind.as_raw_value() - 1)) != 0)
}
