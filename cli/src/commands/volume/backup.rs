//! `skep volume backup`, `backups` and `restore`.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use skep_client::Client;
use skep_client::backups::Backups;
use skep_model::volume::{BackupRequest, BackupStatus, RestoredVolume, Snapshot};

use super::place::NamedCopy;
use crate::ui::backups::{follow, secrets};
use crate::ui::human;
use crate::ui::output::{line, warning};
use crate::ui::style::Tone;
use crate::ui::table::Table;

/// Digits of a snapshot's id that are shown.
const SHORT: usize = 8;
/// In the list of volumes: there is no good backup.
const NEVER: &str = "never";
/// In the list of volumes: the last backup has failed.
const THEN_FAILED: &str = ", then failed";

/// The volume and its repository.
#[derive(Debug, clap::Args)]
struct Repository {
    /// Volume
    volume: String,
    /// Directory on the volume's node, or s3://BUCKET/PATH (default: that of the volume's schedule, or of the swarm)
    #[arg(value_hint = clap::ValueHint::DirPath)]
    target: Option<String>,
    /// Read the repository's password from a file (default: $RESTIC_PASSWORD, or a prompt)
    #[arg(long, value_name = "FILE", conflicts_with = "env_file")]
    password_file: Option<PathBuf>,
    /// File on the volume's node with RESTIC_PASSWORD and AWS_… (default for schedules: /etc/skep/backup.env)
    #[arg(long, value_name = "FILE")]
    env_file: Option<String>,
    /// Node of the volume (default: the node that this command talks to)
    #[arg(long, default_value = "", hide_default_value = true)]
    node: String,
}

/// Flags of `backup`.
#[derive(Debug, clap::Args)]
pub(crate) struct BackupArgs {
    #[command(flatten)]
    repository: Repository,
    /// Run a shell command in the container that uses the volume before the backup; if it fails, there is no backup
    #[arg(long, value_name = "COMMAND", default_value = "", hide_default_value = true, requires = "target")]
    before: String,
    /// Run a shell command in that container after the backup, also if the backup fails
    #[arg(long, value_name = "COMMAND", default_value = "", hide_default_value = true, requires = "target")]
    after: String,
    /// Run a shell command in that container that writes a tar archive of the volume, and store that instead
    #[arg(long, value_name = "COMMAND", default_value = "", hide_default_value = true, requires = "target")]
    archive: String,
    /// Run a shell command in that container, and store its output as the additional file skep.dump
    #[arg(long, value_name = "COMMAND", default_value = "", hide_default_value = true, requires = "target")]
    dump: String,
    /// Container or service for these commands, if several containers use the volume
    #[arg(long, default_value = "", hide_default_value = true, requires = "target")]
    container: String,
    /// Keep only this many snapshots of the volume
    #[arg(long, value_name = "NUMBER", requires = "target")]
    keep: Option<usize>,
    /// Repeat the backup by a cron expression, e.g. '0 3 * * *'
    #[arg(
        long,
        value_name = "CRON",
        default_value = "",
        hide_default_value = true,
        requires = "target",
        conflicts_with = "password_file"
    )]
    schedule: String,
    /// Time zone of the schedule, e.g. Europe/Berlin (default: UTC)
    #[arg(long, value_name = "ZONE", default_value = "", hide_default_value = true, requires = "schedule")]
    time_zone: String,
    /// Remove the schedule of the volume, without a backup
    #[arg(long, conflicts_with_all = ["target", "env_file", "password_file"])]
    no_schedule: bool,
}

/// Flags of `restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    repository: Repository,
    /// Snapshot, as `skep volume backups` lists it (default: the newest one)
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    snapshot: String,
    /// Volume that was backed up, if it has another name
    #[arg(long, value_name = "VOLUME", default_value = "", hide_default_value = true)]
    from: String,
    /// Replace the content of the volume
    #[arg(short, long)]
    force: bool,
}

/// Flags of `backups`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    repository: Repository,
    /// Format output: table, json, or a template: '{{.Snapshot}}'
    #[arg(long)]
    format: Option<String>,
}

/// Why a request opens the repository.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Read,
    /// The request may create the repository, so a prompt asks for the password twice.
    Backup,
    /// The node reads the password from its own file.
    Schedule,
}

impl Repository {
    fn api<'a>(&'a self, client: &'a Client) -> Backups<'a> {
        client.backups(&self.volume, Some(self.node.as_str()).filter(|node| !node.is_empty()))
    }

    fn place(&self) -> NamedCopy<'_> {
        let flag = Some(self.node.as_str()).filter(|node| !node.is_empty());
        let parts = self.volume.split_once('/');
        let (node, name) = parts.map_or((flag, self.volume.as_str()), |(node, name)| (Some(node), name));
        NamedCopy { node, name }
    }

    /// The part of a request that names the repository.
    fn request(&self, purpose: Purpose) -> Result<BackupRequest> {
        let Some(target) = self.target.clone() else { return Ok(BackupRequest::default()) };
        let sends_secrets = self.env_file.is_none() && purpose != Purpose::Schedule;
        let read = || secrets(&target, self.password_file.as_deref(), purpose == Purpose::Backup);
        let secrets = sends_secrets.then(read).transpose()?;
        Ok(BackupRequest {
            target,
            secrets,
            env_file: self.env_file.clone().unwrap_or_default(),
            ..BackupRequest::default()
        })
    }
}

/// Runs `skep volume backup`.
pub(super) async fn back_up(client: &Client, args: BackupArgs) -> Result<()> {
    let BackupArgs { repository, before, after, archive, dump, container, keep, schedule, time_zone, no_schedule } =
        args;
    let (api, volume) = (repository.api(client), &repository.volume);
    if repository.place().node.is_none() {
        repository.place().require_meant(&super::of_swarm(client).await.unwrap_or_default())?;
    }
    if no_schedule {
        return Ok(api.remove_schedule().await?);
    }
    let request = repository.request(if schedule.is_empty() { Purpose::Backup } else { Purpose::Schedule })?;
    let request = BackupRequest { before, after, archive, dump, container, keep, schedule, time_zone, ..request };
    let run = follow("Backing up", volume, api.create(&request).await?).await?;
    ensure!(!run.snapshot.is_empty() || !run.error.is_empty(), "the daemon's response has no snapshot");
    line(format!(
        "Snapshot {} of volume {volume}: {}, {} added",
        short(&run.snapshot),
        size(run.size),
        size(run.added)
    ))?;
    ensure!(run.error.is_empty(), "{}", run.error);
    Ok(())
}

/// Runs `skep volume restore`.
pub(super) async fn restore(client: &Client, args: RestoreArgs) -> Result<()> {
    let RestoreArgs { repository, snapshot, from, force } = args;
    let (api, volume) = (repository.api(client), &repository.volume);
    repository.place().check_restore(&super::of_swarm(client).await.unwrap_or_default())?;
    let request = BackupRequest { snapshot, from, force, ..repository.request(Purpose::Read)? };
    let restored: RestoredVolume = follow("Restoring", volume, api.restore(&request).await?).await?;
    let known = super::of_swarm(client).await.unwrap_or_default();
    let doubt = repository.place().doubt(&known, restored.is_unclaimed);
    let Snapshot { id, time, host: node } = &restored.snapshot;
    let (snapshot, created) = (short(id), human::ago(time));
    let verb = if doubt.is_some() { "copied" } else { "restored" };
    line(format!("Volume {volume}: {} {verb} from snapshot {snapshot} of {node}, {created}", size(restored.size)))?;
    if let Some(doubt) = doubt {
        warning(&doubt.to_string());
    }
    Ok(())
}

/// Runs `skep volume backups`.
pub(super) async fn list(client: &Client, ListArgs { repository, format }: &ListArgs) -> Result<()> {
    let snapshots = repository.api(client).list(&repository.request(Purpose::Read)?).await?;
    let mut table = Table::new(&snapshots);
    table.column("Snapshot", "SNAPSHOT", |snapshot| short(&snapshot.id)).essential();
    table.column("Created", "CREATED", |snapshot| human::ago(&snapshot.time)).essential();
    table.column("Time", "TIME", |snapshot| &snapshot.time).low_priority();
    table.column("Node", "NODE", |snapshot| &snapshot.host).shortens_to(16);
    table.print_as(format.as_deref())
}

/// The age of the last good backup of a volume, for `skep volume ls`.
pub(super) fn summary(status: &BackupStatus) -> String {
    let has_failed = status.runs.last().is_some_and(|run| run.snapshot.is_empty()) || status.error.is_some();
    age(status.last_good.as_ref().map(|run| run.time.as_str()), has_failed)
}

/// A [`summary`] from the time of the last good backup.
pub(super) fn age(last_good: Option<&str>, has_failed: bool) -> String {
    let age = last_good.map_or_else(|| NEVER.to_owned(), human::ago);
    if has_failed { age + THEN_FAILED } else { age }
}

/// The colour of a [`summary`].
pub(super) fn summary_tone(summary: &str) -> Tone {
    match summary {
        NEVER => Tone::Warning,
        _ if summary.ends_with(THEN_FAILED) => Tone::Bad,
        _ => Tone::Good,
    }
}

fn short(snapshot: &str) -> &str {
    snapshot.get(..SHORT).unwrap_or(snapshot)
}

fn size(bytes: u64) -> String {
    human::decimal_size(bytes as f64)
}
