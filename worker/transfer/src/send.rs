//! Walks a tree, and sends what differs from the receiver's copy. The sender remembers exactly what it has sent, so a
//! pass over a tree that no longer changes makes the copy equal, whatever happened during the passes before it.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use prost::Message;
use skep_proto::v1::tree_change::Kind;
use skep_proto::v1::{NamedFile, RegularFile, SpecialFile, TreeChange, TreePiece};

use crate::blocks::{self, BlockComparison, SentBlock};
use crate::fingerprint::{Fingerprint, Horizon};
use crate::walk::{ENTRY_BYTES, Pinned, measure_tree, unreadable};
use crate::{Error, MAX_PIECE_BYTES, attributes};

/// A piece is sent when it has this many bytes.
const PIECE_BYTES: usize = 256 << 10;
/// It is also sent after this time, so that the receiver sees progress while nothing differs.
const PIECE_INTERVAL: Duration = Duration::from_millis(500);
/// Smaller files with one name don't stay in the receiver's store. They travel again after a rename, but there can be
/// millions of them, and the store has to be emptied while the users of the tree are stopped.
const MIN_STORED_BYTES: u64 = 64 << 10;

/// Whether the tree may change during a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PassKind {
    /// It may, and another pass follows.
    Live,
    /// It must not.
    Last,
}

/// The sending side of one copy.
#[derive(Debug)]
pub struct TreeSender {
    path: PathBuf,
    total_bytes: u64,
    top: SentDirectory,
    /// By inode.
    files: HashMap<u64, SentFile>,
    last_number: u64,
    passes: u32,
}

#[derive(Debug, Default)]
struct SentDirectory {
    fingerprint: Option<Fingerprint>,
    entries: BTreeMap<OsString, SentEntry>,
}

#[derive(Debug)]
enum SentEntry {
    Directory(Box<SentDirectory>),
    /// The number of the file.
    File(u64),
}

#[derive(Debug)]
struct SentFile {
    number: u64,
    fingerprint: Option<Fingerprint>,
    is_regular: bool,
    /// The receiver has it in its store. If not, the file has one name there.
    is_stored: bool,
    /// The last pass that has seen it.
    pass: u32,
    blocks: Vec<SentBlock>,
}

impl TreeSender {
    /// Measures the tree at `path`, for a receiver that has nothing yet.
    ///
    /// # Errors
    /// The tree can't be read, is too deep, or contains another file system.
    pub fn new(path: &Path) -> Result<Self, Error> {
        let total_bytes = measure_tree(path)?;
        let (top, files) = (SentDirectory::default(), HashMap::new());
        Ok(Self { path: path.to_owned(), total_bytes, top, files, last_number: 0, passes: 0 })
    }

    /// The space that a copy needs, as measured at the start.
    pub fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// Makes one pass. `send` gets its pieces, and returns `false` to interrupt it.
    ///
    /// # Errors
    /// Those of [`TreeSender::new`], an interruption, and a file that changes while the last pass reads it.
    pub fn pass(&mut self, kind: PassKind, send: &mut dyn FnMut(TreePiece) -> bool) -> Result<(), Error> {
        let horizon = match kind {
            PassKind::Live => File::open(&self.path).and_then(Horizon::establish).map_err(unreadable(&self.path))?,
            PassKind::Last => Horizon::NONE,
        };
        self.pass_with(kind, horizon, send)
    }

    /// A pass after which files that are older than `horizon` are not read again until they change.
    pub(crate) fn pass_with(
        &mut self,
        kind: PassKind,
        horizon: Horizon,
        send: &mut dyn FnMut(TreePiece) -> bool,
    ) -> Result<(), Error> {
        // Opened for each pass, because a restore replaces the directory.
        let top = Pinned::top(&self.path).map_err(unreadable(&self.path))?;
        self.passes += 1;
        let mut sent = std::mem::take(&mut self.top);
        let output = PieceBuffer::new(send);
        let mut walk = SendingWalk { sender: self, kind, horizon, output, total_length: 0 };
        walk.directory(&top, Path::new("/"), 0, &mut sent)?;
        walk.finish()?;
        self.top = sent;
        Ok(())
    }
}

/// Collects changes into pieces.
pub(crate) struct PieceBuffer<'a> {
    send: &'a mut dyn FnMut(TreePiece) -> bool,
    piece: TreePiece,
    bytes: usize,
    since: Instant,
}

impl<'a> PieceBuffer<'a> {
    pub(crate) fn new(send: &'a mut dyn FnMut(TreePiece) -> bool) -> Self {
        Self { send, piece: TreePiece::default(), bytes: 0, since: Instant::now() }
    }

    /// Sends the last piece of a pass.
    pub(crate) fn end(mut self, total_bytes: u64) -> Result<(), Error> {
        (self.piece.end, self.piece.total_bytes) = (true, total_bytes);
        self.flush()
    }

    pub(crate) fn push(&mut self, kind: Kind) -> Result<(), Error> {
        let change = TreeChange { kind: Some(kind) };
        self.bytes += change.encoded_len();
        self.piece.changes.push(change);
        if self.bytes >= PIECE_BYTES { self.flush() } else { Ok(()) }
    }

    pub(crate) fn examined(&mut self, bytes: u64) -> Result<(), Error> {
        self.piece.examined_bytes = self.piece.examined_bytes.saturating_add(bytes);
        if self.since.elapsed() >= PIECE_INTERVAL { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), Error> {
        debug_assert!(self.piece.encoded_len() <= MAX_PIECE_BYTES, "the receiver would refuse the piece");
        let is_sent = (self.send)(std::mem::take(&mut self.piece));
        (self.bytes, self.since) = (0, Instant::now());
        if is_sent { Ok(()) } else { Err(Error::Interrupted) }
    }
}

/// One pass.
struct SendingWalk<'a, 'b> {
    sender: &'a mut TreeSender,
    kind: PassKind,
    horizon: Horizon,
    output: PieceBuffer<'b>,
    /// Of the entries so far, for the receiver's last check.
    total_length: u64,
}

impl SendingWalk<'_, '_> {
    /// Updates the receiver's current directory, whose content is `sent`.
    fn directory(&mut self, pinned: &Pinned, path: &Path, depth: usize, sent: &mut SentDirectory) -> Result<(), Error> {
        let (opened, names) = pinned.open_directory(depth).map_err(unreadable(path))?;
        let mut old = std::mem::take(&mut sent.entries);
        // A change of its entries also changes the times of the copy.
        let mut is_changed = sent.fingerprint != Some(Fingerprint::of(&pinned.metadata));
        for name in names {
            let path = path.join(&name);
            let Some(entry) = pinned.entry(&name).map_err(unreadable(&path))? else { continue };
            self.total_length = self.total_length.wrapping_add(entry.length());
            let now = match (entry.metadata.is_dir(), old.remove(&name)) {
                (true, before) => {
                    let mut inner = if let Some(SentEntry::Directory(inner)) = before {
                        inner
                    } else {
                        is_changed = true;
                        Box::default()
                    };
                    self.output.push(Kind::Enter(name.as_bytes().to_vec().into()))?;
                    self.output.examined(ENTRY_BYTES + entry.content_bytes())?;
                    self.directory(&entry, &path, depth + 1, &mut inner)?;
                    self.output.push(Kind::Leave(true))?;
                    SentEntry::Directory(inner)
                }
                (false, before) => {
                    let before = if let Some(SentEntry::File(number)) = before { Some(number) } else { None };
                    let number = self.file(&entry, &path, &name, before)?;
                    is_changed |= before != Some(number);
                    SentEntry::File(number)
                }
            };
            sent.entries.insert(name, now);
        }
        for name in old.into_keys() {
            is_changed = true;
            self.output.push(Kind::Remove(name.into_vec().into()))?;
        }
        if is_changed {
            let attributes = attributes::read(opened.as_fd(), &pinned.metadata).map_err(unreadable(path))?;
            self.output.push(Kind::Directory(attributes))?;
            sent.fingerprint = self.horizon.trusted(&pinned.metadata);
        }
        self.require_unchanged(pinned, path)
    }

    /// Updates an entry that is no directory, and returns the number of its file. `before`: the file that has the name
    /// in the copy.
    fn file(&mut self, pinned: &Pinned, path: &Path, name: &OsStr, before: Option<u64>) -> Result<u64, Error> {
        let (metadata, pass) = (&pinned.metadata, self.sender.passes);
        let named = |number| NamedFile { name: name.as_bytes().to_vec().into(), number };
        let known = self.sender.files.remove(&metadata.ino());
        let known = known.filter(|file| file.is_stored || before == Some(file.number));
        let mut file = match known {
            // Another name of a file that this pass has sent.
            Some(file) if file.pass == pass => file,
            Some(file) if file.fingerprint == Some(Fingerprint::of(metadata)) => {
                self.output.examined(ENTRY_BYTES + pinned.content_bytes())?;
                file
            }
            Some(file) if file.is_regular && metadata.is_file() => {
                if !file.is_stored {
                    self.output.push(Kind::Recall(named(file.number)))?;
                }
                self.store(pinned, path, file.number, file.blocks)?
            }
            replaced => {
                if let Some(file) = replaced.filter(|file| file.is_stored) {
                    self.output.push(Kind::Forget(file.number))?;
                }
                self.sender.last_number += 1;
                self.store(pinned, path, self.sender.last_number, Vec::new())?
            }
        };
        let number = file.number;
        if before != Some(number) {
            debug_assert!(file.is_stored, "the receiver can't find the file");
            self.output.push(Kind::Link(named(number)))?;
        }
        if file.is_stored && metadata.nlink() == 1 && metadata.size() < MIN_STORED_BYTES {
            file.is_stored = false;
            self.output.push(Kind::Forget(number))?;
        }
        file.pass = pass;
        self.sender.files.insert(metadata.ino(), file);
        Ok(number)
    }

    /// Brings the file with this number in the receiver's store up to date. `blocks`: its content there.
    fn store(&mut self, pinned: &Pinned, path: &Path, number: u64, blocks: Vec<SentBlock>) -> Result<SentFile, Error> {
        let metadata = &pinned.metadata;
        self.output.examined(ENTRY_BYTES)?;
        let blocks = if metadata.is_file() {
            self.regular(pinned, path, number, blocks)?
        } else {
            self.output.push(special_file(pinned, number).map_err(unreadable(path))?)?;
            Vec::new()
        };
        self.require_unchanged(pinned, path)?;
        let fingerprint = self.horizon.trusted(metadata);
        Ok(SentFile { number, fingerprint, is_regular: metadata.is_file(), is_stored: true, pass: 0, blocks })
    }

    fn regular(
        &mut self,
        pinned: &Pinned,
        path: &Path,
        number: u64,
        sent: Vec<SentBlock>,
    ) -> Result<Vec<SentBlock>, Error> {
        let (file, size) = (pinned.open().map_err(unreadable(path))?, pinned.metadata.size());
        self.output.push(Kind::Open(RegularFile { number, size }))?;
        let block_bytes = blocks::block_bytes(self.sender.total_bytes);
        let mut comparison = BlockComparison::new(&file, size, block_bytes, sent.into_iter());
        while let Some((read, changes)) = comparison.step().map_err(unreadable(path))? {
            changes.into_iter().try_for_each(|change| self.output.push(change))?;
            self.output.examined(read)?;
        }
        self.output.push(Kind::Close(attributes::read(file.as_fd(), &pinned.metadata).map_err(unreadable(path))?))?;
        Ok(comparison.finish())
    }

    fn require_unchanged(&self, pinned: &Pinned, path: &Path) -> Result<(), Error> {
        if self.kind == PassKind::Last
            && Fingerprint::of(&pinned.current().map_err(unreadable(path))?) != Fingerprint::of(&pinned.metadata)
        {
            return Err(Error::Changed(path.to_owned()));
        }
        Ok(())
    }

    /// Forgets the files that are gone, and ends the pass.
    fn finish(mut self) -> Result<(), Error> {
        let pass = self.sender.passes;
        for (_, file) in self.sender.files.extract_if(|_, file| file.pass != pass) {
            if file.is_stored {
                self.output.push(Kind::Forget(file.number))?;
            }
        }
        self.output.end(self.total_length)
    }
}

/// The change that creates a symbolic link, device, pipe or socket in the receiver's store.
pub(crate) fn special_file(pinned: &Pinned, number: u64) -> std::io::Result<Kind> {
    let metadata = &pinned.metadata;
    let target = if metadata.is_symlink() { pinned.link_target()? } else { OsString::new() };
    let (attributes, link_target) = (Some(attributes::basic(metadata)), target.into_vec().into());
    Ok(Kind::Special(SpecialFile { number, attributes, link_target, device: metadata.rdev() }))
}
