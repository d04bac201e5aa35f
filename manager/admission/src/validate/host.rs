//! Names and addresses in a container: its host name, its resolver, the lines of its hosts file.

use std::net::IpAddr;

use skep_common::container::MAX_HOSTNAME;
use skep_common::template;
use skep_proto::v1::{ContainerSpec, DnsConfig};

use super::error::{Error, invalid};

/// Longest label of a name, and longest name.
const LABEL: usize = 63;
const DOMAIN: usize = 253;
/// Maximum number of resolvers, search domains or options in one specification.
const LIST: usize = 64;

/// Validates the host name, the DNS settings and the lines of the hosts file.
pub(super) fn check(container: &ContainerSpec) -> Result<(), Error> {
    check_hostname(&container.hostname)?;
    for line in &container.hosts {
        check_line(line)?;
    }
    container.dns.as_ref().map_or(Ok(()), check_dns)
}

/// Validates a host name. If it has placeholders, only the text around them is checked.
fn check_hostname(name: &str) -> Result<(), Error> {
    const FIELD: &str = "TaskTemplate.ContainerSpec.Hostname";
    if name.is_empty() {
        return Ok(());
    }
    // A placeholder stands for at least one letter.
    let sample = template::expand(name, |_| "x".to_owned()).map_err(|error| invalid(FIELD, error.to_string()))?;
    if sample.len() > MAX_HOSTNAME {
        let why = format!("`{name}` has {} characters; at most {MAX_HOSTNAME} are allowed", sample.len());
        return Err(invalid(FIELD, why));
    }
    if is_domain(&sample) {
        return Ok(());
    }
    let why = "is no host name: use letters, digits and `-`, in parts of at most 63 that are separated by single dots";
    Err(invalid(FIELD, format!("`{name}` {why}")))
}

/// Whether this is a domain name: letters, digits, `-` and `_`, in labels that neither begin nor end with `-`.
fn is_domain(name: &str) -> bool {
    let label = |label: &str| {
        (1..=LABEL).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    name.len() <= DOMAIN && name.split('.').all(label)
}

/// `address name [name...]`.
fn check_line(line: &str) -> Result<(), Error> {
    const FIELD: &str = "TaskTemplate.ContainerSpec.Hosts";
    let mut words = line.split([' ', '\t']).filter(|word| !word.is_empty());
    let address = words.next().unwrap_or_default();
    // Each node replaces `host-gateway` with its own address.
    if address != "host-gateway" && address.parse::<IpAddr>().is_err() {
        return Err(invalid(FIELD, format!("`{line}` does not begin with an IP address: write ADDRESS NAME")));
    }
    let names: Vec<&str> = words.collect();
    match names.iter().find(|name| !is_domain(name.trim_end_matches('.'))) {
        Some(name) => Err(invalid(FIELD, format!("invalid host name `{name}` in `{line}`"))),
        None if names.is_empty() => Err(invalid(FIELD, format!("`{line}` names no host: write ADDRESS NAME"))),
        None => Ok(()),
    }
}

fn check_dns(dns: &DnsConfig) -> Result<(), Error> {
    const FIELD: &str = "TaskTemplate.ContainerSpec.DNSConfig";
    for (name, list) in [("Nameservers", &dns.nameservers), ("Search", &dns.search), ("Options", &dns.options)] {
        if list.len() > LIST {
            return Err(invalid(
                format!("{FIELD}.{name}"),
                format!("{} are too many: at most {LIST} are allowed", list.len()),
            ));
        }
    }
    if let Some(server) = dns.nameservers.iter().find(|server| server.parse::<IpAddr>().is_err()) {
        let why = format!("invalid DNS server `{server}`: use an IP address");
        return Err(invalid(format!("{FIELD}.Nameservers"), why));
    }
    // A single dot means: no search.
    if let Some(domain) =
        dns.search.iter().find(|domain| *domain != "." && !is_domain(domain.strip_suffix('.').unwrap_or(domain)))
    {
        return Err(invalid(format!("{FIELD}.Search"), format!("invalid domain name `{domain}`")));
    }
    let option = |option: &str| {
        let (name, value) = option.split_once(':').unwrap_or((option, "0"));
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        !name.is_empty() && name.bytes().all(plain) && value.parse::<u32>().is_ok()
    };
    match dns.options.iter().find(|text| !option(text)) {
        Some(option) => {
            let why = format!("invalid resolver option `{option}`: use for example ndots:1 or rotate");
            Err(invalid(format!("{FIELD}.Options"), why))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_names() {
        let long = "a".repeat(63);
        let longer = "a".repeat(64);
        for name in ["", "a", "web-1", "a_b", "A.example.org", &long, "{{.Node.Hostname}}", "w-{{.Task.Slot}}.x"] {
            assert_eq!(check_hostname(name), Ok(()), "{name}");
        }
        for name in [
            " ",
            "a b",
            "a..b",
            ".a",
            "a.",
            "-a",
            "a-",
            "a/b",
            "ü",
            "a\0",
            &longer,
            "{{.Nope}}",
            "{{.Task.Slot",
            "{{.Task.Slot}}.",
            "-{{.Task.Slot}}",
            "{{\"a b\"}}",
        ] {
            assert!(check_hostname(name).is_err(), "{name:?}");
        }
        assert!(check_hostname(&[long.as_str(), "b"].join(".")).is_err(), "65 characters");
    }

    #[test]
    fn lines_of_a_hosts_file() {
        for line in ["1.2.3.4 a", "::1 a b.c", "host-gateway a", "1.2.3.4\ta"] {
            assert_eq!(check_line(line), Ok(()), "{line}");
        }
        for line in ["", "1.2.3.4", "a 1.2.3.4", "1.2.3 a", "1.2.3.4 a\n6.6.6.6 b", "1.2.3.4 -a"] {
            assert!(check_line(line).is_err(), "{line:?}");
        }
    }

    #[test]
    fn resolvers() {
        let dns = |servers: &[&str], search: &[&str], options: &[&str]| {
            let own = |list: &[&str]| list.iter().map(|item| (*item).to_owned()).collect();
            check_dns(&DnsConfig { nameservers: own(servers), search: own(search), options: own(options) })
        };
        assert_eq!(dns(&["1.1.1.1", "::1"], &["example.org", "a.", "."], &["ndots:2", "rotate", "use-vc"]), Ok(()));
        assert!(dns(&["dns.example"], &[], &[]).is_err());
        assert!(dns(&["1.1.1.1:53"], &[], &[]).is_err());
        assert!(dns(&[], &["a b"], &[]).is_err());
        assert!(dns(&[], &["a\nnameserver 6.6.6.6"], &[]).is_err());
        assert!(dns(&[], &[], &["ndots:x"]).is_err());
        assert!(dns(&[], &[], &["a b"]).is_err());
        assert!(dns(&[""; 65], &[], &[]).is_err());
    }
}
