//! Stores the identity on disk: `ca.crt`, `node.crt` and `node.key` in their own directory. All three are replaced
//! atomically: they are written to a new directory, which is then exchanged with the old one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use skep_proto::id::OwnedNodeId;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use super::{Clock, Error, Identity};
use crate::data_dir::seal::Seal;

const ROOT_CERTIFICATE: &str = "ca.crt";
const NODE_CERTIFICATE: &str = "node.crt";
const PRIVATE_KEY: &str = "node.key";

/// The limit for reading a file. Valid files are much smaller.
const MAX_FILE_SIZE: u64 = 1024 * 1024;

impl Identity {
    /// Reads the identity in `dir`; `None` if the directory does not exist.
    ///
    /// # Errors
    /// A file is missing or can't be read, or the files do not belong together.
    pub fn load(dir: &Path, clock: &Clock) -> Result<Option<Self>, Error> {
        Self::load_sealed(dir, clock, &Seal::default())
    }

    /// Like [`Identity::load`], for a private key that may be encrypted.
    pub(crate) fn load_sealed(dir: &Path, clock: &Clock, seal: &Seal) -> Result<Option<Self>, Error> {
        match fs::symlink_metadata(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(Error::File { path: dir.to_owned(), doing: "read", source }),
            Ok(_) => {}
        }
        let plain = Seal::default();
        let (root, chain) = (read(&dir.join(ROOT_CERTIFICATE), &plain)?, read(&dir.join(NODE_CERTIFICATE), &plain)?);
        let key = read(&dir.join(PRIVATE_KEY), seal)?;
        Self::new(&root, &chain, &key, clock).map(Some)
    }

    /// The node id in the stored certificate. Needs neither the private key nor a valid certificate.
    pub(crate) fn stored_node_id(dir: &Path) -> Option<OwnedNodeId> {
        let chain = read(&dir.join(NODE_CERTIFICATE), &Seal::default()).ok()?;
        let leaf = CertificateDer::from_pem_slice(chain.as_bytes()).ok()?;
        Some(skep_manager::ca::certificate::read(&leaf).ok()?.subject.node_id)
    }

    /// Writes the identity to `dir` and replaces the previous one.
    ///
    /// # Errors
    /// The directory can't be written. The previous identity is unchanged.
    pub fn save(&self, dir: &Path) -> Result<(), Error> {
        self.save_sealed(dir, &Seal::default())
    }

    /// Like [`Identity::save`]. The private key is encrypted if `seal` has a key.
    pub(crate) fn save_sealed(&self, dir: &Path, seal: &Seal) -> Result<(), Error> {
        let failed = |source| Error::File { path: dir.to_owned(), doing: "written", source };
        let new_dir = temporary_dir(dir);
        remove(&new_dir).map_err(failed)?;
        let key = seal.encode(self.key_pem.as_bytes()).map_err(failed)?;
        let parts = [
            (ROOT_CERTIFICATE, self.root_pem.as_bytes()),
            (NODE_CERTIFICATE, self.chain_pem.as_bytes()),
            (PRIVATE_KEY, &key),
        ];
        write_new_dir(&new_dir, &parts).and_then(|()| replace_dir(&new_dir, dir)).map_err(failed)
    }

    /// Removes the identity from the disk, if there is one.
    ///
    /// # Errors
    /// A file can't be removed.
    pub fn remove(dir: &Path) -> Result<(), Error> {
        // The private key first: if the removal is interrupted, the secret is gone.
        for path in [dir.join(PRIVATE_KEY), temporary_dir(dir), dir.to_owned()] {
            remove(&path).map_err(|source| Error::File { path, doing: "removed", source })?;
        }
        Ok(())
    }
}

fn temporary_dir(dir: &Path) -> PathBuf {
    let mut name = dir.as_os_str().to_owned();
    name.push(".new");
    name.into()
}

fn read(path: &Path, seal: &Seal) -> Result<String, Error> {
    let text = || {
        let mut stored = Vec::new();
        File::open(path)?.take(MAX_FILE_SIZE).read_to_end(&mut stored)?;
        String::from_utf8(seal.decode(stored)?).map_err(io::Error::other)
    };
    text().map_err(|source| Error::File { path: path.to_owned(), doing: "read", source })
}

fn write_new_dir(dir: &Path, parts: &[(&str, &[u8])]) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    for (name, content) in parts {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(dir.join(name))?;
        file.write_all(content)?;
        file.sync_all()?;
    }
    File::open(dir)?.sync_all()
}

/// Replaces `dir` by `new_dir` in one step, also if `dir` does not exist.
fn replace_dir(new_dir: &Path, dir: &Path) -> io::Result<()> {
    match renameat_with(CWD, new_dir, CWD, dir, RenameFlags::EXCHANGE) {
        Ok(()) => remove(new_dir)?,
        Err(rustix::io::Errno::NOENT) => fs::rename(new_dir, dir)?,
        Err(errno) => return Err(errno.into()),
    }
    match dir.parent() {
        Some(parent) => File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

fn remove(path: &Path) -> io::Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
