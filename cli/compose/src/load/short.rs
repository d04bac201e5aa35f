//! The short forms of ports, mounts and devices: texts whose parts are separated by colons.

use std::ops::RangeInclusive;
use std::path::Path;

use crate::error::Problem;
use crate::syntax::Yaml;

/// The most ports that one entry may stand for, as many as a service may publish.
const MAX_RANGE: u16 = 1000;
/// Maximum length of the short form of a port. Each port of a range has a copy of its parts.
const MAX_PORT_TEXT: usize = 128;

/// `[ADDRESS:][PUBLISHED:]TARGET[/PROTOCOL]`, where both ports can be ranges.
pub(super) fn ports(short: &str) -> Result<Vec<Yaml>, Problem> {
    let ports = Some(short).filter(|short| short.len() <= MAX_PORT_TEXT).and_then(parse_ports);
    ports.ok_or_else(|| Problem::invalid("port", short, "8080:80, or 8000-8002:80-82/udp"))
}

fn parse_ports(short: &str) -> Option<Vec<Yaml>> {
    let mut parts = short.rsplitn(3, ':');
    let (target, published, address) =
        (parts.next()?, parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let (target, protocol) = target.split_once('/').unwrap_or((target, ""));
    let protocol = if protocol.is_empty() { "tcp".to_owned() } else { protocol.to_lowercase() };
    let targets = range(target).filter(|targets| *targets.start() > 0 && targets.len() <= MAX_RANGE.into())?;
    let published: Vec<String> = match published {
        "" => vec![String::new(); targets.len()],
        ports if range(ports)?.len() == targets.len() => range(ports)?.map(|port| port.to_string()).collect(),
        // Any free port of the range.
        ports if targets.len() == 1 => vec![ports.to_owned()],
        _ => return None,
    };
    let port = |(target, published): (u16, String)| {
        let address = address.trim_matches(['[', ']']);
        let mut port =
            Yaml::mapping([("target", Yaml::Integer(target.into())), ("protocol", protocol.as_str().into())]);
        for (key, value) in [("published", published.as_str()), ("host_ip", address)] {
            if !value.is_empty() {
                port.set(key, value);
            }
        }
        port
    };
    Some(targets.zip(published).map(port).collect())
}

/// `80` or `80-82`.
pub(crate) fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
}

/// `[SOURCE:]TARGET[:OPTIONS]`. Adds the options that nobody knows to `unknown`; Compose drops them.
pub(super) fn mount(short: &str, unknown: &mut Vec<String>) -> Result<Yaml, Problem> {
    // On Windows, the colon of `C:\conf` separates no parts.
    let mut parts: Vec<&str> = short.split(':').collect();
    let has_drive = cfg!(windows) && parts.len() > 2 && parts[0].len() == 1 && Path::new(short).is_absolute();
    if has_drive {
        parts.splice(..2, [&short[..2 + parts[1].len()]]);
    }
    let (source, target, options) = match parts[..] {
        [target] if !target.is_empty() => {
            return Ok(Yaml::mapping([("type", "volume".into()), ("target", target.into())]));
        }
        [source, target] if !parts.contains(&"") => (source, target, ""),
        [source, target, options] if !parts.contains(&"") => (source, target, options),
        _ => return Err(Problem::invalid("mount", short, "data:/data, or ./app.conf:/etc/app.conf:ro")),
    };
    let kind = if has_drive || source.starts_with(['/', '.', '~']) { "bind" } else { "volume" };
    let mut mount = Yaml::mapping([("type", kind.into()), ("source", source.into()), ("target", target.into())]);
    let mut bind = (kind == "bind").then(|| Yaml::mapping([]));
    let mut set_bind = |key: &str, value: &str| bind.get_or_insert_with(|| Yaml::mapping([])).set(key, value);
    for option in options.split_terminator(',') {
        match option {
            "ro" | "rw" => mount.set("read_only", option == "ro"),
            "nocopy" => mount.set("volume", Yaml::mapping([("nocopy", true.into())])),
            "z" | "Z" => set_bind("selinux", option),
            "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => set_bind("propagation", option),
            // For Docker Desktop.
            "cached" | "delegated" | "consistent" => {}
            other => unknown.push(other.to_owned()),
        }
    }
    mount.set("bind", bind.unwrap_or_default());
    Ok(mount)
}

/// `SOURCE[:TARGET[:PERMISSIONS]]`.
pub(super) fn device(short: &str) -> Result<Yaml, Problem> {
    let (source, target, permissions) = match short.split(':').collect::<Vec<_>>()[..] {
        [source] | [source, ""] => (source, source, "rwm"),
        [source, target] => (source, target, "rwm"),
        [source, target, permissions] => (source, target, permissions),
        _ => return Err(Problem::invalid("device", short, "/dev/ttyUSB0:/dev/ttyUSB0:rw")),
    };
    Ok(Yaml::mapping([("source", source.into()), ("target", target.into()), ("permissions", permissions.into())]))
}
