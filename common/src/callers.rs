//! Labels that restrict which services may call a service. Managers validate them, and workers apply them.
//!
//! The value of a label is a list of service names, network aliases and groups.

use std::collections::{BTreeMap, BTreeSet};

use crate::host_ips;

/// Only these services may call.
pub const ALLOW_LABEL: &str = "skep.allow-callers";
/// These services may not call.
pub const DENY_LABEL: &str = "skep.deny-callers";
/// The groups that a service is in.
pub const GROUPS_LABEL: &str = "skep.groups";
/// The subnets that may use the published ports. `skep.allow-from.8080` applies to port 8080 only.
pub const ALLOW_FROM_LABEL: &str = "skep.allow-from";

/// A label that differs from a known one by at most this many edits counts as misspelt.
const MAX_TYPOS: usize = 2;

/// Whether a label is meant to limit the access to a service or container. It may be misspelt.
///
/// ```
/// use skep_common::callers::limits_access;
///
/// for label in ["skep.alow-on", "Skep.allow-on", "skep_allow_from", "spek.allow-from.80"] {
///     assert!(limits_access(label), "{label}");
/// }
/// assert!(!limits_access("skep.groups") && !limits_access("shop.allow.list") && !limits_access("acme.allow-from"));
/// ```
pub fn limits_access(label: &str) -> bool {
    let words = label.to_ascii_lowercase().replace(['_', '-'], ".");
    let is_similar = |known: &str| {
        let known = known.replace('-', ".");
        strsim::damerau_levenshtein(words.get(..known.len()).unwrap_or(&words), &known) <= MAX_TYPOS
    };
    words.starts_with("skep.allow")
        || words.starts_with("skep.deny")
        || [ALLOW_LABEL, DENY_LABEL, ALLOW_FROM_LABEL, host_ips::LABEL].into_iter().any(is_similar)
}

/// Whether this is one of the labels of this module.
pub fn is_label(label: &str) -> bool {
    [ALLOW_LABEL, DENY_LABEL, GROUPS_LABEL].contains(&label)
}

/// Maximum number of names in a label.
const MAX_NAMES: usize = 64;
/// Maximum length of a name.
const MAX_LENGTH: usize = 63;

/// The services that may call a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Callers {
    /// `None`: all services except the denied ones.
    allowed: Option<BTreeSet<String>>,
    denied: BTreeSet<String>,
}

impl Callers {
    /// Parses the labels of a service. `None`: all services may call.
    ///
    /// ```
    /// use skep_common::callers::{ALLOW_LABEL, Callers};
    ///
    /// let labels = [(ALLOW_LABEL.to_owned(), "web, batch".to_owned())].into();
    /// let callers = Callers::of(&labels).unwrap().unwrap();
    /// assert!(callers.admits(["web"].into_iter()));
    /// assert!(!callers.admits(["other"].into_iter()));
    /// ```
    ///
    /// # Errors
    /// A message for the user if a label is not valid.
    pub fn of(labels: &BTreeMap<String, String>) -> Result<Option<Self>, String> {
        // A misspelt label would allow all services.
        let similar = |label: &&String| limits_access(label);
        let known = |label: &&String| {
            let limits_sources = *label == ALLOW_FROM_LABEL || label.starts_with("skep.allow-from.");
            [ALLOW_LABEL, DENY_LABEL].contains(&label.as_str()) || limits_sources || host_ips::is_label(label)
        };
        if let Some(label) = labels.keys().filter(similar).find(|label| !known(label)) {
            return Err(format!(
                "unknown label {label}: use {ALLOW_LABEL}, {DENY_LABEL}, {ALLOW_FROM_LABEL} or {}",
                host_ips::LABEL
            ));
        }
        let (allowed, denied) = (names(labels, ALLOW_LABEL)?, names(labels, DENY_LABEL)?);
        let limited = allowed.is_some() || denied.is_some();
        Ok(limited.then(|| Self { allowed, denied: denied.unwrap_or_default() }))
    }

    /// Whether there is a list of allowed services. Otherwise all services except the denied ones are allowed.
    #[must_use]
    pub fn is_list_of_allowed(&self) -> bool {
        self.allowed.is_some()
    }

    /// Whether a service with these names and groups may call.
    #[must_use]
    pub fn admits<'a>(&self, names: impl Iterator<Item = &'a str> + Clone) -> bool {
        let is_in = |list: &BTreeSet<String>| names.clone().any(|name| list.contains(name));
        self.allowed.as_ref().is_none_or(is_in) && !is_in(&self.denied)
    }
}

/// The groups of a service.
///
/// # Errors
/// A message for the user if the label is not valid.
pub fn groups(labels: &BTreeMap<String, String>) -> Result<BTreeSet<String>, String> {
    Ok(names(labels, GROUPS_LABEL)?.unwrap_or_default())
}

fn names(labels: &BTreeMap<String, String>, label: &str) -> Result<Option<BTreeSet<String>>, String> {
    let Some(text) = labels.get(label) else { return Ok(None) };
    let names: BTreeSet<String> = text.split(',').map(|name| name.trim().to_owned()).collect();
    let valid = |name: &String| {
        (1..=MAX_LENGTH).contains(&name.len())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    };
    match names.iter().find(|name| !valid(name)) {
        Some(name) => {
            Err(format!("{label}={text}: {name:?} is not the name of a service or group; separate names with commas"))
        }
        None if names.len() > MAX_NAMES => {
            Err(format!("{label} has {} names; {MAX_NAMES} are allowed: use a group", names.len()))
        }
        None => Ok(Some(names)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn labels(all: &[(&str, &str)]) -> BTreeMap<String, String> {
        all.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn labels_allow_and_deny_names_and_groups() {
        type Labels = &'static [(&'static str, &'static str)];
        let cases: [(Labels, [bool; 3]); 4] = [
            (&[(ALLOW_LABEL, "web, batch")], [true, true, false]),
            (&[(ALLOW_LABEL, "front")], [true, false, false]),
            (&[(DENY_LABEL, "web")], [false, true, true]),
            (&[(ALLOW_LABEL, "front,batch"), (DENY_LABEL, "batch")], [true, false, false]),
        ];
        for (given, expected) in cases {
            let callers = Callers::of(&labels(given)).unwrap().unwrap();
            let services = [["web", "front"].as_slice(), &["batch"], &["other"]];
            let admitted = services.map(|names| callers.admits(names.iter().copied()));
            assert_eq!(admitted, expected, "{given:?}");
        }
        assert_eq!(Callers::of(&labels(&[("tier", "x")])), Ok(None));
        assert_eq!(groups(&labels(&[(GROUPS_LABEL, "a,b")])).unwrap().len(), 2);
    }

    #[test]
    fn invalid_names_are_refused() {
        let many = (0..65).map(|n| n.to_string()).collect::<Vec<_>>().join(",");
        assert!(Callers::of(&labels(&[("skep.allow-caller", "web")])).is_err());
        for wrong in ["", "web,", "a b", "a/b", &"x".repeat(64), &many] {
            assert!(Callers::of(&labels(&[(ALLOW_LABEL, wrong)])).is_err(), "{wrong}");
        }
    }
}
