//! Writes an archive from the daemon to a file or to standard output, for `skep save` and `skep export`.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use futures::{StreamExt as _, TryStreamExt as _};
use skep_client::ByteStream;

use crate::platform;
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
    let mut builder = tempfile::Builder::new();
    if let Some(permissions) = platform::default_permissions() {
        builder.permissions(existing.map_or(permissions, |existing| existing.permissions()));
    }
    let file = builder.suffix(".partial").tempfile_in(directory)?;
    copy(stream, file.as_file()).await?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    Ok(skep_common::file::sync_directory(directory)?)
}

async fn copy(mut stream: ByteStream, mut file: &File) -> Result<()> {
    while let Some(piece) = stream.next().await {
        file.write_all(&piece?)?;
    }
    Ok(())
}
