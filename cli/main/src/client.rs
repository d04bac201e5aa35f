//! The binary for macOS and Windows.

use skep_model::binary::BinaryVersion;

/// A binary without a daemon.
pub(crate) struct ClientOnly;

impl skep_cli::Binary for ClientOnly {
    /// A client knows no formats.
    fn version(&self) -> BinaryVersion {
        let commit = option_env!("SKEP_COMMIT").unwrap_or_default().to_owned();
        BinaryVersion { version: env!("CARGO_PKG_VERSION").to_owned(), commit, ..BinaryVersion::default() }
    }
}
