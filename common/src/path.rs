//! Paths as text. Those on nodes and in containers have slashes, also for a client on Windows.

use std::path::{MAIN_SEPARATOR, Path};

/// The environment variable with the home directory of this machine's user.
pub const HOME_VARIABLE: &str = if cfg!(windows) { "USERPROFILE" } else { "HOME" };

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
