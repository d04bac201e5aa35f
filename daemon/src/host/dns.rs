//! How this machine resolves names: the DNS servers, search domains and options of its resolv.conf, which containers
//! use too. The file changes with the machine's network, so it is read again from time to time.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use skep_common::timer;
use skep_engine::{Engine, NodeDns};

use crate::config::Dns;

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Time between two reads. The file is often a link to one that other programs replace, so the kernel can't report
/// every change.
const INTERVAL: Duration = Duration::from_secs(3);
/// Servers and search domains that resolvers use, as in resolv.conf(5).
const MAX_SERVERS: usize = 3;
const MAX_DOMAINS: usize = 6;

/// The present values. Those of the settings replace those of the file.
pub(crate) fn read(settings: &Dns) -> std::io::Result<NodeDns> {
    std::fs::read_to_string(RESOLV_CONF).map(|text| chosen(settings, parse(&text)))
}

/// Passes each change to the engine, until cancelled.
pub(crate) async fn follow(engine: Engine, settings: Dns) {
    let mut known = None;
    loop {
        // While the file is being replaced, the last values stay.
        if let Ok(text) = tokio::fs::read_to_string(RESOLV_CONF).await {
            let now = chosen(&settings, parse(&text));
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
    let servers: Vec<_> = settings.servers.iter().map(|server| SocketAddr::new(*server, 53)).collect();
    let or = |own: &Vec<String>, other| if own.is_empty() { other } else { own.clone() };
    NodeDns {
        resolvers: if servers.is_empty() { file.resolvers } else { servers },
        search: or(&settings.search, file.search),
        options: or(&settings.options, file.options),
    }
}

fn parse(text: &str) -> NodeDns {
    let mut dns = NodeDns::default();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        match words.next() {
            Some("nameserver") => {
                let address = words.next().and_then(|word| word.parse::<IpAddr>().ok());
                dns.resolvers.extend(address.map(|address| SocketAddr::new(address, 53)));
            }
            Some("search" | "domain") => dns.search = words.take(MAX_DOMAINS).map(str::to_owned).collect(),
            Some("options") => dns.options.extend(words.map(str::to_owned)),
            _ => {}
        }
    }
    dns.resolvers.truncate(MAX_SERVERS);
    dns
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
            assert_eq!(chosen(&settings, parse(text)), expected);
        }
    }
}
