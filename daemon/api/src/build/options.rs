//! The query parameters of `POST /build`. Pure.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use skep_build::{CacheOptions, Limits, Options, StepNetwork};
use skep_image::{Platform, Reference};
use skep_proto::ONE_CPU;

use crate::ApiError;
use crate::protocol::params::Params;

/// Parses the options of a build.
///
/// # Errors
/// A malformed value, or an option that is not supported.
pub(super) fn read(params: &Params) -> Result<Options, ApiError> {
    if params.flag("squash") {
        return Err(ApiError::unsupported("--squash is not supported: use several stages, and copy the result"));
    }
    let names = params.all("t").filter(|name| !name.is_empty()).map(|name| {
        let invalid = |error: &dyn std::fmt::Display| ApiError::bad_request(format!("invalid tag {name:?}: {error}"));
        let reference = Reference::parse(name).map_err(|error| invalid(&error))?;
        if reference.digest().is_some() { Err(invalid(&"a tag can't include a digest")) } else { Ok(reference) }
    });
    let args = object("buildargs", params.get("buildargs"))?;
    let labels = object("labels", params.get("labels"))?;
    let inline_cache = args.get("BUILDKIT_INLINE_CACHE").is_some_and(|value| value.as_deref() == Some("1"));
    Ok(Options {
        target: params.text("target").to_owned(),
        args: args.into_iter().filter_map(|(name, value)| Some((name, value?))).collect(),
        labels: labels.into_iter().map(|(name, value)| (name, value.unwrap_or_default())).collect(),
        names: names.collect::<Result<_, _>>()?,
        cache: CacheOptions {
            off: params.flag("nocache"),
            from: list("cachefrom", params.get("cachefrom"))?,
            inline: inline_cache,
            // Docker does not have this parameter.
            from_swarm: params.flag("swarmcache"),
            ..CacheOptions::default()
        },
        pull: params.flag("pull"),
        network: network(params.text("networkmode"))?,
        allow_host_network: allows_host_network(params.all("allow"))?,
        hosts: params.all("extrahosts").map(hosts).collect::<Result<Vec<_>, _>>()?.concat(),
        platform: platform(params.text("platform"))?,
        contexts: BTreeMap::new(),
        limits: limits(params)?,
    })
}

/// Resource limits of each `RUN` command.
fn limits(params: &Params) -> Result<Limits, ApiError> {
    let number = |name: &str| match params.text(name) {
        "" | "0" => Ok(None),
        text => text.parse::<i64>().map(Some).map_err(|_| ApiError::bad_request(format!("invalid {name} {text:?}"))),
    };
    let positive = |name: &str| number(name).map(|value| value.and_then(|value| u64::try_from(value).ok()));
    let period = positive("cpuperiod")?.unwrap_or(100_000);
    let quota = positive("cpuquota")?.map(|quota| quota.saturating_mul(ONE_CPU.unsigned_abs()) / period);
    Ok(Limits {
        memory: positive("memory")?,
        memory_swap: number("memswap")?,
        nano_cpus: quota,
        cpu_shares: positive("cpushares")?,
        cpuset_cpus: params.text("cpusetcpus").to_owned(),
        cpuset_mems: params.text("cpusetmems").to_owned(),
        ulimits: list("ulimits", params.get("ulimits"))?,
        shm_size: positive("shmsize")?,
    })
}

/// Parses the network mode of `RUN` commands.
pub(crate) fn network(mode: &str) -> Result<StepNetwork, ApiError> {
    match mode {
        "" | "default" | "bridge" => Ok(StepNetwork::Default),
        "host" => Ok(StepNetwork::Host),
        "none" => Ok(StepNetwork::None),
        mode if mode.starts_with("container:") => {
            Err(ApiError::unsupported("a build can't use the network of a container: name a network"))
        }
        name => Ok(StepNetwork::Bridge(name.to_owned())),
    }
}

/// The entitlement that BuildKit's clients grant with `--allow`.
const HOST_NETWORK: &str = "network.host";

/// Whether a client lets `RUN --network=host` use the node's own network.
///
/// # Errors
/// The client requests an unsupported entitlement.
pub(crate) fn allows_host_network<'a>(rights: impl Iterator<Item = &'a str>) -> Result<bool, ApiError> {
    let mut allowed = false;
    for right in rights.filter(|right| !right.is_empty()) {
        if right != HOST_NETWORK {
            let text = format!("{right} can't be allowed: a build on this node can only have {HOST_NETWORK}");
            return Err(ApiError::bad_request(text));
        }
        allowed = true;
    }
    Ok(allowed)
}

/// Parses extra hosts, `name:address`, separated by commas or as a JSON list.
pub(crate) fn hosts(text: &str) -> Result<Vec<(String, Vec<String>)>, ApiError> {
    let list: Vec<String> = match serde_json::from_str(text) {
        Ok(list) => list,
        Err(_) => text.split(',').filter(|host| !host.is_empty()).map(str::to_owned).collect(),
    };
    let host = |host: String| match host.split_once([':', '=']) {
        Some((name, address)) if !name.is_empty() && !address.is_empty() => {
            Ok((address.trim_matches(['[', ']']).to_owned(), vec![name.to_owned()]))
        }
        _ => Err(ApiError::bad_request(format!("invalid extra host {host:?}: write name:address"))),
    };
    list.into_iter().map(host).collect()
}

/// Checks the target platform. `RUN` commands for another architecture need an emulator that is registered in the
/// kernel.
pub(crate) fn platform(text: &str) -> Result<String, ApiError> {
    if text.is_empty() {
        return Ok(String::new());
    }
    Platform::parse(text).map(|platform| platform.to_string()).map_err(ApiError::bad_request)
}

/// Parses a parameter that is a JSON list. Old clients send `null`.
pub(crate) fn list<T: DeserializeOwned>(name: &str, text: Option<&str>) -> Result<Vec<T>, ApiError> {
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(Vec::new()) };
    let list: Option<_> =
        serde_json::from_str(text).map_err(|error| ApiError::bad_request(format!("invalid {name}: {error}")))?;
    Ok(list.unwrap_or_default())
}

/// Parses a parameter that is a JSON object of strings. `null` members are left out.
pub(crate) fn object(name: &str, text: Option<&str>) -> Result<BTreeMap<String, Option<String>>, ApiError> {
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(BTreeMap::new()) };
    serde_json::from_str(text)
        .map_err(|error| ApiError::bad_request(format!("invalid {name}: expected a JSON object of strings: {error}")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn hosts_come_as_text_or_as_a_list() {
        let expected = vec![("10.0.0.1".to_owned(), vec!["a".to_owned()]), ("::1".to_owned(), vec!["b".to_owned()])];
        assert_eq!(hosts("a:10.0.0.1,b:::1").unwrap(), expected);
        assert_eq!(hosts(r#"["a:10.0.0.1","b:[::1]"]"#).unwrap(), expected);
        assert_eq!(hosts("").unwrap(), []);
        assert!(hosts("a").is_err());
    }

    #[test]
    fn a_client_can_allow_only_the_host_network() {
        for (rights, allowed) in
            [(&[""][..], Some(false)), (&["network.host"], Some(true)), (&["security.insecure"], None)]
        {
            assert_eq!(allows_host_network(rights.iter().copied()).ok(), allowed, "{rights:?}");
        }
    }

    #[test]
    fn only_linux_platforms_are_accepted() {
        for (text, expected) in [("", ""), ("linux/s390x", "linux/s390x"), ("linux/arm/v7", "linux/arm/v7")] {
            assert_eq!(platform(text).unwrap(), expected);
        }
        assert!(platform("windows/amd64").is_err());
    }
}
