//! Finds the route of a request, and the object that its path names. Pure.
//!
//! The router can't do this for a manager: there, the name of a container or volume may begin with its node and a
//! slash.

use std::cell::LazyCell;

use http::Method;

use super::route::{Forwarding, Route};

/// The route of a request, and the object that it is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) route: Route,
    /// Id or host name of the object's node, if the client gave one: `n2/web`.
    pub(crate) node: Option<String>,
    /// Id or name of the object. Empty: the route has no variable.
    pub(crate) name: String,
}

impl Target {
    /// Looks up a request. `None`: it has no route.
    pub(crate) fn find(table: &[Route], method: &Method, path: &str) -> Option<Self> {
        let unescaped = LazyCell::new(|| path.replace("%2F", "/").replace("%2f", "/"));
        // The first segment excludes most routes, and costs less than their patterns. No route begins with a variable.
        let end = path.bytes().skip(1).position(|byte| matches!(byte, b'/' | b'%')).map_or(path.len(), |at| at + 1);
        let similar = table.iter().filter(|route| route.path.starts_with(&path[..end]));
        let candidates = similar.filter_map(|route| {
            let rank = route.verb.rank(method);
            // `GET /volumes/n2/backup` can only be about a volume of n2. For a request that may change something, a
            // route with another method counts too, so that a wrong method is an error and does not select another
            // object.
            if rank.is_none() && method == Method::GET {
                return None;
            }
            let path = if matches!(route.forwarding, Forwarding::Container(..)) { unescaped.as_str() } else { path };
            let variable = variable(route, path)?;
            Some((route, variable, path.len() - variable.len(), rank))
        });
        let (route, variable, _, rank) = candidates.max_by_key(|&(_, _, fixed_length, rank)| (fixed_length, rank))?;
        rank?;
        let (node, name) = match route.forwarding {
            Forwarding::Container(..) => {
                Some(split_container(variable)).filter(|(_, name)| !name.is_empty() && !name.contains('/'))?
            }
            Forwarding::Volume(..) => split_volume(variable),
            _ => (None, variable),
        };
        Some(Self { route: *route, node: node.map(str::to_owned), name: name.to_owned() })
    }

    /// The path of the same request about the object with this id or name on its own node.
    pub(crate) fn path_with(&self, name: &str) -> String {
        match pattern(self.route.path) {
            Some(PathPattern { before, after, .. }) => format!("{before}{name}{after}"),
            None => self.route.path.to_owned(),
        }
    }
}

/// The path of a route, split at its variable.
pub(crate) struct PathPattern<'a> {
    before: &'a str,
    /// The name of the variable.
    pub(crate) name: &'a str,
    after: &'a str,
}

/// `None`: the path has no variable.
pub(crate) fn pattern(path: &str) -> Option<PathPattern<'_>> {
    let (before, rest) = path.split_once('{')?;
    let (name, after) = rest.split_once('}')?;
    Some(PathPattern { before, name, after })
}

/// The value of a route's variable in a path; empty if it has none. `None`: the path is not one of this route.
fn variable<'a>(route: &Route, path: &'a str) -> Option<&'a str> {
    let Some(PathPattern { before, name, after }) = pattern(route.path) else {
        return (route.path == path).then_some("");
    };
    let value = path.strip_prefix(before)?.strip_suffix(after)?;
    let has_slashes =
        name.starts_with('*') || matches!(route.forwarding, Forwarding::Container(..) | Forwarding::Volume(..));
    (!value.is_empty() && (has_slashes || !value.contains('/'))).then_some(value)
}

/// Splits `n2/web` into the node and the container; `web` and `/web` have no node.
pub(crate) fn split_container(name: &str) -> (Option<&str>, &str) {
    name.split_once('/').map_or((None, name), |(node, container)| ((!node.is_empty()).then_some(node), container))
}

/// Splits `n2/data` and `n2%2Fdata` into the node and the volume. `db:/srv` is a directory of a service, and has no
/// node.
fn split_volume(name: &str) -> (Option<&str>, &str) {
    let is_directory = |start: &str| [":", "%3A", "%3a"].iter().any(|colon| start.ends_with(colon));
    match ["%2F", "%2f", "/"].into_iter().find_map(|slash| name.split_once(slash)) {
        Some((node, volume)) if !node.is_empty() && !volume.is_empty() && !is_directory(node) => (Some(node), volume),
        _ => (None, name),
    }
}
