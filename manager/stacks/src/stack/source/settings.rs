//! Validates the settings of a source, and reads the secrets that they name.

use std::ops::RangeInclusive;
use std::time::Duration;

use prost::Message as _;
use skep_proto::time::duration;
use skep_proto::v1::{SourceAccess, SourceSettings};
use skep_state::State;

use crate::stack::error::{Error, check_name};

/// Each poll is an entry in the managers' log.
const INTERVALS: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_hours(24);
/// The most bytes of all settings together.
const MAX_BYTES: usize = 4096;

pub(super) fn secrets(state: &State, settings: &SourceSettings) -> Result<SourceAccess, Error> {
    let ((_, credentials), (variables_id, variables)) =
        (secret(state, &settings.credentials)?, secret(state, &settings.variables)?);
    Ok(SourceAccess { credentials: credentials.trim().to_owned(), variables, variables_id, ..SourceAccess::default() })
}

/// The id of the present version of a secret, and its text. Both are empty if the name is.
fn secret(state: &State, name: &str) -> Result<(String, String), Error> {
    if name.is_empty() {
        return Ok(Default::default());
    }
    let secret = state.secrets().find(|secret| secret.name() == name).ok_or_else(|| {
        Error::refused(format!("secret {name} does not exist"), format!("create it: skep secret create {name} FILE"))
    })?;
    match secret.spec().annotations().stack() {
        Some(stack) => Err(Error::refused(
            format!("secret {name} belongs to stack {stack}, so a Git commit to that stack could read or remove it"),
            "create one that belongs to no stack",
        )),
        None => Ok((secret.id.clone(), String::from_utf8_lossy(&secret.spec().data).into_owned())),
    }
}

pub(super) fn check(stack: &str, settings: &SourceSettings) -> Result<(), Error> {
    check_name(stack)?;
    let SourceSettings { url, branch, paths, webhook_host, .. } = settings;
    let is_plain = |text: &str, banned: &str| {
        text.chars().all(|character| character.is_ascii_graphic() && !banned.contains(character))
    };
    let location = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")).unwrap_or_default();
    let server = location.split('/').next().unwrap_or_default();
    // A password may contain slashes. Then the text before the first one only looks like a host and a port.
    let has_credentials = server.contains('@') || server.contains(':') && location.contains('@');
    let is_inside = |path: &String| !path.starts_with('/') && path.split('/').all(|part| part != "..");
    let checks = [
        (settings.encoded_len() <= MAX_BYTES, "the settings are too long", "use at most 4 kB"),
        (!has_credentials, "the URL contains credentials, which all viewers would see", "use --credentials SECRET"),
        (
            !server.is_empty() && is_plain(location, "?#"),
            "invalid repository URL",
            "use the one that begins with https://; Skep does not fetch over ssh",
        ),
        (branch.chars().all(|character| character > ' '), "invalid branch name", "use one such as main"),
        (paths.iter().all(is_inside), "a path points outside the repository", "use one such as deploy/compose.yaml"),
        (INTERVALS.contains(&duration(settings.interval_ns)), "invalid interval for polling", "use 5s to 24h"),
        (is_plain(webhook_host, "/,*:"), "invalid host name of a webhook", "use one such as hooks.example.com"),
    ];
    checks.into_iter().find(|(is_valid, ..)| !is_valid).map_or(Ok(()), |(_, why, hint)| Err(Error::refused(why, hint)))
}
