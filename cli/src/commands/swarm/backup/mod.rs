//! `skep swarm restore`, and `skep swarm follow` for the managers of the swarm that it has replaced.

mod volumes;

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use skep_client::Client;
use skep_client::swarm::MembershipExt as _;
use skep_common::Hinted;
use skep_model::recovery::{RepositoryAccess, SwarmRestoreRequest};
use skep_model::swarm::{RestoreQuery, Restored};

use super::flags::AddressFlags;
use crate::ui::backups;
use crate::ui::bars::Bars;
use crate::ui::output::{line, warning};

/// The name of standard input.
const STREAM: &str = "-";
/// Size limit of a file in bytes. The node accepts a little less.
const MAX_FILE: u64 = 300 << 20;
/// The start of the encrypted backup files that earlier versions wrote.
const AGE_HEADER: &[u8] = b"age-encryption.org/";

/// Flags of `swarm restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    /// Backup repository: a directory on the node, or s3://BUCKET/PATH with credentials in the AWS_… variables. For a
    /// backup file of an earlier Skep version, use "-" and pipe in `age --decrypt FILE`
    #[arg(value_name = "TARGET", value_hint = clap::ValueHint::DirPath)]
    target: String,
    /// Snapshot to restore, from `skep backup ls --repository TARGET` (default: the latest one)
    #[arg(long, value_name = "ID")]
    snapshot: Option<String>,
    /// Recover the volumes of lost nodes without prompting
    #[arg(short, long)]
    yes: bool,
    /// Read the repository's password from a file (default: $RESTIC_PASSWORD, or a prompt)
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    #[command(flatten)]
    addresses: AddressFlags,
    /// Remove this node from the restored swarm, repeatable
    #[arg(long, value_name = "NODE")]
    without: Vec<String>,
    /// Let this node rejoin even though it was removed after the backup, repeatable
    #[arg(long, value_name = "NODE")]
    with: Vec<String>,
}

/// Reads the decrypted backup file of an earlier version.
fn read_file(path: &str) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    let source: Box<dyn std::io::Read> = match path {
        STREAM => Box::new(std::io::stdin()),
        _ => Box::new(File::open(path).with_context(|| format!("{path} can't be opened"))?),
    };
    source.take(MAX_FILE + 1).read_to_end(&mut content).with_context(|| format!("{path} can't be read"))?;
    ensure!(content.len() as u64 <= MAX_FILE, "{path} is larger than {} MiB", MAX_FILE >> 20);
    if content.starts_with(AGE_HEADER) {
        let file = if path == STREAM { "FILE" } else { path };
        bail!(Hinted::new(
            "this is the backup file of an earlier version, which Skep no longer decrypts",
            format!("install age (https://age-encryption.org), and run: age --decrypt {file} | skep swarm restore -"),
        ));
    }
    Ok(content)
}

/// Makes a swarm from a backup.
pub(super) async fn restore(client: &Client, args: Restore) -> Result<()> {
    // Check the node's state before the user has to type a password.
    if client.swarm().membership().await?.is_member() {
        bail!(
            "this node is already part of a swarm; restore on a new machine, or use `skep swarm leave --force` first"
        );
    }
    let AddressFlags { advertise_addr, availability, data_path_addr, listen_addr } = args.addresses;
    let listen_addr = listen_addr.unwrap_or_default();
    let query = RestoreQuery {
        listen_addr,
        advertise_addr,
        data_path_addr,
        availability,
        with: args.with,
        without: args.without,
    };
    let target = args.target;
    if target == STREAM || Path::new(&target).metadata().is_ok_and(|local| !local.is_dir()) {
        ensure!(args.snapshot.is_none(), "can't select a snapshot: {target} is a file, not a backup repository");
        return show_restored(&client.swarm().restore(&query, read_file(&target)?).await?);
    }
    let secrets = backups::secrets(&target, args.password_file.as_deref(), false)?;
    let repository = RepositoryAccess { target, secrets };
    let request = SwarmRestoreRequest { repository, snapshot: args.snapshot.unwrap_or_default() };
    let bars = Bars::stderr();
    let spinner = bars.spinner("Reading the state and the images");
    let restored = client.swarm().restore_from(&query, &request).await?;
    drop(spinner);
    show_restored(&restored)?;
    if restored.state_only {
        if !restored.lost_volumes.is_empty() {
            warning("this backup has no volumes; \"skep status\" shows how to recover those of lost nodes");
        }
        return Ok(());
    }
    Box::pin(volumes::recover_all(client, &restored, request.repository, args.yes)).await
}

fn show_restored(restored: &Restored) -> Result<()> {
    line(format!(
        "Restored the swarm as it was at {}: current node ({}) is its only manager.\n\n\
         Nodes that still run connect within a minute; `skep node ls` shows them. To add managers, run `skep node promote` for some \
         of them, or `skep swarm join-token manager` and follow the instructions.",
        restored.created, restored.node_id
    ))?;
    if restored.autolock {
        line(
            "\nThe swarm has autolock: after a restart, this manager needs the key that `skep swarm unlock-key` shows now.",
        )?;
    }
    restored.warnings.iter().for_each(|text| warning(text));
    Ok(())
}

/// Gives up this manager's swarm for the one that has replaced it.
pub(super) async fn follow(client: &Client) -> Result<()> {
    client.swarm().follow().await?;
    line(
        "This manager stops. Run the same command on the other managers of its swarm. After that, their nodes become workers of \
         the other swarm within a minute.",
    )
}
