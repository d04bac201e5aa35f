//! The images that scripts can name, and what their programs do.

use std::time::Duration;

use strum::EnumString;

/// How the processes of an image behave. The name of the image selects it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, EnumString)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Behaviour {
    #[default]
    Good,
    /// Needs seconds to open its port, and to stop.
    Slow,
    /// Works, but its download takes long.
    Large,
    /// Works. As a job, it takes more than a minute.
    Lengthy,
    /// No registry has the image.
    Missing,
    /// Fails at once.
    Exits,
    /// Fails within the monitor time.
    CrashesEarly,
    /// Fails long after the monitor time.
    CrashesLate,
    /// Exits with 0 after some work.
    Finishes,
    /// Exits with 0 at once, as without a command.
    Quits,
    /// Works on a queue for two seconds, and then exits with 0 by design.
    Worker,
    /// Never opens its port.
    Closed,
    /// Behind a host name, answers each request with 500.
    Errors,
    /// Behind a host name, answers the probe of its node, and fails the requests of clients.
    BrokenPage,
    /// Soon loses one of its processes for lack of memory, and runs on.
    Leaks,
    /// Opens its port at once, and needs longer than the readiness timeout for its first answer.
    Warming,
}

impl Behaviour {
    pub(crate) fn of(image: &str) -> Option<Self> {
        image.split(':').next()?.parse().ok()
    }

    pub(crate) fn is_healthy(self) -> bool {
        matches!(self, Self::Good | Self::Slow | Self::Large | Self::Lengthy | Self::Warming)
    }

    pub(crate) fn download_time(self) -> Duration {
        Duration::from_millis(if self == Self::Large { 40_000 } else { 300 })
    }

    /// The time to open its port, and to stop.
    pub(crate) fn reaction_time(self) -> Duration {
        Duration::from_millis(if self == Self::Slow { 4000 } else { 100 })
    }
}
