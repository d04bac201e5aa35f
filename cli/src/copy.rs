//! `skep cp`: copies files between this machine and a container.

use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, bail};
use futures::StreamExt;

use crate::client::{Client, container_path};
use crate::output;

/// Parses `CONTAINER:PATH` or `NODE/CONTAINER:PATH`. `None`: the argument is a local path. As in Docker, one with a colon needs `./` or
/// `/` at its start.
fn parse_container_path(text: &str) -> Option<(&str, &str)> {
    text.split_once(':').filter(|(container, _)| !container.is_empty() && !container.starts_with(['/', '.']))
}

/// Copies files between this machine and a container. `-` means a tar stream on standard input or output.
pub(crate) async fn copy(client: &Client, source: &str, target: &str, archive: bool) -> Result<()> {
    match (parse_container_path(source), parse_container_path(target)) {
        (Some((container, inside)), None) => {
            let mut stream = client.stream(&container_path(container, "archive"), &[("path", inside)]).await?;
            let mut tar = Vec::new();
            while let Some(piece) = stream.next().await {
                let piece = piece?;
                if target == "-" { output::raw(&piece)? } else { tar.extend_from_slice(&piece) }
            }
            if target == "-" { Ok(()) } else { unpack(&tar, inside, Path::new(target)) }
        }
        (None, Some((container, inside))) => {
            let (directory, tar) = if source == "-" {
                let mut tar = Vec::new();
                std::io::stdin().read_to_end(&mut tar)?;
                (inside.to_owned(), tar)
            } else {
                let into = is_directory(client, container, inside).await?;
                pack(Path::new(source), inside, into)?
            };
            let query = [("path", directory.as_str()), ("copyUIDGID", if archive { "1" } else { "" })];
            client.put(&container_path(container, "archive"), &query, tar).await
        }
        (Some(_), Some(_)) => bail!("copying between containers is not supported"),
        (None, None) => bail!("must specify at least one container source: write CONTAINER:PATH"),
    }
}

/// Whether a path in a container is a directory. Fails if the path ends with a slash, but is not a directory.
async fn is_directory(client: &Client, container: &str, inside: &str) -> Result<bool> {
    match client
        .stream(&container_path(container, "archive"), &[("path", &format!("{}/", inside.trim_end_matches('/')))])
        .await
    {
        Ok(_) => Ok(true),
        Err(_) if inside.ends_with('/') => bail!("no such directory: {inside}"),
        Err(_) => Ok(false),
    }
}

/// Packs a file or directory. Returns the target directory in the container, and the archive, which contains the new
/// name.
fn pack(source: &Path, target: &str, into: bool) -> Result<(String, Vec<u8>)> {
    let target = Path::new(target);
    let own = source.canonicalize().with_context(|| source.display().to_string())?;
    let own = own.file_name().context("the root directory can't be copied")?;
    let (directory, name) = match (into, target.parent(), target.file_name()) {
        (false, Some(parent), Some(name)) => (parent, name),
        _ => (target, own),
    };
    let mut tar = tar::Builder::new(Vec::new());
    tar.follow_symlinks(false);
    if source.is_dir() {
        tar.append_dir_all(name, source)?;
    } else {
        tar.append_path_with_name(source, name)?;
    }
    Ok((directory.to_string_lossy().into_owned(), tar.into_inner()?))
}

/// Unpacks an archive of a container: into an existing directory, or under a new name.
fn unpack(tar: &[u8], inside: &str, target: &Path) -> Result<()> {
    // An earlier copy may have created the link. With a slash at its end, the path names the directory instead.
    if target.is_symlink() && target.is_dir() {
        let (link, directory) = (target.display(), target.canonicalize()?);
        bail!(
            "{link} is a symbolic link to {}: remove it, or write {link}/ to copy into that directory",
            directory.display()
        );
    }
    let name = inside.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let temporary =
        tempfile::tempdir_in(target.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new(".")))?;
    let mut archive = tar::Archive::new(tar);
    archive.set_preserve_permissions(true);
    archive.unpack(temporary.path())?;
    let from = if [".", ""].contains(&name) { temporary.path().to_owned() } else { temporary.path().join(name) };
    // The user may have named a symbolic link to a directory. Links below it are never followed.
    let target = if target.is_dir() { target.canonicalize()? } else { target.to_owned() };
    let to = if target.is_dir() && ![".", ""].contains(&name) { target.join(name) } else { target };
    merge(&from, &to).with_context(|| format!("{} can't be written", to.display()))
}

/// Moves a file or directory. Merges it into an existing directory. Never follows symbolic links, neither from the
/// container nor from an earlier copy.
fn merge(from: &Path, to: &Path) -> std::io::Result<()> {
    let held = to.symlink_metadata().ok();
    let (is_directory, is_link) = held.map_or((false, false), |held| (held.is_dir(), held.is_symlink()));
    let brings_directory = from.symlink_metadata()?.is_dir();
    if !(brings_directory && is_directory) {
        if brings_directory && is_link {
            // `rename` only replaces a link by a file, not by a directory.
            std::fs::remove_file(to)?;
        }
        return std::fs::rename(from, to);
    }
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        merge(&entry.path(), &to.join(entry.file_name()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_paths_are_parsed() {
        assert_eq!(parse_container_path("web:/etc/hosts"), Some(("web", "/etc/hosts")));
        for local in ["/a/b:c", "./a:b", "-", "file", ":x"] {
            assert_eq!(parse_container_path(local), None, "{local}");
        }
    }

    /// An archive with a symbolic link, or with a directory that contains the file `key`.
    fn sent(name: &str, link: Option<&Path>) -> Result<Vec<u8>> {
        let mut tar = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(0);
        match link {
            Some(target) => {
                header.set_entry_type(tar::EntryType::Symlink);
                tar.append_link(&mut header, name, target)?;
            }
            None => tar.append_data(&mut header, format!("{name}/key"), &[][..])?,
        }
        Ok(tar.into_inner()?)
    }

    #[test]
    fn a_target_that_an_earlier_copy_made_a_link_is_refused() -> Result<()> {
        let own = tempfile::tempdir()?;
        let (secret, target) = (own.path().join("secret"), own.path().join("target"));
        std::fs::create_dir(&secret)?;
        unpack(&sent("data", Some(&secret))?, "/data", &target)?;
        assert!(unpack(&sent("data", None)?, "/data", &target).is_err());
        assert_eq!(std::fs::read_dir(&secret)?.count(), 0);
        unpack(&sent("data", None)?, "/data", &own.path().join("target/"))?;
        assert!(secret.join("data/key").is_file());
        Ok(())
    }

    #[test]
    fn links_in_a_copied_archive_are_not_followed() -> Result<()> {
        // The copied path, and the name that is first a symbolic link and then a directory.
        for (inside, name) in [("/data", "data"), ("/data", "data/in/it"), ("/data/.", "in")] {
            let own = tempfile::tempdir()?;
            let (secret, target) = (own.path().join("secret"), own.path().join("target"));
            std::fs::create_dir(&secret)?;
            std::fs::create_dir(&target)?;
            unpack(&sent(name, Some(&secret))?, inside, &target)?;
            assert!(target.join(name).is_symlink(), "{inside} {name}");
            unpack(&sent(name, None)?, inside, &target)?;
            assert!(target.join(name).join("key").is_file() && !target.join(name).is_symlink(), "{inside} {name}");
            assert_eq!(std::fs::read_dir(&secret)?.count(), 0, "{inside} {name}");
            // A symbolic link doesn't replace a directory.
            assert!(unpack(&sent(name, Some(&secret))?, inside, &target).is_err(), "{inside} {name}");
            assert!(target.join(name).join("key").is_file(), "{inside} {name}");
        }
        Ok(())
    }
}
