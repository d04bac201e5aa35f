//! Reads certificates and keys from PEM files, for the Engine API over TLS.

use std::path::Path;

use anyhow::{Context, Result};
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// The certificates in a file.
///
/// # Errors
/// The file can't be read or is not a PEM file with certificates.
pub(crate) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    read.with_context(|| format!("can't read a certificate from {}", path.display()))
}

/// The CA certificates in a file.
///
/// # Errors
/// Like [`certificates`].
pub(crate) fn authorities(path: &Path) -> Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path)? {
        roots.add(certificate).with_context(|| format!("invalid certificate in {}", path.display()))?;
    }
    Ok(roots)
}

/// The private key in a file.
///
/// # Errors
/// The file can't be read or contains no private key.
pub(crate) fn key(path: &Path) -> Result<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_file(path).with_context(|| format!("can't read a private key from {}", path.display()))
}
