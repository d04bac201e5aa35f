//! `skep backup`: the backups of the swarm, and with a volume's name those of that volume.

mod flags;
mod place;
mod snapshots;
mod swarm;
mod volume;

use anyhow::{Result, bail};
use skep_client::Client;
use skep_common::Hinted;

use flags::{CreateArgs, EnableArgs, ListArgs, RestoreArgs, Subject};

/// Back up the swarm and its volumes, in repositories that restic can read
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Back up the swarm or one volume now
    Create(CreateArgs),
    /// List the latest backups of the swarm, or the snapshots of a volume or repository
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Restore a volume from a snapshot
    Restore(RestoreArgs),
    /// Schedule backups of the swarm or of one volume, and run the first backup now
    Enable(EnableArgs),
    /// Stop scheduled backups. Existing backups are kept
    Disable(Subject),
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Create(args) => match args.subject.named() {
            Some(named) => volume::create(client, named, &args).await,
            None => swarm::create(client, &args).await,
        },
        Command::Ls(args) => match args.subject.named() {
            Some(named) => volume::list(client, named, &args).await,
            None => swarm::list(client, &args).await,
        },
        Command::Restore(args) => match args.subject.named() {
            Some(named) => volume::restore(client, named, &args).await,
            None => bail!(Hinted::new(
                "no volume name was given",
                "name the volume to restore; to restore a whole swarm, run on a new node: skep swarm restore TARGET"
            )),
        },
        Command::Enable(args) => match args.subject.named() {
            Some(named) => volume::enable(client, named, &args).await,
            None => swarm::enable(client, args).await,
        },
        Command::Disable(subject) => match subject.named() {
            Some(named) => volume::disable(client, named).await,
            None => swarm::disable(client).await,
        },
    }
}
