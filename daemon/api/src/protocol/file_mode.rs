//! Converts between `st_mode` and Go's `os.FileMode`, which clients use.

const KIND_MASK: u32 = 0o170_000;
const REGULAR: u32 = 0o100_000;
/// The other kinds of files, with Go's bits. A character device has the bit of a block device, too.
const KINDS: [(u32, u32); 6] = [
    (0o040_000, 1 << 31),
    (0o120_000, 1 << 27),
    (0o010_000, 1 << 25),
    (0o140_000, 1 << 24),
    (0o020_000, 1 << 26 | 1 << 21),
    (0o060_000, 1 << 26),
];
/// Set-user-id, set-group-id and sticky, with Go's bits.
const SPECIAL: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

pub(crate) fn is_regular(mode: u32) -> bool {
    mode & KIND_MASK == REGULAR
}

pub(crate) fn to_go(mode: u32) -> u32 {
    let kind = KINDS.iter().find(|(kind, _)| mode & KIND_MASK == *kind).map_or(0, |(_, go)| *go);
    SPECIAL.iter().filter(|(bit, _)| mode & bit != 0).fold(kind | (mode & 0o777), |all, (_, go)| all | go)
}

pub(crate) fn from_go(mode: u32) -> u32 {
    let kind = KINDS.iter().find(|(_, go)| mode & go == *go).map_or(REGULAR, |(kind, _)| *kind);
    SPECIAL.iter().filter(|(_, go)| mode & go != 0).fold(kind | (mode & 0o777), |all, (bit, _)| all | bit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_modes_are_converted_to_and_from_go_s() {
        for (ours, theirs) in [
            (0o100_644, 0o644),
            (0o040_755, 1 << 31 | 0o755),
            (0o120_777, 1 << 27 | 0o777),
            (0o104_755, 1 << 23 | 0o755),
            (0o041_777, 1 << 31 | 1 << 20 | 0o777),
            (0o020_666, 1 << 26 | 1 << 21 | 0o666),
            (0o020_600, 1 << 26 | 1 << 21 | 0o600),
        ] {
            assert_eq!((to_go(ours), from_go(theirs)), (theirs, ours), "{ours:o}");
        }
    }
}
