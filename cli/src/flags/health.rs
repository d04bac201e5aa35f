//! The flags of health checks, for containers and for services.

use skep_model::docker::HealthConfig;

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
    /// Writes the given flags to a health check, and leaves its other fields as they are. Without flags, none is
    /// created.
    pub(crate) fn apply(&self, check: &mut Option<HealthConfig>) -> Result<(), parse::Error> {
        let old = check.clone().unwrap_or_default();
        let time = |text| parse::given(text, parse::nanoseconds);
        let command = self.health_cmd.clone().map(|command| vec!["CMD-SHELL".to_owned(), command]);
        let new = HealthConfig {
            test: if self.no_healthcheck { Some(vec!["NONE".to_owned()]) } else { command.or(old.test) },
            interval: time(&self.health_interval)?.or(old.interval),
            timeout: time(&self.health_timeout)?.or(old.timeout),
            start_period: time(&self.health_start_period)?.or(old.start_period),
            start_interval: time(&self.health_start_interval)?.or(old.start_interval),
            retries: self.health_retries.or(old.retries),
        };
        if new != HealthConfig::default() {
            *check = Some(new);
        }
        Ok(())
    }
}
