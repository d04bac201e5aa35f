//! Sizes, durations and file modes. They are written as `docker compose config` writes them.

use std::fmt;
use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::error::Problem;

/// A size such as `64m`, in bytes. 0: not given; -1: unlimited.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ByteSize(pub(crate) i64);

/// A duration such as `1m30s`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ComposeDuration(Duration);

/// Permission bits. A text is an octal number.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileMode(pub(crate) u32);

impl ByteSize {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let with_unit = || skep_common::units::size(&text.replacen(' ', "", 1))?.try_into().ok();
        text.parse().ok().or_else(with_unit).map(Self)
    }
}

impl ComposeDuration {
    /// The duration as the Engine API has it.
    pub(crate) fn nanoseconds(self) -> i64 {
        self.0.as_nanos().try_into().unwrap_or(i64::MAX)
    }

    /// Compose also has weeks and days.
    fn parse(text: &str) -> Option<Self> {
        let (mut total, mut rest) = (Duration::ZERO, text);
        for (unit, hours) in [('w', 7.0 * 24.0), ('d', 24.0)] {
            if let Some((count, after)) = rest.split_once(unit) {
                total = total
                    .checked_add(Duration::try_from_secs_f64(count.parse::<f64>().ok()? * hours * 3600.0).ok()?)?;
                rest = if after.is_empty() { "0" } else { after };
            }
        }
        total.checked_add(skep_common::units::duration(rest)?).map(Self)
    }
}

impl fmt::Display for ComposeDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (whole, nanos) = (self.0.as_secs(), self.0.subsec_nanos());
        let seconds = (whole % 60 * 1_000_000_000 + u64::from(nanos)) as f64 / 1e9;
        match (whole / 3600, whole / 60 % 60) {
            _ if whole == 0 && nanos > 0 => write!(f, "{:?}", self.0),
            (0, 0) => write!(f, "{seconds}s"),
            (0, minutes) => write!(f, "{minutes}m{seconds}s"),
            (hours, minutes) => write!(f, "{hours}h{minutes}m{seconds}s"),
        }
    }
}

impl Serialize for ByteSize {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl Serialize for ComposeDuration {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Serialize for FileMode {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("0{:o}", self.0))
    }
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text).ok_or_else(|| D::Error::custom(Problem::invalid("size", &text, "64m or 1g")))
    }
}

impl<'de> Deserialize<'de> for ComposeDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text).ok_or_else(|| D::Error::custom(Problem::invalid("duration", &text, "1m30s")))
    }
}

impl<'de> Deserialize<'de> for FileMode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Written {
            Number(u32),
            Text(String),
        }
        let mode = match Written::deserialize(deserializer) {
            Ok(Written::Number(mode)) => Some(mode),
            Ok(Written::Text(text)) => u32::from_str_radix(&text, 8).ok(),
            Err(_) => None,
        };
        mode.map(Self).ok_or_else(|| D::Error::custom(Problem::Expected("an octal number such as 0440")))
    }
}
