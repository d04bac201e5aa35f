//! How this machine resolves names: the DNS servers, search domains and options of its resolv.conf, which containers
//! use too. The file changes with the machine's network, so it is read again from time to time.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::time::{Duration, Instant};

use skep_common::timer;
use skep_engine::{Engine, NodeDns};

use crate::config::Dns;

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Time between two reads. The file is often a link to one that other programs replace, so the kernel can't report
/// every change.
const INTERVAL: Duration = Duration::from_secs(3);
/// The most servers that the C library uses, and the one that it uses if the file names none (resolv.conf(5)).
const MAX_SERVERS: usize = 3;
const DEFAULT_SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), PORT);
const PORT: u16 = 53;
/// The C library has no limit for search domains. This is that of Kubernetes.
const MAX_DOMAINS: usize = 32;

/// The present values. Those of the settings replace those of the file.
pub(crate) fn read(settings: &Dns) -> std::io::Result<NodeDns> {
    std::fs::read(RESOLV_CONF).map(|content| chosen(settings, parse(&content, interface_index)))
}

/// Passes each change to the engine, until cancelled.
pub(crate) async fn follow(engine: Engine, settings: Dns) {
    let mut known = None;
    loop {
        // While the file is being replaced, the last values stay.
        if let Ok(content) = tokio::fs::read(RESOLV_CONF).await {
            let now = chosen(&settings, parse(&content, interface_index));
            if known.as_ref() != Some(&now) {
                if known.is_some() {
                    tracing::info!(servers = ?now.resolvers, "this machine's resolv.conf has changed: containers follow");
                }
                engine.set_dns(now.clone());
                known = Some(now);
            }
        }
        tokio::time::sleep_until(timer::aligned(timer::epoch(), Instant::now(), INTERVAL).into()).await;
    }
}

fn chosen(settings: &Dns, file: NodeDns) -> NodeDns {
    let servers: Vec<_> = settings.servers.iter().map(|server| SocketAddr::new(*server, PORT)).collect();
    let or = |own: &Vec<String>, other| if own.is_empty() { other } else { own.clone() };
    NodeDns {
        resolvers: if servers.is_empty() { file.resolvers } else { servers },
        search: or(&settings.search, file.search),
        options: or(&settings.options, file.options),
    }
}

/// Reads the file as the C library does. `index_of` finds an interface by its name.
fn parse(content: &[u8], index_of: impl Fn(&str) -> Option<u32>) -> NodeDns {
    let mut dns = NodeDns::default();
    // A comment may have any encoding.
    for line in String::from_utf8_lossy(content).lines() {
        let mut words = line.split(['#', ';']).next().unwrap_or_default().split_whitespace();
        match words.next() {
            Some("nameserver") => dns.resolvers.extend(words.next().and_then(|word| server(word, &index_of))),
            Some("search" | "domain") => dns.search = words.take(MAX_DOMAINS).map(str::to_owned).collect(),
            Some("options") => dns.options.extend(words.map(str::to_owned)),
            _ => {}
        }
    }
    dns.resolvers.truncate(MAX_SERVERS);
    if dns.resolvers.is_empty() {
        dns.resolvers.push(DEFAULT_SERVER);
    }
    dns
}

/// Parses an address. A link-local one, as from a router advertisement, ends with its interface: `fe80::1%eth0`.
fn server(word: &str, index_of: impl Fn(&str) -> Option<u32>) -> Option<SocketAddr> {
    let Some((address, interface)) = word.split_once('%') else {
        return Some(SocketAddr::new(word.parse().ok()?, PORT));
    };
    let index = interface.parse().ok().or_else(|| index_of(interface))?;
    Some(SocketAddrV6::new(address.parse().ok()?, PORT, 0, index).into())
}

fn interface_index(name: &str) -> Option<u32> {
    let socket = std::os::unix::net::UnixDatagram::unbound().ok()?;
    rustix::net::netdevice::name_to_index(&socket, name).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_replace_what_the_file_says() {
        let text = "# a comment\nnameserver 1.1.1.1\nsearch a.example b.example\nnameserver fe80::1%x\noptions ndots:2 edns0\n";
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let servers = |address: [u8; 4]| vec![SocketAddr::from((address, 53))];
        let own =
            Dns { servers: vec![IpAddr::from([9, 9, 9, 9])], search: words("c.example"), options: words("ndots:1") };
        for (settings, resolvers, search, options) in [
            (Dns::default(), servers([1, 1, 1, 1]), "a.example b.example", "ndots:2 edns0"),
            (own, servers([9, 9, 9, 9]), "c.example", "ndots:1"),
        ] {
            let expected = NodeDns { resolvers, search: words(search), options: words(options) };
            assert_eq!(chosen(&settings, parse(text.as_bytes(), |_| None)), expected);
        }
    }

    #[test]
    fn each_file_gives_the_servers_that_the_machine_uses() {
        for (content, expected) in [
            (&b"nameserver fe80::1%eth0\nnameserver fe80::2%7"[..], "[fe80::1%2]:53 [fe80::2%7]:53"),
            (b"# f\xfcr alle\r\nnameserver\t192.0.2.1# first\r\n", "192.0.2.1:53"),
            (b"nameserver dns.example\n;nameserver 192.0.2.1\n", "127.0.0.1:53"),
            (b"", "127.0.0.1:53"),
        ] {
            let servers = parse(content, |name| (name == "eth0").then_some(2)).resolvers;
            assert_eq!(servers.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "), expected);
        }
        assert_eq!(parse(b"search a.example # b.example", |_| None).search, ["a.example"]);
    }
}
