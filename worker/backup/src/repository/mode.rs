//! Modes of files in a repository, which has them in the form of Go's `os.FileMode`. The library does not export its
//! conversion.

use rustic_core::repofile::NodeType;

/// Permission bits with `os.FileMode`'s value for setuid, setgid and the sticky bit.
const SPECIAL: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

/// Converts the mode of a file to Go's `os.FileMode`.
pub(super) fn mode_out(kind: &NodeType, mode: u32) -> u32 {
    let kind = match kind {
        NodeType::File => 0,
        NodeType::Dir => 1 << 31,
        NodeType::Symlink { .. } => 1 << 27,
        NodeType::Dev { .. } => 1 << 26,
        NodeType::Chardev { .. } => 1 << 26 | 1 << 21,
        NodeType::Fifo => 1 << 25,
        NodeType::Socket => 1 << 24,
    };
    let special = SPECIAL.iter().filter(|(bit, _)| mode & bit != 0).map(|(_, go)| go);
    special.fold(kind | mode & 0o777, |mode, go| mode | go)
}

/// The permission bits of Go's `os.FileMode`.
pub(super) fn mode_in(mode: u32) -> u32 {
    let special = SPECIAL.iter().filter(|(_, go)| mode & go != 0).map(|(bit, _)| bit);
    special.fold(mode & 0o777, |mode, bit| mode | bit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_converted_both_ways() {
        for (kind, mode, go) in [
            (NodeType::File, 0o640, 0o640),
            (NodeType::File, 0o4755, 1 << 23 | 0o755),
            (NodeType::Dir, 0o1777, 1 << 31 | 1 << 20 | 0o777),
            (NodeType::Dir, 0o2750, 1 << 31 | 1 << 22 | 0o750),
            (NodeType::Chardev { device: 0 }, 0o600, 1 << 26 | 1 << 21 | 0o600),
        ] {
            assert_eq!(mode_out(&kind, mode), go, "{kind:?} {mode:o}");
            assert_eq!(mode_in(go), mode, "{kind:?} {mode:o}");
        }
    }
}
