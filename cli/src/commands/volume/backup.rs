//! `skep volume backup`, `backups` and `restore`.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::client::{Client, Untyped, escape};
use crate::ui::human;
use crate::ui::output::{self, line};
use crate::value::At as _;

/// Variable with the password of the repository, as restic has it.
const PASSWORD: &str = "RESTIC_PASSWORD";
/// Variables with the credentials for a bucket, and its server.
const BUCKET_SETTINGS: [&str; 7] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_S3",
];
/// Digits of a snapshot's id that are shown.
const SHORT: usize = 8;

/// The volume and its repository.
#[derive(Debug, clap::Args)]
pub(crate) struct Repository {
    /// Volume
    volume: String,
    /// Directory on the volume's node, or s3://BUCKET/PATH (default: that of the volume's schedule)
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
    /// Container or service for these commands, if several containers use the volume
    #[arg(long, default_value = "", hide_default_value = true, requires = "target")]
    container: String,
    /// Keep only this many snapshots of the volume
    #[arg(long, value_name = "NUMBER", requires = "target")]
    keep: Option<u32>,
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

impl Repository {
    /// The part of a request that names the repository. `is_new`: the request may create the repository, so a prompt
    /// asks for the password twice.
    fn request(&self, is_new: bool, has_schedule: bool) -> Result<Value> {
        let Some(target) = &self.target else { return Ok(json!({})) };
        let mut request = json!({ "Target": target, "EnvFile": self.env_file.clone().unwrap_or_default() });
        if self.env_file.is_none() && !has_schedule {
            let mut secrets = BTreeMap::from([(PASSWORD, self.password(is_new)?)]);
            if target.starts_with("s3://") {
                secrets.extend(BUCKET_SETTINGS.iter().filter_map(|name| Some((*name, std::env::var(name).ok()?))));
            }
            request["Secrets"] = json!(secrets);
        }
        Ok(request)
    }

    fn password(&self, is_new: bool) -> Result<String> {
        if let Some(file) = &self.password_file {
            let text =
                crate::flags::input::read_text(file).with_context(|| format!("{} can't be read", file.display()))?;
            return Ok(text.trim_end_matches(['\r', '\n']).to_owned());
        }
        if let Ok(password) = std::env::var(PASSWORD) {
            return Ok(password);
        }
        ensure!(
            std::io::stdin().is_terminal(),
            "the repository's password is missing: set {PASSWORD} or --password-file"
        );
        let password = rpassword::prompt_password("Password of the repository: ")?;
        if is_new {
            let repeated = rpassword::prompt_password("Repeat the password: ")?;
            ensure!(password == repeated, "the passwords are not the same");
        }
        Ok(password)
    }

    fn path(&self, action: &str) -> String {
        format!("/volumes/{}/{action}", escape(&self.volume))
    }

    fn filters(&self) -> String {
        if self.node.is_empty() { String::new() } else { json!({ "node": [self.node] }).to_string() }
    }
}

/// Runs `skep volume backup`.
pub(crate) async fn back_up(client: &Client, args: BackupArgs) -> Result<()> {
    let repository = &args.repository;
    if args.no_schedule {
        return client.delete(&repository.path("backup"), &[("filters", &repository.filters())]).await.map(drop);
    }
    let mut request = repository.request(true, !args.schedule.is_empty())?;
    let BackupArgs { before, after, container, keep, schedule, time_zone, .. } = &args;
    for (name, value) in [
        ("Before", before),
        ("After", after),
        ("Container", container),
        ("Schedule", schedule),
        ("TimeZone", time_zone),
    ] {
        request[name] = json!(value);
    }
    request["Keep"] = json!(keep);
    let done = follow(client, repository, "backup", &request).await?;
    let (size, added) = (size(done.number("Size")), size(done.number("Added")));
    line(format!("Snapshot {} of volume {}: {size}, {added} added", short(&done), repository.volume))?;
    let error = done.text("Error");
    ensure!(error.is_empty(), "{error}");
    Ok(())
}

/// Runs `skep volume restore`.
pub(crate) async fn restore(client: &Client, args: RestoreArgs) -> Result<()> {
    let repository = &args.repository;
    let mut request = repository.request(false, false)?;
    request["Snapshot"] = json!(args.snapshot);
    request["From"] = json!(args.from);
    request["Force"] = json!(args.force);
    let done = follow(client, repository, "restore", &request).await?;
    let (host, ago, size) = (done.text("Host"), human::ago(done.text("Time")), size(done.number("Size")));
    line(format!("Volume {}: {size} restored from snapshot {} of {host}, {ago}", repository.volume, short(&done)))
}

/// Runs `skep volume backups`.
pub(crate) async fn list(client: &Client, repository: Repository) -> Result<()> {
    let request = repository.request(false, false)?;
    let query = [("filters", repository.filters())];
    let found = client.post(&repository.path("backups"), &[(query[0].0, &query[0].1)], Some(&request)).await?;
    let rows = found.as_array().into_iter().flatten();
    let rows = rows.map(|row| {
        vec![
            short(row).to_owned(),
            human::ago(row.text("Time")),
            row.text("Time").to_owned(),
            row.text("Host").to_owned(),
        ]
    });
    let header = ["SNAPSHOT", "CREATED", "TIME", "NODE"].map(str::to_owned).to_vec();
    output::raw(output::table(header, rows.collect()).as_bytes())
}

/// The age of the last good backup of a volume, for `skep volume ls`.
pub(crate) fn age(volume: &Value) -> String {
    let backup = volume.at("Status.Backup");
    if backup.is_null() {
        return String::new();
    }
    let good = backup.at("LastGood");
    let age = if good.is_null() { "never".to_owned() } else { human::ago(good.text("Time")) };
    let has_failed = backup.list("Runs").last().is_some_and(|run| run.text("Snapshot").is_empty());
    if has_failed || !backup.text("Error").is_empty() { format!("{age}, then failed") } else { age }
}

/// Sends a request, and shows the progress on a terminal. Returns the last message.
async fn follow(client: &Client, repository: &Repository, action: &str, request: &Value) -> Result<Value> {
    let filters = repository.filters();
    let mut messages = client.post_stream(&repository.path(action), &[("filters", &filters)], request).await?;
    let is_terminal = std::io::stderr().is_terminal();
    let mut reported = String::new();
    while let Some(message) = messages.next().await {
        let message = message?;
        let progress = message.at("Progress");
        if let Some(reason) = progress["Waiting"].as_str().filter(|reason| *reason != reported) {
            output::note(format!("{}Waiting: {reason}", if is_terminal { "\r\x1b[2K" } else { "" }));
            reason.clone_into(&mut reported);
        }
        if is_terminal {
            let text = format!("{} files, {}", progress.number("Files"), size(progress.number("Size")));
            // The line is replaced by the next one, and is empty at the end.
            let text = if progress.is_null() { "" } else { &text };
            let _ = write!(std::io::stderr().lock(), "\r\x1b[2K{text}");
        }
        if !message.text("error").is_empty() {
            bail!("{}", message.text("error"));
        }
        if progress.is_null() {
            return Ok(message);
        }
    }
    bail!("the node has ended the connection; `skep volume inspect {}` shows the result", repository.volume)
}

fn short(snapshot: &Value) -> &str {
    let id = snapshot.text("Snapshot");
    id.get(..SHORT).unwrap_or(id)
}

fn size(bytes: i64) -> String {
    #[expect(clippy::cast_precision_loss, reason = "three digits are shown")]
    human::decimal_size(bytes as f64)
}
