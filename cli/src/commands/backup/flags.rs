//! The flags of `skep backup`.

use std::path::PathBuf;

use anyhow::Result;
use skep_model::recovery::RepositoryAccess;

use super::place::NamedCopy;
use crate::ui::backups;

/// What a command is about.
#[derive(Debug, clap::Args)]
pub(crate) struct Subject {
    /// Name of a volume (default: the whole swarm)
    pub(super) volume: Option<String>,
    /// Node that has the volume (default: the node where services use it, or the node that you are connected to)
    #[arg(long, requires = "volume")]
    pub(super) node: Option<String>,
}

/// A repository, and where its password comes from.
#[derive(Debug, clap::Args)]
pub(super) struct RepositoryFlags {
    /// Backup repository: a directory on the node, or s3://BUCKET/PATH (default: the volume's own repository, or the
    /// swarm's)
    #[arg(id = "repository", short, long, value_name = "TARGET", value_hint = clap::ValueHint::DirPath)]
    pub(super) target: Option<String>,
    /// Read the repository's password from a file (default: $RESTIC_PASSWORD, or a prompt)
    #[arg(long, value_name = "FILE", requires = "repository", conflicts_with = "env_file")]
    pub(super) password_file: Option<PathBuf>,
    /// File on the volume's node that sets RESTIC_PASSWORD and the AWS_… credentials
    #[arg(long, value_name = "FILE", requires_all = ["volume", "repository"])]
    pub(super) env_file: Option<String>,
}

/// The commands that run in a container during the backup of a volume.
#[derive(Debug, clap::Args)]
#[group(multiple = true, requires_all = ["volume", "repository"])]
pub(super) struct Hooks {
    /// Shell command to run before the backup, in the container that uses the volume. If it fails, the backup fails
    #[arg(long, value_name = "COMMAND")]
    pub(super) before: Option<String>,
    /// Shell command to run in the container after the backup, even if the backup failed
    #[arg(long, value_name = "COMMAND")]
    pub(super) after: Option<String>,
    /// Shell command to run in the container that prints a tar archive. The archive is stored instead of the volume's
    /// files
    #[arg(long, value_name = "COMMAND")]
    pub(super) archive: Option<String>,
    /// Shell command to run in the container. Its output is added to the backup as the file skep.dump
    #[arg(long, value_name = "COMMAND")]
    pub(super) dump: Option<String>,
    /// Container or service that runs the backup commands, if several containers use the volume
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
#[command(mut_arg("volume", |volume| volume.help("Volume to restore. For a whole swarm, use `skep swarm restore`")))]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub(super) subject: Subject,
    #[command(flatten)]
    pub(super) repository: RepositoryFlags,
    /// Snapshot to restore, from `skep backup ls VOLUME` (default: the latest one)
    #[arg(long, value_name = "ID")]
    pub(super) snapshot: Option<String>,
    /// Restore the backup of this other volume
    #[arg(long, value_name = "VOLUME")]
    pub(super) from: Option<String>,
    /// Overwrite the current content of the volume. For a lost volume, recover it without prompting
    #[arg(short, long)]
    pub(super) force: bool,
    /// Restore a volume that services are using. They restart, and the old content is kept as a separate volume
    #[arg(long, conflicts_with_all = ["from", "node", "env_file"])]
    pub(super) restart: bool,
}

/// Flags of `enable`.
#[derive(Debug, clap::Args)]
pub(crate) struct EnableArgs {
    #[command(flatten)]
    pub(super) subject: Subject,
    /// Backup repository: a directory, or s3://BUCKET/PATH. For swarm backups, every node needs access to it, and
    /// options that you omit keep their current values
    #[arg(short, long, value_name = "TARGET", value_hint = clap::ValueHint::DirPath)]
    pub(super) repository: Option<String>,
    /// For swarm backups: name of a secret that sets RESTIC_PASSWORD and the AWS_… credentials, one per line
    #[arg(long, conflicts_with = "volume")]
    pub(super) secret: Option<String>,
    /// For volume backups: file on the volume's node that sets RESTIC_PASSWORD and the AWS_… credentials (default:
    /// /etc/skep/backup.env)
    #[arg(long, value_name = "FILE", requires = "volume")]
    pub(super) env_file: Option<String>,
    /// Cron expression (default: '0 3 * * *')
    #[arg(long, value_name = "CRON")]
    pub(super) schedule: Option<String>,
    /// Time zone of the schedule, e.g. Europe/Berlin (default: UTC)
    #[arg(long, value_name = "ZONE")]
    pub(super) time_zone: Option<String>,
    /// Number of snapshots to keep of each volume and of the cluster state (default: 0, which keeps all)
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
