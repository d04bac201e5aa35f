//! The DNS names of a container, and the aliases under which it finds others.

use skep_net_plan::Naming;
use skep_proto::v1::{LocalContainer, LocalNetworkMode};

/// The container's host name: the given one, or the first twelve digits of its id.
pub fn hostname(record: &LocalContainer) -> String {
    match record.spec.as_ref().map(|spec| spec.hostname.as_str()) {
        Some(name) if !name.is_empty() => name.to_owned(),
        _ if record.network_mode() == LocalNetworkMode::Host => {
            rustix::system::uname().nodename().to_string_lossy().into_owned()
        }
        _ => record.id.chars().take(12).collect(),
    }
}

/// The names by which others find a container on any network. Its container name comes first.
pub(crate) fn own_names(record: &LocalContainer) -> Vec<String> {
    let mut names = vec![record.name.clone(), record.id.chars().take(12).collect()];
    names.extend(Some(hostname(record)).filter(|hostname| !names.contains(hostname)));
    names
}

/// The stack of a container, and the aliases that the resolver answers for it.
pub(crate) fn naming(container: &LocalContainer) -> Naming {
    let mut naming = container.spec.as_ref().map(|spec| Naming::of_labels(&spec.labels)).unwrap_or_default();
    let local = container.networks.iter().map(|at| (&at.network_id, &at.links));
    let on_swarm = container.swarm_networks.iter().map(|at| (&at.network_id, &at.links));
    for (network, links) in local.chain(on_swarm).filter(|(_, links)| !links.is_empty()) {
        naming.links.insert(network.clone(), links.iter().map(|link| alias_and_name(link)).collect());
    }
    naming
}

/// Parses `NAME`, `NAME:ALIAS`, or `/NAME:/OWNER/ALIAS` as `inspect` shows it.
fn alias_and_name(link: &str) -> (String, String) {
    let (name, alias) = link.split_once(':').unwrap_or((link, link));
    let name = name.trim_start_matches('/');
    // The resolver knows the short form of an id.
    let is_id = name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    let name = if is_id { &name[..12] } else { name };
    (alias.rsplit('/').next().unwrap_or(alias).to_ascii_lowercase(), name.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_parsed() {
        let id = format!("{}:db", "ab".repeat(32));
        for (link, name) in [("db", "db"), ("PG:Db", "pg"), ("/pg:/web/db", "pg"), (id.as_str(), "abababababab")] {
            assert_eq!(alias_and_name(link), ("db".to_owned(), name.to_owned()), "{link}");
        }
    }
}
