//! Keeps a registry that a token has named from sending this node to servers that the token can't reach. The registry
//! would get their answers as its access token, and the token as an image or an error.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use reqwest::Url;

use crate::{Registries, redirect};

/// How long the look-up of a name may take: two attempts of the system's resolver.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);

/// The addresses to which registries may not lead, besides those of this machine.
#[derive(Clone)]
pub(crate) struct AddressFilter {
    pub(crate) is_exempt: Arc<dyn Fn(&str) -> bool + Send + Sync>,
    is_closed: Arc<dyn Fn(IpAddr) -> bool + Send + Sync>,
}

impl Registries {
    /// The same registries, whose redirects and token services may lead neither to this machine nor to an address that
    /// `is_closed`. `is_exempt` selects repositories to which that does not apply.
    #[must_use]
    pub fn filtered(
        &self,
        is_exempt: impl Fn(&str) -> bool + Send + Sync + 'static,
        is_closed: impl Fn(IpAddr) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            filter: Some(AddressFilter { is_exempt: Arc::new(is_exempt), is_closed: Arc::new(is_closed) }),
            ..self.clone()
        }
    }

    /// The addresses to connect to for a URL, if they pass the filter. `None`: there is no filter.
    pub async fn checked_addresses(&self, url: &Url) -> Result<Option<Vec<SocketAddr>>, redirect::Error> {
        let Some(filter) = &self.filter else { return Ok(None) };
        filter.addresses(url).await.map(Some)
    }
}

impl AddressFilter {
    /// The checked addresses of a server. Connect only to these: the next answer of DNS may differ. There are none if
    /// only a proxy can resolve the name.
    pub(crate) async fn addresses(&self, url: &Url) -> Result<Vec<SocketAddr>, redirect::Error> {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, 0))).await;
        let found: Vec<SocketAddr> = found.into_iter().flatten().flatten().collect();
        let own = if_addrs::get_if_addrs().map_err(|error| redirect::Error::Client(error.into()))?;
        let is_closed = |address| (self.is_closed)(address) || own.iter().any(|link| link.ip() == address);
        if found.iter().any(|address| is_closed(address.ip().to_canonical())) {
            return Err(redirect::Error::Closed(host.to_owned()));
        }
        Ok(found)
    }
}

impl fmt::Debug for AddressFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AddressFilter").finish_non_exhaustive()
    }
}
