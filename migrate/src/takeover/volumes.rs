//! Moves the content of volumes between both engines.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use skep_common::Hinted;

use crate::{Error, Result};

/// Moves the directory `from` to `to`, which is missing or empty. `copy`: the directories may be on different file
/// systems; then the content is copied, and `from` stays. `to` gets all of the content or nothing, and is on disk when
/// this returns.
///
/// # Errors
/// `to` has content already, or the directories are on different file systems and `copy` is false.
pub fn move_volume(from: &Path, to: &Path, copy: bool) -> Result<()> {
    if has_content(to) {
        return Err(Error::Unsupported(
            Hinted::new(
                format!("Skep already has a non-empty volume with the same name, in {}", to.display()),
                "save what you need of it, remove it with `skep volume rm`, \
             and repeat the command",
            )
            .into(),
        ));
    }
    match fs::rename(from, to) {
        Ok(()) => return sync(to),
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {}
        Err(error) => return Err(Error::io("move", from)(error)),
    }
    if !copy {
        return Err(Error::Unsupported(
            Hinted::new(
                format!("{} and {} are on different file systems", from.display(), to.display()),
                "set data-dir of Skep to the file system of Docker's data, or copy the \
             volumes with --copy",
            )
            .into(),
        ));
    }
    fs::rename(copy_beside(from, to)?, to).map_err(Error::io("replace", to))?;
    sync(to)
}

/// Gives the content of a volume back to Docker, with all later changes. If the volume was copied, Docker's old content
/// is kept under another name, which is returned.
///
/// # Errors
/// The directory can't be moved or copied.
pub fn move_back(current: &Path, original: &Path) -> Result<Option<PathBuf>> {
    if !current.exists() {
        // An earlier attempt has moved it, or the user has removed the volume. Docker needs the directory in both
        // cases.
        return fs::create_dir_all(original).map(|()| None).map_err(Error::io("create", original));
    }
    match fs::rename(current, original) {
        Ok(()) => return sync(original).map(|()| None),
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {}
        Err(error) => return Err(Error::io("replace", original)(error)),
    }
    let copy = copy_beside(current, original)?;
    let mut names = (1..=u32::MAX).map(|number| original.with_extension(format!("old-{number}")));
    let kept = names.find(|name| !name.exists()).filter(|_| has_content(original));
    if let Some(kept) = &kept {
        fs::rename(original, kept).map_err(Error::io("move", original))?;
    }
    fs::rename(copy, original).map_err(Error::io("replace", original))?;
    // The caller removes `current` next.
    sync(original)?;
    Ok(kept)
}

fn has_content(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some())
}

/// Copies a directory to a new one beside `to`, and returns its path. Replaces what an interrupted copy has left.
fn copy_beside(from: &Path, to: &Path) -> Result<PathBuf> {
    let copy = to.with_extension("incomplete");
    skep_tree::remove(&copy).and_then(|()| fs::create_dir_all(&copy)).map_err(Error::io("create", &copy))?;
    let open = |path: &Path| File::open(path).map_err(Error::io("open", path));
    if let Err(error) = skep_tree::copy_directory(&open(from)?.into(), open(&copy)?.into()) {
        // Remove the incomplete copy, because the disk may be full. The error of the copy is reported, even if the
        // removal fails too.
        let _ = skep_tree::remove(&copy);
        return Err(Error::io("copy", from)(error));
    }
    sync(&copy)?;
    Ok(copy)
}

/// Writes the file system with this path to its disk.
fn sync(path: &Path) -> Result<()> {
    File::open(path).and_then(|file| Ok(rustix::fs::syncfs(file)?)).map_err(Error::io("write", path))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_volume_moves_and_returns_with_its_changes_and_replaces_no_content() {
        let dir = tempfile::tempdir().unwrap();
        let (docker, skep) = (dir.path().join("docker"), dir.path().join("skep"));
        fs::create_dir(&docker).unwrap();
        fs::write(docker.join("file"), "1").unwrap();
        fs::create_dir(&skep).unwrap();
        fs::write(skep.join("other"), "").unwrap();
        assert!(move_volume(&docker, &skep, false).is_err());
        fs::remove_file(skep.join("other")).unwrap();
        move_volume(&docker, &skep, false).unwrap();
        fs::write(skep.join("file"), "2").unwrap();
        for _ in 0..2 {
            move_back(&skep, &docker).unwrap();
        }
        assert_eq!(fs::read_to_string(docker.join("file")).unwrap(), "2");
        assert!(!skep.exists());
    }

    #[test]
    fn a_copied_volume_returns_with_its_changes() {
        // Two file systems.
        let (disk, memory) = (tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap());
        let (docker, skep) = (memory.path().join("_data"), disk.path().join("_data"));
        fs::create_dir(&docker).unwrap();
        fs::write(docker.join("file"), "1").unwrap();
        assert!(move_volume(&docker, &skep, false).unwrap_err().to_string().contains("--copy"));
        fs::create_dir_all(disk.path().join("_data.incomplete/interrupted")).unwrap();
        move_volume(&docker, &skep, true).unwrap();
        assert!(skep.join("file").exists() && !skep.join("interrupted").exists());
        fs::write(skep.join("file"), "2").unwrap();
        let kept = move_back(&skep, &docker).unwrap().unwrap();
        assert_eq!([docker, kept].map(|directory| fs::read_to_string(directory.join("file")).unwrap()), ["2", "1"]);
    }
}
