//! Reads a log in short steps on threads for blocking work. A reader gives up its turn after each step, and a reader
//! that is dropped takes no further one.

use std::io;
use std::time::{Duration, Instant};

use skep_budget::Account;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use super::LogLine;
use super::cursor::{Cursor, Selection};
use super::seek::Seek;
use crate::log_files::LogFiles;

/// A step reads no further piece after this time.
const TIME_SLICE: Duration = Duration::from_millis(20);

/// The threads for logs that are not searched. Clients must not take all threads for blocking work, which Raft needs.
static THREADS: Semaphore = Semaphore::const_new(16);

/// How far a reader has come in a log that exists.
pub(super) enum Position {
    Seeking(Box<Seek>),
    Reading(Box<Cursor>),
}

impl Position {
    fn is_slow(&self) -> bool {
        match self {
            Self::Seeking(seeking) => seeking.is_slow(),
            Self::Reading(cursor) => cursor.is_slow(),
        }
    }
}

/// What a step has read.
#[derive(Default)]
pub(super) struct StepOutput {
    /// `None`: there is no log yet.
    pub(super) position: Option<Position>,
    pub(super) lines: Vec<LogLine>,
    pub(super) has_more: bool,
}

/// Takes the next step, which opens the log if there is no `position`. Patterns and kept logs may need much CPU time,
/// so their steps have the turns and the budget of `account`.
pub(super) async fn take(
    position: Option<Position>,
    files: LogFiles,
    selection: Selection,
    account: String,
) -> io::Result<StepOutput> {
    let is_search = selection.pattern.is_some() || files.kept.is_some();
    let is_slow = position.as_ref().is_some_and(Position::is_slow);
    let step = move || match position {
        None => Seek::new(files, selection)?.map_or(Ok(StepOutput::default()), |opened| seek(Box::new(opened))),
        Some(Position::Seeking(seeking)) => seek(seeking),
        Some(Position::Reading(cursor)) => read(cursor),
    };
    if is_slow {
        return Account::slow_search_step(&account).await?.run_blocking(step).await?;
    }
    if is_search {
        return Account::search_step(&account).await?.run_blocking(step).await?;
    }
    let turn = THREADS.acquire().await;
    spawn_blocking(move || {
        let _turn = turn;
        step()
    })
    .await?
}

fn seek(mut seeking: Box<Seek>) -> io::Result<StepOutput> {
    let started = Instant::now();
    while seeking.advance()? {
        if started.elapsed() > TIME_SLICE {
            return Ok(StepOutput { position: Some(Position::Seeking(seeking)), lines: Vec::new(), has_more: true });
        }
    }
    let position = seeking.finish()?.map(|cursor| Position::Reading(Box::new(cursor)));
    Ok(StepOutput { has_more: position.is_some(), position, lines: Vec::new() })
}

/// Reads until it finds a line.
fn read(mut cursor: Box<Cursor>) -> io::Result<StepOutput> {
    let (started, mut lines) = (Instant::now(), Vec::new());
    loop {
        let has_more = cursor.read(&mut lines)?;
        if !has_more || !lines.is_empty() || started.elapsed() > TIME_SLICE {
            return Ok(StepOutput { position: Some(Position::Reading(cursor)), lines, has_more });
        }
    }
}
