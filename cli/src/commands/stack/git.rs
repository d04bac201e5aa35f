//! Finds the Git commit of a stack's files, for its history.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

/// Git needs a second or two for a large work tree. A deployment must not wait for a file system that hangs.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The commit of the work tree around a directory, with `-dirty` if it has changed or untracked files. `None`: there is
/// no Git, no repository, or no commit.
pub(super) async fn commit(directory: &Path) -> Option<String> {
    let mut git = Command::new("git");
    // A repository's settings can name any program as its monitor.
    git.args(["-c", "core.fsmonitor=false", "--no-optional-locks"]);
    git.args(["status", "--porcelain=v2", "--branch", "--untracked-files=normal"]);
    let output = git.current_dir(directory).stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(TIMEOUT, output).await.ok()?.ok().filter(|output| output.status.success())?;
    commit_in(&String::from_utf8_lossy(&output.stdout))
}

fn commit_in(status: &str) -> Option<String> {
    let id = status.lines().find_map(|line| line.strip_prefix("# branch.oid ")).filter(|id| *id != "(initial)")?;
    let is_dirty = status.lines().any(|line| !line.starts_with('#'));
    Some(if is_dirty { format!("{id}-dirty") } else { id.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_work_tree_with_changes_is_marked() {
        for (status, expected) in [
            ("# branch.oid fc604a91\n# branch.head main\n", Some("fc604a91")),
            ("# branch.oid fc604a91\n# branch.head (detached)\n? compose.yaml\n", Some("fc604a91-dirty")),
            ("# branch.oid (initial)\n# branch.head main\n? compose.yaml\n", None),
            ("", None),
        ] {
            assert_eq!(commit_in(status).as_deref(), expected, "{status}");
        }
    }
}
