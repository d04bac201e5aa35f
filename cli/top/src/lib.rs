//! `skep top` on a terminal: services, tasks and nodes with what they use, their logs, and a shell.
//!
//! `feeds` asks the node, `app` turns answers and keys into a state, and `draw` shows that state. Only `feeds`, `shell`
//! and `terminal` have input or output. The loop in this module connects them; it waits for no request, so keys always
//! work.
#![forbid(unsafe_code)]

mod app;
mod draw;
mod feeds;
mod keys;
mod logs;
mod observed;
mod rows;
mod shell;
mod terminal;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use futures::{StreamExt, stream};
use skep_client::Client;
use skep_terminal::{Keyboard, SignalSet};
use tokio::time::{Instant, sleep_until, timeout};

use app::{App, Effect};
pub use rows::{SortKey, Tab};
use terminal::Screen;

/// The shortest time between two frames, so that a busy log does not use a whole CPU.
const FRAME_PAUSE: Duration = Duration::from_millis(30);
/// The longest time between two frames: the age of old metrics is shown in seconds.
const CLOCK_PAUSE: Duration = Duration::from_secs(1);
/// The deadline of the first request. It includes the time for a user to answer a question of `ssh`.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// What the command line has chosen.
#[derive(Clone, Debug)]
pub struct Config {
    /// The first list. `None`: services on a manager, and containers on other nodes.
    pub tab: Option<Tab>,
    /// How the rows are sorted at the start.
    pub sort: SortKey,
    /// Whether the terminal gets colours.
    pub colors: bool,
    /// The binary `skep`. Its command `exec` opens shells.
    pub binary: PathBuf,
    /// The flags with which that binary reaches the client's node.
    pub node_flags: Vec<OsString>,
}

/// Why `skep top` has ended. After the first request, failed requests are shown and repeated instead.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The first request has failed.
    #[error(transparent)]
    Request(#[from] skep_client::Error),
    /// The first request has no answer.
    #[error("the node did not respond within {} seconds", START_TIMEOUT.as_secs())]
    Timeout,
    /// The terminal can't be read, written or set up.
    #[error("the terminal can't be used")]
    Terminal(#[from] io::Error),
}

/// Runs until the user quits or a signal ends the process. Standard input and output must be a terminal.
pub async fn run(client: &Client, config: &Config) -> Result<(), Error> {
    let role = timeout(START_TIMEOUT, feeds::role(client)).await.map_err(|_| Error::Timeout)??;
    let mut app = App::new(role, config.tab, config.sort);
    let role = Cell::new(role);
    let client = feeds::quiet(client);
    let mut updates = feeds::updates(&client, &role);
    let mut log = stream::pending().boxed_local();
    let (mut resize, mut interrupt, mut end) = (SignalSet::resize()?, SignalSet::interrupt()?, SignalSet::end()?);
    let keyboard = Keyboard::new()?;
    let mut screen = Screen::enter()?;
    let (mut last_frame, mut pause) = (Instant::now(), Duration::ZERO);
    loop {
        let mut keys = Vec::new();
        tokio::select! {
            () = sleep_until(last_frame + pause) => {
                screen.draw(|frame| draw::frame(frame, &mut app, Instant::now(), config.colors))?;
                (last_frame, pause) = (Instant::now(), CLOCK_PAUSE);
                continue;
            }
            typed = keyboard.read() => keys = keys::parse(&typed?),
            Some(update) = updates.next() => {
                // `ssh` writes its errors to the terminal.
                if update.is_failed_contact() {
                    screen.invalidate();
                }
                app.update(update, Instant::now());
            }
            Some(event) = log.next() => app.extend_log(event),
            () = resize.recv() => screen.invalidate(),
            () = interrupt.recv() => return Ok(()),
            () = end.recv() => return Ok(()),
        }
        pause = FRAME_PAUSE;
        for effect in keys.into_iter().filter_map(|key| app.press(key)).collect::<Vec<_>>() {
            match effect {
                Effect::Quit => return Ok(()),
                Effect::Repaint => screen.invalidate(),
                Effect::OpenLog(source) => log = feeds::log(&client, source),
                Effect::CloseLog => log = stream::pending().boxed_local(),
                Effect::Shell(target) => {
                    drop(screen);
                    tokio::select! {
                        result = shell::run(config, &target) => app.notice = result.err().map(|error| error.to_string()),
                        // Ctrl-C before the shell has started.
                        () = interrupt.recv() => {}
                        () = end.recv() => return Ok(()),
                    }
                    screen = Screen::enter()?;
                    // The deadlines of requests have passed in the meantime.
                    updates = feeds::updates(&client, &role);
                }
            }
        }
    }
}
