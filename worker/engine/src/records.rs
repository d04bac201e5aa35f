//! Records on disk: one file for each container, network and volume that a user created, and a copy of each.

use std::fs;
use std::io;
use std::marker::PhantomData;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use prost::Message;
use skep_common::{file, record};

use crate::error::{Error, Result};

/// The mode bit of a marked record: the sticky bit, which has no effect on a file.
const MARK: u32 = 0o1000;

/// One directory of records of a kind.
#[derive(Debug)]
pub(crate) struct Records<T> {
    dir: PathBuf,
    copies: PathBuf,
    /// A directory on another file system, with an empty file for each mark that the disk has refused.
    marks: Option<PathBuf>,
    kind: PhantomData<fn() -> T>,
}

/// The content of a directory of records.
#[derive(Debug)]
pub(crate) struct Stored<T> {
    pub(crate) found: Vec<T>,
    /// Ids for which both the record and its copy are damaged.
    pub(crate) lost: Vec<String>,
}

impl<T: Message + Default> Records<T> {
    /// Opens the directory, which is created if it is missing, and reads what is there. `id`: the name of a record's
    /// file.
    pub(crate) fn open(dir: PathBuf, id: impl Fn(&T) -> &str) -> Result<(Self, Stored<T>)> {
        let copies = dir.with_extension("copies");
        let failed = |error: io::Error| Error::failed(&format!("{} can't be read", dir.display()), &error);
        for dir in [&dir, &copies] {
            fs::create_dir_all(dir).map_err(failed)?;
        }
        let mut stored = Stored { found: Vec::new(), lost: Vec::new() };
        for entry in fs::read_dir(&dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
            if name.ends_with(file::UNFINISHED) {
                drop(fs::remove_file(&path));
                continue;
            }
            // A truncated message can still decode without an error.
            let parse = |content: &[u8]| match T::decode(content) {
                Ok(record) if id(&record) == name => Ok(record),
                Ok(_) => Err("it has the id of another object".to_owned()),
                Err(error) => Err(error.to_string()),
            };
            match record::read_either(&path, &copies.join(&name), parse) {
                Ok(Some(found)) => {
                    if let Some(error) = found.damage {
                        tracing::warn!(
                            file = %path.display(), %error,
                            "a metadata file was damaged; using its backup copy"
                        );
                    }
                    stored.found.push(found.value);
                }
                Ok(None) => {}
                Err(error) => {
                    tracing::error!(
                        file = %path.display(), %error,
                        "a metadata file and its backup copy are both damaged"
                    );
                    stored.lost.push(name);
                }
            }
        }
        Ok((Self { dir, copies, marks: None, kind: PhantomData }, stored))
    }

    /// Sets the directory for marks that the disk refuses. It is created with the first one.
    pub(crate) fn with_marks_in(self, dir: PathBuf) -> Self {
        Self { marks: Some(dir), ..self }
    }

    /// Writes a record atomically, and syncs it to disk.
    pub(crate) fn save(&self, id: &str, record: &T) -> Result<()> {
        record::write_durably(&self.dir.join(id), Some(&self.copies.join(id)), &record.encode_to_vec())
            .map(|()| self.remove_mark(id))
            .map_err(|error| Error::failed(&format!("the record of {id} can't be written"), &error))
    }

    /// Marks a record until it is saved again. This works on a full disk.
    pub(crate) fn mark(&self, id: &str) -> io::Result<()> {
        self.mark_durably(id).or_else(|error| {
            let marks = self.marks.as_ref().ok_or(error)?;
            fs::create_dir_all(marks)?;
            fs::write(marks.join(id), "")
        })
    }

    fn remove_mark(&self, id: &str) {
        if let Some(marks) = &self.marks {
            drop(fs::remove_file(marks.join(id)));
        }
    }

    /// Needs no block and no inode, except on a copy-on-write file system.
    fn mark_durably(&self, id: &str) -> io::Result<()> {
        let file = fs::File::open(self.dir.join(id))?;
        file.set_permissions(fs::Permissions::from_mode(MARK | 0o600))?;
        file.sync_all()
    }

    /// Whether [`Self::mark`] was called since the record was saved.
    pub(crate) fn is_marked(&self, id: &str) -> bool {
        fs::metadata(self.dir.join(id)).is_ok_and(|file| file.permissions().mode() & MARK != 0)
            || self.marks.as_ref().is_some_and(|marks| marks.join(id).exists())
    }

    /// Removes a record, and syncs that to disk. A missing record is not an error.
    pub(crate) fn remove(&self, id: &str) -> Result<()> {
        // The copy is read only if the record exists, so its removal needs no sync.
        let copy = fs::remove_file(self.copies.join(id))
            .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) });
        copy.and_then(|()| file::remove_durably(&self.dir.join(id)))
            .map(|()| self.remove_mark(id))
            .map_err(|error| Error::failed(&format!("the record of {id} can't be removed"), &error))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use skep_proto::v1::LocalNetwork;

    use super::*;

    #[test]
    fn a_mark_lasts_until_the_record_is_saved_again() {
        let root = tempfile::tempdir().unwrap();
        let open = || Records::<LocalNetwork>::open(root.path().join("networks"), |network| &network.id).unwrap().0;
        let network = LocalNetwork { id: "a".into(), ..LocalNetwork::default() };
        open().save("a", &network).unwrap();
        open().mark("a").unwrap();
        assert!(open().is_marked("a"));
        open().save("a", &network).unwrap();
        assert!(!open().is_marked("a"));

        // The mode of a missing file can't be changed either.
        let open = || open().with_marks_in(root.path().join("marks"));
        open().remove("a").unwrap();
        open().mark("a").unwrap();
        assert!(open().is_marked("a"));
        open().save("a", &network).unwrap();
        assert!(!open().is_marked("a"));
    }

    #[test]
    fn records_come_back_and_damaged_ones_are_repaired_or_named() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("networks");
        let open = || Records::<LocalNetwork>::open(dir.clone(), |network| &network.id).unwrap();
        let (records, stored) = open();
        assert!(stored.found.is_empty());
        let network = LocalNetwork { id: "a".into(), name: "net".into(), ..LocalNetwork::default() };
        records.save("a", &network).unwrap();
        records.save("b", &LocalNetwork::default()).unwrap();
        records.remove("b").unwrap();
        records.remove("b").unwrap();
        fs::write(dir.join("a.1-1.new"), "").unwrap();
        let whole = fs::read(dir.join("a")).unwrap();
        let other = record::encode(&LocalNetwork { id: "x".into(), ..network.clone() }.encode_to_vec());
        for (what, damaged) in [
            ("whole", whole.as_slice()),
            ("cut short", &whole[..whole.len() - 5]),
            ("empty", &[]),
            ("garbage", &[0xff; 9]),
            ("an earlier version's that is cut short", &network.encode_to_vec()[..2]),
            ("another one's", &other),
        ] {
            fs::write(dir.join("a"), damaged).unwrap();
            let stored = open().1;
            assert_eq!((stored.found, stored.lost.len()), (vec![network.clone()], 0), "{what}");
            assert_eq!(fs::read(dir.join("a")).unwrap(), whole, "{what}");
            fs::write(dir.join("c"), damaged).unwrap();
            let stored = open().1;
            assert_eq!((stored.found.len(), stored.lost), (1, vec!["c".to_owned()]), "{what}");
            records.remove("c").unwrap();
        }
        fs::write(dir.join("a"), network.encode_to_vec()).unwrap();
        assert_eq!(open().1.found, [network], "an earlier version's");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "a temporary file was left");
    }
}
