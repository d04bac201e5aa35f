//! Finds what a checkout has in place of content that was not fetched: pointers of Git LFS, and the directories of
//! submodules. Only those that a stack uses count, so a repository may have others.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use skep_common::Hinted;

/// How each pointer file begins, and its largest size (docs/spec.md of Git LFS).
const POINTER_START: &[u8] = b"version https://git-lfs.github.com/spec/v1\n";
const MAX_POINTER_BYTES: u64 = 1024;

/// Why the content of `path` is missing in the checkout at `root`. The path need not exist.
pub(super) fn find(root: &Path, path: &Path) -> Option<Hinted> {
    let existing = path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok())?;
    let name = existing.strip_prefix(root).ok().filter(|name| !name.as_os_str().is_empty())?.display();
    if is_pointer(&existing) {
        let hint =
            "commit it as an ordinary file; if it is in a build context but not needed, list it in .dockerignore";
        return Some(Hinted::new(format!("{name} is stored in Git LFS, which Git sync does not fetch"), hint));
    }
    // Git stores no other empty directories.
    let is_submodule = existing.read_dir().is_ok_and(|mut entries| entries.next().is_none());
    is_submodule.then(|| {
        let hint = "run \"skep stack follow\" with the URL and --submodules";
        Hinted::new(format!("{name} is a submodule that was not fetched"), hint)
    })
}

fn is_pointer(path: &Path) -> bool {
    let is_small = path.metadata().is_ok_and(|found| found.is_file() && found.len() < MAX_POINTER_BYTES);
    let mut start = [0; POINTER_START.len()];
    is_small && File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == POINTER_START
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn pointers_and_paths_in_submodules_are_found() -> std::io::Result<()> {
        let directory = tempfile::tempdir()?;
        let root = directory.path().canonicalize()?;
        fs::create_dir(root.join("theme"))?;
        fs::write(root.join("logo.png"), [POINTER_START, b"oid sha256:4d7a\nsize 12345\n"].concat())?;
        fs::write(root.join("notes"), "version 1")?;
        for (path, expected) in [
            ("logo.png", Some("logo.png is stored in Git LFS")),
            ("theme", Some("theme is a submodule")),
            ("theme/css/site.css", Some("theme is a submodule")),
            ("notes", None),
            ("data", None),
            ("", None),
        ] {
            let found = find(&root, &root.join(path)).map(|found| found.to_string());
            assert_eq!(found.is_some(), expected.is_some(), "{path}");
            assert!(found.unwrap_or_default().starts_with(expected.unwrap_or_default()), "{path}");
        }
        Ok(())
    }
}
