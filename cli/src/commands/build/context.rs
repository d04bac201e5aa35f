//! The build context: a tar archive with the Dockerfile and the files that `.dockerignore` does not exclude.

use std::io::{self, BufWriter, Read, Write};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use skep_build::Excluded;

use crate::flags::input;
use crate::ui::upload::CHUNK_BYTES;

/// Maximum depth of directories in a build context.
const MAX_DEPTH: usize = 256;

/// The Dockerfile.
pub(super) struct Dockerfile {
    /// Its path in the build context.
    pub(super) name: String,
    /// Its content, if it is outside the build context.
    pub(super) text: Option<Vec<u8>>,
}

/// Path that a Dockerfile from outside the build context gets in it.
const EXTERNAL_DOCKERFILE: &str = ".dockerfile.skep";

/// Finds the Dockerfile of the build context at `path`. `file`: the one that the user has named.
pub(super) fn dockerfile(path: &str, file: Option<&Path>) -> Result<Dockerfile> {
    let inside = |name: &Path| Dockerfile { name: name.to_string_lossy().into_owned(), text: None };
    let outside = |text| Dockerfile { name: EXTERNAL_DOCKERFILE.to_owned(), text: Some(text) };
    let Some(file) = file else { return Ok(inside(Path::new("Dockerfile"))) };
    if file.as_os_str() == "-" {
        ensure!(path != "-", "the Dockerfile and the build context can't both come from STDIN");
        return input::read_all(io::stdin().lock()).map(outside).context("the Dockerfile can't be read");
    }
    if path == "-" {
        return Ok(inside(file));
    }
    let real = |path: &Path| path.canonicalize().with_context(|| format!("{} can't be found", path.display()));
    let (file, context) = (real(file)?, real(Path::new(path))?);
    match file.strip_prefix(&context) {
        Ok(inner) => Ok(inside(inner)),
        Err(_) => input::read(&file).map(outside).with_context(|| format!("{} can't be read", file.display())),
    }
}

/// Writes the build context as a tar archive.
pub(super) fn write(path: &str, dockerfile: &str, text: Option<&[u8]>, mut out: impl Write) -> io::Result<()> {
    if path == "-" {
        return pack_stdin(dockerfile, out);
    }
    let root = Path::new(path);
    let ignored = match input::read_referenced(&root.join(".dockerignore")) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Vec::new(),
        read => read.map_err(|error| io::Error::other(format!(".dockerignore: {error}")))?,
    };
    let excluded = Excluded::parse(&String::from_utf8_lossy(&ignored))
        .map_err(|why| io::Error::other(format!(".dockerignore: {why}")))?;
    let mut archive = tar::Builder::new(BufWriter::with_capacity(CHUNK_BYTES, &mut out));
    archive.follow_symlinks(false);
    // Nodes do not read the format for sparse files.
    archive.sparse(false);
    let keep = [dockerfile, ".dockerignore"];
    add_directory(&mut archive, root, "", &excluded, &keep, 0)?;
    if let Some(text) = text {
        add_text(&mut archive, dockerfile, text)?;
    }
    archive.into_inner()?.flush()
}

fn add_directory(
    archive: &mut tar::Builder<impl Write>,
    root: &Path,
    directory: &str,
    excluded: &Excluded,
    keep: &[&str],
    depth: usize,
) -> io::Result<()> {
    if depth > MAX_DEPTH {
        return Err(io::Error::other(format!("{directory} is more than {MAX_DEPTH} directories deep")));
    }
    let mut entries = std::fs::read_dir(root.join(directory))?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_key(std::fs::DirEntry::file_name);
    for entry in entries {
        let name = entry.file_name();
        let name = if directory.is_empty() {
            name.to_string_lossy().into_owned()
        } else {
            format!("{directory}/{}", name.to_string_lossy())
        };
        let kind = entry.file_type()?;
        let left_out = excluded.contains(&name) && !keep.contains(&name.as_str());
        if !left_out && (kind.is_file() || kind.is_symlink() || kind.is_dir()) {
            archive.append_path_with_name(entry.path(), &name)?;
        }
        if kind.is_dir()
            && (!left_out || excluded.has_exceptions() || keep.iter().any(|kept| kept.starts_with(&format!("{name}/"))))
        {
            add_directory(archive, root, &name, excluded, keep, depth + 1)?;
        }
    }
    Ok(())
}

/// Copies standard input if it is an archive. Else it is a Dockerfile, which is packed into an archive.
fn pack_stdin(dockerfile: &str, mut out: impl Write) -> io::Result<()> {
    let mut input = io::stdin().lock();
    let mut head = [0_u8; 512];
    let mut length = 0;
    while length < head.len() {
        match input.read(&mut head[length..])? {
            0 => break,
            read => length += read,
        }
    }
    let head = &head[..length];
    let packed =
        [&b"\x1f\x8b"[..], b"\x28\xb5\x2f\xfd", b"BZh", b"\xfd7zXZ"].iter().any(|magic| head.starts_with(magic));
    let mut whole = head.chain(input);
    if packed || head.get(257..262) == Some(b"ustar") {
        return io::copy(&mut whole, &mut out).map(drop);
    }
    let text = input::read_all(whole).map_err(|error| io::Error::other(format!("the Dockerfile: {error}")))?;
    let mut archive = tar::Builder::new(out);
    add_text(&mut archive, dockerfile, &text)?;
    archive.into_inner()?.flush()
}

fn add_text(archive: &mut tar::Builder<impl Write>, name: &str, text: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(text.len() as u64);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    archive.append_data(&mut header, name, text)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn ignored_files_are_not_sent_except_the_dockerfile() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("sub")).unwrap();
        for name in ["Dockerfile", "a", "b", "sub/c"] {
            std::fs::write(dir.path().join(name), name).unwrap();
        }
        std::fs::write(dir.path().join(".dockerignore"), "*\n!a\n").unwrap();
        let mut sent = Vec::new();
        write(dir.path().to_str().unwrap(), "Dockerfile", None, &mut sent).unwrap();
        let mut archive = tar::Archive::new(sent.as_slice());
        let names: Vec<String> =
            archive.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().display().to_string()).collect();
        assert_eq!(names, [".dockerignore", "Dockerfile", "a"]);
    }
}
