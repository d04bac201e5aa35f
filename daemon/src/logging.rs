//! Writes log lines to standard error, as text or JSON. The level can be changed while the daemon runs.

use anyhow::{Context, Result};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Registry, fmt, reload};

use crate::config::LogFormat;

/// Changes the level of a running daemon.
#[derive(Debug, Clone)]
pub(crate) struct Level(reload::Handle<EnvFilter, Registry>);

impl Level {
    /// Applies a new filter, such as `info` or `skep_netdrv=debug,info`.
    pub(crate) fn set(&self, filter: &str) -> Result<()> {
        Ok(self.0.reload(parse(filter)?)?)
    }
}

/// Sets logging up for the whole process.
pub(crate) fn init(format: LogFormat, filter: &str) -> Result<Level> {
    let (filter, handle) = reload::Layer::new(parse(filter)?);
    let registry = tracing_subscriber::registry().with(filter);
    match format {
        LogFormat::Text => registry.with(fmt::layer().with_writer(std::io::stderr).with_ansi(false)).try_init(),
        LogFormat::Json => {
            registry.with(fmt::layer().json().flatten_event(true).with_writer(std::io::stderr)).try_init()
        }
    }
    .context("logging was already set up")?;
    Ok(Level(handle))
}

/// A directive before every filter; the filter can override it. After a normal stop or demotion, openraft logs an error
/// for each call that comes too late. `skep_manager` logs real failures of openraft itself.
const DEFAULT_DIRECTIVE: &str = "openraft::raft=off";

fn parse(filter: &str) -> Result<EnvFilter> {
    let advice = || format!("log level {filter:?}: give off, error, warn, info or debug, or crate=level pairs");
    // `EnvFilter` reads a mistyped level as the name of a crate: it would log everything of that crate and nothing
    // else.
    if !filter.contains('[') && !filter.split(',').all(has_valid_level) {
        anyhow::bail!(advice());
    }
    EnvFilter::try_new(format!("{DEFAULT_DIRECTIVE},{filter}")).with_context(advice)
}

/// Whether a part of a filter is `level` or `crate=level`.
fn has_valid_level(part: &str) -> bool {
    let level = part.rsplit_once('=').map_or(part, |(_, level)| level).trim();
    !level.is_empty() && level.parse::<LevelFilter>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_is_validated_and_overrides_the_default_directive() -> Result<()> {
        for wrong in
            ["no=such=thing", "infoo", "", " ", "info,", "skep_daemon", "skep_daemon=", "info,skep_netdrv=loud"]
        {
            assert!(parse(wrong).is_err(), "{wrong:?}");
        }
        for right in ["off", "WARN", "skep_netdrv=debug,info", "info,skep_daemon::api=trace", "info,[span{x=1}]=debug"]
        {
            assert!(parse(right).is_ok(), "{right:?}");
        }
        assert!(parse("info")?.to_string().contains(DEFAULT_DIRECTIVE));
        let asked = parse("info,openraft::raft=debug")?.to_string();
        assert!(asked.contains("openraft::raft=debug") && !asked.contains(DEFAULT_DIRECTIVE), "{asked}");
        Ok(())
    }
}
