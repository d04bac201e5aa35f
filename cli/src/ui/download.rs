//! Writes an archive from the daemon to a file or to standard output, for `skep save` and `skep export`.

use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use futures::{StreamExt as _, TryStreamExt as _};
use skep_client::ByteStream;

use crate::ui::bars::Bars;
use crate::ui::output;

/// Writes a stream to `path`, or to standard output. A file is replaced only by a complete archive, which is on disk
/// when this returns.
pub(crate) async fn write(mut stream: ByteStream, path: Option<&Path>) -> Result<()> {
    let Some(path) = path else {
        while let Some(piece) = stream.next().await {
            output::raw(&piece?)?;
        }
        return Ok(());
    };
    // Only a file gets a bar: the next command of a pipe may write to the same terminal.
    let bar = Bars::stderr().bytes("Saving", None);
    let stream = stream.inspect_ok(move |piece| bar.inc(piece.len() as u64)).boxed();
    write_file(stream, path).await.with_context(|| format!("{} can't be written", path.display()))
}

async fn write_file(stream: ByteStream, path: &Path) -> Result<()> {
    let existing = fs::metadata(path).ok();
    if existing.as_ref().is_some_and(|existing| !existing.is_file()) {
        // A pipe or a device, such as /dev/null, must not be replaced by a file.
        return copy(stream, &File::options().write(true).open(path)?).await;
    }
    let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
    let directory = path.parent().unwrap_or(&path);
    let permissions = existing.map_or(Permissions::from_mode(0o666), |existing| existing.permissions());
    let file = tempfile::Builder::new().suffix(".partial").permissions(permissions).tempfile_in(directory)?;
    copy(stream, file.as_file()).await?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    Ok(File::open(directory)?.sync_all()?)
}

async fn copy(mut stream: ByteStream, mut file: &File) -> Result<()> {
    while let Some(piece) = stream.next().await {
        file.write_all(&piece?)?;
    }
    Ok(())
}
