//! Checks the labels of a request against the table.

use super::label::MAX_SHOWN;
use super::value::alternatives;
use super::{
    ALL, ALLOW_CALLERS, ALLOW_FROM, ALLOW_ON, DENY_CALLERS, InvalidLabel, Labels, Object, VERSION_OF, VOLUME_SHARED,
};
use crate::{Hinted, shortened};

/// The beginning of the names that are reserved for Skep.
const PREFIX: &str = "skep.";
/// The containers of tasks have this label.
const TASK_ID: &str = "com.docker.swarm.task.id";
/// A label that differs from one that limits access by at most this many edits counts as misspelt.
const MAX_TYPOS: usize = 2;
/// Characters of an unknown name that are compared with the known ones. All of those are shorter.
const MAX_COMPARED: usize = 64;

/// Why a label is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The table has no such label.
    #[error("{}", unknown(.name, *.nearest))]
    Unknown {
        /// The name of the label.
        name: String,
        /// A similar name of a label for the same object.
        nearest: Option<&'static str>,
    },
    /// The label is for other objects.
    #[error("{}", misplaced(.name, *.object, .objects))]
    Misplaced {
        /// The name of the label.
        name: String,
        /// The object that has it.
        object: Object,
        /// The objects that may have it.
        objects: &'static [Object],
    },
    /// The label has no effect without another one.
    #[error("{name} has no effect without {missing}")]
    Incomplete {
        /// The name of the label.
        name: String,
        /// The name of the other label.
        missing: &'static str,
    },
    /// Only managers set the label.
    #[error("label {0} is set by Skep only: remove it")]
    Internal(&'static str),
    /// The plan for backups has [`BACKUP_SUSPENDED`](super::BACKUP_SUSPENDED).
    #[error(
        "the backup schedule is paused because it was set on another node, not through a manager; check it with \
         `skep volume inspect`, and set it again with a repository and --schedule"
    )]
    Suspended,
    /// The value is not valid.
    #[error(transparent)]
    Invalid(#[from] InvalidLabel),
}

fn unknown(name: &str, nearest: Option<&str>) -> Hinted {
    let nearest = nearest.map(|nearest| format!("the nearest name is {nearest}; ")).unwrap_or_default();
    let hint = format!("{nearest}names that begin with \"{PREFIX}\" are reserved");
    Hinted::new(format!("unknown label {}", shortened(name, MAX_SHOWN)), hint)
}

fn misplaced(name: &str, object: Object, objects: &[Object]) -> Hinted {
    let hint = match object {
        Object::ServiceContainer if objects.contains(&Object::Service) => {
            "give it to the service: with --label, or below deploy.labels in a stack file".to_owned()
        }
        Object::Service if objects.contains(&Object::ServiceContainer) => {
            "give it to the containers: with --container-label, or below labels in a stack file".to_owned()
        }
        Object::Container if objects.contains(&Object::ServiceContainer) && name != VOLUME_SHARED.name => {
            // These labels are named after the flags of `run`.
            let flag = name.trim_start_matches(PREFIX).replace("devices", "device");
            format!("use the flag --{flag}; the label is for the containers of a service")
        }
        _ => format!("give it to {}", alternatives(objects)),
    };
    Hinted::new(format!("label {name} has no effect on {object}"), hint)
}

/// Checks the labels of an object in a request. `stored`: the labels that the object has, and had in earlier revisions.
///
/// # Errors
/// A label is unknown, invalid or without effect. A label that is already stored with the same error is accepted:
/// earlier versions checked less, and their objects must remain open to updates and rollbacks.
pub fn check(object: Object, labels: &Labels, stored: &[&Labels]) -> Result<(), Error> {
    let stored_error = |old: &Labels, name: &str| check_one(object, name, old.get(name)?, old).err();
    let is_stored =
        |name: &str, error: &Error| stored.iter().any(|old| stored_error(old, name).as_ref() == Some(error));
    labels.iter().try_for_each(|(name, value)| match check_one(object, name, value, labels) {
        Err(error) if !is_stored(name, &error) => Err(error),
        _ => Ok(()),
    })
}

/// Checks one of the `labels` of an object.
fn check_one(object: Object, name: &str, value: &str, labels: &Labels) -> Result<(), Error> {
    let Some(definition) = ALL.iter().find(|definition| definition.matches(name)) else {
        // A misspelt prefix would leave the service or container open to all.
        let has_access = matches!(object, Object::Service | Object::ServiceContainer | Object::Container);
        if name.starts_with(PREFIX) || has_access && limits_access(name) {
            return Err(Error::Unknown { name: name.to_owned(), nearest: nearest(object, name) });
        }
        return Ok(());
    };
    if name == VERSION_OF.name {
        return Err(Error::Internal(VERSION_OF.name));
    }
    // Clients copy containers with their labels, also those of services.
    let is_copy = object == Object::Container
        && labels.contains_key(TASK_ID)
        && definition.objects.contains(&Object::ServiceContainer);
    if !is_copy && !definition.objects.contains(&object) {
        return Err(Error::Misplaced { name: name.to_owned(), object, objects: definition.objects });
    }
    // In stack files, variables that are not set leave empty values.
    if object == Object::Volume && value.is_empty() {
        return Ok(());
    }
    (definition.check)(value).map_err(|reason| InvalidLabel::new(name, value, reason))?;
    match definition.needs.filter(|needed| labels.get(*needed).is_none_or(String::is_empty)) {
        Some(missing) => Err(Error::Incomplete { name: name.to_owned(), missing }),
        None => Ok(()),
    }
}

/// The labels of a service and of its containers that have to be checked. Stack files often give the same labels to
/// both. Those count only where they have an effect.
pub fn without_copies(service: &Labels, containers: &Labels) -> (Labels, Labels) {
    let (mut of_service, mut of_containers) = (service.clone(), containers.clone());
    for (name, _) in service.iter().filter(|(name, value)| containers.get(*name) == Some(*value)) {
        let copy = if is_for(Object::ServiceContainer, name) { &mut of_service } else { &mut of_containers };
        copy.remove(name);
    }
    (of_service, of_containers)
}

/// Whether the table has a label with this name for the object.
fn is_for(object: Object, name: &str) -> bool {
    ALL.iter().any(|definition| definition.matches(name) && definition.objects.contains(&object))
}

/// The most similar name of a label for the object, if at most half of what follows its prefix differs.
fn nearest(object: Object, name: &str) -> Option<&'static str> {
    let name: String = name.chars().take(MAX_COMPARED).collect();
    ALL.iter()
        .filter(|known| known.objects.contains(&object))
        .map(|known| (strsim::damerau_levenshtein(&name, known.name), known.name))
        .filter(|(distance, known)| 2 * distance + PREFIX.len() <= known.len())
        .min()
        .map(|(_, known)| known)
}

/// Whether a label is meant to limit the access to a service or container. It may be misspelt.
///
/// ```
/// use skep_common::labels::limits_access;
///
/// for label in ["skep.alow-on", "Skep.allow-on", "skep_allow_from", "spek.allow-from.80"] {
///     assert!(limits_access(label), "{label}");
/// }
/// assert!(!limits_access("skep.groups") && !limits_access("shop.allow.list") && !limits_access("acme.allow-from"));
/// ```
pub fn limits_access(name: &str) -> bool {
    let words = name.to_ascii_lowercase().replace(['_', '-'], ".");
    let is_similar = |known: &str| {
        let known = known.replace('-', ".");
        strsim::damerau_levenshtein(words.get(..known.len()).unwrap_or(&words), &known) <= MAX_TYPOS
    };
    words.starts_with("skep.allow")
        || words.starts_with("skep.deny")
        || [ALLOW_CALLERS.name, DENY_CALLERS.name, ALLOW_FROM.name, ALLOW_ON.name].into_iter().any(is_similar)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::Object::{Config, Container, Network, Node, Service, ServiceContainer, Swarm, Volume};
    use super::*;
    use crate::labels::labels;

    const NIGHTLY: (&str, &str) = ("skep.schedule", "0 3 * * *");

    #[test]
    fn wrong_labels_are_explained() {
        for (object, given, part) in [
            (
                Service,
                &[("skep.shedule", "x")][..],
                "unknown label skep.shedule\nHint: the nearest name is skep.schedule;",
            ),
            (Service, &[("skep.allow-caller", "web")], "the nearest name is skep.allow-callers;"),
            (Container, &[("spek.allow-from.80", "::1")], "the nearest name is skep.allow-from;"),
            (Service, &[NIGHTLY, ("skep.schedule.zone", "UTC")], "unknown label skep.schedule.zone"),
            (Network, &[("skep.mtu", "1400")], "unknown label skep.mtu"),
            (Service, &[("skep.zzzzzz", "1")], "skep.zzzzzz\nHint: names that begin"),
            (Network, &[("skep.pids", "1")], "skep.pids\nHint: names that begin"),
            (Service, &[("skep.schedule", "0 3 * *")], "skep.schedule=0 3 * *: "),
            (Service, &[("skep.schedule", "0 25 * * *")], "every day at 03:00"),
            (Service, &[("skep.schedule", "0 0 30 2 *")], "matches no date"),
            (Service, &[NIGHTLY, ("skep.schedule.time-zone", "Berlin")], "use a name such as Europe/Berlin"),
            (Service, &[NIGHTLY, ("skep.schedule.overlap", "queue")], "use skip, allow or replace"),
            (Service, &[NIGHTLY, ("skep.schedule.missed", "all")], "use run or skip"),
            (Service, &[("skep.schedule.time-zone", "UTC")], "has no effect without skep.schedule"),
            (Service, &[("skep.http.9001", "a.test")], "skep.http.9001 has no effect without skep.http"),
            (Service, &[("skep.http", "a.test"), ("skep.http.90001", "b.test")], "unknown label skep.http.90001"),
            (Service, &[("skep.privileged", "true")], "with --container-label"),
            (ServiceContainer, &[("skep.groups", "front")], "with --label"),
            (ServiceContainer, &[("skep.shm-size", "big")], "skep.shm-size=big: use a size"),
            (ServiceContainer, &[("skep.cpuset-cpus", "0-x")], "use numbers and ranges"),
            (Node, &[("skep.groups", "a")], "no effect on a node\nHint: give it to a service or a container"),
            (Container, &[("skep.shm-size", "1m")], "no effect on a container\nHint: use the flag --shm-size;"),
            (Container, &[("skep.devices", "/dev/fuse")], "use the flag --device;"),
            (Container, &[("skep.volume.shared", "true")], "give it to a volume or the containers of a service"),
            (Config, &[("skep.version-of", "other")], "label skep.version-of is set by Skep only"),
            (Node, &[("skep.drain", "first")], "use start-first"),
            (Swarm, &[("skep.node.disconnected", "soon")], "\"soon\" is not a duration"),
            (Volume, &[("skep.volume.shared", "yes")], "use true or false"),
        ] {
            let error = check(object, &labels(given), &[]).unwrap_err().to_string();
            assert!(error.contains(part), "{given:?}: {error}");
        }
    }

    #[test]
    fn errors_do_not_repeat_long_texts() {
        let long = format!("skep.{}", "a".repeat(20_000));
        for given in [(long.as_str(), "1"), ("skep.node.disconnected", long.as_str())] {
            assert!(check(Swarm, &labels(&[given]), &[]).unwrap_err().to_string().len() < 600);
        }
    }

    #[test]
    fn labels_of_users_and_those_that_clients_send_back_are_accepted() {
        for (object, given) in [
            (Service, &[("tier", "front"), ("skeptic", ""), ("io.skep.x", ""), ("skep.allow-on.53/udp", "::1")][..]),
            (Service, &[("skep.migrate.replicas", "3"), ("skep.migrate.completed", "true")]),
            (Container, &[("skep.node", "n1")]),
            (Container, &[(TASK_ID, "t"), ("skep.privileged", "true"), ("skep.volume.shared", "true")]),
            (Volume, &[("skep.node", "n1"), ("skep.backup.keep", "")]),
            (Node, &[("spek.allow-on", "x"), ("skep.start", "yes")]),
        ] {
            assert_eq!(check(object, &labels(given), &[]), Ok(()), "{given:?}");
        }
    }

    #[test]
    fn only_errors_that_are_already_stored_are_accepted() {
        let zone = ("skep.schedule.time-zone", "UTC");
        let (current, earlier) = (labels(&[("skep.build", "1"), NIGHTLY, zone]), labels(&[("skep.rebalance", "yes")]));
        for (given, is_accepted) in [
            (&[("skep.build", "1"), ("skep.rebalance", "yes")][..], true),
            (&[("skep.build", "2")], true),
            (&[("skep.built", "1")], false),
            (&[("skep.rebalance", "no")], false),
            (&[zone], false),
        ] {
            assert_eq!(check(Service, &labels(given), &[&current, &earlier]).is_ok(), is_accepted, "{given:?}");
        }
    }
}
