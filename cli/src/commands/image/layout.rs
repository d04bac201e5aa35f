//! Converts a directory with an OCI layout, or with an unpacked `docker save` archive, to a tar archive for a node.
//!
//! Before anything is sent, this module checks the kind and number of files. The node checks the digests.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures::Stream;
use walkdir::WalkDir;

use crate::ui::upload::{self, stream};

/// Maximum number of files and directories. Nodes refuse archives with more members.
const MAX_ENTRIES: usize = 10_000;
/// Maximum number of directories that are open at once. A layout has three levels, but any directory can be given.
const MAX_OPEN: usize = 10;

/// Streams the directory as a tar archive. It contains the files in the order of their names, without entries for
/// directories. If a file can't be read completely, the stream ends with an error.
pub(super) fn archive(dir: &Path) -> Result<impl Stream<Item = io::Result<Bytes>> + Send + Sync + 'static> {
    let files = files(dir)?;
    let dir = dir.to_owned();
    Ok(stream(move |out| write(&dir, &files, out)))
}

/// All files below the directory, as sorted relative paths.
fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let has = |name: &str| dir.join(name).is_file();
    let image = has("manifest.json") || (has("oci-layout") && has("index.json"));
    if !image {
        bail!(
            "{} holds no image: neither oci-layout and index.json nor manifest.json exist in it; give a directory with an \
             OCI layout, or a tar archive",
            dir.display()
        );
    }
    let mut files = Vec::new();
    for (count, entry) in WalkDir::new(dir).min_depth(1).max_open(MAX_OPEN).into_iter().enumerate() {
        let entry = entry.with_context(|| format!("{} can't be read", dir.display()))?;
        if count >= MAX_ENTRIES {
            bail!("{} has more than {MAX_ENTRIES} files and directories, the maximum that a node loads", dir.display());
        }
        if entry.file_type().is_file() {
            files.push(entry.path().strip_prefix(dir)?.to_owned());
        } else if !entry.file_type().is_dir() {
            let path = entry.path().display();
            bail!("{path} is neither a regular file nor a directory: remove it, or make a tar archive and load that");
        }
    }
    files.sort();
    Ok(files)
}

fn write(dir: &Path, files: &[PathBuf], out: impl Write) -> io::Result<()> {
    let mut archive = upload::archive(out);
    for name in files {
        let path = dir.join(name);
        append(&mut archive, &path, name)
            .map_err(|error| io::Error::new(error.kind(), format!("{} can't be sent: {error}", path.display())))?;
    }
    archive.into_inner()?.flush()
}

fn append(archive: &mut tar::Builder<impl Write>, path: &Path, name: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    archive.append_data(&mut upload::file_header(length), name, FixedLengthReader { file, left: length })
}

/// Reads exactly the file size that the tar header contains, even if the file grows.
struct FixedLengthReader {
    file: File,
    left: u64,
}

impl Read for FixedLengthReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = (&mut self.file).take(self.left).read(buffer)?;
        if read == 0 && self.left > 0 && !buffer.is_empty() {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file became shorter while it was read"));
        }
        self.left -= read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use futures::TryStreamExt;
    use tar::EntryType;
    use tempfile::TempDir;

    use super::*;
    use crate::ui::upload::CHUNK_BYTES;

    fn layout(files: &[(&str, &[u8])]) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, content) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        dir
    }

    const MARKS: [(&str, &[u8]); 2] = [("oci-layout", b"{}"), ("index.json", b"[]")];

    #[tokio::test]
    async fn an_archive_contains_all_files_unchanged() {
        // The first name needs a long-name header. The second file needs several chunks, the third is empty.
        let long = format!("blobs/sha512/{}", "a".repeat(128));
        let large: Vec<u8> = (0..2 * CHUNK_BYTES + 700).map(|at| (at % 251) as u8).collect();
        let dir = layout(&[MARKS[0], MARKS[1], (&long, b"long"), ("blobs/sha256/b", &large), ("blobs/sha256/c", b"")]);
        fs::create_dir(dir.path().join("ingest")).unwrap();
        let pieces: Vec<Bytes> = archive(dir.path()).unwrap().try_collect().await.unwrap();
        assert!(pieces.iter().all(|piece| piece.len() <= CHUNK_BYTES), "more at a time than is meant to be held");
        let all = pieces.concat();
        assert!(all.len() % 512 == 0 && all.ends_with(&[0; 1024]), "no end mark");
        let mut seen = Vec::new();
        for entry in tar::Archive::new(all.as_slice()).entries().unwrap() {
            let mut entry = entry.unwrap();
            // Nodes refuse headers with missing numbers.
            let header = entry.header();
            assert_eq!(header.entry_type(), EntryType::Regular);
            assert_eq!((header.mode().unwrap(), header.mtime().unwrap()), (0o644, 0));
            assert_eq!((header.uid().unwrap(), header.gid().unwrap()), (0, 0));
            let mut content = Vec::new();
            entry.read_to_end(&mut content).unwrap();
            seen.push((entry.path().unwrap().display().to_string(), content));
        }
        let expected: [(&str, &[u8]); 5] =
            [("blobs/sha256/b", &large), ("blobs/sha256/c", b""), (&long, b"long"), MARKS[1], MARKS[0]];
        assert!(seen.iter().map(|(name, content)| (name.as_str(), content.as_slice())).eq(expected), "{:?}", {
            seen.iter().map(|(name, content)| (name, content.len())).collect::<Vec<_>>()
        });
    }

    #[test]
    fn directories_without_a_layout_are_refused() {
        let refused = |dir: &TempDir| files(dir.path()).unwrap_err().to_string();
        for marks in [&[][..], &MARKS[..1], &MARKS[1..], &[("a/manifest.json", b"[]")]] {
            let error = refused(&layout(marks));
            assert!(error.contains("holds no image"), "{marks:?}: {error}");
        }
        for marks in [&MARKS[..], &[("manifest.json", b"[]")]] {
            assert_eq!(files(layout(marks).path()).unwrap().len(), marks.len());
        }
        #[cfg(unix)]
        for below in ["", "blobs/sha256/x"] {
            let dir = layout(&[MARKS[0], MARKS[1], ("blobs/sha256/x/y", b"")]);
            let link = dir.path().join(below).join("link");
            std::os::unix::fs::symlink("/etc/hostname", &link).unwrap();
            assert!(refused(&dir).contains(&format!("{} is neither", link.display())));
            fs::remove_file(link).unwrap();
            let socket = dir.path().join(below).join("socket");
            std::os::unix::net::UnixListener::bind(&socket).unwrap();
            assert!(refused(&dir).contains(&format!("{} is neither", socket.display())));
        }
    }

    #[test]
    fn a_directory_with_too_many_files_is_refused() {
        let dir = layout(&MARKS);
        for number in MARKS.len()..MAX_ENTRIES {
            File::create(dir.path().join(number.to_string())).unwrap();
        }
        assert_eq!(files(dir.path()).unwrap().len(), MAX_ENTRIES);
        fs::create_dir(dir.path().join("one more")).unwrap();
        assert!(files(dir.path()).unwrap_err().to_string().contains("more than 10000"));
    }

    #[tokio::test]
    async fn a_file_that_shrinks_during_the_upload_ends_the_stream_with_an_error() {
        let dir = layout(&MARKS);
        let listed = files(dir.path()).unwrap();
        fs::remove_file(dir.path().join("oci-layout")).unwrap();
        let path = dir.path().to_owned();
        let sent = stream(move |out| write(&path, &listed, out)).try_collect::<Vec<_>>();
        let error = sent.await.unwrap_err().to_string();
        assert!(error.contains("oci-layout can't be sent"), "{error}");
    }

    #[test]
    fn a_shrinking_file_is_an_error_and_a_growing_one_is_cut() {
        let dir = layout(&[("file", b"12345")]);
        let read = |left| {
            let mut content = Vec::new();
            let file = File::open(dir.path().join("file")).unwrap();
            FixedLengthReader { file, left }.read_to_end(&mut content).map(|_| content)
        };
        assert_eq!(read(5).unwrap(), b"12345");
        assert_eq!(read(3).unwrap(), b"123");
        assert_eq!(read(6).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
