//! Formats and parses times of the Engine API: RFC 3339 with nanoseconds; requests may also use Unix seconds. Pure
//! except for [`now_ns`].

use std::time::SystemTime;

use jiff::Timestamp;
use jiff::fmt::temporal::DateTimePrinter;
use skep_proto::time::{NS_PER_SECOND, unix_ns};

use crate::ApiError;

/// The Engine API's value for "never".
const NEVER: &str = "0001-01-01T00:00:00Z";

/// The current time in Unix nanoseconds.
pub(crate) fn now_ns() -> i64 {
    unix_ns(SystemTime::now())
}

fn timestamp(ns: i64) -> Timestamp {
    Timestamp::from_nanosecond(i128::from(ns)).unwrap_or(Timestamp::UNIX_EPOCH)
}

/// Formats Unix nanoseconds, e.g. `2026-01-02T03:04:05.6Z`. 0 becomes "never".
pub(crate) fn rfc3339(ns: i64) -> String {
    if ns == 0 { NEVER.to_owned() } else { DateTimePrinter::new().timestamp_to_string(&timestamp(ns)) }
}

/// Formats with all nine fractional digits, as in log lines.
pub(crate) fn rfc3339_fixed(ns: i64) -> String {
    DateTimePrinter::new().precision(Some(9)).timestamp_to_string(&timestamp(ns))
}

/// Parses a `since` or `until` parameter into Unix nanoseconds: `1700000000`, `1700000000.123`, RFC 3339, or an age
/// such as `24h`. Empty: 0.
pub(crate) fn parse(name: &str, text: &str) -> Result<i64, ApiError> {
    if text.is_empty() {
        return Ok(0);
    }
    let age = || Some(now_ns() - i64::try_from(skep_common::units::duration(text)?.as_nanos()).ok()?);
    unix(text).or_else(|| iso(text)).or_else(age).ok_or_else(|| {
        ApiError::bad_request(format!(
            "invalid value for {name:?}: {text:?}: give Unix seconds, an RFC 3339 time or an age such as 24h"
        ))
    })
}

fn unix(text: &str) -> Option<i64> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = seconds.parse().ok()?;
    if fraction.len() > 9 || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let nanos: i64 = format!("{fraction:0<9}").parse().ok()?;
    seconds.checked_mul(NS_PER_SECOND)?.checked_add(nanos)
}

fn iso(text: &str) -> Option<i64> {
    let at: Timestamp = text.parse().ok()?;
    i64::try_from(at.as_nanosecond()).ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn times_are_written_as_go_reads_them() {
        assert_eq!(rfc3339(0), "0001-01-01T00:00:00Z");
        assert_eq!(rfc3339(1_700_000_000_120_000_000), "2023-11-14T22:13:20.12Z");
        assert_eq!(rfc3339_fixed(1_700_000_000_120_000_000), "2023-11-14T22:13:20.120000000Z");
    }

    #[test]
    fn times_are_read_in_each_form() {
        for (text, expected) in [
            ("", 0),
            ("0", 0),
            ("1700000000", 1_700_000_000_000_000_000),
            ("1700000000.5", 1_700_000_000_500_000_000),
            ("1700000000.000000012", 1_700_000_000_000_000_012),
            ("2023-11-14T22:13:20.12Z", 1_700_000_000_120_000_000),
        ] {
            assert_eq!(parse("since", text).unwrap(), expected, "{text}");
        }
        for text in ["yesterday", "1.x", "99999999999999999999", "1.0000000001"] {
            assert_eq!(parse("since", text).unwrap_err().status.as_u16(), 400, "{text}");
        }
    }
}
