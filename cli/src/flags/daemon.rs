//! The flags of the daemon, which `skep daemon`, `skep halt` and `skep doctor` share.

use std::path::PathBuf;

use clap::ValueEnum;
use skep_daemon::{LogFormat, Options};

/// Log format.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Format {
    /// Plain text
    Text,
    /// One JSON object per line
    Json,
}

/// Flags of the daemon; each has precedence over the settings file.
#[derive(Debug, clap::Args)]
pub(crate) struct DaemonFlags {
    /// Settings file [default: /etc/skep/skep.toml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Directory for persistent state [default: /var/lib/skep]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Directory for state that a reboot may delete [default: /run/skep]
    #[arg(long, value_name = "DIR")]
    run_dir: Option<PathBuf>,
    /// Socket to serve the Engine API on, repeatable [default: unix:///run/skep/skep.sock]
    #[arg(short = 'H', long = "host", value_name = "HOST")]
    hosts: Vec<String>,
    /// Listen address for other nodes [default: 0.0.0.0:2377]
    #[arg(long, value_name = "ADDRESS")]
    listen_addr: Option<String>,
    /// Address or interface to advertise to other nodes
    #[arg(long, value_name = "ADDRESS")]
    advertise_addr: Option<String>,
    /// Address or interface for VXLAN traffic
    #[arg(long, value_name = "ADDRESS")]
    data_path_addr: Option<String>,
    /// VXLAN port of a swarm that this node creates [default: 4789]
    #[arg(long, value_name = "PORT")]
    data_path_port: Option<u16>,
    /// Parent cgroup of containers [default: skep]
    #[arg(long, value_name = "CGROUP")]
    cgroup_parent: Option<String>,
    /// Address and port on which Prometheus can read /metrics without a token
    #[arg(long, value_name = "ADDRESS")]
    metrics_addr: Option<String>,
    /// Log format
    #[arg(long, value_enum)]
    log_format: Option<Format>,
    /// Log level: error, warn, info, debug, or crate=level pairs
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
}

impl From<DaemonFlags> for Options {
    fn from(flags: DaemonFlags) -> Self {
        Self {
            config: flags.config,
            data_dir: flags.data_dir,
            run_dir: flags.run_dir,
            hosts: flags.hosts,
            listen_addr: flags.listen_addr,
            advertise_addr: flags.advertise_addr,
            data_path_addr: flags.data_path_addr,
            data_path_port: flags.data_path_port,
            cgroup_parent: flags.cgroup_parent,
            metrics_addr: flags.metrics_addr,
            log_format: flags.log_format.map(|format| match format {
                Format::Text => LogFormat::Text,
                Format::Json => LogFormat::Json,
            }),
            log_level: flags.log_level,
        }
    }
}
