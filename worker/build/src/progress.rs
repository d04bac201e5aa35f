//! Progress events of a build.

/// Receives the events of a build, from several threads. It must not block, because the build waits for it.
pub trait Progress: Send + Sync + 'static {
    /// Called for each event. `step`: its number in the [`crate::Plan`].
    fn event(&self, step: usize, event: Event);
}

/// The output stream of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// An event of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The step started. The stages that it needs are complete.
    Started,
    /// Its command wrote output. Includes line ends.
    Printed(Output, Vec<u8>),
    /// The step is complete.
    Done {
        /// Whether the result is from the cache.
        cached: bool,
        /// Short id of the result.
        id: String,
    },
    /// The step failed; contains the error message.
    Failed(String),
}
