//! Replaces the variables of one file, writes its short forms as long ones, and makes its paths absolute. Files can be merged
//! only after that.

use std::path::{Component, Path, PathBuf};

use serde_json::{Map, Value, json};

use crate::budget::Budget;
use crate::error::{Error, Result};
use crate::fields::text;
use crate::security::seccomp_file;
use crate::variables::Variables;

/// The most ports that one entry may stand for.
const MAX_RANGE: u16 = 1000;
/// Maximum length of the short form of a port. Each port of a range has a copy of its parts.
const MAX_PORT_TEXT: usize = 128;

const MAPPING_EXPECTED: &str = "write a mapping: key: value";

/// Replaces the variables in all texts of a document.
pub(crate) fn expand(value: &mut Value, place: &str, variables: &mut Variables) -> Result<()> {
    let below = |key: &str| if place.is_empty() { key.to_owned() } else { format!("{place}.{key}") };
    match value {
        Value::String(text) => {
            *text = variables.expand(text).map_err(|reason| Error::new(place, reason))?;
            Ok(())
        }
        Value::Array(items) => items.iter_mut().try_for_each(|item| expand(item, place, variables)),
        Value::Object(values) => values.iter_mut().try_for_each(|(key, value)| expand(value, &below(key), variables)),
        _ => Ok(()),
    }
}

/// Writes all short forms of a file in `directory` as long ones.
pub(crate) fn normalize(document: &mut Value, directory: &Path, budget: &Budget) -> Result<()> {
    for key in ["services", "networks", "volumes", "secrets", "configs"] {
        // Another value would replace the mapping of an earlier file.
        if !document[key].is_object() && !document[key].is_null() {
            return Err(Error::new(key, MAPPING_EXPECTED));
        }
    }
    for (name, service) in mappings(document, "services") {
        self::service(service, directory, budget)
            .map_err(|error| Error::new(format!("services.{name}.{}", error.place), error.reason))?;
    }
    for kind in ["networks", "volumes", "secrets", "configs"] {
        for (_, object) in mappings(document, kind) {
            to_mapping(object, "labels", &['=']);
            if let Some(Value::String(file)) = object.get_mut("file") {
                *file = absolute(directory, file);
            }
        }
    }
    Ok(())
}

/// The mappings below a key of a document.
fn mappings<'a>(document: &'a mut Value, key: &str) -> impl Iterator<Item = (&'a String, &'a mut Value)> {
    let all = document.get_mut(key).and_then(Value::as_object_mut).into_iter().flatten();
    all.filter(|(_, value)| value.is_object())
}

fn service(service: &mut Value, directory: &Path, budget: &Budget) -> Result<()> {
    for key in ["environment", "labels", "annotations", "sysctls"] {
        to_mapping(service, key, &['=']);
    }
    to_mapping(service, "extra_hosts", &['=', ':']);
    if let Some(deploy) = service.get_mut("deploy") {
        to_mapping(deploy, "labels", &['=']);
    }
    names_to_mapping(service, "networks", &Value::Null);
    names_to_mapping(service, "depends_on", &json!({ "condition": "service_started" }));
    each_item(service, "env_file", |item| match item {
        Value::String(path) => Ok(vec![json!({ "path": absolute(directory, &path) })]),
        mut item => {
            let path = item["path"].as_str().ok_or_else(|| Error::new("env_file", "write the path of a file"))?;
            item["path"] = json!(absolute(directory, path));
            Ok(vec![item])
        }
    })?;
    if let Some(build) = service.get_mut("build").filter(|build| !build.is_null()) {
        if let Some(context) = build.as_str() {
            *build = json!({ "context": context });
        }
        if !build.is_object() {
            return Err(Error::new("build", "write the path of a directory, or a mapping"));
        }
        let context = build["context"].as_str().unwrap_or(".").to_owned();
        let is_remote = context.contains("://") || context.starts_with("git@");
        build["context"] = json!(if is_remote { context } else { absolute(directory, &context) });
        to_mapping(build, "args", &['=']);
        to_mapping(build, "labels", &['=']);
    }
    each_item(service, "volumes", |item| match item {
        Value::String(short) => Ok(vec![volume(&short, directory)]),
        mut item => {
            if item["type"] == "bind"
                && let Some(source) = item["source"].as_str()
            {
                item["source"] = json!(absolute(directory, source));
            }
            Ok(vec![item])
        }
    })?;
    each_item(service, "ports", |item| match text(&item) {
        Some(short) => {
            let ports = Some(&short).filter(|short| short.len() <= MAX_PORT_TEXT).and_then(|short| ports(short));
            let ports = ports.ok_or_else(|| {
                Error::new("ports", format!("invalid port {short:?}: write it like 8080:80, or 8000-8002:80-82/udp"))
            })?;
            ports.iter().try_for_each(|port| budget.spend_value("ports", port))?;
            Ok(ports)
        }
        None => Ok(vec![item]),
    })?;
    each_item(service, "security_opt", |item| match item.as_str().and_then(seccomp_file) {
        Some(file) => Ok(vec![json!(format!("seccomp={}", absolute(directory, file)))]),
        None => Ok(vec![item]),
    })?;
    for key in ["secrets", "configs"] {
        each_item(service, key, |item| match item {
            Value::String(source) => Ok(vec![json!({ "source": source })]),
            item => Ok(vec![item]),
        })?;
    }
    Ok(())
}

/// Writes a list such as `[NAME=value, OTHER]` as a mapping.
fn to_mapping(parent: &mut Value, key: &str, separators: &[char]) {
    let Some(Value::Array(items)) = parent.get(key) else { return };
    let mut pairs = Map::new();
    for item in items.iter().filter_map(text) {
        match item.split_once(separators) {
            // A name in `extra_hosts` can have several addresses, which become a list.
            Some((name, value)) => match pairs.get_mut(name) {
                Some(Value::Array(values)) if key == "extra_hosts" => values.push(json!(value)),
                Some(first) if key == "extra_hosts" => *first = json!([first.clone(), value]),
                _ => drop(pairs.insert(name.to_owned(), json!(value))),
            },
            None => drop(pairs.insert(item, Value::Null)),
        }
    }
    parent[key] = Value::Object(pairs);
}

/// Writes a list of names as a mapping with the same value for each.
fn names_to_mapping(parent: &mut Value, key: &str, value: &Value) {
    if let Some(Value::Array(items)) = parent.get(key) {
        parent[key] = items.iter().filter_map(text).map(|name| (name, value.clone())).collect();
    }
}

/// Replaces each item of a list; a single item counts as a list.
fn each_item(parent: &mut Value, key: &str, convert: impl Fn(Value) -> Result<Vec<Value>>) -> Result<()> {
    let Some(value) = parent.get_mut(key).filter(|value| !value.is_null()) else { return Ok(()) };
    let items = match value.take() {
        Value::Array(items) => items,
        one => vec![one],
    };
    let converted: Vec<Vec<Value>> = items.into_iter().map(convert).collect::<Result<_>>()?;
    *value = converted.concat().into();
    Ok(())
}

/// `[SOURCE:]TARGET[:OPTIONS]`.
fn volume(short: &str, directory: &Path) -> Value {
    let mut parts = short.splitn(3, ':');
    let (first, second, options) = (parts.next().unwrap_or_default(), parts.next(), parts.next());
    let Some(target) = second else { return json!({ "type": "volume", "target": first }) };
    let mut mount = if first.starts_with(['/', '.', '~']) {
        json!({ "type": "bind", "source": absolute(directory, first), "target": target, "bind": { "create_host_path": true } })
    } else {
        json!({ "type": "volume", "source": first, "target": target })
    };
    for option in options.into_iter().flat_map(|options| options.split(',')) {
        match option {
            "ro" => mount["read_only"] = json!(true),
            "nocopy" => mount["volume"]["nocopy"] = json!(true),
            "z" | "Z" => mount["bind"]["selinux"] = json!(option),
            "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => {
                mount["bind"]["propagation"] = json!(option);
            }
            // `rw`, and options of other platforms.
            _ => {}
        }
    }
    mount
}

/// `[HOST:][PUBLISHED:]TARGET[/PROTOCOL]`, where both ports can be ranges.
fn ports(short: &str) -> Option<Vec<Value>> {
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let (first, last) = (first.parse::<u16>().ok()?, last.parse::<u16>().ok()?);
        (first > 0 && last >= first && last - first < MAX_RANGE).then_some((first, last))
    };
    let (ports, protocol) = short.split_once('/').unwrap_or((short, "tcp"));
    let (published, target) =
        ports.rsplit_once(':').map_or((None, ports), |(published, target)| (Some(published), target));
    let (host, published) = match published {
        Some(published) => {
            published.rsplit_once(':').map_or((None, Some(published)), |(host, p)| (Some(host), Some(p)))
        }
        None => (None, None),
    };
    let (first, last) = range(target)?;
    let published = published.filter(|published| !published.is_empty()).map(range);
    let published = match published {
        Some(published) => Some(published.filter(|(from, to)| to - from == last - first)?.0),
        None => None,
    };
    let port = |target: u16| {
        let mut port = json!({ "target": target, "protocol": protocol });
        if let Some(published) = published {
            port["published"] = json!((published + (target - first)).to_string());
        }
        if let Some(host) = host {
            port["host_ip"] = json!(host);
        }
        port
    };
    Some((first..=last).map(port).collect())
}

/// A path as an absolute one without `.` and `..`. `~` is the user's home directory.
pub(crate) fn absolute(directory: &Path, path: &str) -> String {
    let home = || std::env::var_os("HOME").map(PathBuf::from);
    let path = match path.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/')) {
        Some(rest) => home().unwrap_or_default().join(rest.trim_start_matches('/')),
        None => directory.join(path),
    };
    let mut clean = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir => drop(clean.pop()),
            other => clean.push(other),
        }
    }
    clean.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn normalized(service: Value) -> Value {
        let mut document = json!({ "services": { "web": service } });
        normalize(&mut document, Path::new("/srv/app"), &Budget::default()).unwrap();
        document["services"]["web"].take()
    }

    #[test]
    fn short_forms_become_long_ones() {
        for (short, long) in [
            (json!({ "environment": ["A=1", "B"] }), json!({ "environment": { "A": "1", "B": null } })),
            (json!({ "networks": ["a"] }), json!({ "networks": { "a": null } })),
            (json!({ "depends_on": ["db"] }), json!({ "depends_on": { "db": { "condition": "service_started" } } })),
            (json!({ "env_file": "x.env" }), json!({ "env_file": [{ "path": "/srv/app/x.env" }] })),
            (json!({ "build": "../b" }), json!({ "build": { "context": "/srv/b" } })),
            (json!({ "secrets": ["s"] }), json!({ "secrets": [{ "source": "s" }] })),
            (
                json!({ "extra_hosts": ["a:1.2.3.4", "b=::1", "a:5.6.7.8"] }),
                json!({ "extra_hosts": { "a": ["1.2.3.4", "5.6.7.8"], "b": "::1" } }),
            ),
            (
                json!({ "volumes": ["data:/d:ro", "/anonymous"] }),
                json!({ "volumes": [
                    { "type": "volume", "source": "data", "target": "/d", "read_only": true },
                    { "type": "volume", "target": "/anonymous" },
                ] }),
            ),
            (
                json!({ "volumes": ["./c:/c"] }),
                json!({ "volumes": [{
                    "type": "bind", "source": "/srv/app/c", "target": "/c", "bind": { "create_host_path": true },
                }] }),
            ),
            (
                json!({ "ports": [80, "8080:80/udp", "127.0.0.1:1-2:3-4"] }),
                json!({ "ports": [
                    { "target": 80, "protocol": "tcp" },
                    { "target": 80, "protocol": "udp", "published": "8080" },
                    { "target": 3, "protocol": "tcp", "published": "1", "host_ip": "127.0.0.1" },
                    { "target": 4, "protocol": "tcp", "published": "2", "host_ip": "127.0.0.1" },
                ] }),
            ),
        ] {
            assert_eq!(normalized(short), long);
        }
    }

    #[test]
    fn errors_name_the_place() {
        let mut document = json!({ "services": { "web": { "ports": ["1-3:80"] } } });
        let error = normalize(&mut document, Path::new("/"), &Budget::default()).unwrap_err().to_string();
        assert!(error.starts_with("services.web.ports: invalid port \"1-3:80\""), "{error}");
        let mut document = json!({ "services": { "web": { "image": "$" } } });
        let error = expand(&mut document, "", &mut Variables::default()).unwrap_err().to_string();
        assert!(error.starts_with("services.web.image: "), "{error}");
    }
}
