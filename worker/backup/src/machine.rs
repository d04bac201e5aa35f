//! Tells this machine from others that use the same repository. Host names are not enough: clones of a virtual machine,
//! or the nodes of a staging and a production cluster, may have the same one, and `--keep` must not remove the
//! snapshots of the other.

use std::io;
use std::path::Path;

use parking_lot::Mutex;

/// Tools that clone a machine give this file a new content.
const SYSTEM_ID: &str = "/etc/machine-id";

/// The maker of a snapshot or a lock.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Machine {
    pub(crate) hostname: String,
    /// Random. `None`: restic, or an earlier version of Skep.
    pub(crate) id: Option<String>,
}

impl Machine {
    /// This machine. Its id is stored in `file` at the first use, so that a template for machines has none.
    pub(crate) fn own(hostname: &str, file: &Path) -> io::Result<Self> {
        static CREATION: Mutex<()> = Mutex::new(());
        let _guard = CREATION.lock();
        let system = std::fs::read_to_string(SYSTEM_ID).unwrap_or_default();
        let stored = std::fs::read_to_string(file).unwrap_or_default();
        let id = match stored.split_once(' ') {
            Some((id, of_system)) if of_system == system => id.to_owned(),
            _ => {
                let id = rustic_core::Id::random().to_hex().as_str()[..12].to_owned();
                skep_common::file::replace_durably(file, format!("{id} {system}").as_bytes())?;
                id
            }
        };
        Ok(Self { hostname: hostname.to_owned(), id: Some(id) })
    }

    /// Whether a snapshot or lock with this host name and id is of this machine. Without an id, the host name decides.
    pub(crate) fn is(&self, hostname: &str, id: Option<&str>) -> bool {
        self.hostname == hostname && id.is_none_or(|id| self.id.as_deref() == Some(id))
    }
}
