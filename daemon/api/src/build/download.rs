//! Downloads files that a build adds from an address (`ADD https://…`).

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use reqwest::{Client, Method, Url, header, redirect};
use skep_registry::Registries;
use skep_registry::redirect::{Error as RedirectError, Redirects};
use tokio::io::AsyncWriteExt;

/// Timeout for connecting, including the TLS handshake.
const CONNECT: Duration = Duration::from_secs(10);
/// Timeout for each read.
const READ: Duration = Duration::from_secs(60);
/// Maximum size of a file in bytes.
const MAX_FILE: u64 = 64 << 30;

/// A client for servers that a build names. Use it with [`Redirects`].
pub(super) fn client() -> io::Result<Client> {
    finish(Client::builder())
}

fn finish(builder: reqwest::ClientBuilder) -> io::Result<Client> {
    // Another part of the process may have installed a crypto provider already.
    #[expect(deprecated, reason = "ring lacks post-quantum algorithms, but it is the only provider in the binary")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let client = builder
        .user_agent(concat!("skep/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT)
        .read_timeout(READ)
        .redirect(redirect::Policy::none());
    client.build().map_err(|error| io::Error::other(skep_common::error_chain(&error)))
}

/// Downloads a file to a new path, and sets its modification time from the response. Returns the file name from the
/// server, if any. `limits` has the address filter of the client that has named the URL.
pub(super) async fn download(url: &str, to: &Path, limits: Option<&Registries>) -> io::Result<Option<String>> {
    let wrong = |error: &dyn std::error::Error| {
        io::Error::other(format!("{url} can't be downloaded: {}", skep_common::error_chain(error)))
    };
    let server = Url::parse(url).map_err(|error| wrong(&error))?;
    let redirects = Redirects { client: &client()?, server: &server, allow_downgrade: true };
    let response = redirects
        .send_with(&Method::GET, server.clone(), |request, _| request, |url| filtered_client(limits, url))
        .await;
    let mut response = response.map_err(|error| wrong(&error))?;
    if !response.status().is_success() {
        return Err(io::Error::other(format!("{url} can't be downloaded: the server returned {}", response.status())));
    }
    let text = |name: header::HeaderName| {
        response.headers().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
    };
    let (named, modified) = (text(header::CONTENT_DISPOSITION), text(header::LAST_MODIFIED));
    let file = std::fs::File::create_new(to).map_err(|error| wrong(&error))?;
    let mut writer = tokio::fs::File::from_std(file.try_clone().map_err(|error| wrong(&error))?);
    let mut size = 0_u64;
    while let Some(piece) = response.chunk().await.map_err(|error| wrong(&error))? {
        size += piece.len() as u64;
        if size > MAX_FILE {
            return Err(io::Error::other(format!("{url} is larger than {} GiB", MAX_FILE >> 30)));
        }
        skep_image::check_room(&file, piece.len() as u64).map_err(|error| wrong(&error))?;
        writer.write_all(&piece).await.map_err(|error| wrong(&error))?;
    }
    writer.flush().await.map_err(|error| wrong(&error))?;
    let modified =
        modified.and_then(|text| SystemTime::try_from(jiff::fmt::rfc2822::parse(&text).ok()?.timestamp()).ok());
    if let Some(modified) = modified {
        file.set_modified(modified).map_err(|error| wrong(&error))?;
    }
    Ok(named.as_deref().and_then(file_name))
}

/// The file's name in a `Content-Disposition` header.
fn file_name(header: &str) -> Option<String> {
    let value = header.split(';').find_map(|part| part.trim().strip_prefix("filename="))?;
    let name = value.trim_matches('"').rsplit('/').next()?;
    (!name.is_empty() && name != "." && name != "..").then(|| name.to_owned())
}

/// A client that connects only to the checked addresses of a URL. `None`: the caller has no limits.
async fn filtered_client(limits: Option<&Registries>, url: Url) -> Result<Option<Client>, RedirectError> {
    let Some(registries) = limits else { return Ok(None) };
    let Some(addresses) = registries.checked_addresses(&url).await? else { return Ok(None) };
    let client = finish(Client::builder().resolve_to_addrs(url.host_str().unwrap_or_default(), &addresses));
    client.map(Some).map_err(|error| RedirectError::Client(error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_from_a_server_is_no_path() {
        for (header, expected) in [
            ("attachment; filename=\"a b.txt\"", Some("a b.txt")),
            ("attachment; filename=x", Some("x")),
            ("attachment; filename=\"../../etc/passwd\"", Some("passwd")),
            ("attachment; filename=\"..\"", None),
            ("inline", None),
        ] {
            assert_eq!(file_name(header).as_deref(), expected, "{header}");
        }
    }
}
