//! Finds the Git commit of a stack's files, for its history.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use skep_model::revision::CommitDetails;
use tokio::process::Command;

/// Git needs a second or two for a large work tree. A deployment must not wait for a file system that hangs.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The commit of the work tree around a directory, with `-dirty` if it has changed or untracked files. `None`: there is
/// no Git, no repository, or no commit.
pub(super) async fn commit(directory: &Path) -> Option<String> {
    // The files may come from anybody, and the settings of a repository can name programs for Git to run.
    let settings = git(directory, "config --list --null --show-scope --name-only", &[]).await?;
    let settings: Vec<&str> = settings.split('\0').collect();
    let is_filter = |[scope, name]: &&[&str; 2]| !matches!(*scope, "system" | "global") && name.starts_with("filter.");
    let filters = settings.as_chunks().0.iter().filter(is_filter).map(|[_, name]| *name);
    let cleared: Vec<&str> = filters.chain(["core.fsmonitor"]).collect();
    let status = "status --porcelain=v2 --branch --untracked-files=normal --ignore-submodules=dirty";
    // Before version 2.31, Git ignores settings in variables.
    git(directory, "config --get skep.cleared", &["skep.cleared"]).await?;
    commit_in(&git(directory, status, &cleared).await?)
}

/// The subject and the author of the commit that is checked out. Empty: Git does not tell them.
pub(super) async fn details(directory: &Path) -> CommitDetails {
    // Unlike `log`, this runs no program that the settings name for signatures.
    let text = git(directory, "cat-file commit HEAD", &[]).await.unwrap_or_default();
    let (head, message) = text.split_once("\n\n").unwrap_or_default();
    let author = head.lines().find_map(|line| Some(line.strip_prefix("author ")?.split_once(" <")?.0));
    let subject = message.lines().next().unwrap_or_default();
    CommitDetails { subject: subject.to_owned(), author: author.unwrap_or_default().to_owned() }
}

/// The output of Git, which runs with these settings empty and fetches nothing.
async fn git(directory: &Path, words: &str, cleared: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    git.args(["-c", "safe.bareRepository=explicit", "--no-optional-locks"]).args(words.split(' '));
    git.env("GIT_ALLOW_PROTOCOL", "").env("GIT_CONFIG_COUNT", cleared.len().to_string());
    for (number, key) in cleared.iter().enumerate() {
        git.env(format!("GIT_CONFIG_KEY_{number}"), key).env(format!("GIT_CONFIG_VALUE_{number}"), "");
    }
    let output = git.current_dir(directory).stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(TIMEOUT, output).await.ok()?.ok().filter(|output| output.status.success())?;
    String::from_utf8(output.stdout).ok()
}

fn commit_in(status: &str) -> Option<String> {
    let id = status.lines().find_map(|line| line.strip_prefix("# branch.oid ")).filter(|id| *id != "(initial)")?;
    let is_dirty = status.lines().any(|line| !line.starts_with('#'));
    Some(if is_dirty { format!("{id}-dirty") } else { id.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)]
    #[tokio::test]
    async fn no_program_of_a_repository_is_run() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let script = "export HOME=$PWD && git init -q && echo '* filter=x' >.gitattributes && git add . && \
                      git -c user.name=a -c user.email=a@b commit -qm a && touch -t 200101010000 .gitattributes && \
                      git config filter.x.clean 'touch ran; cat' && git config core.fsmonitor 'touch ran'";
        anyhow::ensure!(Command::new("sh").args(["-c", script]).current_dir(&directory).status().await?.success());
        assert!(commit(directory.path()).await.is_some_and(|id| !id.ends_with("-dirty")));
        assert!(!directory.path().join("ran").exists());
        Ok(())
    }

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
