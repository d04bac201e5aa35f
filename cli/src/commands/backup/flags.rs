//! The flags of `skep backup`.

use std::path::PathBuf;

use anyhow::Result;
use skep_model::recovery::RepositoryAccess;

use super::place::NamedCopy;
use crate::ui::backups;

/// What a command is about.
#[derive(Debug, clap::Args)]
pub(crate) struct Subject {
    /// Volume (default: the whole swarm)
    pub(super) volume: Option<String>,
    /// Node of the volume (default: the node on which its services use it, or the one that this command talks to)
    #[arg(long, requires = "volume")]
    pub(super) node: Option<String>,
}

/// A repository, and where its password comes from.
#[derive(Debug, clap::Args)]
pub(super) struct RepositoryFlags {
    /// Directory on the node, or s3://BUCKET/PATH (default: that of the volume's schedule, or of the swarm's)
    #[arg(id = "repository", short, long, value_name = "TARGET", value_hint = clap::ValueHint::DirPath)]
    pub(super) target: Option<String>,
    /// Read the repository's password from a file (default: $RESTIC_PASSWORD, or a prompt)
    #[arg(long, value_name = "FILE", requires = "repository", conflicts_with = "env_file")]
    pub(super) password_file: Option<PathBuf>,
    /// File on the volume's node with RESTIC_PASSWORD and AWS_…
    #[arg(long, value_name = "FILE", requires_all = ["volume", "repository"])]
    pub(super) env_file: Option<String>,
}

/// The commands that run in a container during the backup of a volume.
#[derive(Debug, clap::Args)]
#[group(multiple = true, requires_all = ["volume", "repository"])]
pub(super) struct Hooks {
    /// Run a shell command in the container that uses the volume before the backup; if it fails, there is no backup
    #[arg(long, value_name = "COMMAND")]
    pub(super) before: Option<String>,
    /// Run a shell command in that container after the backup, also if the backup fails
    #[arg(long, value_name = "COMMAND")]
    pub(super) after: Option<String>,
    /// Run a shell command in that container that writes a tar archive of the volume, and store that instead
    #[arg(long, value_name = "COMMAND")]
    pub(super) archive: Option<String>,
    /// Run a shell command in that container, and store its output as the additional file skep.dump
    #[arg(long, value_name = "COMMAND")]
    pub(super) dump: Option<String>,
    /// Container or service for these commands, if several containers use the volume
    #[arg(long)]
    pub(super) container: Option<String>,
}

/// Flags of `create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    pub(super) subject: Subject,
    #[command(flatten)]
    pub(super) repository: RepositoryFlags,
    /// Keep only this many snapshots (default: all)
    #[arg(long, value_name = "NUMBER", requires = "repository")]
    pub(super) keep: Option<u32>,
    #[command(flatten)]
    pub(super) hooks: Hooks,
}

/// Flags of `ls`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    pub(super) subject: Subject,
    #[command(flatten)]
    pub(super) repository: RepositoryFlags,
    /// Format output: table, json, or a template: '{{.Snapshot}}'
    #[arg(long)]
    pub(super) format: Option<String>,
}

/// Flags of `restore`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("volume", |volume| volume.help("Volume; `skep swarm restore` restores a whole swarm")))]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub(super) subject: Subject,
    #[command(flatten)]
    pub(super) repository: RepositoryFlags,
    /// Snapshot, as `skep backup ls VOLUME` lists it (default: the newest one)
    #[arg(long, value_name = "ID")]
    pub(super) snapshot: Option<String>,
    /// Volume that was backed up, if it has another name
    #[arg(long, value_name = "VOLUME")]
    pub(super) from: Option<String>,
    /// Replace the content of the volume, and do not prompt before the recovery of a lost one
    #[arg(short, long)]
    pub(super) force: bool,
    /// Replace the content while services use the volume: they restart, and the former content is kept
    #[arg(long, conflicts_with_all = ["from", "node", "env_file"])]
    pub(super) restart: bool,
}

/// Flags of `enable`.
#[derive(Debug, clap::Args)]
pub(crate) struct EnableArgs {
    #[command(flatten)]
    pub(super) subject: Subject,
    /// Directory, or s3://BUCKET/PATH. For the swarm, all nodes need it, and omitted settings keep their values
    #[arg(short, long, value_name = "TARGET", value_hint = clap::ValueHint::DirPath)]
    pub(super) repository: Option<String>,
    /// For the swarm: secret with the lines RESTIC_PASSWORD=… and AWS_…=…
    #[arg(long, conflicts_with = "volume")]
    pub(super) secret: Option<String>,
    /// For a volume: file on its node with these lines (default: /etc/skep/backup.env)
    #[arg(long, value_name = "FILE", requires = "volume")]
    pub(super) env_file: Option<String>,
    /// Cron expression (default: '0 3 * * *')
    #[arg(long, value_name = "CRON")]
    pub(super) schedule: Option<String>,
    /// Time zone of the schedule, e.g. Europe/Berlin (default: UTC)
    #[arg(long, value_name = "ZONE")]
    pub(super) time_zone: Option<String>,
    /// Keep only this many snapshots of each volume and of the state (default: 0, which keeps all)
    #[arg(long, value_name = "NUMBER")]
    pub(super) keep: Option<u32>,
    #[command(flatten)]
    pub(super) hooks: Hooks,
}

impl RepositoryFlags {
    /// The named repository with the user's password. `is_new`: it may be created, so a prompt asks twice.
    pub(super) fn access(&self, is_new: bool) -> Result<Option<RepositoryAccess>> {
        let Some(target) = self.target.clone() else { return Ok(None) };
        let secrets = backups::secrets(&target, self.password_file.as_deref(), is_new)?;
        Ok(Some(RepositoryAccess { target, secrets }))
    }
}

impl Subject {
    /// `None`: the whole swarm.
    pub(super) fn named(&self) -> Option<NamedCopy<'_>> {
        let volume = self.volume.as_deref()?;
        Some(match volume.split_once('/') {
            Some((node, name)) => NamedCopy { node: Some(node), name },
            None => NamedCopy { node: self.node.as_deref(), name: volume },
        })
    }
}
