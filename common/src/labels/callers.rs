//! Which services may call a service.

use std::collections::BTreeSet;

use super::{ALLOW_CALLERS, DENY_CALLERS, GROUPS, Invalid, Labels, Value};

/// Maximum number of names in a label.
const MAX_NAMES: usize = 64;
/// Maximum length of a name.
const MAX_LENGTH: usize = 63;

/// Names of services, network aliases and groups.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Names(pub BTreeSet<String>);

impl Value for Names {
    fn syntax() -> String {
        format!("at most {MAX_NAMES} names, such as web,batch")
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        let names: BTreeSet<String> = text.split(',').map(|name| name.trim().to_owned()).collect();
        let is_valid = |name: &String| {
            (1..=MAX_LENGTH).contains(&name.len())
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        match names.iter().find(|name| !is_valid(name)) {
            Some(name) => Err(Invalid::Name(name.clone())),
            None if names.len() > MAX_NAMES => Err(Invalid::TooMany { max: MAX_NAMES, items: "names: use a group" }),
            None => Ok(Self(names)),
        }
    }
}

/// The services that may call a service or container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Callers {
    /// `None`: all services except the denied ones.
    allowed: Option<Names>,
    denied: Names,
}

impl Callers {
    /// Reads the stored labels of a service or container. `None`: all services may call.
    pub fn read(labels: &Labels) -> Option<Self> {
        let (allowed, denied) = (ALLOW_CALLERS.read(labels), DENY_CALLERS.read(labels));
        (allowed.is_some() || denied.is_some()).then(|| Self { allowed, denied: denied.unwrap_or_default() })
    }

    /// The name of a label that limits the callers, for messages.
    pub fn label(&self) -> &'static str {
        if self.is_list_of_allowed() { ALLOW_CALLERS.name } else { DENY_CALLERS.name }
    }

    /// Whether there is a list of allowed services. Otherwise all services except the denied ones are allowed.
    pub fn is_list_of_allowed(&self) -> bool {
        self.allowed.is_some()
    }

    /// Whether a service with these names and groups may call.
    pub fn admits<'a>(&self, names: impl Iterator<Item = &'a str> + Clone) -> bool {
        let is_in = |list: &Names| names.clone().any(|name| list.0.contains(name));
        self.allowed.as_ref().is_none_or(is_in) && !is_in(&self.denied)
    }
}

/// The labels of a container that apply to its attachment to an overlay network: those about callers.
pub fn of_attachment(labels: &Labels) -> Labels {
    let found = [ALLOW_CALLERS, DENY_CALLERS, GROUPS].into_iter().filter_map(|label| labels.get_key_value(label.name));
    found.map(|(name, value)| (name.clone(), value.clone())).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::labels::labels;

    #[test]
    fn labels_allow_and_deny_names_and_groups() {
        let (allow, deny) = (ALLOW_CALLERS.name, DENY_CALLERS.name);
        for (given, expected) in [
            (&[(allow, "web, batch")][..], [true, true, false]),
            (&[(allow, "front")], [true, false, false]),
            (&[(deny, "web")], [false, true, true]),
            (&[(allow, "front,batch"), (deny, "batch")], [true, false, false]),
        ] {
            let callers = Callers::read(&labels(given)).unwrap();
            let services = [["web", "front"].as_slice(), &["batch"], &["other"]];
            let admitted = services.map(|names| callers.admits(names.iter().copied()));
            assert_eq!(admitted, expected, "{given:?}");
        }
        assert_eq!(Callers::read(&labels(&[("tier", "x")])), None);
    }

    #[test]
    fn invalid_names_are_refused() {
        let many = (0..65).map(|number| number.to_string()).collect::<Vec<_>>().join(",");
        for wrong in ["", "web,", "a b", "a/b", &"x".repeat(64), &many] {
            assert!(Names::parse(wrong).is_err(), "{wrong}");
        }
    }
}
