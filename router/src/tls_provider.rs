//! The cryptography of TLS for connections of clients and to tasks.

use rustls::crypto::{CryptoProvider, ring};

/// All cipher suites and key exchanges of `ring`.
#[expect(deprecated, reason = "ring lacks post-quantum algorithms, but it is the only provider in the binary")]
pub(crate) fn ring() -> CryptoProvider {
    ring::default_provider()
}
