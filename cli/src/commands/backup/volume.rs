//! `skep backup` for one volume.

use anyhow::{Context as _, Result, bail, ensure};
use skep_client::Client;
use skep_common::Hinted;
use skep_model::recovery::{DEFAULT_SCHEDULE, RecoveryRequest};
use skep_model::volume::{BackupRequest, RestoredVolume, Snapshot};

use super::flags::{CreateArgs, EnableArgs, Hooks, ListArgs, RepositoryFlags, RestoreArgs};
use super::place::NamedCopy;
use super::snapshots::{print_snapshots, short};
use crate::ui::backups::{LOSS, follow, plan_recovery, recover, volumes_of_swarm};
use crate::ui::output::{line, note, warning};
use crate::ui::{human, prompt};

pub(super) async fn create(client: &Client, named: NamedCopy<'_>, args: &CreateArgs) -> Result<()> {
    let request = with_hooks(&args.hooks, args.keep, request_for(&args.repository, true)?);
    back_up(client, named, &request).await
}

pub(super) async fn enable(client: &Client, named: NamedCopy<'_>, args: &EnableArgs) -> Result<()> {
    let hint = "add --repository with a directory of its node, or s3://BUCKET/PATH";
    let missing = || Hinted::new(format!("the schedule of volume {} needs a repository", named.name), hint);
    let request = BackupRequest {
        target: args.repository.clone().with_context(missing)?,
        env_file: args.env_file.clone().unwrap_or_default(),
        schedule: args.schedule.clone().unwrap_or_else(|| DEFAULT_SCHEDULE.to_owned()),
        time_zone: args.time_zone.clone().unwrap_or_default(),
        ..BackupRequest::default()
    };
    let request = with_hooks(&args.hooks, args.keep, request);
    back_up(client, named, &request).await?;
    line(format!("Volume {} is backed up to {} on the schedule \"{}\".", named.name, request.target, request.schedule))
}

pub(super) async fn disable(client: &Client, named: NamedCopy<'_>) -> Result<()> {
    let known = volumes_of_swarm(client).await.unwrap_or_default();
    let copy = named.located(&known)?;
    client.backups(copy.name, copy.node).remove_schedule().await?;
    line(format!("Scheduled backups of volume {} are off.", copy.name))?;
    let is_followed = known.iter().any(|volume| volume.name == copy.name && !volume.copies.is_empty());
    if is_followed && client.swarm().backups().await.is_ok_and(|status| status.next.is_some()) {
        note("The backups of the swarm still include it, unless its mount has the label skep.backup.exclude=true.");
    }
    Ok(())
}

/// Without a node, the managers choose one that can read the repository.
pub(super) async fn list(client: &Client, named: NamedCopy<'_>, args: &ListArgs) -> Result<()> {
    let request = request_for(&args.repository, false)?;
    let known = volumes_of_swarm(client).await.unwrap_or_default();
    // A directory or a file in the request is one of the volume's node.
    let copy = if request.target.is_empty() { named } else { named.located(&known).unwrap_or(named) };
    print_snapshots(&client.backups(copy.name, copy.node).list(&request).await?, args.format.as_deref())
}

pub(super) async fn restore(client: &Client, named: NamedCopy<'_>, args: &RestoreArgs) -> Result<()> {
    let known = volumes_of_swarm(client).await.unwrap_or_default();
    if named.needs_recovery(&known) && args.from.is_none() && args.repository.env_file.is_none() {
        return recover_lost(client, named.name, args).await;
    }
    named.require_not_moving(&known)?;
    if args.restart {
        return restore_in_use(client, named.name, args).await;
    }
    let copy = named.located(&known)?;
    let (volume, api) = (copy.name, client.backups(copy.name, copy.node));
    let (snapshot, from) = (args.snapshot.clone().unwrap_or_default(), args.from.clone().unwrap_or_default());
    let request = BackupRequest { snapshot, from, force: args.force, ..request_for(&args.repository, false)? };
    let restored: RestoredVolume = follow("Restoring", volume, api.restore(&request).await?).await?;
    let doubt = copy.doubt(&volumes_of_swarm(client).await.unwrap_or_default(), restored.is_unclaimed);
    let Snapshot { id, time, host: node, .. } = &restored.snapshot;
    let (snapshot, created) = (short(id), human::ago(time));
    let verb = if doubt.is_some() { "copied" } else { "restored" };
    line(format!("Volume {volume}: {} {verb} from snapshot {snapshot} of {node}, {created}", size(restored.size)))?;
    if let Some(doubt) = doubt {
        warning(&doubt.to_string());
    }
    Ok(())
}

/// Only a recovery gives a lost volume a new node. Without `--snapshot`, it prefers a newer copy to the backups.
async fn recover_lost(client: &Client, volume: &str, args: &RestoreArgs) -> Result<()> {
    let (repository, snapshots) = (args.repository.access(false)?, Vec::from_iter(args.snapshot.clone()));
    let request = RecoveryRequest { repository, snapshots, ..RecoveryRequest::default() };
    let plan = plan_recovery(client, volume, &request).await?;
    if !args.force && !prompt::confirmed(LOSS)? {
        bail!(Hinted::new(format!("volume {volume} was not recovered"), "answer yes at the prompt, or add --force"));
    }
    recover(client, volume, &request, &plan).await
}

/// The managers stop the services, switch to the snapshot, and start them again, also if this command ends.
async fn restore_in_use(client: &Client, volume: &str, args: &RestoreArgs) -> Result<()> {
    let repository = args.repository.access(false)?;
    let snapshot = match &args.snapshot {
        Some(snapshot) => snapshot.clone(),
        None => {
            let (target, secrets) = repository.clone().map(|access| (access.target, access.secrets)).unzip();
            let request = BackupRequest { target: target.unwrap_or_default(), secrets, ..BackupRequest::default() };
            let newest = client.backups(volume, None).list(&request).await?.pop();
            newest.with_context(|| format!("volume {volume} has no backups"))?.id
        }
    };
    let request = RecoveryRequest { repository, snapshots: vec![snapshot], restore: true, ..Default::default() };
    let plan = plan_recovery(client, volume, &request).await?;
    if !args.force && !prompt::confirmed("WARNING! The services of the volume restart with the data of this backup.")? {
        bail!(Hinted::new(format!("volume {volume} was not restored"), "answer yes at the prompt, or add --force"));
    }
    recover(client, volume, &request, &plan).await
}

async fn back_up(client: &Client, named: NamedCopy<'_>, request: &BackupRequest) -> Result<()> {
    let known = volumes_of_swarm(client).await.unwrap_or_default();
    let NamedCopy { node, name } = named.located(&known)?;
    let run = follow("Backing up", name, client.backups(name, node).create(request).await?).await?;
    ensure!(!run.snapshot.is_empty() || !run.error.is_empty(), "the daemon's response has no snapshot");
    line(format!("Snapshot {} of volume {name}: {}, {} added", short(&run.snapshot), size(run.size), size(run.added)))?;
    ensure!(run.error.is_empty(), "{}", run.error);
    Ok(())
}

/// The part of a request that names the repository. `is_new`: see [`RepositoryFlags::access`].
fn request_for(repository: &RepositoryFlags, is_new: bool) -> Result<BackupRequest> {
    let target = repository.target.clone().unwrap_or_default();
    if let Some(env_file) = repository.env_file.clone() {
        return Ok(BackupRequest { target, env_file, ..BackupRequest::default() });
    }
    let secrets = repository.access(is_new)?.map(|access| access.secrets);
    Ok(BackupRequest { target, secrets, ..BackupRequest::default() })
}

fn with_hooks(hooks: &Hooks, keep: Option<u32>, request: BackupRequest) -> BackupRequest {
    let text = |flag: &Option<String>| flag.clone().unwrap_or_default();
    BackupRequest {
        before: text(&hooks.before),
        after: text(&hooks.after),
        archive: text(&hooks.archive),
        dump: text(&hooks.dump),
        container: text(&hooks.container),
        keep: keep.filter(|keep| *keep > 0).map(|keep| keep as usize),
        ..request
    }
}

fn size(bytes: u64) -> String {
    human::decimal_size(bytes as f64)
}
