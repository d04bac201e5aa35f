//! The file with the history: one ring of slots for each resolution.
//!
//! The time of a frame determines its slot. So the file has a fixed size and no index, and nothing is read at the
//! start. Each slot has a checksum and its time: one that is damaged, or left from an earlier turn of its ring, is a
//! gap. Nothing is synced, and a slot uses only the blocks that it fills.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use parking_lot::RwLock;
use prost::Message as _;
use rustix::fs::OFlags;

use super::frame::Frame;

/// Seconds between two measurements.
pub(crate) const INTERVAL: u32 = 10;
/// Bytes of a slot: enough for about 500 services on a node.
const SLOT_SIZE: usize = 36 << 10;
/// The length and the checksum of the frame, each with four bytes in little-endian order.
const HEADER_SIZE: usize = 8;

/// The frames of one resolution.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ring {
    /// Seconds of a frame.
    pub(crate) step: u32,
    slots: u32,
    /// The number of slots before the ring.
    first: u32,
}

/// An hour, a day, a week and 30 days.
pub(crate) const RINGS: [Ring; 4] = [
    Ring { step: INTERVAL, slots: 360, first: 0 },
    Ring { step: 120, slots: 720, first: 360 },
    Ring { step: 900, slots: 672, first: 1080 },
    Ring { step: 3600, slots: 720, first: 1752 },
];

const _: () = assert!((RINGS[3].first + RINGS[3].slots) as usize * SLOT_SIZE <= 100_000_000);

impl Ring {
    /// How far the ring reaches back, in seconds.
    pub(crate) const fn span(self) -> u32 {
        self.step * self.slots
    }

    fn offset(self, start: u64) -> u64 {
        (u64::from(self.first) + start / u64::from(self.step) % u64::from(self.slots)) * SLOT_SIZE as u64
    }

    fn read(self, file: &File, start: u64) -> Option<Frame> {
        let mut header = [0; HEADER_SIZE];
        file.read_exact_at(&mut header, self.offset(start)).ok()?;
        let header = u64::from_le_bytes(header);
        let (length, checksum) = (header as u32 as usize, (header >> 32) as u32);
        let mut content = vec![0; Some(length).filter(|length| *length <= SLOT_SIZE - HEADER_SIZE)?];
        file.read_exact_at(&mut content, self.offset(start) + HEADER_SIZE as u64).ok()?;
        let frame = Frame::decode(&content[..]).ok().filter(|_| crc32c::crc32c(&content) == checksum)?;
        (frame.start == start && frame.weight > 0).then_some(frame)
    }

    fn write(self, file: &File, mut frame: Frame) -> io::Result<()> {
        frame.shrink_to(SLOT_SIZE - HEADER_SIZE);
        let content = frame.encode_to_vec();
        debug_assert!(content.len() + HEADER_SIZE <= SLOT_SIZE, "the frame would overwrite the next slot");
        let header = content.len() as u64 | u64::from(crc32c::crc32c(&content)) << 32;
        file.write_all_at(&[&header.to_le_bytes()[..], &content].concat(), self.offset(frame.start))
    }
}

/// Opening must not wait, even if the path has become a FIFO.
fn options() -> OpenOptions {
    let mut options = File::options();
    options.read(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed());
    options
}

/// The file is opened for each access, so an administrator may remove it at any time.
#[derive(Debug)]
pub(crate) struct HistoryFile {
    path: PathBuf,
    /// A reader must not see half of a slot.
    access: RwLock<()>,
}

impl HistoryFile {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path, access: RwLock::default() }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Adds a measurement to the frames that contain the time `at`, in Unix seconds.
    pub(crate) fn add(&self, at: u64, measured: &Frame) -> io::Result<()> {
        let _writing = self.access.write();
        let file = options().write(true).create(true).truncate(false).mode(0o600).open(&self.path)?;
        // On a full disk, the slots that have their blocks can still be written.
        let written = RINGS.map(|ring| {
            let start = at - at % u64::from(ring.step);
            let mut frame = ring.read(&file, start).unwrap_or(Frame { start, ..Frame::default() });
            frame.merge(measured);
            ring.write(&file, frame)
        });
        written.into_iter().collect()
    }

    /// Calls `visit` with the frames of a ring that begin at these times. Gaps are left out.
    pub(crate) fn read(&self, ring: Ring, starts: impl Iterator<Item = u64>, visit: impl FnMut(Frame)) {
        let _reading = self.access.read();
        if let Ok(file) = options().open(&self.path) {
            starts.filter_map(|start| ring.read(&file, start)).for_each(visit);
        }
    }
}
