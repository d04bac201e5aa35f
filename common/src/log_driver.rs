//! Log drivers: their names, and the options of those that send lines to a server. Managers validate them, and nodes
//! use them.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// All log drivers.
pub const NAMES: [&str; 7] = ["fluentd", "gelf", "journald", "json-file", "local", "none", "syslog"];
/// Port of syslog servers.
pub const SYSLOG_PORT: u16 = 514;
/// Port of servers for GELF, the format of Graylog.
pub const GELF_PORT: u16 = 12201;
/// Port of Fluentd and Fluent Bit.
pub const FLUENTD_PORT: u16 = 24224;
/// The name of each syslog facility, in the order of their numbers.
const FACILITY_NAMES: [&str; 24] = [
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv", "ftp", "ntp",
    "audit", "alert", "clock", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
];

/// A log server as options name it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Server {
    /// A Unix socket on this node.
    Unix(PathBuf),
    /// UDP: host name or IP address, and port.
    Udp(String, u16),
    /// TCP: host name or IP address, and port.
    Tcp(String, u16),
}

/// The address of a log server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Address {
    /// A Unix socket on this node.
    Unix(PathBuf),
    /// UDP.
    Udp(SocketAddr),
    /// TCP.
    Tcp(SocketAddr),
}

/// Parses an address: `udp://192.0.2.1:514`, `tcp://192.0.2.1` or `unix:///dev/log`. `port`: the default port.
///
/// ```
/// use skep_common::log_driver::{Server, server};
/// assert_eq!(server("udp://logs.example", 514), Some(Server::Udp("logs.example".to_owned(), 514)));
/// ```
pub fn server(text: &str, port: u16) -> Option<Server> {
    let (kind, target) = text.split_once("://")?;
    match kind {
        "unix" | "unixgram" if target.starts_with('/') => Some(Server::Unix(PathBuf::from(target))),
        "udp" => host(target, port).map(|(host, port)| Server::Udp(host, port)),
        "tcp" => host(target, port).map(|(host, port)| Server::Tcp(host, port)),
        _ => None,
    }
}

/// Parses the address of a Fluentd server. Without a protocol, it is TCP.
pub fn fluentd_server(text: &str) -> Option<Server> {
    match text.split_once("://") {
        Some(("udp" | "unixgram", _)) => None,
        Some(_) => server(text, FLUENTD_PORT),
        None => host(text, FLUENTD_PORT).map(|(host, port)| Server::Tcp(host, port)),
    }
}

/// Splits `host:port`. The host is a name or an IP address without brackets.
fn host(target: &str, port: u16) -> Option<(String, u16)> {
    let (host, given) = match target.rsplit_once(':') {
        Some((host, given)) if !host.contains(':') || host.ends_with(']') => (host, given.parse().ok()?),
        _ => (target, port),
    };
    let host = host.trim_matches(['[', ']']);
    let is_name = !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    (is_name || host.parse::<IpAddr>().is_ok()).then(|| (host.to_owned(), given))
}

/// Parses a facility by name or number. Returns its number.
pub fn facility(text: &str) -> Option<u8> {
    let position = FACILITY_NAMES.iter().position(|name| *name == text).and_then(|number| u8::try_from(number).ok());
    position.or_else(|| text.parse().ok().filter(|number| usize::from(*number) < FACILITY_NAMES.len()))
}

/// Whether the value of an option for the server is valid. `None` if the driver does not have the option.
pub fn is_valid(driver: &str, option: &str, value: &str) -> Option<bool> {
    let is_flag = || value.parse::<bool>().is_ok();
    Some(match (driver, option) {
        ("syslog", "syslog-address") => server(value, SYSLOG_PORT).is_some(),
        ("syslog", "syslog-facility") => facility(value).is_some(),
        ("syslog", "syslog-format") => ["rfc3164", "rfc5424", "rfc5424micro"].contains(&value),
        ("gelf", "gelf-address") => matches!(server(value, GELF_PORT), Some(Server::Udp(..) | Server::Tcp(..))),
        // Messages are not compressed, which each server accepts.
        ("gelf", "gelf-compression-type") => ["gzip", "zlib", "none"].contains(&value),
        ("gelf", "gelf-compression-level") => value.parse::<i8>().is_ok_and(|level| (-1..=9).contains(&level)),
        ("gelf", "gelf-tcp-max-reconnect" | "gelf-tcp-reconnect-delay") => value.parse::<u32>().is_ok(),
        ("fluentd", "fluentd-address") => fluentd_server(value).is_some(),
        // A container never waits for the server.
        ("fluentd", "fluentd-async" | "fluentd-async-connect" | "fluentd-sub-second-precision") => is_flag(),
        ("fluentd", "fluentd-request-ack") => value == "false",
        ("fluentd", "fluentd-buffer-limit" | "fluentd-retry-wait" | "fluentd-max-retries")
        | ("fluentd", "fluentd-async-reconnect-interval" | "fluentd-write-timeout" | "fluentd-read-timeout") => {
            !value.is_empty()
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_facility_names() {
        let syslog = |text| server(text, SYSLOG_PORT);
        let tcp = |host: &str, port| Some(Server::Tcp(host.to_owned(), port));
        assert_eq!(syslog("unix:///dev/log"), Some(Server::Unix("/dev/log".into())));
        assert_eq!(syslog("udp://192.0.2.1"), Some(Server::Udp("192.0.2.1".to_owned(), 514)));
        assert_eq!(syslog("tcp://logs.example:1514"), tcp("logs.example", 1514));
        for (text, port) in
            [("tcp://[2001:db8::1]:1514", 1514), ("tcp://[2001:db8::1]", 514), ("tcp://2001:db8::1", 514)]
        {
            assert_eq!(syslog(text), tcp("2001:db8::1", port), "{text}");
        }
        assert_eq!(fluentd_server("localhost:9"), tcp("localhost", 9));
        assert_eq!(fluentd_server("192.0.2.1"), tcp("192.0.2.1", FLUENTD_PORT));
        assert_eq!((facility("local7"), facility("23"), facility("24")), (Some(23), Some(23), None));
    }

    #[test]
    fn options_belong_to_their_driver() {
        for (driver, option, value, valid) in [
            ("syslog", "syslog-address", "", Some(false)),
            ("syslog", "syslog-address", "/dev/log", Some(false)),
            ("syslog", "syslog-address", "udp://server:514", Some(true)),
            ("syslog", "syslog-address", "udp://a server:514", Some(false)),
            ("syslog", "syslog-address", "udp://:514", Some(false)),
            ("syslog", "syslog-address", "http://192.0.2.1", Some(false)),
            ("syslog", "gelf-address", "udp://192.0.2.1", None),
            ("gelf", "gelf-address", "udp://192.0.2.1", Some(true)),
            ("gelf", "gelf-address", "unix:///x", Some(false)),
            ("fluentd", "fluentd-address", "udp://192.0.2.1", Some(false)),
            ("fluentd", "fluentd-async", "true", Some(true)),
            ("json-file", "tag", "x", None),
        ] {
            assert_eq!(is_valid(driver, option, value), valid, "{driver} {option}={value}");
        }
    }
}
