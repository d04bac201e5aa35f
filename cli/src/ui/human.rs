//! Formats sizes, durations, times and ids for tables.

use jiff::Timestamp;
use jiff::tz::TimeZoneDatabase;
pub(crate) use skep_client::units::{binary_size, decimal_size};
use skep_model::service::Port;

/// Formats the time since a timestamp in the format of RFC 3339, `5 minutes ago`; empty if it is not a valid time.
pub(crate) fn ago(time: &str) -> String {
    time.parse::<Timestamp>().map(|time| ago_unix(time.as_second())).unwrap_or_default()
}

/// Like [`ago`], for a time in Unix seconds.
pub(crate) fn ago_unix(seconds: i64) -> String {
    format!("{} ago", skep_common::units::human_duration(Timestamp::now().as_second().saturating_sub(seconds)))
}

/// Formats a timestamp as Docker's lists do, `2026-12-24 03:00:00 +0000 UTC`; empty if it is not a valid time.
pub(crate) fn date(time: &str) -> String {
    time.parse::<Timestamp>().map(|time| date_unix(time.as_second())).unwrap_or_default()
}

/// Like [`date`], for a time in Unix seconds.
pub(crate) fn date_unix(seconds: i64) -> String {
    Timestamp::from_second(seconds).map(|time| time.strftime("%F %T +0000 UTC").to_string()).unwrap_or_default()
}

/// Formats a timestamp in a time zone, as `2026-12-24 03:00:00`.
pub(crate) fn time_in_zone(time: &str, zone: &str) -> String {
    let Ok(parsed) = time.parse::<Timestamp>() else { return String::new() };
    let Ok(zone) = TimeZoneDatabase::bundled().get(zone) else { return time.to_owned() };
    parsed.to_zoned_datetime(zone).strftime("%F %T").to_string()
}

/// Formats nanoseconds like Go's `time.Duration`: `1h30m0s`, `500ms`, `0s`.
pub(crate) fn duration(ns: i64) -> String {
    if ns == 0 {
        return "0s".to_owned();
    }
    let fraction = |value: i64, unit: i64, name: &str| {
        let text = format!("{:.9}", value as f64 / unit as f64);
        format!("{}{name}", text.trim_end_matches('0').trim_end_matches('.'))
    };
    match ns {
        ..1_000 => format!("{ns}ns"),
        1_000..1_000_000 => fraction(ns, 1_000, "µs"),
        1_000_000..1_000_000_000 => fraction(ns, 1_000_000, "ms"),
        _ => {
            let (minutes, rest) = (ns / 60_000_000_000, ns % 60_000_000_000);
            let seconds = fraction(rest, 1_000_000_000, "s");
            match minutes {
                0 => seconds,
                1..60 => format!("{minutes}m{seconds}"),
                _ => format!("{}h{}m{seconds}", minutes / 60, minutes % 60),
            }
        }
    }
}

/// The first twelve characters of an id, without the prefix `sha256:`.
pub(crate) fn short_id(id: &str) -> &str {
    let id = id.strip_prefix("sha256:").unwrap_or(id);
    id.get(..12).unwrap_or(id)
}

/// Shortens a text to `length` characters; the last one is then `…`.
pub(crate) fn ellipsis(text: &str, length: usize) -> String {
    if text.chars().count() <= length {
        return text.to_owned();
    }
    text.chars().take(length.saturating_sub(1)).chain(['…']).collect()
}

/// What a prune has done with an image: `untagged: web:1`, or `deleted: sha256:…`.
pub(crate) fn pruned_image(item: &skep_model::docker::ImageDeleteResponseItem) -> String {
    match &item.untagged {
        Some(name) => format!("untagged: {name}"),
        None => format!("deleted: {}", item.deleted.as_deref().unwrap_or_default()),
    }
}

/// `1 file`, `2 files`.
pub(crate) fn count(number: u64, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

/// Capitalizes the first letter.
pub(crate) fn title(word: impl ToString) -> String {
    let word = word.to_string();
    let mut chars = word.chars();
    chars.next().map(|first| first.to_uppercase().chain(chars).collect()).unwrap_or_default()
}

/// A published port of a service or task on each of its addresses: `*:8080->80/tcp`.
pub(crate) fn published_port(Port { config, host_ips }: &Port) -> Vec<String> {
    let protocol = config.protocol.as_ref().map_or("", AsRef::as_ref);
    let numbers = format!("{}->{}/{protocol}", config.published_port.unwrap_or(0), config.target_port.unwrap_or(0));
    let on = |address: &str| {
        if address.contains(':') { format!("[{address}]:{numbers}") } else { format!("{address}:{numbers}") }
    };
    if host_ips.is_empty() { vec![on("*")] } else { host_ips.iter().map(|address| on(address)).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_durations_are_formatted_as_docker_does() {
        for (bytes, text) in [(0.0, "0B"), (1_234_567.0, "1.23MB"), (999.0, "999B"), (12_300.0, "12.3kB")] {
            assert_eq!(decimal_size(bytes), text);
        }
        assert_eq!(binary_size(1_073_741_824.0), "1GiB");
        assert_eq!(binary_size(1_610_612_736.0), "1.5GiB");
        for (ns, text) in [
            (0, "0s"),
            (10_000_000_000, "10s"),
            (500_000_000, "500ms"),
            (5_400_000_000_000, "1h30m0s"),
            (90_000_000_000, "1m30s"),
            (7_776_000_000_000_000, "2160h0m0s"),
        ] {
            assert_eq!(duration(ns), text);
        }
        assert_eq!(short_id("sha256:0123456789abcdef"), "0123456789ab");
        assert_eq!(ellipsis("abcdef", 4), "abc…");
        assert_eq!(date("2026-12-24T03:00:00.5+01:00"), "2026-12-24 02:00:00 +0000 UTC");
        assert_eq!([count(1, "file"), count(2, "file")], ["1 file", "2 files"]);
        assert_eq!(ago_unix(i64::MIN), "292471208677 years ago");
    }
}
