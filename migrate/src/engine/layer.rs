//! Puts the tar of a layer together again. Docker does not keep it, but a compressed list of its parts: JSON lines with
//! either the bytes between files, or the name and size of a file whose content follows.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::read::GzDecoder;
use rustix::fs::OFlags;
use serde::Deserialize;
use skep_tree::Root;

use super::Layer;

/// Maximum length of a line in bytes. Parts without content have the headers and the padding of a few files.
const MAX_LINE: u64 = 64 << 20;

/// Values of `Part.kind`.
const FILE: u8 = 1;
const BYTES: u8 = 2;

#[derive(Deserialize)]
struct Part {
    #[serde(rename = "type")]
    kind: u8,
    #[serde(default)]
    name: String,
    /// The name in base64, if it is not UTF-8.
    #[serde(default)]
    name_raw: String,
    #[serde(default)]
    size: u64,
    #[serde(default)]
    payload: Option<String>,
}

impl Layer {
    /// Writes the layer's tar. The caller must compare its digest with `diff_id`.
    ///
    /// # Errors
    /// A file that can't be read, or an output that can't be written.
    pub fn write_tar(&self, out: &mut dyn Write) -> io::Result<()> {
        let files = Root::open_path(&self.files)?;
        let parts = std::fs::File::open(&self.parts)?;
        write(GzDecoder::new(BufReader::new(parts)), &files, out)
    }
}

fn write(parts: impl Read, files: &Root, out: &mut dyn Write) -> io::Result<()> {
    let invalid =
        |why: String| io::Error::new(io::ErrorKind::InvalidData, format!("the list of the layer's parts: {why}"));
    let decode = |text: &str| STANDARD.decode(text).map_err(|error| invalid(error.to_string()));
    let mut parts = BufReader::new(parts);
    let mut line = Vec::new();
    loop {
        line.clear();
        if parts.by_ref().take(MAX_LINE).read_until(b'\n', &mut line)? == 0 {
            return Ok(());
        }
        let part: Part = serde_json::from_slice(&line).map_err(|error| invalid(error.to_string()))?;
        match part.kind {
            BYTES => out.write_all(&decode(part.payload.as_deref().unwrap_or_default())?)?,
            FILE if part.size > 0 => {
                let name = if part.name_raw.is_empty() { part.name.into_bytes() } else { decode(&part.name_raw)? };
                let name = <std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(&name);
                let file = files.open(Path::new(name), OFlags::RDONLY | OFlags::NONBLOCK)?;
                let copied = io::copy(&mut std::fs::File::from(file).take(part.size), out)?;
                if copied != part.size {
                    return Err(invalid(format!("{} has {copied} bytes instead of {}", name.display(), part.size)));
                }
            }
            FILE => {}
            other => return Err(invalid(format!("unknown part {other}"))),
        }
    }
}
