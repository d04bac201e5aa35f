//! Parses values of flags into the types of the API: durations, times, sizes, CPUs, ports, mounts and other lists of
//! options.

use std::collections::HashMap;
use std::net::IpAddr;
use std::num::{ParseFloatError, ParseIntError};
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use skep_common::image_name::Parts;
use skep_common::{labels, units};
use skep_model::docker::{
    EndpointPortConfig, EndpointPortConfigProtocolEnum as Protocol, EndpointPortConfigPublishModeEnum as PublishMode,
    Mount, MountType, NetworkAttachmentConfig, ResourcesUlimits, RestartPolicy, TaskSpecContainerSpecFile,
    TaskSpecPlacementPreferences, TaskSpecPlacementSpread,
};

/// Why the value of a flag is refused. `text` is the whole value.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("invalid duration {0:?}: write it like 1h30m, 10s or 500ms")]
    Duration(String),
    #[error("use a duration such as 30m, 12h or 90d")]
    LongDuration,
    #[error("invalid size {0:?}: write it like 64M or 1g")]
    Size(String),
    #[error("{0:?} is neither a time (19:46, yesterday, a date, RFC 3339 or Unix seconds) nor an age (10m)")]
    Time(String),
    #[error("invalid number of CPUs {0:?}: write it like 0.5")]
    Cpus(String, #[source] ParseFloatError),
    #[error("invalid number of CPUs {0:?}")]
    CpusOutOfRange(String),
    #[error("invalid port {0:?}: must be a number from 1 to 65535")]
    Port(String),
    #[error("invalid range of ports {0:?}")]
    PortRange(String),
    #[error("invalid ports {0:?}: both ranges must have the same length")]
    UnequalRanges(String),
    #[error("invalid protocol {protocol:?} in {text:?}: give tcp, udp or sctp")]
    Protocol { protocol: String, text: String },
    #[error(transparent)]
    Address(#[from] labels::Invalid),
    #[error("in {text:?}: {error}")]
    In { text: String, error: Box<Error> },
    #[error("{option} in {text:?} needs a value")]
    NoValue { option: String, text: String },
    #[error("invalid {option} {value:?} in {text:?}: give {known}")]
    Value { option: String, value: String, text: String, known: &'static str },
    #[error("invalid value for {option}: {value:?}: give true or false")]
    Boolean { option: String, value: String },
    #[error("unknown option {option:?} in {text:?}: use {known}")]
    UnknownOption { option: String, text: String, known: &'static str },
    #[error("{text:?} has no {part}")]
    Missing { part: &'static str, text: String },
    #[error("invalid mode {0:?}")]
    Mode(String, #[source] ParseIntError),
    #[error("unknown or unsupported option {option:?} of mount {text:?}")]
    MountOption { option: String, text: String },
    #[error("mount {0:?} has no target")]
    MountTarget(String),
    #[error("invalid placement preference {0:?}: write it like spread=node.labels.zone")]
    Preference(String),
    #[error("invalid ulimit {0:?}: write it like nofile=1024:2048")]
    Ulimit(String),
    #[error("invalid restart policy {0:?}: give no, always, unless-stopped or on-failure[:ATTEMPTS]")]
    RestartPolicy(String),
    #[error("a label needs a name without spaces: write NAME=VALUE")]
    Label,
    #[error("give a domain such as example.com, or a dot for none")]
    Domain,
    #[error("a part is empty: write SOURCE:TARGET[:OPTIONS]")]
    Volume,
}

type Result<T, E = Error> = std::result::Result<T, E>;

/// Parses the value of a flag, if the flag is given.
pub(crate) fn given<T>(value: &Option<String>, parse: impl Fn(&str) -> Result<T>) -> Result<Option<T>> {
    value.as_deref().map(parse).transpose()
}

/// Parses each value of a repeatable flag.
pub(crate) fn each<T, E>(values: &[String], parse: impl Fn(&str) -> Result<T, E>) -> Result<Vec<T>, E> {
    values.iter().map(|value| parse(value)).collect()
}

/// Parses a duration such as `1h30m`, `500ms` or `2.5s`.
pub(crate) fn duration(text: &str) -> Result<Duration> {
    nanoseconds(text).map(|ns| Duration::from_nanos(ns.cast_unsigned()))
}

/// A duration, which may be a number of days: `90d`.
pub(crate) fn long_duration(text: &str) -> Result<Duration> {
    units::long_duration(text).ok_or(Error::LongDuration)
}

/// Parses a duration for a field of the API.
pub(crate) fn nanoseconds(text: &str) -> Result<i64> {
    let ns = units::duration(text).and_then(|duration| i64::try_from(duration.as_nanos()).ok());
    ns.ok_or_else(|| Error::Duration(text.to_owned()))
}

/// Parses a size such as `64M`, `1g` or `512` into bytes.
pub(crate) fn bytes(text: &str) -> Result<i64> {
    let bytes = units::size(text.trim()).and_then(|bytes| i64::try_from(bytes).ok());
    bytes.ok_or_else(|| Error::Size(text.to_owned()))
}

/// Parses a `--since` or `--until` value for the API. An age such as `10m` and a time become Unix seconds. As in
/// Docker, a time without an offset is one of this machine's zone.
pub(crate) fn timestamp(text: &str) -> Result<String> {
    if text.is_empty() || text.parse::<f64>().is_ok() {
        return Ok(text.to_owned());
    }
    let local = |_| text.parse::<DateTime>()?.to_zoned_datetime(TimeZone::system()).map(|time| time.timestamp());
    let ns = match text.parse::<Timestamp>().or_else(local).ok().or_else(|| recent_time(text, &ZonedDateTime::now())) {
        Some(time) => time.as_nanosecond(),
        None => {
            let age = long_duration(text).map_err(|_| Error::Time(text.to_owned()))?;
            Timestamp::now().as_nanosecond() - age.as_nanos().cast_signed()
        }
    };
    Ok(format!("{}.{:09}", ns / 1_000_000_000, ns % 1_000_000_000))
}

/// Parses `today`, `yesterday`, `19:46` and `yesterday 19:46`, in the zone of `now`. A time of day alone is the last
/// one that has passed, so that `23:50` means the same shortly after midnight.
fn recent_time(text: &str, now: &ZonedDateTime) -> Option<Timestamp> {
    let at = |day: Date, time: Time| {
        Some(day.to_datetime(time).to_zoned_datetime(now.time_zone().clone()).ok()?.timestamp())
    };
    let (today, yesterday) = (now.date(), now.date().yesterday().ok()?);
    let (day, clock) = text.split_once(' ').unwrap_or((text, "00:00"));
    match day {
        "today" => at(today, time_of_day(clock)?),
        "yesterday" => at(yesterday, time_of_day(clock)?),
        _ => {
            let time = time_of_day(text)?;
            at(today, time).filter(|at| *at <= now.timestamp()).or_else(|| at(yesterday, time))
        }
    }
}

fn time_of_day(text: &str) -> Option<Time> {
    ["%H:%M", "%H:%M:%S%.f"].into_iter().find_map(|format| Time::strptime(format, text).ok())
}

/// Parses a number of CPUs, e.g. `0.5`, into billionths.
pub(crate) fn cpus(text: &str) -> Result<i64> {
    let number: f64 = text.parse().map_err(|error| Error::Cpus(text.to_owned(), error))?;
    if !(0.0..=1e6).contains(&number) {
        return Err(Error::CpusOutOfRange(text.to_owned()));
    }
    Ok((number * 1e9).round() as i64)
}

/// Checks the value of `--label`. As in Docker, only the command line has this check and the next two: the API accepts
/// such values, and stored objects may have them.
pub(crate) fn label(text: &str) -> Result<String> {
    let (name, _) = pair(text.trim_start());
    (!name.is_empty() && !name.contains(char::is_whitespace)).then(|| text.to_owned()).ok_or(Error::Label)
}

/// Checks the value of `--dns-search` for a container.
pub(crate) fn search_domain(text: &str) -> Result<String> {
    let is_part = |part: &str| {
        let is_plain = part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        is_plain && (1..64).contains(&part.len()) && part.trim_matches('-') == part
    };
    let is_domain =
        text.strip_suffix('.').unwrap_or(text).split('.').all(is_part) && text.contains(char::is_alphabetic);
    (is_domain || text == ".").then(|| text.to_owned()).ok_or(Error::Domain)
}

/// Checks the value of `--volume`.
pub(crate) fn volume(text: &str) -> Result<String> {
    (!text.split(':').any(str::is_empty)).then(|| text.to_owned()).ok_or(Error::Volume)
}

/// Completes a variable without a value from the CLI's environment, if that has one.
pub(crate) fn with_value(variable: String) -> String {
    match std::env::var(&variable) {
        Ok(value) if !variable.contains('=') => format!("{variable}={value}"),
        _ => variable,
    }
}

/// Converts `name=value` flags to a map. Without `=`, the value is empty.
pub(crate) fn pairs(flags: &[String]) -> HashMap<String, String> {
    flags.iter().map(|flag| pair(flag)).collect()
}

fn pair(text: &str) -> (String, String) {
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    (name.to_owned(), value.to_owned())
}

/// One option of a value such as `a=1,b,c=2`.
pub(crate) struct Setting<'a> {
    /// In lower case.
    pub(crate) name: String,
    pub(crate) value: Option<&'a str>,
    /// The whole value, for errors.
    text: &'a str,
}

impl<'a> Setting<'a> {
    fn value(&self) -> Result<&'a str> {
        self.value.ok_or_else(|| Error::NoValue { option: self.name.clone(), text: self.text.to_owned() })
    }

    fn string(&self) -> Result<Option<String>> {
        self.value().map(|value| Some(value.to_owned()))
    }

    /// `true`, `1` and the name alone are true.
    fn boolean(&self) -> Result<Option<bool>> {
        match self.value {
            None | Some("true" | "1") => Ok(Some(true)),
            Some("false" | "0") => Ok(Some(false)),
            Some(other) => Err(Error::Boolean { option: self.name.clone(), value: other.to_owned() }),
        }
    }

    /// A variant of one of the API's enums. `known` lists the variants for the error.
    fn choice<T: FromStr>(&self, known: &'static str) -> Result<Option<T>> {
        let value = self.value()?;
        let invalid =
            || Error::Value { option: self.name.clone(), value: value.to_owned(), text: self.text.to_owned(), known };
        variant(&value.to_lowercase()).map(Some).ok_or_else(invalid)
    }

    fn file_mode(&self) -> Result<u32> {
        let value = self.value()?;
        u32::from_str_radix(value, 8).map_err(|error| Error::Mode(value.to_owned(), error))
    }

    fn unknown(&self, known: &'static str) -> Error {
        Error::UnknownOption { option: self.name.clone(), text: self.text.to_owned(), known }
    }
}

/// The API's enums have a variant for the empty text, which a user can't choose.
fn variant<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok().filter(|_| !text.is_empty())
}

/// Splits a value such as `a=1,b,c=2`.
pub(crate) fn options(text: &str) -> impl Iterator<Item = Setting<'_>> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(move |part| match part.split_once('=') {
        Some((name, value)) => Setting { name: name.trim().to_lowercase(), value: Some(value.trim()), text },
        None => Setting { name: part.to_lowercase(), value: None, text },
    })
}

fn port(text: &str) -> Result<u16> {
    text.parse().ok().filter(|port| *port > 0).ok_or_else(|| Error::Port(text.to_owned()))
}

/// Parses `80` or `80-82`.
pub(crate) fn port_range(text: &str) -> Result<RangeInclusive<u16>> {
    let (low, high) = text.split_once('-').unwrap_or((text, text));
    let range = port(low)?..=port(high)?;
    if range.is_empty() { Err(Error::PortRange(text.to_owned())) } else { Ok(range) }
}

/// A port that a service is to publish.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ServicePort {
    /// Its entry in the service's specification. If the published port is 0 or missing, the cluster selects one.
    pub(crate) config: EndpointPortConfig,
    /// The address of the nodes; `None`: the labels of the service decide.
    pub(crate) address: Option<IpAddr>,
}

/// Parses `8080:80/udp`, `80`, `127.0.0.1:8000-8002:80-82`, or
/// `published=8080,target=80,protocol=tcp,mode=host,host_ip=::1`.
pub(crate) fn publish(text: &str) -> Result<Vec<ServicePort>> {
    if text.contains('=') {
        return Ok(vec![publish_long(text)?]);
    }
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol: Protocol =
        variant(protocol).ok_or_else(|| Error::Protocol { protocol: protocol.to_owned(), text: text.to_owned() })?;
    let within = |error: Error| Error::In { text: text.to_owned(), error: Box::new(error) };
    let mut parts = ports.rsplitn(3, ':');
    let (target, published) = (parts.next().unwrap_or_default(), parts.next());
    let address = parts.next().map(labels::ports::address).transpose().map_err(|error| within(error.into()))?;
    let entry = |(published, target): (u16, u16)| {
        let config = EndpointPortConfig {
            name: None,
            protocol: Some(protocol),
            target_port: Some(target.into()),
            published_port: Some(published.into()),
            publish_mode: Some(PublishMode::INGRESS),
        };
        ServicePort { config, address }
    };
    let targets = port_range(target).map_err(within)?;
    let published = match published.filter(|published| address.is_none() || !published.is_empty()) {
        None => return Ok(targets.map(|target| entry((0, target))).collect()),
        Some("0") if targets.len() == 1 => 0..=0,
        Some(published) => port_range(published).map_err(within)?,
    };
    if published.len() != targets.len() {
        return Err(Error::UnequalRanges(text.to_owned()));
    }
    Ok(published.zip(targets).map(entry).collect())
}

fn publish_long(text: &str) -> Result<ServicePort> {
    let mut address = None;
    let mut config = EndpointPortConfig {
        protocol: Some(Protocol::TCP),
        publish_mode: Some(PublishMode::INGRESS),
        ..EndpointPortConfig::default()
    };
    for option in options(text) {
        match (option.name.as_str(), option.value()?) {
            ("published", "0") => config.published_port = Some(0),
            ("published", value) => config.published_port = Some(port(value)?.into()),
            ("target", value) => config.target_port = Some(port(value)?.into()),
            ("protocol", _) => config.protocol = option.choice("tcp, udp or sctp")?,
            ("mode", _) => config.publish_mode = option.choice("ingress or host")?,
            ("host_ip" | "host-ip", value) => address = Some(labels::ports::address(value)?),
            _ => return Err(option.unknown("published, target, protocol, mode or host_ip")),
        }
    }
    if config.target_port.is_none() {
        return Err(Error::Missing { part: "target port", text: text.to_owned() });
    }
    Ok(ServicePort { config, address })
}

/// Parses a mount, `type=bind,source=/a,target=/b,readonly`.
pub(crate) fn mount(text: &str) -> Result<Mount> {
    let mut mount = Mount { typ: Some(MountType::VOLUME), ..Mount::default() };
    for option in options(text) {
        let Mount { bind_options: bind, tmpfs_options: tmpfs, volume_options: volume, .. } = &mut mount;
        match option.name.as_str() {
            "type" => mount.typ = option.choice("bind, volume, tmpfs or image")?,
            "source" | "src" => mount.source = option.string()?,
            "target" | "dst" | "destination" => mount.target = option.string()?,
            "readonly" | "ro" => mount.read_only = option.boolean()?,
            "bind-propagation" => {
                let known = "private, rprivate, shared, rshared, slave or rslave";
                bind.get_or_insert_default().propagation = option.choice(known)?;
            }
            "bind-create-src" => bind.get_or_insert_default().create_mountpoint = option.boolean()?,
            "tmpfs-size" => tmpfs.get_or_insert_default().size_bytes = Some(bytes(option.value()?)?),
            "tmpfs-mode" => tmpfs.get_or_insert_default().mode = Some(option.file_mode()?.into()),
            "volume-nocopy" => volume.get_or_insert_default().no_copy = option.boolean()?,
            "volume-subpath" => volume.get_or_insert_default().subpath = option.string()?,
            "volume-label" => {
                volume.get_or_insert_default().labels.get_or_insert_default().extend([pair(option.value()?)]);
            }
            "volume-driver" => {
                volume.get_or_insert_default().driver_config.get_or_insert_default().name = option.string()?;
            }
            "volume-opt" => {
                let driver = volume.get_or_insert_default().driver_config.get_or_insert_default();
                driver.options.get_or_insert_default().extend([pair(option.value()?)]);
            }
            "consistency" => {}
            _ => return Err(Error::MountOption { option: option.name, text: text.to_owned() }),
        }
    }
    if mount.target.is_none() { Err(Error::MountTarget(text.to_owned())) } else { Ok(mount) }
}

/// A secret or config of a service.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct FileReference {
    /// Name of the secret or config.
    pub(crate) source: String,
    /// The file in the container.
    pub(crate) file: TaskSpecContainerSpecFile,
}

/// Parses `name`, or `source=name,target=file,uid=0,gid=0,mode=0444`.
pub(crate) fn file_reference(text: &str) -> Result<FileReference> {
    let root = || Some("0".to_owned());
    let mut file = TaskSpecContainerSpecFile { name: None, uid: root(), gid: root(), mode: Some(0o444) };
    let mut source = text;
    if text.contains(['=', ',']) {
        source = "";
        for option in options(text) {
            match (option.name.as_str(), option.value()?) {
                ("source" | "src", value) => source = value,
                ("target", _) => file.name = option.string()?,
                ("uid", _) => file.uid = option.string()?,
                ("gid", _) => file.gid = option.string()?,
                ("mode", _) => file.mode = Some(option.file_mode()?),
                _ => return Err(option.unknown("source, target, uid, gid or mode")),
            }
        }
        if source.is_empty() {
            return Err(Error::Missing { part: "source", text: text.to_owned() });
        }
    }
    file.name.get_or_insert_with(|| source.to_owned());
    Ok(FileReference { source: source.to_owned(), file })
}

/// Parses a network of a service: `name`, or `name=x,alias=y,driver-opt=k=v`.
pub(crate) fn network(text: &str) -> Result<NetworkAttachmentConfig> {
    if !text.contains('=') {
        return Ok(NetworkAttachmentConfig { target: Some(text.to_owned()), ..NetworkAttachmentConfig::default() });
    }
    let (mut target, mut aliases, mut driver_options) = ("", Vec::new(), HashMap::new());
    for option in options(text) {
        match (option.name.as_str(), option.value()?) {
            ("name", value) => target = value,
            ("alias", value) => aliases.push(value.to_owned()),
            ("driver-opt", value) => driver_options.extend([pair(value)]),
            _ => return Err(option.unknown("name, alias or driver-opt")),
        }
    }
    if target.is_empty() {
        return Err(Error::Missing { part: "network", text: text.to_owned() });
    }
    Ok(NetworkAttachmentConfig {
        target: Some(target.to_owned()),
        aliases: Some(aliases),
        driver_opts: Some(driver_options),
    })
}

/// Adds the tag `latest` to a reference without a tag. Digests and ids stay unchanged.
pub(crate) fn image(reference: &str) -> String {
    if Parts::of(reference).needs_tag() { format!("{reference}:latest") } else { reference.to_owned() }
}

/// Parses a placement preference, `spread=node.labels.zone`.
pub(crate) fn preference(text: &str) -> Result<TaskSpecPlacementPreferences> {
    let descriptor = text.strip_prefix("spread=").filter(|descriptor| !descriptor.is_empty());
    let descriptor = descriptor.ok_or_else(|| Error::Preference(text.to_owned()))?;
    let spread = TaskSpecPlacementSpread { spread_descriptor: Some(descriptor.to_owned()) };
    Ok(TaskSpecPlacementPreferences { spread: Some(spread) })
}

/// Parses a ulimit, `nofile=1024:2048`.
pub(crate) fn ulimit(text: &str) -> Result<ResourcesUlimits> {
    let invalid = || Error::Ulimit(text.to_owned());
    let (name, limits) = text.split_once('=').ok_or_else(invalid)?;
    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    let number = |text: &str| text.parse().map(Some).map_err(|_| invalid());
    Ok(ResourcesUlimits { name: Some(name.to_owned()), soft: number(soft)?, hard: number(hard)? })
}

/// Parses the restart policy of a container, `on-failure:3`.
pub(crate) fn restart_policy(text: &str) -> Result<RestartPolicy> {
    let (name, attempts) = text.split_once(':').unwrap_or((text, "0"));
    match (name.parse(), attempts.parse::<u32>()) {
        (Ok(name), Ok(attempts)) => Ok(RestartPolicy { name: Some(name), maximum_retry_count: Some(attempts.into()) }),
        _ => Err(Error::RestartPolicy(text.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn durations_sizes_and_cpus() {
        for (text, ns) in [
            ("10s", 10_000_000_000),
            ("1m30s", 90_000_000_000),
            ("500ms", 500_000_000),
            ("0", 0),
            ("1.5s", 1_500_000_000),
        ] {
            assert_eq!(nanoseconds(text).unwrap(), ns, "{text}");
        }
        for text in ["", "10", "s", "5x", "-1s", "1s2"] {
            assert!(duration(text).is_err(), "{text}");
        }
        for (text, expected) in [("512", 512), ("64M", 64 << 20), ("1g", 1 << 30), ("1GiB", 1 << 30), ("1.5k", 1536)] {
            assert_eq!(bytes(text).unwrap(), expected, "{text}");
        }
        assert!(bytes("x").is_err() && bytes("1z").is_err());
        assert_eq!(cpus("0.5").unwrap(), 500_000_000);
        assert!(cpus("-1").is_err());
    }

    #[test]
    fn since_and_until_accept_times_and_ages() {
        assert_eq!(timestamp("").unwrap(), "");
        assert_eq!(timestamp("1700000000").unwrap(), "1700000000");
        assert_eq!(timestamp("2023-11-14T22:13:20.5Z").unwrap(), "1700000000.500000000");
        assert!(timestamp("10m").unwrap().parse::<f64>().unwrap() > 1.7e9);
        assert!(timestamp("2023-11-14").unwrap().starts_with("1699"));
        assert!(timestamp("tomorrow").is_err());
        let now = "2027-01-09T00:10:00+01:00[+01:00]".parse().unwrap();
        for (text, expected) in [
            ("today", Some("2027-01-08T23:00:00Z")),
            ("yesterday", Some("2027-01-07T23:00:00Z")),
            ("yesterday 9:30", Some("2027-01-08T08:30:00Z")),
            ("00:05:30", Some("2027-01-08T23:05:30Z")),
            ("19:46", Some("2027-01-08T18:46:00Z")),
            ("25:00", None),
        ] {
            assert_eq!(recent_time(text, &now).map(|time| time.to_string()).as_deref(), expected, "{text}");
        }
        // Without a feature of jiff, the local zone is silently UTC. A container with Linux may really have none.
        #[cfg(not(target_os = "linux"))]
        TimeZone::try_system().unwrap();
    }

    #[test]
    fn ports() {
        for (text, expected) in [
            ("8080:80", vec![(8080, 80, "tcp", "ingress")]),
            ("53:5353/udp", vec![(53, 5353, "udp", "ingress")]),
            ("80", vec![(0, 80, "tcp", "ingress")]),
            ("0:80", vec![(0, 80, "tcp", "ingress")]),
            ("published=0,target=80", vec![(0, 80, "tcp", "ingress")]),
            ("8000-8001:80-81", vec![(8000, 80, "tcp", "ingress"), (8001, 81, "tcp", "ingress")]),
            ("published=8080,target=80,mode=host,protocol=udp", vec![(8080, 80, "udp", "host")]),
        ] {
            let expected: Vec<Value> = expected
                .into_iter()
                .map(|(published, target, protocol, mode)| {
                    json!({
                        "Protocol": protocol, "TargetPort": target, "PublishedPort": published, "PublishMode": mode,
                    })
                })
                .collect();
            assert_eq!(
                publish(text).unwrap().into_iter().map(|port| json!(port.config)).collect::<Vec<_>>(),
                expected,
                "{text}"
            );
        }
        for (text, address, published) in [
            ("127.0.0.1:81:80/udp", "127.0.0.1", 81),
            ("[::1]::80", "::1", 0),
            ("published=81,target=80,host_ip=::1", "::1", 81),
        ] {
            let port = &publish(text).unwrap()[0];
            assert_eq!((port.address, port.config.published_port), (address.parse().ok(), Some(published)));
        }
        for text in [
            "",
            "x",
            "80:0",
            "0:80-81",
            "0-1:80-81",
            "1:2/icmp",
            "127.0.0.1:80",
            "localhost:80:80",
            "1-3:1-2",
            "published=1",
            "target=1,mode=x",
        ] {
            assert!(publish(text).is_err(), "{text}");
        }
        for text in [":80", "80:", "a:80", "70000"] {
            let said = format!("{:#}", publish(text).unwrap_err());
            assert!(said.starts_with(&format!("in {text:?}: invalid port")), "{said}");
        }
    }

    #[test]
    fn mounts_files_networks_and_ulimits() {
        assert_eq!(
            json!(mount("type=bind,src=/a,dst=/b,ro").unwrap()),
            json!({ "Type": "bind", "Source": "/a", "Target": "/b", "ReadOnly": true })
        );
        assert_eq!(
            json!(mount("type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=1777").unwrap().tmpfs_options),
            json!({ "SizeBytes": 1 << 20, "Mode": 0o1777 })
        );
        assert!(mount("type=bind").is_err() && mount("target=/a,volume-fast").is_err());
        let said = mount("type=disk").unwrap_err().to_string();
        assert_eq!(said, r#"invalid type "disk" in "type=disk": give bind, volume, tmpfs or image"#);
        let file = file_reference("source=s,target=t,mode=0400").unwrap();
        assert_eq!((file.source.as_str(), file.file.mode), ("s", Some(0o400)));
        assert_eq!(file_reference("s").unwrap().file.name.unwrap(), "s");
        assert_eq!(network("name=n,alias=a").unwrap().aliases.unwrap(), ["a"]);
        assert_eq!(json!(ulimit("nofile=1:2").unwrap()), json!({ "Name": "nofile", "Soft": 1, "Hard": 2 }));
        assert!(ulimit("nofile").is_err() && preference("zone").is_err());
    }

    #[test]
    fn examples_in_help_texts_are_valid() {
        for port in ["8080:80", "8000-8002:80-82/udp", "published=8080,target=80,protocol=tcp,mode=host"] {
            publish(port).unwrap();
        }
        for text in ["type=bind,source=/srv,target=/data,readonly", "type=tmpfs,target=/tmp,tmpfs-size=64m"] {
            mount(text).unwrap();
        }
        for file in
            ["source=name,target=file,uid=0,gid=0,mode=0400", "source=name,target=/etc/app.conf,uid=0,gid=0,mode=0444"]
        {
            file_reference(file).unwrap();
        }
        network("name=net,alias=db").unwrap();
        preference("spread=node.labels.zone").unwrap();
        ulimit("nofile=1024:2048").unwrap();
    }

    #[test]
    fn image_references_get_a_tag() {
        for (given, expected) in [
            ("busybox", "busybox:latest"),
            ("busybox:1", "busybox:1"),
            ("r:5000/a", "r:5000/a:latest"),
            ("a@sha256:00", "a@sha256:00"),
            ("", ""),
        ] {
            assert_eq!(image(given), expected);
        }
    }
}
