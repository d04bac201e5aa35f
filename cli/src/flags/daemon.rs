//! The flags of the daemon, which `skep daemon`, `skep halt` and `skep doctor` share.

use std::path::PathBuf;

use clap::ValueEnum;

/// Log format.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum LogFormatFlag {
    /// Plain text
    Text,
    /// One JSON object per line
    Json,
}

/// Flags of the daemon; each has precedence over the settings file.
#[derive(Debug, clap::Args)]
pub struct DaemonFlags {
    /// Settings file [default: /etc/skep/skep.toml]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory for persistent state [default: /var/lib/skep]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Directory for runtime state, such as sockets [default: /run/skep]
    #[arg(long, value_name = "DIR")]
    pub run_dir: Option<PathBuf>,
    /// Socket to serve the Engine API on, repeatable [default: unix:///run/skep/skep.sock]
    #[arg(short = 'H', long = "host", value_name = "HOST")]
    pub hosts: Vec<String>,
    /// Listen address for other nodes [default: 0.0.0.0:2377]
    #[arg(long, value_name = "ADDRESS")]
    pub listen_addr: Option<String>,
    /// Address or interface to advertise to other nodes
    #[arg(long, value_name = "ADDRESS")]
    pub advertise_addr: Option<String>,
    /// Address or interface for VXLAN traffic
    #[arg(long, value_name = "ADDRESS")]
    pub data_path_addr: Option<String>,
    /// VXLAN port for a swarm that this node creates. Encrypted traffic uses this port plus one [default: 4789]
    #[arg(long, value_name = "PORT")]
    pub data_path_port: Option<u16>,
    /// Parent cgroup of containers [default: skep]
    #[arg(long, value_name = "CGROUP")]
    pub cgroup_parent: Option<String>,
    /// Address and port on which Prometheus can read /metrics without a token
    #[arg(long, value_name = "ADDRESS")]
    pub metrics_addr: Option<String>,
    /// Log format
    #[arg(long, value_enum)]
    pub log_format: Option<LogFormatFlag>,
    /// Log level: error, warn, info, debug, or crate=level pairs
    #[arg(long, value_name = "LEVEL")]
    pub log_level: Option<String>,
}
