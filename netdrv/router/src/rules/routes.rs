//! Finds the service for a host name and a path. The time does not depend on the number of names.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use ipnet::IpNet;

use super::path;
use super::rejection::Rejection;
use crate::config::{Challenge, RouterConfig, Site};

/// What a host name leads to. Numbers are positions in [`Routes::sites`].
pub(super) enum Destination {
    /// Prefixes with their services, the longest first.
    Prefixes(Vec<(String, usize)>),
    /// A redirect to the first route of this service.
    Redirect(usize),
}

/// The part of a configuration that decides about requests, with an index by host name.
#[derive(Default)]
pub(crate) struct Routes {
    hosts: HashMap<String, Destination>,
    /// Sorted by name.
    pub(crate) sites: Vec<(Arc<str>, Site)>,
    pub(super) challenges: BTreeMap<String, Challenge>,
    pub(crate) trusted_proxies: Vec<IpNet>,
}

impl Routes {
    pub(crate) fn new(config: RouterConfig) -> Self {
        let (mut hosts, mut prefixes) = (HashMap::new(), HashMap::<_, Vec<_>>::new());
        for (index, site) in config.sites.values().enumerate() {
            hosts.extend(site.redirects.iter().map(|host| (host.clone(), Destination::Redirect(index))));
            for route in &site.routes {
                prefixes.entry(route.host.clone()).or_default().push((route.prefix.clone(), index));
            }
        }
        for (host, mut prefixes) in prefixes {
            prefixes.sort_by_key(|(prefix, _)| Reverse(prefix.len()));
            hosts.insert(host, Destination::Prefixes(prefixes));
        }
        let RouterConfig { sites, challenges, trusted_proxies, .. } = config;
        Self {
            hosts,
            sites: sites.into_iter().map(|(name, site)| (name.into(), site)).collect(),
            challenges,
            trusted_proxies,
        }
    }

    pub(crate) fn position(&self, name: &str) -> Option<usize> {
        self.sites.binary_search_by(|(known, _)| (**known).cmp(name)).ok()
    }

    pub(super) fn destination(&self, host: &str) -> Option<&Destination> {
        by_host(&self.hosts, host)
    }

    /// The longest of `prefixes` that the normalised `path` has. Refuses a path that its service could read as one of
    /// another, protected route: both are often the same application.
    pub(super) fn longest<'a>(
        &self,
        prefixes: &'a [(String, usize)],
        path: &str,
    ) -> Result<(&'a str, usize), Rejection> {
        let (prefix, index) =
            prefixes.iter().find(|(prefix, _)| path::after(prefix, path).is_some()).ok_or(Rejection::NoRoute)?;
        let is_bypassed = |(other_prefix, other): &(String, usize)| {
            let site = &self.sites[*other].1;
            let is_protected = site.allow_from.is_some() || site.basic_auth.is_some() || site.forward_auth.is_some();
            // Only `..` leads from a route to one that contains it.
            let own_part = || if path::after(other_prefix, prefix).is_some() { "" } else { other_prefix };
            other != index && is_protected && path::may_mean(own_part(), path)
        };
        if prefixes.iter().any(is_bypassed) { Err(Rejection::Path) } else { Ok((prefix, *index)) }
    }
}

/// The entry of `host`, or else that of its wildcard.
pub(crate) fn by_host<'a, T>(entries: &'a HashMap<String, T>, host: &str) -> Option<&'a T> {
    entries
        .get(host)
        .or_else(|| entries.get(&format!("*.{}", host.split_once('.').filter(|(label, _)| !label.is_empty())?.1)))
}
