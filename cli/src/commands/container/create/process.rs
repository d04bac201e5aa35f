//! The main process of a new container.

use std::path::PathBuf;

use anyhow::Result;
use skep_model::docker::ContainerCreateBody;

use crate::flags::{input, parse};

#[derive(Debug, clap::Args)]
pub(super) struct ProcessFlags {
    /// Overwrite the default ENTRYPOINT of the image
    #[arg(long)]
    entrypoint: Option<String>,
    /// Set environment variables
    #[arg(short, long)]
    env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long)]
    env_file: Vec<PathBuf>,
    /// Keep STDIN open even if not attached
    #[arg(short, long)]
    pub(super) interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long, default_value = "")]
    user: String,
    /// Add additional groups to join
    #[arg(long)]
    group_add: Vec<String>,
    /// Working directory inside the container
    #[arg(short, long, default_value = "")]
    workdir: String,
    /// Run an init inside the container that forwards signals and reaps processes
    #[arg(long)]
    init: bool,
    /// Signal to stop the container
    #[arg(long, default_value = "")]
    stop_signal: String,
    /// Timeout (in seconds) to stop a container
    #[arg(long)]
    stop_timeout: Option<i64>,
}

impl ProcessFlags {
    /// Writes the flags to a request. `attached`: the CLI reads the container's output.
    pub(super) fn apply(self, body: &mut ContainerCreateBody, attached: bool) -> Result<()> {
        // The variables of files come first, so that flags replace them.
        body.env =
            Some(input::read_env_files(&self.env_file)?.into_iter().chain(self.env).map(parse::with_value).collect());
        body.entrypoint = self.entrypoint.map(|entrypoint| vec![entrypoint]);
        body.user = Some(self.user);
        body.working_dir = Some(self.workdir);
        body.tty = Some(self.tty);
        body.open_stdin = Some(self.interactive);
        body.stdin_once = Some(self.interactive && attached);
        body.attach_stdin = Some(self.interactive && attached);
        body.attach_stdout = Some(attached);
        body.attach_stderr = Some(attached);
        body.stop_signal = Some(self.stop_signal);
        body.stop_timeout = self.stop_timeout;
        let host = body.host_config.get_or_insert_default();
        host.group_add = Some(self.group_add);
        host.init = self.init.then_some(true);
        Ok(())
    }
}
