//! Determines the addresses of a registry from the first part of an image's name and the administrator's settings.
//! Pure.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::Settings;

const HUB: &str = "docker.io";
const HUB_HOST: &str = "registry-1.docker.io";
/// Server addresses that clients send when they log in to Docker Hub.
const HUB_LOGIN: [&str; 4] = ["", "index.docker.io", "docker.io", "registry-1.docker.io"];

/// An address of a registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// `https://HOST[:PORT]`.
    pub(crate) url: String,
    /// `HOST[:PORT]`.
    pub(crate) host: String,
    /// Whether its certificate must be valid.
    pub(crate) verify: bool,
    /// Whether it is a mirror. Mirrors get no credentials. If an image is missing there, the next address is tried.
    pub(crate) mirror: bool,
}

/// The addresses of a registry, in the order in which they are tried.
pub(crate) fn endpoints(registry: &str, settings: &Settings, pull: bool) -> Vec<Endpoint> {
    let mut found = Vec::new();
    if registry == HUB && pull {
        for mirror in &settings.mirrors {
            let (scheme, host) = mirror.split_once("://").unwrap_or(("https", mirror));
            let host = host.trim_end_matches('/').to_owned();
            let verify = !is_insecure(&host, settings);
            found.push(Endpoint { url: format!("{scheme}://{host}"), host, verify, mirror: true });
        }
    }
    let host = if registry == HUB { HUB_HOST } else { registry };
    let verify = !is_insecure(host, settings);
    let own =
        |scheme: &str| Endpoint { url: format!("{scheme}://{host}"), host: host.to_owned(), verify, mirror: false };
    found.push(own("https"));
    if !verify {
        found.push(own("http"));
    }
    found
}

/// The registry for the server address of a login, which can have a scheme and a path.
pub(crate) fn registry_of_login(address: &str) -> &str {
    let address = address.split_once("://").map_or(address, |(_, rest)| rest);
    let host = address.split('/').next().unwrap_or_default();
    if HUB_LOGIN.contains(&host) { HUB } else { host }
}

/// Whether a registry may be used without verified TLS: it is listed in the settings, or it is on this machine.
fn is_insecure(host: &str, settings: &Settings) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    };
    let address: Option<IpAddr> = name.parse().ok();
    name == "localhost"
        || address.is_some_and(|address| address.is_loopback())
        || settings.insecure.iter().any(|listed| {
            let subnet: Option<IpNet> = listed.parse().ok();
            listed == host || subnet.zip(address).is_some_and(|(subnet, address)| subnet.contains(&address))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_follow_from_the_name_and_the_settings() {
        let settings = Settings {
            mirrors: vec!["https://mirror.example/".to_owned(), "http://10.0.0.9:5000".to_owned()],
            insecure: vec!["lab:5000".to_owned(), "10.0.0.0/8".to_owned()],
            certificates: Vec::new(),
        };
        let urls = |registry, pull| -> Vec<String> {
            let endpoints = endpoints(registry, &settings, pull);
            endpoints
                .into_iter()
                .map(|endpoint| format!("{}{}", endpoint.url, if endpoint.verify { "" } else { " unverified" }))
                .collect()
        };
        assert_eq!(
            urls("docker.io", true),
            ["https://mirror.example", "http://10.0.0.9:5000 unverified", "https://registry-1.docker.io"]
        );
        assert_eq!(urls("docker.io", false), ["https://registry-1.docker.io"]);
        assert_eq!(urls("quay.io", true), ["https://quay.io"]);
        assert_eq!(urls("lab:5001", true), ["https://lab:5001"]);
        for clear in ["lab:5000", "localhost:5000", "127.0.0.1", "[::1]:5000", "10.1.2.3:80"] {
            assert_eq!(
                urls(clear, true),
                [format!("https://{clear} unverified"), format!("http://{clear} unverified")]
            );
        }
    }

    #[test]
    fn the_registry_of_a_login_is_found() {
        for (address, registry) in [
            ("https://index.docker.io/v1/", "docker.io"),
            ("", "docker.io"),
            ("r.example:5000", "r.example:5000"),
            ("http://r.example/v2/", "r.example"),
        ] {
            assert_eq!(registry_of_login(address), registry, "{address}");
        }
    }
}
