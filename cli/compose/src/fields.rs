//! Takes the values of a mapping one after the other. The remaining keys are unsupported or misspelt, and are reported.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};
use skep_common::units;

use crate::error::{Error, Result};

/// Keys of the Compose specification that have no effect in a swarm, on any level.
const WITHOUT_EFFECT: &[&str] = &[
    "additional_contexts",
    "annotations",
    "attach",
    "attachable",
    "aux_addresses",
    "blkio_config",
    "cache_from",
    "cache_to",
    "capabilities",
    "cgroup",
    "cgroup_parent",
    "container_name",
    "count",
    "cpu_count",
    "cpu_percent",
    "cpu_period",
    "cpu_quota",
    "cpu_rt_period",
    "cpu_rt_runtime",
    "cpu_shares",
    "cpuset",
    "create_host_path",
    "credential_spec",
    "develop",
    "device_cgroup_rules",
    "device_ids",
    "devices",
    "dockerfile_inline",
    "domainname",
    "driver",
    "driver_opts",
    "enable_ipv4",
    "enable_ipv6",
    "entitlements",
    "expose",
    "extends",
    "external_links",
    "extra_hosts",
    "gpus",
    "gw_priority",
    "image",
    "interface_name",
    "internal",
    "ip_range",
    "ipam",
    "ipv4_address",
    "ipv6_address",
    "isolation",
    "label_file",
    "labels",
    "link_local_ips",
    "links",
    "mac_address",
    "mem_swappiness",
    "memswap_limit",
    "models",
    "network",
    "no_cache",
    "oom_kill_disable",
    "options",
    "pids",
    "platform",
    "platforms",
    "post_start",
    "pre_stop",
    "priority",
    "privileged",
    "profiles",
    "provenance",
    "provider",
    "pull",
    "pull_policy",
    "pull_refresh_after",
    "recursive",
    "runtime",
    "sbom",
    "secrets",
    "selinux",
    "shm_size",
    "ssh",
    "storage_opt",
    "subpath",
    "tags",
    "template_driver",
    "ulimits",
    "use_api_socket",
    "userns_mode",
    "uts",
    "volumes_from",
];

/// How similar a key has to be to a wrong one to be suggested, from 0 to 1.
const MIN_SIMILARITY: f64 = 0.8;

/// The keys of a document that were not used.
#[derive(Debug, Default)]
pub(crate) struct Unused {
    /// The paths of keys without effect.
    pub(crate) ignored: BTreeSet<String>,
    /// Keys that the Compose specification does not have.
    pub(crate) unknown: Vec<Error>,
}

/// Where the unused keys of a document are collected.
pub(crate) type Ignored = RefCell<Unused>;

/// A mapping whose keys are taken.
pub(crate) struct Fields<'a> {
    place: String,
    values: Map<String, Value>,
    /// The keys that were asked for.
    known: BTreeSet<String>,
    ignored: &'a Ignored,
}

impl<'a> Fields<'a> {
    /// `place`: the path of the mapping in the document. A missing value counts as an empty mapping.
    pub(crate) fn new(place: impl Into<String>, value: Value, ignored: &'a Ignored) -> Result<Self> {
        let place = place.into();
        match value {
            Value::Object(values) => Ok(Self { place, values, known: BTreeSet::new(), ignored }),
            Value::Null => Ok(Self { place, values: Map::new(), known: BTreeSet::new(), ignored }),
            _ => Err(Error::new(place, "write a mapping: key: value")),
        }
    }

    /// The path of a key.
    pub(crate) fn place(&self, key: &str) -> String {
        if self.place.is_empty() { key.to_owned() } else { format!("{}.{key}", self.place) }
    }

    /// Creates an error about a key.
    pub(crate) fn error(&self, key: &str, reason: impl Into<String>) -> Error {
        Error::new(self.place(key), reason)
    }

    /// Where the keys without effect are reported.
    pub(crate) fn ignored(&self) -> &'a Ignored {
        self.ignored
    }

    /// Whether no key is left.
    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Reports a key that was taken, if its value has no effect.
    pub(crate) fn ignore(&self, key: &str, has_no_effect: bool) {
        if has_no_effect {
            self.ignored.borrow_mut().ignored.insert(self.place(key));
        }
    }

    /// The value of a key, if it has one.
    pub(crate) fn take(&mut self, key: &str) -> Option<Value> {
        self.known.insert(key.to_owned());
        self.values.remove(key).filter(|value| !value.is_null())
    }

    /// Takes a mapping below this one.
    pub(crate) fn fields(&mut self, key: &str) -> Result<Fields<'a>> {
        let value = self.take(key).unwrap_or_default();
        Fields::new(self.place(key), value, self.ignored)
    }

    /// All members, for a mapping whose keys the user chooses.
    pub(crate) fn into_values(self) -> Map<String, Value> {
        self.values
    }

    /// All mappings below a key, with their names.
    pub(crate) fn each(&mut self, key: &str) -> Result<Vec<(String, Fields<'a>)>> {
        let all = self.fields(key)?;
        let place = all.place.clone();
        let each = all.values.into_iter().filter(|(name, _)| !name.starts_with("x-"));
        each.map(|(name, value)| {
            let fields = Fields::new(format!("{place}.{name}"), value, self.ignored)?;
            Ok((name, fields))
        })
        .collect()
    }

    /// All mappings in a list.
    pub(crate) fn items(&mut self, key: &str) -> Result<Vec<Fields<'a>>> {
        let place = self.place(key);
        match self.take(key) {
            None => Ok(Vec::new()),
            Some(Value::Array(items)) => {
                items.into_iter().map(|item| Fields::new(place.clone(), item, self.ignored)).collect()
            }
            Some(_) => Err(Error::new(place, "write a list")),
        }
    }

    /// Takes a text. Numbers and booleans count as text, too.
    pub(crate) fn text(&mut self, key: &str) -> Result<Option<String>> {
        self.take(key).map(|value| text(&value).ok_or_else(|| self.error(key, "write a text"))).transpose()
    }

    /// Takes a list of texts; one text counts as a list.
    pub(crate) fn texts(&mut self, key: &str) -> Result<Vec<String>> {
        let wrong = |fields: &Self| fields.error(key, "write a list of texts");
        match self.take(key) {
            None => Ok(Vec::new()),
            Some(Value::Array(items)) => items.iter().map(|item| text(item).ok_or_else(|| wrong(self))).collect(),
            Some(one) => Ok(vec![text(&one).ok_or_else(|| wrong(self))?]),
        }
    }

    /// Takes a mapping of texts. `None`: the name has no value.
    pub(crate) fn pairs(&mut self, key: &str) -> Result<BTreeMap<String, Option<String>>> {
        let all = self.fields(key)?;
        let pair = |(name, value): (String, Value)| match text(&value) {
            value @ Some(_) => Ok((name, value)),
            None if value.is_null() => Ok((name, None)),
            None => Err(all.error(&name, "write a text")),
        };
        all.values.clone().into_iter().map(pair).collect()
    }

    /// Takes a boolean.
    pub(crate) fn flag(&mut self, key: &str) -> Result<Option<bool>> {
        let value = self.take(key);
        value
            .map(|value| match text(&value).as_deref() {
                Some("true") => Ok(true),
                Some("false") => Ok(false),
                _ => Err(self.error(key, "write true or false")),
            })
            .transpose()
    }

    /// Takes a whole number.
    pub(crate) fn number(&mut self, key: &str) -> Result<Option<i64>> {
        let text = self.text(key)?;
        text.map(|text| text.parse().map_err(|_| self.error(key, format!("{text:?} is no whole number")))).transpose()
    }

    /// Takes a size in bytes, such as `64m`.
    pub(crate) fn bytes(&mut self, key: &str) -> Result<Option<i64>> {
        let text = self.text(key)?;
        text.map(|text| {
            let bytes = units::size(text.trim()).and_then(|bytes| i64::try_from(bytes).ok());
            bytes.ok_or_else(|| self.error(key, format!("{text:?} is no size: write it like 64m or 1g")))
        })
        .transpose()
    }

    /// Takes a duration in nanoseconds, such as `1m30s`.
    pub(crate) fn duration(&mut self, key: &str) -> Result<Option<i64>> {
        let text = self.text(key)?;
        text.map(|text| {
            let duration = units::duration(&text).and_then(|duration| i64::try_from(duration.as_nanos()).ok());
            duration.ok_or_else(|| self.error(key, format!("{text:?} is no duration: write it like 1m30s")))
        })
        .transpose()
    }

    /// Takes a number of CPUs in billionths, such as `0.5`.
    pub(crate) fn cpus(&mut self, key: &str) -> Result<Option<i64>> {
        let text = self.text(key)?;
        text.map(|text| {
            let cpus = text.parse::<f64>().ok().filter(|cpus| (0.0..=1e6).contains(cpus));
            cpus.map(|cpus| (cpus * 1e9).round() as i64)
                .ok_or_else(|| self.error(key, format!("{text:?} is no number of CPUs")))
        })
        .transpose()
    }

    /// Reports the keys that were not taken. Extensions, `x-…`, never have an effect.
    pub(crate) fn finish(self) {
        let mut unused = self.ignored.borrow_mut();
        for (key, _) in self.values.iter().filter(|(key, value)| !key.starts_with("x-") && !value.is_null()) {
            if WITHOUT_EFFECT.contains(&key.as_str()) {
                unused.ignored.insert(self.place(key));
            } else {
                let meant = self.similar(key).map_or(String::new(), |similar| format!("; did you mean {similar:?}?"));
                unused.unknown.push(self.error(key, format!("the Compose specification has no such key here{meant}")));
            }
        }
    }

    /// The known key that is most similar to a wrong one.
    fn similar(&self, wrong: &str) -> Option<&str> {
        let known = self.known.iter().map(String::as_str).chain(WITHOUT_EFFECT.iter().copied());
        let rated = known.map(|key| (strsim::jaro_winkler(wrong, key), key));
        let best = rated.filter(|(similarity, _)| *similarity >= MIN_SIMILARITY).max_by(|a, b| a.0.total_cmp(&b.0));
        best.map(|(_, key)| key)
    }
}

/// A scalar as text.
pub(crate) fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(flag) => Some(flag.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn values_are_converted_and_the_rest_is_reported() {
        let ignored = Ignored::default();
        let value = json!({
            "cpus": 0.5, "memory": "64m", "wait": "1m", "on": "true", "number": "3", "env": { "A": 1, "B": null },
            "words": "one", "links": 1, "x-mine": 2, "none": null, "wrods": 3,
        });
        let mut fields = Fields::new("a", value, &ignored).unwrap();
        assert_eq!(fields.cpus("cpus").unwrap(), Some(500_000_000));
        assert_eq!(fields.bytes("memory").unwrap(), Some(64 << 20));
        assert_eq!(fields.duration("wait").unwrap(), Some(60_000_000_000));
        assert_eq!((fields.flag("on").unwrap(), fields.number("number").unwrap()), (Some(true), Some(3)));
        assert_eq!(fields.pairs("env").unwrap()["A"].as_deref(), Some("1"));
        assert_eq!(fields.texts("words").unwrap(), ["one"]);
        fields.finish();
        let unused = ignored.into_inner();
        assert_eq!(unused.ignored.into_iter().collect::<Vec<_>>(), ["a.links"]);
        let unknown = "a.wrods: the Compose specification has no such key here; did you mean \"words\"?";
        assert_eq!(unused.unknown.iter().map(ToString::to_string).collect::<Vec<_>>(), [unknown]);
        let ignored = Ignored::default();
        let mut wrong = Fields::new("a", json!({ "memory": "much", "on": 1 }), &ignored).unwrap();
        assert_eq!(
            wrong.bytes("memory").unwrap_err().to_string(),
            "a.memory: \"much\" is no size: write it like 64m or 1g"
        );
        assert_eq!(wrong.flag("on").unwrap_err().to_string(), "a.on: write true or false");
    }
}
