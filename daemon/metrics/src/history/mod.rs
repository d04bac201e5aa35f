//! The history of a node. `rates` makes a frame of two readings, `file` stores frames, and `window` selects them for a
//! request.

pub(crate) mod file;
mod frame;
pub(crate) mod rates;
#[cfg(test)]
mod tests;
pub(crate) mod window;
