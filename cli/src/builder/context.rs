//! The build context: a tar archive with the Dockerfile and the files that `.dockerignore` does not exclude.

use std::io::{self, Read, Write};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use skep_common::path::with_slashes;
use skep_patterns::Excluded;
use walkdir::WalkDir;

use crate::flags::input;
use crate::platform;
use crate::ui::upload;

/// Maximum depth of directories in a build context.
const MAX_DEPTH: usize = 256;
/// Maximum number of directories that are open at once. macOS allows a process only 256 open files by default.
const MAX_OPEN: usize = 10;

/// The Dockerfile.
pub(super) struct Dockerfile {
    /// Its path in the build context.
    pub(super) name: String,
    /// Its content, if it is outside the build context.
    pub(super) text: Option<Vec<u8>>,
}

impl Dockerfile {
    /// A Dockerfile from outside the build context.
    pub(super) fn external(text: Vec<u8>) -> Self {
        Self { name: EXTERNAL_DOCKERFILE.to_owned(), text: Some(text) }
    }

    /// A Dockerfile in a build context that the node fetches. `file`: its path there.
    pub(super) fn remote(file: Option<&Path>) -> Result<Self> {
        let name = with_slashes(file.unwrap_or(Path::new("Dockerfile")));
        ensure!(name != "-", "can't read the Dockerfile from STDIN when the build context is a URL");
        Ok(Self { name, text: None })
    }
}

/// Path that a Dockerfile from outside the build context gets in it.
const EXTERNAL_DOCKERFILE: &str = ".dockerfile.skep";

/// Finds the Dockerfile of the build context at `path`. `file`: the one that the user has named.
pub(super) fn dockerfile(path: &str, file: Option<&Path>) -> Result<Dockerfile> {
    let inside = |name: &Path| Dockerfile { name: with_slashes(name), text: None };
    let Some(file) = file else { return Ok(inside(Path::new("Dockerfile"))) };
    if file.as_os_str() == "-" {
        ensure!(path != "-", "the Dockerfile and the build context can't both come from STDIN");
        return input::read_all(io::stdin().lock()).map(Dockerfile::external).context("the Dockerfile can't be read");
    }
    if path == "-" {
        return Ok(inside(file));
    }
    let real = |path: &Path| path.canonicalize().with_context(|| format!("{} can't be found", path.display()));
    let (file, context) = (real(file)?, real(Path::new(path))?);
    match file.strip_prefix(&context) {
        Ok(inner) => Ok(inside(inner)),
        Err(_) => {
            input::read(&file).map(Dockerfile::external).with_context(|| format!("{} can't be read", file.display()))
        }
    }
}

/// Writes the build context as a tar archive.
pub(super) fn write(path: &str, dockerfile: &str, text: Option<&[u8]>, out: impl Write) -> io::Result<()> {
    if path == "-" {
        return pack_stdin(dockerfile, out);
    }
    let root = Path::new(path);
    let mut archive = upload::archive(out);
    let add = |path: &Path, name: &str| platform::append(&mut archive, path, Path::new(name));
    visit_files(root, dockerfile, add)?;
    if let Some(text) = text {
        add_text(&mut archive, dockerfile, text)?;
    }
    archive.into_inner()?.flush()
}

/// The patterns of the first of these files that exists.
fn read_dockerignore(root: &Path, names: [&str; 2]) -> io::Result<Excluded> {
    for name in names {
        let text = match input::read_referenced(&root.join(name)) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => continue,
            read => read.map_err(|error| io::Error::other(format!("{name}: {error}")))?,
        };
        let parsed = Excluded::parse(&String::from_utf8_lossy(&text));
        return parsed.map_err(|why| io::Error::other(format!("{name}: {why}")));
    }
    Ok(Excluded::default())
}

/// Calls `visit` with the path and the name of each entry of the context in `root`, in the order of their names.
/// `dockerfile`: its name in the context.
pub(crate) fn visit_files(
    root: &Path,
    dockerfile: &str,
    mut visit: impl FnMut(&Path, &str) -> io::Result<()>,
) -> io::Result<()> {
    let own_dockerignore = format!("{dockerfile}.dockerignore");
    let excluded = read_dockerignore(root, [&own_dockerignore, ".dockerignore"])?;
    // The node needs these even if they are excluded.
    let keep = [dockerfile, &own_dockerignore, ".dockerignore"];
    let mut entries = WalkDir::new(root).min_depth(1).max_open(MAX_OPEN).sort_by_file_name().into_iter();
    while let Some(entry) = entries.next().transpose().map_err(unreadable)? {
        let name = &*with_slashes(entry.path().strip_prefix(root).map_err(io::Error::other)?);
        let kind = entry.file_type();
        let left_out = excluded.contains(name) && !keep.contains(&name);
        if !left_out && (kind.is_file() || kind.is_symlink() || kind.is_dir()) {
            visit(entry.path(), name)?;
        }
        let has_kept_file = || keep.iter().any(|kept| kept.starts_with(&format!("{name}/")));
        if kind.is_dir() && left_out && !excluded.has_exceptions() && !has_kept_file() {
            entries.skip_current_dir();
        } else if kind.is_dir() && entry.depth() > MAX_DEPTH {
            return Err(io::Error::other(format!("{name} is more than {MAX_DEPTH} directories deep")));
        }
    }
    Ok(())
}

/// Names the path and the cause in one message. That of `walkdir` lacks the cause.
fn unreadable(error: walkdir::Error) -> io::Error {
    match (error.path(), error.io_error()) {
        (Some(path), Some(cause)) => io::Error::new(cause.kind(), format!("{} can't be read: {cause}", path.display())),
        _ => error.into(),
    }
}

/// Copies standard input if it is an archive. Else it is a Dockerfile, which is packed into an archive.
fn pack_stdin(dockerfile: &str, mut out: impl Write) -> io::Result<()> {
    let mut input = io::stdin().lock();
    let mut head = Vec::new();
    input.by_ref().take(512).read_to_end(&mut head)?;
    let packed =
        [&b"\x1f\x8b"[..], b"\x28\xb5\x2f\xfd", b"BZh", b"\xfd7zXZ"].iter().any(|magic| head.starts_with(magic));
    let mut whole = head.as_slice().chain(input);
    if packed || head.get(257..262) == Some(b"ustar") {
        return io::copy(&mut whole, &mut out).map(drop);
    }
    let text = input::read_all(whole).map_err(|error| io::Error::other(format!("the Dockerfile: {error}")))?;
    let mut archive = tar::Builder::new(out);
    add_text(&mut archive, dockerfile, &text)?;
    archive.into_inner()?.flush()
}

fn add_text(archive: &mut tar::Builder<impl Write>, name: &str, text: &[u8]) -> io::Result<()> {
    archive.append_data(&mut upload::file_header(text.len() as u64), name, text)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn ignored_files_are_not_sent_except_the_dockerfile() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("sub")).unwrap();
        for name in ["Dockerfile", "a", "b", "sub/c", "sub/d"] {
            std::fs::write(dir.path().join(name), name).unwrap();
        }
        std::fs::write(dir.path().join(".dockerignore"), "*\r\n!a\r\n!sub/d\r\n").unwrap();
        assert_eq!(sent_names(dir.path()), [".dockerignore", "Dockerfile", "a", "sub/d"]);

        std::fs::write(dir.path().join("Dockerfile.dockerignore"), "*\n!b\n").unwrap();
        assert_eq!(sent_names(dir.path()), [".dockerignore", "Dockerfile", "Dockerfile.dockerignore", "b"]);
    }

    fn sent_names(context: &Path) -> Vec<String> {
        let mut sent = Vec::new();
        write(context.to_str().unwrap(), "Dockerfile", None, &mut sent).unwrap();
        let mut archive = tar::Archive::new(sent.as_slice());
        archive.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().display().to_string()).collect()
    }
}
