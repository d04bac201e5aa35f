//! Reads the new binary: a file, or the binary in an archive of a release.

use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use flate2::read::GzDecoder;
use sha2::{Digest as _, Sha256};
use skep_common::Hinted;

/// Size limit of a binary in bytes, as on the nodes.
const MAX_BYTES: u64 = 1 << 30;
/// The first bytes of a compressed archive.
const GZIP: [u8; 2] = [0x1f, 0x8b];
/// The path of the binary in an archive ends with this.
const IN_ARCHIVE: &str = "bin/skep";

/// A binary that the nodes of one architecture get.
pub(super) struct NewBinary {
    /// The architecture for which it was built, as `uname -m` prints it.
    pub(super) architecture: &'static str,
    /// `sha256:…`.
    pub(super) digest: String,
    pub(super) bytes: Bytes,
}

/// Reads the binary from each file. Without a file: the binary that runs.
pub(super) fn read(files: &[PathBuf]) -> Result<Vec<NewBinary>> {
    let hint = "name the archive of a release: --to skep-VERSION-linux-ARCHITECTURE.tar.gz";
    let only_client = Hinted::new("nodes can't run this binary, which is only a client", hint);
    ensure!(cfg!(target_os = "linux") || !files.is_empty(), only_client);
    let own = [PathBuf::from("/proc/self/exe")];
    let files = if files.is_empty() { &own } else { files };
    files.iter().map(|file| binary(file).with_context(|| format!("can't upgrade with {}", file.display()))).collect()
}

fn binary(path: &Path) -> Result<NewBinary> {
    let mut bytes = std::fs::read(path)?;
    if bytes.starts_with(&GZIP) {
        bytes = unpack(&bytes)?;
    }
    let architecture =
        architecture(&bytes).context("it is neither a skep binary for Linux nor a .tar.gz of a release")?;
    let digest = format!("sha256:{}", hex::encode(Sha256::digest(&bytes)));
    Ok(NewBinary { architecture, digest, bytes: bytes.into() })
}

fn unpack(archive: &[u8]) -> Result<Vec<u8>> {
    for entry in tar::Archive::new(GzDecoder::new(archive)).entries()? {
        let entry = entry?;
        if entry.path()?.ends_with(IN_ARCHIVE) {
            let mut bytes = Vec::new();
            entry.take(MAX_BYTES + 1).read_to_end(&mut bytes)?;
            ensure!(
                bytes.len() as u64 <= MAX_BYTES,
                "the binary in the archive is larger than {} MiB",
                MAX_BYTES >> 20
            );
            return Ok(bytes);
        }
    }
    bail!("the archive has no {IN_ARCHIVE}")
}

/// The architecture of an ELF file: `e_machine` in its header.
fn architecture(binary: &[u8]) -> Option<&'static str> {
    let machine = binary.get(18..20).filter(|_| binary.starts_with(b"\x7fELF"))?;
    match u16::from_le_bytes([machine[0], machine[1]]) {
        62 => Some("x86_64"),
        183 => Some("aarch64"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_binary_is_read_from_a_file_and_from_a_release() {
        let dir = tempfile::tempdir().unwrap();
        let mut elf = b"\x7fELF".to_vec();
        elf.resize(64, 0);
        elf[18] = 183;
        let file = dir.path().join("skep");
        std::fs::write(&file, &elf).unwrap();
        let mut archive = tar::Builder::new(flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast()));
        archive.append_path_with_name(&file, "skep-0.2.0-linux-aarch64/bin/skep").unwrap();
        let release = dir.path().join("release.tar.gz");
        std::fs::File::create(&release).unwrap().write_all(&archive.into_inner().unwrap().finish().unwrap()).unwrap();
        let found = read(&[file.clone(), release]).unwrap();
        assert_eq!(found.iter().map(|binary| binary.architecture).collect::<Vec<_>>(), ["aarch64", "aarch64"]);
        assert_eq!(found[0].digest, found[1].digest);
        std::fs::write(&file, "#!/bin/sh\n").unwrap();
        assert!(read(&[file]).is_err());
    }
}
