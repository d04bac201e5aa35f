//! Limits for archives, so that a decompression bomb causes an error and not a full disk. Pure; readers count against a
//! [`LimitedCount`].

use std::sync::Weak;

/// Limits for one load or import. It fails if one of them is exceeded.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Total size of the archive's members in bytes, after decompression of the archive.
    pub archive_bytes: u64,
    /// Total size of all unpacked layers in bytes.
    pub unpacked_bytes: u64,
    /// Total number of files, directories, links and whiteouts in all layers.
    pub entries: u64,
    /// Number of members of the archive.
    pub members: u64,
    /// Number of layers of an image. Limited by overlayfs, and the same as in other engines.
    pub layers: usize,
    /// Number of components of a path in a layer.
    pub depth: usize,
    /// Length of a path component in bytes. The limit of Linux file systems is 255.
    pub name_bytes: usize,
    /// Size of a manifest, index or config in bytes.
    pub json_bytes: u64,
    /// Size of the extended headers of an entry in bytes (long names, extended attributes).
    pub header_bytes: u64,
    /// Unpacking ends when the caller has dropped this value.
    pub caller: Option<Weak<()>>,
}

const GIB: u64 = 1 << 30;
const MIB: u64 = 1 << 20;

impl Default for Limits {
    fn default() -> Self {
        Self {
            archive_bytes: 64 * GIB,
            unpacked_bytes: 128 * GIB,
            entries: 4_000_000,
            members: 10_000,
            layers: 127,
            depth: 256,
            name_bytes: 255,
            json_bytes: 4 * MIB,
            header_bytes: MIB,
            caller: None,
        }
    }
}

/// An archive exceeds a limit.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "{what} exceed the limit of {limit}, which can't be raised: build the image with fewer layers and files, or split it"
)]
pub struct LimitExceeded {
    /// The limited quantity.
    pub what: &'static str,
    /// The limit.
    pub limit: u64,
}

impl LimitExceeded {
    pub(crate) fn check(what: &'static str, value: u64, limit: u64) -> Result<(), Self> {
        if value > limit { Err(Self { what, limit }) } else { Ok(()) }
    }
}

/// A counter with a limit.
#[derive(Debug)]
pub(crate) struct LimitedCount {
    what: &'static str,
    used: u64,
    limit: u64,
}

impl LimitedCount {
    pub(crate) fn new(what: &'static str, limit: u64) -> Self {
        Self { what, used: 0, limit }
    }

    /// Adds `amount`. Fails if the limit would be exceeded.
    pub(crate) fn spend(&mut self, amount: u64) -> Result<(), LimitExceeded> {
        let used = self.used.saturating_add(amount);
        LimitExceeded::check(self.what, used, self.limit)?;
        self.used = used;
        Ok(())
    }

    /// Checks whether `amount` can be added, without adding it.
    pub(crate) fn could_spend(&self, amount: u64) -> Result<(), LimitExceeded> {
        LimitExceeded::check(self.what, self.used.saturating_add(amount), self.limit)
    }

    pub(crate) fn used(&self) -> u64 {
        self.used
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceeding_a_budget_is_an_error_with_advice() {
        let mut budget = LimitedCount::new("entries", 3);
        assert_eq!(budget.spend(2), Ok(()));
        assert_eq!(budget.could_spend(1), Ok(()));
        let why = "entries exceed the limit of 3, which can't be raised: build the image with fewer layers and files, or \
                   split it";
        assert_eq!(budget.spend(2).map_err(|error| error.to_string()), Err(why.to_owned()));
        assert_eq!((budget.used(), budget.spend(1), budget.used()), (2, Ok(()), 3));
    }
}
