//! Finds the service for a host name and a path. The time does not depend on the number of names.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use ipnet::IpNet;

use super::certain::DescendingPath;
use super::path;
use super::rejection::Rejection;
use crate::config::{Challenge, RouterConfig, Site, service_of};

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

    /// The longest of `prefixes` that the normalised `path` has. Refuses a path unless it is certain to be outside of
    /// the protected routes of other services: they are often the same application.
    pub(super) fn longest<'a>(
        &self,
        prefixes: &'a [(String, usize)],
        path: &str,
    ) -> Result<(&'a str, usize), Rejection> {
        let (prefix, index) =
            prefixes.iter().find(|(prefix, _)| path::after(prefix, path).is_some()).ok_or(Rejection::NoRoute)?;
        let is_protected = |Site { allow_from, basic_auth, forward_auth, .. }: &Site| {
            allow_from.is_some() || basic_auth.is_some() || forward_auth.is_some()
        };
        // All ports of a service have the same protection.
        let service = service_of(&self.sites[*index].0);
        let is_protected_other = |(name, site): &(Arc<str>, Site)| is_protected(site) && service_of(name) != service;
        let mut protected = prefixes.iter().filter(|(_, other)| is_protected_other(&self.sites[*other])).peekable();
        // A service that authenticates may have its own rules for paths.
        if protected.peek().is_none() && self.sites[*index].1.forward_auth.is_none() {
            return Ok((prefix, *index));
        }
        let descending = DescendingPath::new(path).ok_or(Rejection::Path)?;
        let is_avoided = |(other, _): &(String, usize)| {
            let is_exception = path::after(other, prefix).is_some();
            if is_exception { path.starts_with(prefix) } else { descending.is_outside(other) }
        };
        if protected.all(is_avoided) { Ok((prefix, *index)) } else { Err(Rejection::Path) }
    }
}

/// The entry of `host`, or else that of its wildcard.
pub(crate) fn by_host<'a, T>(entries: &'a HashMap<String, T>, host: &str) -> Option<&'a T> {
    entries
        .get(host)
        .or_else(|| entries.get(&format!("*.{}", host.split_once('.').filter(|(label, _)| !label.is_empty())?.1)))
}
