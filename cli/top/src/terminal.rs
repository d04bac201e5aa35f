//! The screen of the terminal.

use std::io::{self, BufWriter, Stdout, Write};
use std::sync::Once;

#[cfg(windows)]
use ratatui::backend::CrosstermBackend as SystemBackend;
#[cfg(unix)]
use ratatui::backend::TermionBackend as SystemBackend;
use ratatui::{Frame, Terminal};
use skep_terminal::SavedModes;

const TO_ALTERNATE_SCREEN: &str = "\x1b[?1049h";
/// Also resets the colours and shows the cursor.
const TO_MAIN_SCREEN: &str = "\x1b[m\x1b[?1049l\x1b[?25h";

/// The alternate screen in raw mode. A drop restores the terminal.
pub(crate) struct Screen {
    terminal: Terminal<SystemBackend<BufWriter<Stdout>>>,
    is_invalid: bool,
    _modes: SavedModes,
}

impl Screen {
    pub(crate) fn enter() -> io::Result<Self> {
        let modes = SavedModes::new()?;
        restore_before_panic(&modes);
        modes.enter_raw_mode()?;
        let terminal = Terminal::new(SystemBackend::new(BufWriter::new(io::stdout())))?;
        let mut screen = Self { terminal, is_invalid: true, _modes: modes };
        write!(screen.terminal.backend_mut(), "{TO_ALTERNATE_SCREEN}")?;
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
    let _ = write!(output, "{TO_MAIN_SCREEN}").and_then(|()| output.flush());
}

/// The message of a panic is printed before any drop, and would vanish with the alternate screen.
fn restore_before_panic(modes: &SavedModes) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let (print, modes) = (std::panic::take_hook(), modes.clone());
        std::panic::set_hook(Box::new(move |panic| {
            leave_screen();
            drop(modes.clone());
            print(panic);
        }));
    });
}
