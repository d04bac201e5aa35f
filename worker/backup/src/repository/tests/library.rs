//! What `rustic_core` alone gets wrong for our users, and what the code around it does then. When the first half of a
//! test fails with a new version of the library, that code can be removed.

use std::io::Cursor;

use rustic_core::repofile::{Metadata, Node, NodeType, SnapshotFile};
use rustic_core::{BackupOptions, ReadSource, ReadSourceEntry, RusticResult};

use super::*;

/// The tree blob of an empty directory.
const EMPTY_TREE: &str = "{\"nodes\":[]}\n";

/// Entries by their paths, with any name. Each file contains its path.
pub(super) struct Entries(pub(super) Vec<(&'static str, Node)>);

impl ReadSource for Entries {
    type Open = Cursor<&'static str>;
    type Iter = std::vec::IntoIter<RusticResult<ReadSourceEntry<Self::Open>>>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let entry = |(path, node): &(&'static str, Node)| match *path {
            "/data/unreadable" => Err(RusticError::new(rustic_core::ErrorKind::InputOutput, "a bad sector")),
            path => Ok(ReadSourceEntry { path: path.into(), node: node.clone(), open: Some(Cursor::new(path)) }),
        };
        self.0.iter().map(entry).collect::<Vec<_>>().into_iter()
    }
}

pub(super) fn node(name: &str, kind: NodeType) -> Node {
    Node::new_node(OsStr::new(name), kind, Metadata { mode: Some(0o755), ..Metadata::default() })
}

/// Makes a snapshot with the library alone.
pub(super) fn archive(repository: &Repository, entries: &Entries) -> Snapshot {
    let library = repository.library().unwrap().to_indexed_ids().unwrap();
    let file = library.archive(&BackupOptions::default(), entries, SnapshotFile::default(), &["/data".into()]).unwrap();
    Snapshot::new(file.id, file)
}

#[test]
fn the_library_skips_files_that_it_cannot_read_and_our_backup_fails() {
    let (_temp, source, target) = directories();
    let repository = open(&target, true).unwrap();
    archive(&repository, &Entries(vec![("/data/unreadable", node("unreadable", NodeType::File))]));

    fs::create_dir_all(source.join("d/".repeat(skep_tree::MAX_DEPTH + 2))).unwrap();
    let error = repository.back_up(&source, "data", Timestamp::now()).unwrap_err();
    assert!(error.to_string().contains("directories deep"), "{error}");
    assert_eq!((files(&repository, FileKind::Snapshot).len(), files(&repository, FileKind::Lock).len()), (0, 0));
}

#[test]
fn the_library_removes_the_data_of_a_backup_that_has_the_lock() {
    let (_temp, _, target) = directories();
    let repository = open(&target, true).unwrap();
    let backup = || {
        // The data is written, and the snapshot is not yet.
        archive(&repository, &Entries(vec![("/data/file", node("file", NodeType::File))]));
        let (library, options) = (repository.library()?, prune::options());
        library.prune(&options, library.prune_plan(&options).unwrap()).unwrap();
        Ok(files(&repository, FileKind::Pack).len())
    };
    assert_eq!(repository.with_lock(false, backup).unwrap(), 0);
}

#[test]
fn the_library_loses_a_file_with_the_content_of_a_tree_and_we_keep_it() {
    let (_, id) = Tree::default().serialize().unwrap();
    let stored_copies = |repository: &Repository| {
        let library = repository.library().unwrap().to_indexed().unwrap();
        let data = rustic_core::DataId::from(*id);
        usize::from(library.get_index_entry(&id).is_ok()) + usize::from(library.get_index_entry(&data).is_ok())
    };
    for is_alone in [true, false] {
        let (temp, source, target) = directories();
        fs::create_dir(source.join("empty")).unwrap();
        let repository = open(&target, true).unwrap();
        back_up(&repository, &source);
        fs::write(source.join("graph.json"), EMPTY_TREE).unwrap();
        back_up(&repository, &source);
        assert_eq!(stored_copies(&repository), 2);
        if is_alone {
            let (library, options) = (repository.library().unwrap(), prune::options().repack_all(true));
            library.prune(&options, library.prune_plan(&options).unwrap()).unwrap();
            assert_eq!(stored_copies(&repository), 1);
            continue;
        }
        for round in 0..3 {
            fs::write(source.join("other"), "x".repeat(round)).unwrap();
            repository.keep_newest("data", 1, &back_up(&repository, &source), Timestamp::MIN).unwrap();
            assert_eq!(stored_copies(&repository), 2);
            assert_eq!(describe(&restore(&repository, temp.path(), &round.to_string())), describe(&source));
        }
        assert_restic_finds_no_error(&target);
    }
}
