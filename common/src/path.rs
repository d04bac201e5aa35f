//! Paths on nodes and in containers. They are text with slashes, also for a client on Windows.

use std::path::{MAIN_SEPARATOR, Path};

/// An absolute path without `.`, `..` and double slashes, by its text alone.
pub fn clean(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

/// A path of this machine with slashes as its separators.
pub fn with_slashes(path: &Path) -> String {
    path.to_string_lossy().replace(MAIN_SEPARATOR, "/")
}
