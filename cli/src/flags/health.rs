//! The flags of health checks, for containers and for services.

use anyhow::Result;
use serde_json::{Value, json};

use crate::flags::parse;

/// Flags for health checks.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct HealthFlags {
    /// Disable any container-specified HEALTHCHECK
    #[arg(long, conflicts_with = "health_cmd")]
    no_healthcheck: bool,
    /// Command to run to check health
    #[arg(long)]
    health_cmd: Option<String>,
    /// Time between running the check
    #[arg(long)]
    health_interval: Option<String>,
    /// Consecutive failures needed to report unhealthy
    #[arg(long)]
    health_retries: Option<i64>,
    /// Start period for the container to initialize before counting retries towards unstable
    #[arg(long)]
    health_start_period: Option<String>,
    /// Time between running the check during the start period
    #[arg(long)]
    health_start_interval: Option<String>,
    /// Maximum time to allow one check to run
    #[arg(long)]
    health_timeout: Option<String>,
}

impl HealthFlags {
    /// The fields of the API's `Healthcheck` for the given flags.
    pub(crate) fn fields(&self) -> Result<Vec<(&'static str, Value)>> {
        let test = self.health_cmd.as_ref().map(|command| json!(["CMD-SHELL", command]));
        let test = if self.no_healthcheck { Some(json!(["NONE"])) } else { test };
        let mut fields: Vec<_> = test.map(|test| ("Test", test)).into_iter().collect();
        for (name, time) in [
            ("Interval", &self.health_interval),
            ("Timeout", &self.health_timeout),
            ("StartPeriod", &self.health_start_period),
            ("StartInterval", &self.health_start_interval),
        ] {
            if let Some(time) = time {
                fields.push((name, json!(parse::duration(time)?)));
            }
        }
        fields.extend(self.health_retries.map(|retries| ("Retries", json!(retries))));
        Ok(fields)
    }
}
