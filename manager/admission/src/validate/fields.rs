//! Checks the fields that many kinds of objects have: names and durations.

use std::time::Duration;

use skep_proto::time::duration;
use skep_proto::v1::Annotations;

use super::error::{Error, invalid};

/// Maximum length of a service name, because it is a DNS label.
pub(super) const MAX_SERVICE_NAME: usize = 63;

/// Maximum length of other names.
pub(super) const MAX_NAME: usize = 64;

/// Maximum duration in a specification: a year, so that adding it to the current time can't overflow.
pub(super) const MAX_DURATION: Duration = Duration::from_hours(366 * 24);

/// Whether the value of a field is a duration that a specification may have.
pub(super) fn is_duration(ns: i64) -> bool {
    ns >= 0 && duration(ns) <= MAX_DURATION
}

/// Checks a name: letters, digits, and between them the characters in `inner`.
pub(super) fn check_name(field: &str, name: &str, max_length: usize, inner: &str) -> Result<(), Error> {
    let ends = |character: Option<char>| character.is_some_and(|character| character.is_ascii_alphanumeric());
    if name.is_empty() {
        return Err(invalid(field, "a name is required"));
    }
    if name.len() > max_length {
        return Err(invalid(field, format!("{name} has {} characters; {max_length} are allowed", name.len())));
    }
    let legal = name.chars().all(|character| character.is_ascii_alphanumeric() || inner.contains(character));
    if legal && ends(name.chars().next()) && ends(name.chars().last()) {
        return Ok(());
    }
    if legal {
        return Err(invalid(field, format!("invalid name \"{name}\": it must begin and end with a letter or a digit")));
    }
    let allowed: Vec<String> = inner.chars().map(String::from).collect();
    let (last, others) = allowed.split_last().map_or(("", &[][..]), |(last, others)| (last.as_str(), others));
    let others: String = others.iter().map(|other| format!(", {other}")).collect();
    Err(invalid(field, format!("invalid name \"{name}\": use letters, digits{others} and {last}")))
}

pub(super) fn annotations(spec: Option<&Annotations>) -> Result<&Annotations, Error> {
    skep_domain::interrupt::checkpoint();
    spec.ok_or_else(|| invalid("Name", "a name is required"))
}
