//! The user's terminal, for `skep exec` and `skep top`: its modes, its size, its input and its signals.
//!
//! `unix` and `windows` have the same items. In raw mode, both deliver keys as the escape sequences of a VT100.
#![forbid(unsafe_code)]

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub use unix::*;
#[cfg(windows)]
pub use windows::*;

/// The size of a terminal, in characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowSize {
    /// The height.
    pub rows: u16,
    /// The width.
    pub columns: u16,
}
