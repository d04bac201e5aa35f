//! The rules for sysctls that the plan, the comparison and the driver share.

use std::collections::BTreeMap;

/// Enables the forwarding of IPv4 packets that arrive through new links. The driver also sets it for the existing ones.
/// Skep leaves `net/ipv4/ip_forward` to the administrator, so that it says whether the node is meant to be a router.
pub const FORWARD_IPV4: &str = "net/ipv4/conf/default/forwarding";
/// Enables the forwarding of IPv6 packets. The kernel has no such setting for each link.
pub const FORWARD_IPV6: &str = "net/ipv6/conf/all/forwarding";

/// How long connection tracking remembers a silent TCP connection of which one side has stopped sending.
const HALF_CLOSED_TIMEOUT: &str = "net/netfilter/nf_conntrack_tcp_timeout_close_wait";
/// The kernel's value, in seconds. A later answer would be neither translated nor routed to its balancer.
const HALF_CLOSED_DEFAULT: &str = "60";
/// Enough for a slow report. Not the five days of an open connection: a client that vanishes leaves such an entry.
const HALF_CLOSED_SECONDS: &str = "3600";

/// Lets answers pass long after a half close. Each namespace on a connection's path has its own timeout.
pub(crate) fn keep_half_closed(sysctls: &mut BTreeMap<String, String>, is_needed: bool) {
    if is_needed {
        sysctls.insert(HALF_CLOSED_TIMEOUT.into(), HALF_CLOSED_SECONDS.into());
    } else {
        sysctls.remove(HALF_CLOSED_TIMEOUT);
    }
}

/// The only value that Skep replaces, if a sysctl also concerns other programs. Another value is the choice of the
/// administrator or of a container's `--sysctl`, and counts as the wanted one.
#[must_use]
pub fn replaced_default(path: &str) -> Option<&'static str> {
    (path == HALF_CLOSED_TIMEOUT).then_some(HALF_CLOSED_DEFAULT)
}

/// Whether a sysctl may not exist before the first nftables rule has loaded its module.
pub(crate) fn needs_rules(path: &str) -> bool {
    path.starts_with("net/netfilter/")
}

/// Whether a kernel may lack a sysctl. It then counts as set.
#[must_use]
pub fn is_optional(path: &str) -> bool {
    path.starts_with("net/bridge/") || path.starts_with("net/ipv6/") || needs_rules(path)
}
