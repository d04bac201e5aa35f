//! Creates the HTTP client for a registry, with certificates and timeouts.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use reqwest::redirect::Policy;
use reqwest::{Certificate, Client, ClientBuilder, Identity};

use crate::endpoint::Endpoint;
use crate::error::{Error, Result};
use crate::{Settings, error};

/// Timeout of a connection, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time between two reads.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a certificate file in bytes. Usually, they have a few kilobytes.
const MAX_FILE: u64 = 1 << 20;

/// Creates the client.
pub(crate) fn client(builder: ClientBuilder, endpoint: &Endpoint, settings: &Settings) -> Result<Client> {
    // Fails if another part of the process already installed a provider.
    #[expect(deprecated, reason = "ring lacks post-quantum algorithms, but it is the only provider in the binary")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let wrong = |why: String| Error::Certificates { registry: endpoint.host.clone(), why };
    let unreadable = |error: io::Error| wrong(error.to_string());
    let mut client = builder
        .user_agent(concat!("skep/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .redirect(Policy::none());
    if !endpoint.verify {
        client = client.tls_danger_accept_invalid_certs(true);
    }
    for file in files(&settings.certificates, &endpoint.host).map_err(unreadable)? {
        let shown = file.display();
        let extension = file.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
        match extension {
            "crt" => {
                let authorities = Certificate::from_pem_bundle(&read(&file).map_err(unreadable)?)
                    .map_err(|error| wrong(format!("{shown} is not a certificate: {}", error::innermost(&error))))?;
                client = client.tls_certs_merge(authorities);
            }
            "cert" => {
                let mut pem = read(&file).map_err(unreadable)?;
                pem.push(b'\n');
                pem.extend(read(&file.with_extension("key")).map_err(unreadable)?);
                let identity = Identity::from_pem(&pem).map_err(|error| {
                    wrong(format!("{shown} and its key can't be used: {}", error::innermost(&error)))
                })?;
                client = client.identity(identity);
            }
            _ => {}
        }
    }
    client.build().map_err(|error| {
        wrong(format!("{}; install the package ca-certificates if this system has none", error::innermost(&error)))
    })
}

/// The sorted certificate files for a registry.
fn files(directories: &[PathBuf], host: &str) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for directory in directories {
        let directory = directory.join(host);
        match fs::read_dir(&directory) {
            Ok(entries) => found.extend(entries.filter_map(|entry| Some(entry.ok()?.path()))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(cannot_read(&directory, &error)),
        }
    }
    found.sort();
    Ok(found)
}

fn cannot_read(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))
}

fn read(file: &Path) -> io::Result<Vec<u8>> {
    let size = fs::metadata(file).map_err(|error| cannot_read(file, &error))?.len();
    if size > MAX_FILE {
        return Err(io::Error::other(format!("{} is too large for a certificate file", file.display())));
    }
    fs::read(file).map_err(|error| cannot_read(file, &error))
}
