//! Parses durations, sizes and sets of CPUs in flags, labels and options, and formats ages.

use std::ops::RangeInclusive;
use std::time::Duration;

use jiff::SignedDuration;

/// Parses a duration: `1h30m`, `2.5s`, `500ms` or `0`. `None` for other text and for negative durations.
pub fn duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    text.parse::<SignedDuration>().ok()?.try_into().ok()
}

/// Parses a [`duration`], or a number of days: `14d`.
pub fn long_duration(text: &str) -> Option<Duration> {
    let days = text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok());
    days.map(|days| Duration::from_hours(24) * days).or_else(|| duration(text))
}

/// Parses a size in bytes: `4096`, `10m`, `1.5GiB`. Units are powers of 1024. Upper and lower case, and the suffixes
/// `b` and `ib`, make no difference.
pub fn size(text: &str) -> Option<u64> {
    let number = text.trim_end_matches(|character: char| character.is_ascii_alphabetic());
    let unit: u64 = match text[number.len()..].to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" | "kb" | "kib" => 1 << 10,
        "m" | "mb" | "mib" => 1 << 20,
        "g" | "gb" | "gib" => 1 << 30,
        "t" | "tb" | "tib" => 1 << 40,
        _ => return None,
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    // `parse` would accept a sign.
    if !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let fraction: f64 = format!("0.{fraction}").parse().ok()?;
    whole.parse::<u64>().ok()?.checked_mul(unit)?.checked_add((fraction * unit as f64) as u64)
}

/// Parses a list of numbers and ranges such as `0-3,5`; `None` if it is malformed.
pub fn cpu_set(text: &str) -> Option<Vec<RangeInclusive<u16>>> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last) = (first.trim().parse::<u16>().ok()?, last.trim().parse::<u16>().ok()?);
        (first <= last).then_some(first..=last)
    };
    text.split(',').filter(|_| !text.is_empty()).map(range).collect()
}

/// Formats a duration in seconds as `docker ps` does (`Up 5 minutes`).
pub fn human_duration(seconds: i64) -> String {
    match seconds {
        i64::MIN..1 => "Less than a second".to_owned(),
        1 => "1 second".to_owned(),
        2..60 => format!("{seconds} seconds"),
        60..120 => "About a minute".to_owned(),
        120..3600 => format!("{} minutes", seconds / 60),
        3600..5400 => "About an hour".to_owned(),
        5400..172_800 => format!("{} hours", (seconds + 1800) / 3600),
        172_800..1_209_600 => format!("{} days", seconds / 86_400),
        1_209_600..5_184_000 => format!("{} weeks", seconds / 604_800),
        5_184_000..63_072_000 => format!("{} months", seconds / 2_592_000),
        _ => format!("{} years", seconds / 31_536_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        for (text, millis) in [
            ("0", Some(0)),
            ("10s", Some(10_000)),
            ("1m30s", Some(90_000)),
            ("1h30m", Some(5_400_000)),
            ("2.5s", Some(2500)),
            ("500ms", Some(500)),
            ("", None),
            ("10", None),
            ("s", None),
            ("5x", None),
            ("-1s", None),
            ("1s2", None),
        ] {
            assert_eq!(duration(text).map(|duration| duration.as_millis()), millis, "{text:?}");
        }
    }

    #[test]
    fn sizes() {
        for (text, bytes) in [
            ("0", Some(0)),
            ("4096", Some(4096)),
            ("512b", Some(512)),
            ("4k", Some(4 << 10)),
            ("10M", Some(10 << 20)),
            ("10mb", Some(10 << 20)),
            ("1GiB", Some(1 << 30)),
            ("1.5k", Some(1536)),
            ("17179869183g", Some(17_179_869_183 << 30)),
            ("17179869184g", None),
            ("18446744073709551616", None),
            ("", None),
            ("m", None),
            ("5q", None),
            ("5bb", None),
            ("5mbb", None),
            ("+5m", None),
            ("-5m", None),
            ("1.-5m", None),
            ("5 m", None),
            ("5é", None),
        ] {
            assert_eq!(size(text), bytes, "{text:?}");
        }
    }

    #[test]
    fn ages_are_formatted_as_docker_does() {
        for (seconds, text) in [
            (0, "Less than a second"),
            (59, "59 seconds"),
            (60, "About a minute"),
            (3599, "59 minutes"),
            (3600, "About an hour"),
            (86_400, "24 hours"),
            (86_400 * 3, "3 days"),
        ] {
            assert_eq!(human_duration(seconds), text);
        }
    }
}
