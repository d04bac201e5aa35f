//! Keeps a registry that a token has named from sending this node to servers that the token can't reach. The registry
//! would get their answers as its access token, and the token as an image or an error.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use reqwest::Url;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};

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
        self.check(host, &found)?;
        Ok(found)
    }

    /// Refuses a host if one of its addresses is closed.
    fn check(&self, host: &str, found: &[SocketAddr]) -> Result<(), redirect::Error> {
        let own = if_addrs::get_if_addrs().map_err(|error| redirect::Error::Client(error.into()))?;
        let is_closed = |address: IpAddr| (self.is_closed)(address) || own.iter().any(|link| link.ip() == address);
        if found.iter().any(|address| is_closed(address.ip().to_canonical())) {
            return Err(redirect::Error::Closed(host.to_owned()));
        }
        Ok(())
    }
}

impl fmt::Debug for AddressFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AddressFilter").finish_non_exhaustive()
    }
}

/// Resolves the name of a registry for its client, and refuses closed addresses: the time until a connection fails
/// shows whether a port is open. A separate look-up could get another answer.
#[derive(Clone, Debug)]
pub(crate) struct RegistryResolver {
    filter: AddressFilter,
    host: String,
}

impl RegistryResolver {
    /// `None`: the URL has no DNS name.
    pub(crate) fn new(filter: AddressFilter, url: &str) -> Option<Self> {
        let host = Url::parse(url).ok()?.domain()?.to_owned();
        Some(Self { filter, host })
    }

    async fn lookup(self, name: String) -> Result<Addrs, Box<dyn std::error::Error + Send + Sync>> {
        let found: Vec<SocketAddr> = tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
        // Any other name is that of a proxy.
        if name == self.host {
            self.filter.check(&name, &found)?;
        }
        Ok(Box::new(found.into_iter()))
    }
}

impl Resolve for RegistryResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(self.clone().lookup(name.as_str().to_owned()))
    }
}
