//! The terminal: its modes, its keys, and the signals that concern it.

use std::io::{self, BufWriter, Stdin, Stdout, Write};
use std::sync::Once;

use ratatui::backend::TermionBackend;
use ratatui::termion::screen::{ToAlternateScreen, ToMainScreen};
use ratatui::termion::{cursor, style};
use ratatui::{Frame, Terminal};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::keys::{self, KeyPress};

/// Restores the present modes of the terminal on drop.
pub(crate) struct SavedModes(Termios);

impl SavedModes {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(tcgetattr(io::stdin())?))
    }
}

impl Drop for SavedModes {
    fn drop(&mut self) {
        // Ignored: the terminal may be closed.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// The alternate screen in raw mode. A drop restores the terminal.
pub(crate) struct Screen {
    terminal: Terminal<TermionBackend<BufWriter<Stdout>>>,
    is_invalid: bool,
    _modes: SavedModes,
}

impl Screen {
    pub(crate) fn enter() -> io::Result<Self> {
        let modes = SavedModes::new()?;
        restore_before_panic(modes.0.clone());
        let mut raw = modes.0.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        let terminal = Terminal::new(TermionBackend::new(BufWriter::new(io::stdout())))?;
        let mut screen = Self { terminal, is_invalid: true, _modes: modes };
        write!(screen.terminal.backend_mut(), "{ToAlternateScreen}")?;
        Ok(screen)
    }

    /// Makes the next frame replace all cells, and not only the changed ones.
    pub(crate) fn invalidate(&mut self) {
        self.is_invalid = true;
    }

    pub(crate) fn draw(&mut self, render: impl FnOnce(&mut Frame<'_>)) -> io::Result<()> {
        if std::mem::take(&mut self.is_invalid) {
            // `Terminal::clear` asks for the cursor's position, and discards keys while it reads the answer.
            self.terminal.resize(self.terminal.size()?.into())?;
        }
        self.terminal.draw(render).map(drop)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // Ignored: the terminal may be closed.
        let _ = self.terminal.show_cursor();
        if !std::thread::panicking() {
            leave_screen();
        }
    }
}

fn leave_screen() {
    let mut output = io::stdout();
    // Ignored: the terminal may be closed.
    let _ = write!(output, "{}{ToMainScreen}{}", style::Reset, cursor::Show).and_then(|()| output.flush());
}

/// The message of a panic is printed before any drop, and would vanish with the alternate screen.
fn restore_before_panic(modes: Termios) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            leave_screen();
            drop(SavedModes(modes.clone()));
            print(panic);
        }));
    });
}

/// Reads keys without a thread. Nothing is read outside of [`Self::read`], so a shell gets all of its input.
pub(crate) struct Keyboard(AsyncFd<Stdin>);

impl Keyboard {
    #[expect(deprecated, reason = "the replacement is unsafe; standard input is never closed or replaced")]
    pub(crate) fn new() -> io::Result<Self> {
        AsyncFd::with_interest(io::stdin(), Interest::READABLE).map(Self)
    }

    /// Waits for keys. A cancelled call loses none.
    pub(crate) async fn read(&self) -> io::Result<Vec<KeyPress>> {
        // The size of the kernel's buffer, so that no read ends within a key.
        let mut buffer = [0; 4096];
        // The descriptor stays blocking, because other processes share that flag.
        let read = |input: &Stdin| match rustix::io::ioctl_fionread(input)? {
            0 => Err(io::ErrorKind::WouldBlock.into()),
            _ => Ok(rustix::io::read(input, &mut buffer)?),
        };
        let count = self.0.async_io(Interest::READABLE, read).await?;
        Ok(keys::parse(&String::from_utf8_lossy(&buffer[..count])))
    }
}

/// The signals that the loop handles.
pub(crate) struct Signals {
    pub(crate) resize: Signal,
    pub(crate) interrupt: Signal,
    pub(crate) end: EndSignals,
}

impl Signals {
    pub(crate) fn new() -> io::Result<Self> {
        let end = [signal(SignalKind::terminate())?, signal(SignalKind::hangup())?, signal(SignalKind::quit())?];
        Ok(Self {
            resize: signal(SignalKind::window_change())?,
            interrupt: signal(SignalKind::interrupt())?,
            end: EndSignals(end),
        })
    }
}

/// The signals that end the program, also during a shell.
pub(crate) struct EndSignals([Signal; 3]);

impl EndSignals {
    pub(crate) async fn recv(&mut self) {
        futures::future::select_all(self.0.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    }
}
