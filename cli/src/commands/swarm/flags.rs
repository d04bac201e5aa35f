//! Flags that several commands of `skep swarm` share.

use anyhow::{Result, ensure};
use skep_model::docker::SwarmSpec;
use skep_model::swarm::{DataPath, SwarmSettings};

use crate::flags::parse;

/// The most ended tasks of a slot that managers keep. For Docker's clients, the API replaces other numbers by this one.
const MAX_TASK_HISTORY: i64 = 1000;

/// Flags for addresses and for the availability.
#[derive(Debug, clap::Args)]
pub(super) struct AddressFlags {
    /// Advertised address (format: <ip|interface>[:port])
    #[arg(long, default_value = "")]
    pub(super) advertise_addr: String,
    /// Availability of the node: active, pause, drain
    #[arg(long, default_value = "active")]
    pub(super) availability: String,
    /// Address or interface to use for data path traffic
    #[arg(long, default_value = "")]
    pub(super) data_path_addr: String,
    /// Listen address (format: <ip|interface>[:port])
    #[arg(long)]
    pub(super) listen_addr: Option<String>,
}

/// Flags for settings of the swarm.
#[derive(Debug, clap::Args)]
pub(crate) struct SettingFlags {
    /// Encrypt the managers' data with an unlock key that is needed after a restart
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    autolock: Option<bool>,
    /// Validity period for node certificates, e.g. 2160h
    #[arg(long, value_name = "DURATION")]
    cert_expiry: Option<String>,
    /// Whether container traffic between nodes is encrypted (default for a new swarm: encrypted)
    #[arg(long, value_name = "MODE")]
    data_path: Option<DataPathFlag>,
    /// Dispatcher heartbeat period, e.g. 5s
    #[arg(long, value_name = "DURATION")]
    dispatcher_heartbeat: Option<String>,
    /// How long to wait before replacing the tasks of a node whose machine is reachable but whose daemon is not, e.g.
    /// 5m (default 60s)
    #[arg(long, value_name = "DURATION")]
    disconnected_timeout: Option<String>,
    /// Number of additional Raft snapshots to retain
    #[arg(long)]
    max_snapshots: Option<u64>,
    /// Number of log entries between Raft snapshots
    #[arg(long)]
    snapshot_interval: Option<u64>,
    /// Number of stopped tasks to keep per replica, up to 1000. -1 means 1000
    #[arg(long, allow_negative_numbers = true)]
    task_history_limit: Option<i64>,
}

/// The values of `--data-path`.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum DataPathFlag {
    /// WireGuard on 4790/udp; nodes may be behind NAT
    Encrypted,
    /// VXLAN on 4789/udp, for trusted networks in which all nodes reach each other
    Plain,
}

/// Parses a duration for a field in which 0 means that it is not set.
fn period_ns(flag: &str, text: &str) -> Result<i64> {
    let ns = parse::nanoseconds(text)?;
    ensure!(ns > 0, "invalid {flag} {text}: use a duration above 0");
    Ok(ns)
}

impl SettingFlags {
    /// Whether managers get an unlock key, which the user must see.
    pub(super) fn locks_managers(&self) -> bool {
        self.autolock == Some(true)
    }

    /// The data path, if the flag is given.
    pub(super) fn data_path(&self) -> Option<DataPath> {
        self.data_path.map(|flag| match flag {
            DataPathFlag::Encrypted => DataPath::Encrypted,
            DataPathFlag::Plain => DataPath::Plain,
        })
    }

    /// The settings that Docker's spec lacks. `None`: no flag for them is given.
    pub(super) fn own(&self) -> Result<Option<SwarmSettings>> {
        let timeout_ns = self.disconnected_timeout.as_deref().map(parse::nanoseconds).transpose()?;
        let settings =
            SwarmSettings { disconnected_timeout: timeout_ns.map(i64::cast_unsigned), data_path: self.data_path() };
        Ok((settings != SwarmSettings::default()).then_some(settings))
    }

    /// Changes Docker's settings for which a flag is given.
    pub(super) fn apply(&self, spec: &mut SwarmSpec) -> Result<()> {
        if let Some(lock) = self.autolock {
            spec.encryption_config.get_or_insert_default().auto_lock_managers = Some(lock);
        }
        if let Some(expiry) = &self.cert_expiry {
            spec.ca_config.get_or_insert_default().node_cert_expiry = Some(period_ns("--cert-expiry", expiry)?);
        }
        if let Some(period) = &self.dispatcher_heartbeat {
            spec.dispatcher.get_or_insert_default().heartbeat_period =
                Some(period_ns("--dispatcher-heartbeat", period)?);
        }
        if let Some(count) = self.max_snapshots {
            spec.raft.get_or_insert_default().keep_old_snapshots = Some(count);
        }
        if let Some(count) = self.snapshot_interval {
            spec.raft.get_or_insert_default().snapshot_interval = Some(count);
        }
        if let Some(limit) = self.task_history_limit {
            ensure!(
                (-1..=MAX_TASK_HISTORY).contains(&limit),
                "invalid --task-history-limit {limit}: use 0 to {MAX_TASK_HISTORY}, or -1 for the most"
            );
            spec.orchestration.get_or_insert_default().task_history_retention_limit = Some(limit);
        }
        Ok(())
    }
}
