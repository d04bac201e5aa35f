//! The types of the values of labels.

use std::fmt::{self, Display, Formatter};
use std::num::{NonZeroU16, NonZeroUsize};
use std::time::Duration;

use jiff::SignedDuration;

use crate::units;

/// Maximum readiness timeout.
const MAX_READINESS_TIMEOUT: Duration = Duration::from_secs(3600);

/// Why a text is not a valid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    /// The text does not have this syntax.
    #[error("use {0}")]
    Syntax(String),
    /// The text is no duration.
    #[error("{0:?} is not a duration; write one like 90s or 5m")]
    Duration(String),
    /// The text is no cron expression, for this reason.
    #[error("{0} For example, every day at 03:00 is: 0 3 * * *")]
    Cron(String),
    /// A cron expression matches no date.
    #[error("the schedule matches no date: check the day and month")]
    NoSuchDay,
    /// A time zone is unknown.
    #[error("there is no such time zone: use a name such as Europe/Berlin")]
    NoSuchZone,
    /// The text can't be a name in a list of callers.
    #[error("{0:?} is not the name of a service or group; separate names with commas")]
    Name(String),
    /// The text is not an address that a node can have.
    #[error("invalid address {0:?}: use an address of a node, such as 127.0.0.1 or ::1")]
    Address(String),
    /// A list is too long.
    #[error("more than {max} {items}")]
    TooMany {
        /// The maximum length.
        max: usize,
        /// What the list contains.
        items: &'static str,
    },
    /// The label is for a port that its object does not publish.
    #[error("this port is not published: correct the label, or remove it")]
    NotPublished,
}

/// The type of a label's value.
pub trait Value: Sized {
    /// Describes the valid texts, in words that can follow "use".
    fn syntax() -> String;

    /// Parses the text of a label.
    ///
    /// # Errors
    /// The text is not valid.
    fn parse(text: &str) -> Result<Self, Invalid>;
}

/// The error for a text that does not have the syntax of `T`.
pub(super) fn expected<T: Value>() -> Invalid {
    Invalid::Syntax(T::syntax())
}

impl<T: Value> Value for Option<T> {
    fn syntax() -> String {
        T::syntax()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        T::parse(text).map(Some)
    }
}

/// Implements [`Value`] with a function that returns `None` for an invalid text.
macro_rules! values {
    ($($type:ty: $syntax:literal, $parse:expr;)*) => {$(
        impl Value for $type {
            fn syntax() -> String {
                $syntax.to_owned()
            }

            fn parse(text: &str) -> Result<Self, Invalid> {
                let parse: fn(&str) -> Option<Self> = $parse;
                parse(text).ok_or_else(expected::<Self>)
            }
        }
    )*};
}

values! {
    String: "any text", |text| Some(text.to_owned());
    bool: "true or false", |text| text.parse().ok();
    u64: "a number", |text| text.parse().ok();
    NonZeroUsize: "a number from 1 on", |text| text.parse().ok();
    NonZeroU16: "a port from 1 to 65535", |text| text.parse().ok();
    Size: "a size, such as 256m", |text| units::size(text)?.try_into().ok().map(Size);
    CpuSet: "numbers and ranges, such as 0-3,5", |text| units::cpu_set(text).map(|_| CpuSet(text.to_owned()));
    Vec<Device>: "paths or CDI names, such as /dev/fuse,/dev/net/tun:/dev/net/tun:rw,nvidia.com/gpu=all",
        |text| text.split(',').map(Device::parse).collect();
    ReadinessTimeout: "a duration of at most 1h, such as 30s, or off", ReadinessTimeout::from_text;
    ImageDelay: "a duration or a number of days, such as 0s, 12h or 3d",
        |text| units::long_duration(text).map(ImageDelay);
}

/// Defines enums whose values are written as words.
macro_rules! keywords {
    ($($(#[$meta:meta])* $type:ident { $($(#[$variant_meta:meta])* $variant:ident = $word:tt,)+ })*) => {$(
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
        pub enum $type {
            $($(#[$variant_meta])* #[display($word)] $variant,)+
        }

        impl Value for $type {
            fn syntax() -> String {
                alternatives(&[$($word),+])
            }

            fn parse(text: &str) -> Result<Self, Invalid> {
                match text {
                    $($word => Ok(Self::$variant),)+
                    _ => Err(expected::<Self>()),
                }
            }
        }
    )*};
}

keywords! {
    /// What happens to a run of a job that is due while another one has not ended.
    Overlap {
        /// The new run does not start.
        Skip = "skip",
        /// The new run starts, and the earlier one continues.
        Allow = "allow",
        /// The earlier run is stopped, and the new one starts.
        Replace = "replace",
    }

    /// What happens to the runs of a job that were due while there was no leader.
    Missed {
        /// One run makes up for them.
        Run = "run",
        /// They do not start.
        Skip = "skip",
    }

    /// When the tasks of a service are spread over the nodes again.
    Rebalance {
        /// After nodes have joined or come back.
        Auto = "auto",
        /// On request only.
        Off = "off",
    }

    /// Who decides that the standby copy of a volume takes over. Of several choices, the greatest counts.
    Failover {
        /// The managers.
        Auto = "auto",
        /// The user.
        Manual = "manual",
    }

    /// Who chooses the details of an update.
    UpdatePace {
        /// The managers.
        Auto = "auto",
    }

    /// How a drain replaces the tasks of a node, if not in the update order of their services.
    DrainOrder {
        /// A task stops after its successor runs.
        StartFirst = "start-first",
    }

    /// A namespace that a container uses instead of its own.
    Namespace {
        /// That of the node.
        Host = "host",
    }
}

/// Joins words: `a, b or c`.
pub(super) fn alternatives(words: &[impl Display]) -> String {
    match words {
        [] => String::new(),
        [only] => only.to_string(),
        [first, last] => format!("{first} or {last}"),
        [first, others @ ..] => format!("{first}, {}", alternatives(others)),
    }
}

/// A size in bytes. It is not negative.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size(pub i64);

/// A set of CPUs in the kernel's syntax.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CpuSet(pub String);

/// How long a tag has to mean an image before that is deployed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageDelay(pub Duration);

/// A duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Period(pub Duration);

impl Value for Period {
    fn syntax() -> String {
        "a duration, such as 90s or 5m".to_owned()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        units::duration(text).map(Self).ok_or_else(|| Invalid::Duration(text.to_owned()))
    }
}

impl Display for Period {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let duration = SignedDuration::try_from(self.0).unwrap_or(SignedDuration::MAX);
        f.write_str(&format!("{duration:#}").replace(' ', ""))
    }
}

/// How long balancers wait for a task to accept connections; `None`: they don't wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadinessTimeout(pub Option<Duration>);

impl ReadinessTimeout {
    fn from_text(text: &str) -> Option<Self> {
        let timeout = if text == "off" { Duration::ZERO } else { units::duration(text)? };
        (timeout <= MAX_READINESS_TIMEOUT).then_some(Self((!timeout.is_zero()).then_some(timeout)))
    }
}

impl Display for ReadinessTimeout {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(timeout) => Period(timeout).fmt(f),
            None => f.write_str("off"),
        }
    }
}

/// A device of the node for a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Device {
    /// Its path on the node, or its CDI name.
    pub source: String,
    /// Its path in the container; empty: the same.
    pub target: String,
    /// Letters of `rwm`; empty: all.
    pub access: String,
}

impl Device {
    /// Parses `/dev/fuse[:/dev/other[:rwm]]`, or the name of a CDI device: `nvidia.com/gpu=0`.
    fn parse(text: &str) -> Option<Self> {
        if !text.starts_with('/') && text.contains('=') {
            return Some(Self { source: text.to_owned(), ..Self::default() });
        }
        let mut parts = text.split(':').map(str::to_owned);
        let source = parts.next().filter(|source| source.starts_with('/'))?;
        Some(Self { source, target: parts.next().unwrap_or_default(), access: parts.next().unwrap_or_default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_readiness_timeout_is_a_duration_or_off() {
        for (text, millis) in [
            ("30s", Some(30_000)),
            ("1m30s", Some(90_000)),
            ("1h", Some(3_600_000)),
            ("500ms", Some(500)),
            ("0s", None),
            ("off", None),
        ] {
            assert_eq!(
                ReadinessTimeout::parse(text),
                Ok(ReadinessTimeout(millis.map(Duration::from_millis))),
                "{text}"
            );
        }
        for wrong in ["", "30", "never", "-5s", "2h"] {
            assert!(ReadinessTimeout::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_period_is_written_as_it_is_read() {
        for text in ["0s", "5m", "1m30s", "48h", "1s500ms"] {
            assert_eq!(Period::parse(text).map(|period| period.to_string()), Ok(text.to_owned()));
        }
    }
}
