//! The flags of `skep daemon`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::ValueEnum;
use skep_daemon::{Ended, LogFormat, Options, RESTART_STATUS};

use crate::ui::output::line;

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
pub(crate) struct Args {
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
    /// Log format
    #[arg(long, value_enum)]
    log_format: Option<Format>,
    /// Log level: error, warn, info, debug, or crate=level pairs
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
}

/// Runs the daemon until a signal stops it, or until its program was replaced.
pub(crate) fn run(args: Args) -> Result<ExitCode> {
    Ok(match skep_daemon::run(options(args))? {
        Ended::Stopped => ExitCode::SUCCESS,
        Ended::Replaced => ExitCode::from(RESTART_STATUS),
    })
}

/// Ends what a stopped daemon has left on the machine.
pub(crate) fn halt(args: Args) -> Result<()> {
    match skep_daemon::halt::run(&options(args))? {
        0 => Ok(()),
        containers => line(format!("{containers} containers ended")),
    }
}

pub(crate) fn options(args: Args) -> Options {
    Options {
        config: args.config,
        data_dir: args.data_dir,
        run_dir: args.run_dir,
        hosts: args.hosts,
        listen_addr: args.listen_addr,
        advertise_addr: args.advertise_addr,
        data_path_addr: args.data_path_addr,
        data_path_port: args.data_path_port,
        cgroup_parent: args.cgroup_parent,
        log_format: args.log_format.map(|format| match format {
            Format::Text => LogFormat::Text,
            Format::Json => LogFormat::Json,
        }),
        log_level: args.log_level,
    }
}
