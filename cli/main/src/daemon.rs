//! The binary for Linux: it gives the commands what they need from the daemon.

use std::process::ExitCode;

use anyhow::Result;
use skep_api::backends::Refused;
use skep_cli::{DaemonFlags, LogFormatFlag};
use skep_daemon::{Ended, Finding, LogFormat, Options, RESTART_STATUS};
use skep_model::binary::BinaryVersion;
use skep_model::import::ImportRequest;

/// A binary that can be a node.
pub(crate) struct WithDaemon;

impl skep_cli::Binary for WithDaemon {
    fn version(&self) -> BinaryVersion {
        skep_daemon::version()
    }

    fn run_daemon(&self, flags: DaemonFlags) -> Result<ExitCode> {
        Ok(match skep_daemon::run(options(flags))? {
            Ended::Stopped => ExitCode::SUCCESS,
            Ended::Replaced => ExitCode::from(RESTART_STATUS),
        })
    }

    fn halt(&self, flags: DaemonFlags) -> Result<usize> {
        skep_daemon::halt::run(&options(flags))
    }

    fn examine_machine(&self, flags: DaemonFlags) -> Result<Vec<Finding>> {
        Ok(skep_daemon::doctor::examine(&options(flags))?)
    }

    fn review_import(&self, request: &ImportRequest) -> Result<Vec<Refused>> {
        Ok(skep_daemon::review_import(serde_json::to_value(request)?)?)
    }
}

fn options(flags: DaemonFlags) -> Options {
    Options {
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
            LogFormatFlag::Text => LogFormat::Text,
            LogFormatFlag::Json => LogFormat::Json,
        }),
        log_level: flags.log_level,
    }
}
