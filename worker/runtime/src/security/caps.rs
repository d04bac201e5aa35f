//! Capabilities: the default set, and the set that results from added and dropped capabilities. Pure.

use skep_common::container::{CAPABILITIES as ALL, capability, is_all_capabilities};

/// The capabilities of a container by default.
pub(crate) const DEFAULT: [&str; 14] = [
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FSETID",
    "CAP_FOWNER",
    "CAP_MKNOD",
    "CAP_NET_RAW",
    "CAP_SETGID",
    "CAP_SETUID",
    "CAP_SETFCAP",
    "CAP_SETPCAP",
    "CAP_NET_BIND_SERVICE",
    "CAP_SYS_CHROOT",
    "CAP_KILL",
    "CAP_AUDIT_WRITE",
];

/// Why a set of capabilities is invalid.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    /// A capability of this name doesn't exist.
    #[error("unknown capability: {0:?}; see capabilities(7) for the names")]
    Unknown(String),
}

/// The resulting set, in the kernel's order. `ALL` means every capability. A capability that `add` names takes
/// precedence over `drop`; one that `drop` names takes precedence over `ALL` in `add`.
pub(crate) fn resolve(add: &[String], drop: &[String]) -> Result<Vec<&'static str>, Error> {
    let (add_all, add) = names(add)?;
    let (drop_all, drop) = names(drop)?;
    let has = |cap: &&'static str| {
        let otherwise = if drop_all { add_all } else { add_all || DEFAULT.contains(cap) };
        add.contains(cap) || (otherwise && !drop.contains(cap))
    };
    Ok(ALL.into_iter().filter(has).collect())
}

/// The capabilities that a container gets. Removes those that are not in `bounding` (a bit mask of what this node can
/// give), because setting them would fail. Removes CAP_MKNOD if access to devices isn't filtered.
pub(crate) fn effective(wished: Vec<&'static str>, bounding: u64, devices_filtered: bool) -> Vec<&'static str> {
    let given = |cap: &&'static str| {
        let number = ALL.iter().position(|known| known == cap);
        number.is_some_and(|number| bounding >> number & 1 == 1) && (devices_filtered || *cap != "CAP_MKNOD")
    };
    wished.into_iter().filter(given).collect()
}

fn names(list: &[String]) -> Result<(bool, Vec<&'static str>), Error> {
    let mut all = false;
    let mut out = Vec::new();
    for name in list {
        if is_all_capabilities(name) {
            all = true;
        } else {
            out.push(capability(name).ok_or_else(|| Error::Unknown(name.clone()))?);
        }
    }
    Ok((all, out))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
    use super::*;

    fn set(add: &[&str], drop: &[&str]) -> Vec<&'static str> {
        let own = |list: &[&str]| list.iter().map(ToString::to_string).collect::<Vec<_>>();
        resolve(&own(add), &own(drop)).unwrap()
    }

    #[test]
    fn capability_sets() {
        assert_eq!(set(&[], &[]).len(), 14);
        assert_eq!(set(&["ALL"], &[]).len(), 41);
        assert!(set(&[], &["all"]).is_empty());
        assert_eq!(set(&["net_admin", "CAP_kill"], &["ALL"]), ["CAP_KILL", "CAP_NET_ADMIN"]);
        assert_eq!(set(&["ALL"], &["CAP_SYS_ADMIN"]).len(), 40);
        assert!(!set(&[], &["MKNOD"]).contains(&"CAP_MKNOD"));
        assert_eq!(effective(ALL.to_vec(), 0b11, true), ["CAP_CHOWN", "CAP_DAC_OVERRIDE"]);
        assert_eq!(effective(DEFAULT.to_vec(), u64::MAX, true).len(), 14);
        assert!(!effective(DEFAULT.to_vec(), u64::MAX, false).contains(&"CAP_MKNOD"));
        assert!(resolve(&["CAP_CAP_KILL".into()], &[]).is_err());
        assert!(resolve(&[String::new()], &[]).is_err());
    }
}
