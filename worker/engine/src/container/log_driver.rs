//! Configures log drivers that forward lines: the destination, the format and the container's tag.

use std::path::PathBuf;
use std::time::Duration;

use skep_common::log_driver::{self, Address, FLUENTD_PORT, GELF_PORT, SYSLOG_PORT, Server};
use skep_proto::v1;
use skep_runtime::{LogFormat, LogForward};

use crate::error::{Error, Result};

/// How long the name of a log server may take to resolve.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Where systemd's journal and the syslog of a machine listen.
const JOURNAL: &str = "/run/systemd/journal/socket";
const SYSLOG: &str = "/dev/log";
/// Parses the name of a syslog format. An empty name selects the format of the local syslog.
fn syslog_format(text: &str) -> Option<LogFormat> {
    match text {
        "" => Some(LogFormat::Local),
        "rfc3164" => Some(LogFormat::Rfc3164),
        "rfc5424" | "rfc5424micro" => Some(LogFormat::Rfc5424),
        _ => None,
    }
}

/// The server of a log driver; `None`: the lines stay in the container's own files.
fn server(driver: &v1::Driver) -> Option<Server> {
    let option = |name: &str| driver.options.get(name).map_or("", String::as_str);
    let socket = |path: &str| Server::Unix(PathBuf::from(path));
    match driver.name.as_str() {
        "journald" => Some(socket(JOURNAL)),
        "syslog" => log_driver::server(option("syslog-address"), SYSLOG_PORT).or_else(|| Some(socket(SYSLOG))),
        "gelf" => log_driver::server(option("gelf-address"), GELF_PORT),
        "fluentd" => {
            let local = || Some(Server::Tcp("localhost".to_owned(), FLUENTD_PORT));
            log_driver::fluentd_server(option("fluentd-address")).or_else(local)
        }
        _ => None,
    }
}

/// Resolves the server of a container's log driver. Each start of the container does that again.
pub(crate) async fn address(driver: Option<&v1::Driver>) -> Result<Option<Address>> {
    Ok(match driver.and_then(server) {
        None => None,
        Some(Server::Unix(path)) => Some(Address::Unix(path)),
        Some(Server::Udp(host, port)) => Some(Address::Udp(resolve(&host, port).await?)),
        Some(Server::Tcp(host, port)) => Some(Address::Tcp(resolve(&host, port).await?)),
    })
}

async fn resolve(host: &str, port: u16) -> Result<std::net::SocketAddr> {
    let failed =
        |why: String| Error::Invalid(format!("failed to initialize logging driver: dial: lookup {host}: {why}"));
    let found = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((host, port))).await;
    let found = found.map_err(|_| failed(format!("no answer within {} s", RESOLVE_TIMEOUT.as_secs())))?;
    let mut found: Vec<_> = found.map_err(|error| failed(error.to_string()))?.collect();
    // Most log servers listen on IPv4 addresses.
    found.sort_by_key(std::net::SocketAddr::is_ipv6);
    found.into_iter().next().ok_or_else(|| failed("no such host".to_owned()))
}

/// The forwarding configuration of a container's log. `address`: the address of the driver's server.
pub(crate) fn of_container(
    record: &v1::LocalContainer,
    spec: &v1::ContainerSpec,
    image_id: &str,
    address: Address,
) -> Option<LogForward> {
    let driver = record.log_driver.as_ref()?;
    let option = |name: &str| driver.options.get(name).map_or("", String::as_str);
    let format = match driver.name.as_str() {
        "journald" => LogFormat::Journal,
        "syslog" => syslog_format(option("syslog-format")).unwrap_or(LogFormat::Local),
        "gelf" => LogFormat::Gelf,
        "fluentd" => LogFormat::Fluentd,
        _ => return None,
    };
    let short: String = record.id.chars().take(12).collect();
    let known = [
        ("{{.ID}}", short.as_str()),
        ("{{.FullID}}", &record.id),
        ("{{.Name}}", &record.name),
        ("{{.ImageID}}", image_id),
        ("{{.ImageName}}", &spec.image),
        ("{{.DaemonName}}", "skep"),
    ];
    let tag = if option("tag").is_empty() { "{{.ID}}" } else { option("tag") };
    let tag = known.iter().fold(tag.to_owned(), |tag, (field, value)| tag.replace(field, value));
    // The names of the fields that Docker's drivers send.
    let own = match format {
        LogFormat::Gelf => vec![
            ("_container_id", record.id.clone()),
            ("_container_name", record.name.clone()),
            ("_image_id", image_id.to_owned()),
            ("_image_name", spec.image.clone()),
            ("_tag", tag.clone()),
        ],
        LogFormat::Fluentd => {
            vec![("container_id", record.id.clone()), ("container_name", format!("/{}", record.name))]
        }
        LogFormat::Journal | LogFormat::Local | LogFormat::Rfc3164 | LogFormat::Rfc5424 => vec![
            ("CONTAINER_ID", short.clone()),
            ("CONTAINER_ID_FULL", record.id.clone()),
            ("CONTAINER_NAME", record.name.clone()),
            ("IMAGE_NAME", spec.image.clone()),
        ],
    };
    let own = own.into_iter().map(|(name, value)| (name.to_owned(), value));
    // Labels and variables that the user has chosen.
    let is_wanted = |list: &str, name: &str| option(list).split(',').any(|wanted| wanted == name);
    let labels = spec.labels.iter().filter(|(name, _)| is_wanted("labels", name));
    let variables =
        spec.env.iter().filter_map(|entry| entry.split_once('=')).filter(|(name, _)| is_wanted("env", name));
    let field_name = |name: &str| -> String {
        let plain =
            |character: char| if character.is_ascii_alphanumeric() { character.to_ascii_uppercase() } else { '_' };
        match format {
            LogFormat::Gelf => format!("_{name}"),
            LogFormat::Fluentd => name.to_owned(),
            _ => name.chars().map(plain).collect::<String>().trim_start_matches('_').to_owned(),
        }
    };
    let chosen = labels.map(|(name, value)| (name.as_str(), value.as_str())).chain(variables);
    let chosen = chosen.map(|(name, value)| (field_name(name), value.to_owned()));
    Some(LogForward {
        address,
        format,
        facility: log_driver::facility(option("syslog-facility")).unwrap_or(3),
        tag,
        hostname: rustix::system::uname().nodename().to_string_lossy().into_owned(),
        fields: own.chain(chosen).collect(),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_journal_gets_chosen_labels_and_a_tag() {
        let options = [("tag", "{{.Name}}/{{.ID}}"), ("labels", "a.b"), ("env", "E")];
        let options = options.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let labels: BTreeMap<String, String> =
            [("a.b", "1"), ("c", "2")].map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let record = v1::LocalContainer {
            id: "0123456789abcdef".into(),
            name: "web".into(),
            log_driver: Some(v1::Driver { name: "journald".into(), options }),
            ..v1::LocalContainer::default()
        };
        let spec = v1::ContainerSpec {
            labels: labels.into_iter().collect(),
            env: vec!["E=x=y".into(), "F=1".into()],
            ..v1::ContainerSpec::default()
        };
        let address = || Address::Unix(JOURNAL.into());
        let forward = of_container(&record, &spec, "sha256:1", address());
        assert_eq!(forward.as_ref().map(|forward| forward.tag.as_str()), Some("web/0123456789ab"));
        let fields = forward.map(|forward| forward.fields).unwrap_or_default();
        assert_eq!(fields[4..], [("A_B".to_owned(), "1".to_owned()), ("E".to_owned(), "x=y".to_owned())]);
        assert!(of_container(&v1::LocalContainer::default(), &spec, "", address()).is_none());
    }

    #[tokio::test]
    async fn names_of_servers_are_resolved() {
        for (name, option, value, expected) in [
            ("syslog", "syslog-address", "udp://localhost:1514", Some(Address::Udp(([127, 0, 0, 1], 1514).into()))),
            ("fluentd", "tag", "t", Some(Address::Tcp(([127, 0, 0, 1], FLUENTD_PORT).into()))),
            ("syslog", "tag", "t", Some(Address::Unix(SYSLOG.into()))),
            ("json-file", "tag", "t", None),
        ] {
            let driver = v1::Driver { name: name.into(), options: [(option.into(), value.into())].into() };
            assert_eq!(address(Some(&driver)).await.ok(), Some(expected), "{name}");
        }
    }
}
