//! Reads small input files into memory. Their size is limited, because a path may name a device or a pipe that never
//! ends.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::Context as _;
use skep_common::env_file::{self, Syntax};

/// Maximum size in bytes of a Compose file, a Dockerfile, or a file with variables, keys or settings.
const MAX_BYTES: u64 = 8 << 20;

/// How long a pipe or device may take if another file names it. Password managers offer `.env` files as pipes.
const PIPE_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads a stream to its end.
pub(crate) fn read_all(source: impl Read) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    source.take(MAX_BYTES + 1).read_to_end(&mut content)?;
    if content.len() as u64 > MAX_BYTES {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it is larger than {} MiB", MAX_BYTES >> 20)));
    }
    Ok(content)
}

/// Reads a file that the user has named. A pipe may take any time.
pub(crate) fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_all(File::open(path)?)
}

/// Like [`read`], for text.
pub(crate) fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    String::from_utf8(read(path)?).map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "it is not UTF-8 text"))
}

/// Reads the files of `--env-file`: `NAME=value`, or only a name, for each of their variables.
pub(crate) fn read_env_files(files: &[impl AsRef<Path>]) -> anyhow::Result<Vec<String>> {
    let mut env = Vec::new();
    for file in files.iter().map(AsRef::as_ref) {
        let text = read_text(file).with_context(|| format!("env file {} can't be read", file.display()))?;
        env.extend(env_file::parse(&text, Syntax::Literal)?.into_iter().map(|variable| match variable.value {
            Some(value) => format!("{}={value}", variable.name),
            None => variable.name,
        }));
    }
    Ok(env)
}

/// Reads a file that the user has not named, such as the `env_file` of a Compose file.
pub(crate) fn read_referenced(path: &Path) -> io::Result<Vec<u8>> {
    let metadata = path.metadata()?;
    // `/proc/kmsg` is a regular file of size 0, and reading it blocks.
    if metadata.is_file() && metadata.len() > 0 {
        return read(path);
    }
    let (path, (sender, receiver)) = (path.to_owned(), mpsc::channel());
    // After a timeout, the command fails and the thread ends with the process.
    std::thread::spawn(move || sender.send(read(path)));
    receiver.recv_timeout(PIPE_TIMEOUT).unwrap_or_else(|_| {
        let why = format!("it is a pipe or device that has not ended after {PIPE_TIMEOUT:?}; use a regular file");
        Err(io::Error::new(io::ErrorKind::TimedOut, why))
    })
}
