//! Decides how much space the volumes in the pool get. Pure. All sizes are in bytes.
//!
//! The image is a sparse file as long as the disk can hold, so its volumes have the free space of a plain volume.
//! A write of btrfs to a full disk would be an I/O error. So the blocks that btrfs may write next are allocated in
//! advance, and the image gets shorter when other programs fill the disk.

/// The allocated free space of an image: what a fast disk writes until the next check, or a quarter of its content.
const HEADROOM_BYTES: u64 = 2 << 30;
/// An image grows by multiples of this.
pub(super) const STEP_BYTES: u64 = 16 << 20;
/// Under disk pressure, an image returns this much at a time. It can't grow meanwhile, so each step must be short.
const SHRINK_BYTES: u64 = 512 << 20;
/// Shrinking leaves this much unassigned, or half of a smaller headroom. Without it, btrfs can run out of space for
/// metadata while data has room.
const UNASSIGNED_BYTES: u64 = 1 << 30;
/// The least free space with which snapshots are kept.
const MIN_SNAPSHOT_BYTES: u64 = 64 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ImageSize {
    pub(super) length: u64,
    /// The part at its start that has blocks of the disk.
    pub(super) allocated: u64,
}

impl ImageSize {
    /// `block_bytes`: what the file occupies. That includes the list of its extents, which is less than a step.
    pub(super) fn of_file(length: u64, block_bytes: u64) -> Self {
        Self { length, allocated: length.min(round_down(block_bytes)) }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ImageUsage {
    pub(super) size: ImageSize,
    /// Less than the length after an interrupted resize.
    pub(super) file_system_bytes: u64,
    /// What btrfs does not report as free.
    pub(super) used: u64,
    /// The end of the last part that btrfs has assigned to data or metadata.
    pub(super) assigned_end: u64,
    /// The sizes in the labels of its volumes.
    pub(super) reserved: u64,
    /// The free space of the disk, without the node's reserve.
    pub(super) spare: u64,
    /// The size of the disk.
    pub(super) disk_bytes: u64,
}

impl ImageUsage {
    /// The size for `coming` more bytes of content. The headroom takes at most half of what the disk has left.
    pub(super) fn next_size(&self, coming: u64) -> ImageSize {
        let available = self.size.allocated + self.spare;
        // Space for a part of a copy would be of no use.
        let content = Some(self.used.saturating_add(coming)).filter(|content| *content <= available);
        let content = content.unwrap_or(self.used).max(self.reserved);
        let headroom = full_headroom(content).min(available.saturating_sub(content) / 2);
        let wanted = round_down(content.saturating_add(headroom)).max(self.assigned_end.next_multiple_of(STEP_BYTES));
        let allocated = wanted.min(round_down(available)).max(self.size.allocated);

        // Each resize is a commit, so the length does not follow small changes of the free space.
        let slack = (available - allocated) / 32;
        let good_lengths = available.saturating_sub(2 * slack + STEP_BYTES).max(allocated)..=available + STEP_BYTES;
        let length = match good_lengths.contains(&self.size.length) {
            true => self.size.length,
            false => round_down(available - slack).max(allocated),
        };
        ImageSize { length, allocated }
    }

    /// The length that returns one step of the allocated space. `assigned`: what btrfs has assigned in all. `None`: the
    /// image would lose its headroom.
    pub(super) fn smaller_length(&self, assigned: u64) -> Option<u64> {
        let content = self.used.max(self.reserved);
        let headroom = full_headroom(content).min(self.disk_bytes.saturating_sub(content) / 2);
        let smallest = content.saturating_add(headroom).max(assigned + UNASSIGNED_BYTES.min(headroom / 2));
        let surplus = round_down(self.size.allocated.saturating_sub(smallest));
        (surplus >= (headroom / 4).clamp(STEP_BYTES, SHRINK_BYTES))
            .then(|| self.size.allocated - surplus.min(SHRINK_BYTES))
    }
}

/// Too little free space for snapshots.
///
/// A snapshot keeps the old blocks of all that is overwritten. A program writes to the page cache much faster than a
/// removed snapshot is freed, so there has to be room for that in advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "replication is paused until the primary has more disk space: snapshots need {} MiB, and {} MiB are free",
    .needed.div_ceil(1 << 20),
    .free >> 20
)]
pub(super) struct Shortage {
    needed: u64,
    free: u64,
}

impl Shortage {
    /// `None`: there is enough.
    pub(super) fn of(content: u64, free: u64) -> Option<Self> {
        let needed = content.clamp(MIN_SNAPSHOT_BYTES, HEADROOM_BYTES);
        (free < needed).then_some(Self { needed, free })
    }
}

/// Whether fast writes can cause a [`Shortage`] and then fill the disk within a second.
pub(super) fn is_nearly_short(free: u64) -> bool {
    free < 2 * HEADROOM_BYTES
}

/// The free space of an image with this much content, if the disk has room.
fn full_headroom(content: u64) -> u64 {
    HEADROOM_BYTES.max(content / 4)
}

fn round_down(bytes: u64) -> u64 {
    bytes / STEP_BYTES * STEP_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All in MiB.
    fn usage([length, allocated]: [u64; 2], used: u64, spare: u64) -> ImageUsage {
        let size = ImageSize { length: length << 20, allocated: allocated << 20 };
        let (used, spare) = (used << 20, spare << 20);
        let (file_system_bytes, disk_bytes) = (size.length, 100 << 30);
        ImageUsage { size, file_system_bytes, used, assigned_end: used, reserved: 0, spare, disk_bytes }
    }

    #[test]
    fn an_image_offers_the_free_space_of_the_disk_and_allocates_ahead() {
        let steady = usage([9_920, 2_048], 0, 8_192);
        for (what, usage, coming, expected) in [
            ("new", usage([128, 128], 0, 10_112), 0, [9_984, 2_048]),
            ("no change", steady, 0, [9_920, 2_048]),
            ("a large fallocate", usage([9_920, 2_048], 3_072, 8_192), 0, [9_920, 5_120]),
            ("assigned beyond the content", ImageUsage { assigned_end: 4_085 << 20, ..steady }, 0, [9_920, 4_096]),
            ("others fill the disk", usage([9_920, 2_048], 100, 0), 0, [2_048, 2_048]),
            ("a small disk", usage([128, 128], 32, 672), 0, [784, 416]),
            ("a move", steady, 4_096, [10_112, 6_144]),
            ("a move that does not fit", steady, 20_000, [9_920, 2_048]),
            ("a size in the labels", ImageUsage { reserved: 3_072 << 20, ..steady }, 0, [9_920, 5_120]),
            ("a size beyond the disk", ImageUsage { reserved: u64::MAX, ..steady }, 0, [10_240, 10_240]),
        ] {
            let ImageSize { length, allocated } = usage.next_size(coming << 20);
            assert_eq!([length >> 20, allocated >> 20], expected, "{what}");
        }
    }

    #[test]
    fn an_image_shrinks_in_steps_and_keeps_its_headroom() {
        let smaller =
            |allocated, used: u64| usage([allocated; 2], used, 0).smaller_length(used << 20).map(|length| length >> 20);
        assert_eq!(smaller(10_240, 100), Some(9728));
        assert_eq!(smaller(2560, 100), None);
        assert_eq!(smaller(128, 10), None);
        assert_eq!(smaller(50_000, 40_000), None, "a quarter of the content stays free");
        assert_eq!(usage([10_240; 2], 1024, 0).smaller_length(9 << 30), None, "it is assigned");
        let on_small_disk = ImageUsage { disk_bytes: 1 << 30, ..usage([848; 2], 300, 0) };
        assert_eq!(on_small_disk.smaller_length(400 << 20), Some(672 << 20), "half of the rest stays");
    }
}
