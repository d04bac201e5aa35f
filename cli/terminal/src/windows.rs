//! The console of Windows 10 and newer. It has no signal for a new size and can't be awaited, so it is polled.

use std::io::{self, Read as _};
use std::time::Duration;

use crossterm_winapi::{Console, ConsoleMode, Handle, InputRecord, ScreenBuffer};
use tokio::signal::windows::{CtrlBreak, CtrlC, ctrl_break, ctrl_c};
use tokio::time::{Interval, MissedTickBehavior, interval, sleep};

use crate::WindowSize;

// The flags of `SetConsoleMode`.
const ENABLE_PROCESSED_INPUT: u32 = 0x1;
const ENABLE_LINE_INPUT: u32 = 0x2;
const ENABLE_ECHO_INPUT: u32 = 0x4;
const ENABLE_VIRTUAL_TERMINAL_INPUT: u32 = 0x200;
const ENABLE_PROCESSED_OUTPUT: u32 = 0x1;
const ENABLE_VIRTUAL_TERMINAL_PROCESSING: u32 = 0x4;
const DISABLE_NEWLINE_AUTO_RETURN: u32 = 0x8;

const CONTROL_Z: u8 = 0x1a;

/// Users notice no delay of this length after a key, and after a change of the size.
const KEY_INTERVAL: Duration = Duration::from_millis(20);
const SIZE_INTERVAL: Duration = Duration::from_millis(250);

fn input() -> io::Result<ConsoleMode> {
    Handle::current_in_handle().map(ConsoleMode::from)
}

fn output() -> io::Result<ConsoleMode> {
    Handle::current_out_handle().map(ConsoleMode::from)
}

/// Restores the present modes of the console on drop.
#[derive(Clone)]
pub struct SavedModes {
    input: u32,
    output: u32,
}

impl SavedModes {
    /// Fails if the process has no console.
    pub fn new() -> io::Result<Self> {
        Ok(Self { input: input()?.mode()?, output: output()?.mode()? })
    }

    /// Passes on each key at once, without echo and without signals.
    pub fn enter_raw_mode(&self) -> io::Result<()> {
        let cooked = ENABLE_PROCESSED_INPUT | ENABLE_LINE_INPUT | ENABLE_ECHO_INPUT;
        input()?.set_mode((self.input & !cooked) | ENABLE_VIRTUAL_TERMINAL_INPUT)?;
        output()?.set_mode(self.output | DISABLE_NEWLINE_AUTO_RETURN)
    }
}

impl Drop for SavedModes {
    fn drop(&mut self) {
        // Ignored: the console may be closed.
        let _ = input().and_then(|console| console.set_mode(self.input));
        let _ = output().and_then(|console| console.set_mode(self.output));
    }
}

/// Lets the console interpret escape sequences in the output.
pub fn enable_escape_sequences() {
    let flags = ENABLE_PROCESSED_OUTPUT | ENABLE_VIRTUAL_TERMINAL_PROCESSING;
    // Ignored: the process may have no console.
    let _ = output().and_then(|console| console.set_mode(console.mode()? | flags));
}

/// `None`: standard output is not a console.
pub fn size() -> Option<WindowSize> {
    let window = ScreenBuffer::from(Handle::output_handle().ok()?).info().ok()?.terminal_window();
    let count = |first: i16, last: i16| last.abs_diff(first).saturating_add(1);
    Some(WindowSize { rows: count(window.top, window.bottom), columns: count(window.left, window.right) })
}

/// Blocks until a console in raw mode has input.
pub fn read_raw(buffer: &mut [u8]) -> io::Result<usize> {
    match (io::stdin().read(buffer)?, buffer.first_mut()) {
        // The standard library reports this key as the end of the input.
        (0, Some(first)) => {
            *first = CONTROL_Z;
            Ok(1)
        }
        (count, _) => Ok(count),
    }
}

/// Reads keys without a thread. Nothing is read outside of [`Self::read`], so a shell gets all of its input.
pub struct Keyboard(Console);

impl Keyboard {
    /// Fails if the process has no console.
    pub fn new() -> io::Result<Self> {
        Ok(Self(Handle::current_in_handle()?.into()))
    }

    /// Waits for keys. A cancelled call loses none.
    pub async fn read(&self) -> io::Result<String> {
        loop {
            let typed = self.0.read_console_input()?.into_iter().filter_map(|record| match record {
                InputRecord::KeyEvent(key) if key.key_down && key.u_char != 0 => Some(key.u_char),
                _ => None,
            });
            let typed: Vec<u16> = typed.collect();
            if !typed.is_empty() {
                return Ok(String::from_utf16_lossy(&typed));
            }
            sleep(KEY_INTERVAL).await;
        }
    }
}

/// Events that the process handles itself from now on. Create them inside a Tokio runtime.
pub struct SignalSet(SignalSource);

enum SignalSource {
    Resize { last: Option<WindowSize>, looks: Interval },
    Interrupt(CtrlC),
    Break(CtrlBreak),
}

impl SignalSet {
    /// The console has another size.
    pub fn resize() -> io::Result<Self> {
        let mut looks = interval(SIZE_INTERVAL);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Self(SignalSource::Resize { last: size(), looks }))
    }

    /// The user has pressed Ctrl-C.
    pub fn interrupt() -> io::Result<Self> {
        Ok(Self(SignalSource::Interrupt(ctrl_c()?)))
    }

    /// The user has pressed Ctrl-Break. A console that is closed ends its programs itself.
    pub fn end() -> io::Result<Self> {
        Ok(Self(SignalSource::Break(ctrl_break()?)))
    }

    /// Other programs send Ctrl-Break to ask this one to end.
    pub fn terminate() -> io::Result<Self> {
        Self::end()
    }

    /// The events that can be passed on to a process on Linux, each with the name of its signal.
    pub fn forwardable() -> io::Result<Vec<(&'static str, Self)>> {
        Ok(vec![("SIGINT", Self::interrupt()?), ("SIGTERM", Self::terminate()?)])
    }

    /// Waits for the event. A cancelled call loses none.
    pub async fn recv(&mut self) {
        match &mut self.0 {
            SignalSource::Resize { last, looks } => {
                while size() == *last {
                    looks.tick().await;
                }
                *last = size();
            }
            SignalSource::Interrupt(signal) => _ = signal.recv().await,
            SignalSource::Break(signal) => _ = signal.recv().await,
        }
    }
}
