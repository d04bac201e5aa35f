//! `skep volume recover`: shows the newest copy of a lost volume, asks, and waits for its services.

use std::path::PathBuf;

use anyhow::Result;
use skep_client::Client;
use skep_model::recovery::{RecoveryRequest, RepositoryAccess};

use crate::ui::backups::{LOSS, plan_recovery, recover, secrets};
use crate::ui::prompt;

/// Flags of `recover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Volume; the other lost volumes of its services are recovered with it
    volume: String,
    /// Node that gets the volume (default: the one with the newest copy, or one that can run its services)
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// Look for backups in this directory or s3://BUCKET/PATH, instead of that of the volume's own schedule
    #[arg(long, value_name = "TARGET")]
    repository: Option<String>,
    /// Read that repository's password from a file (default: $RESTIC_PASSWORD, or a prompt)
    #[arg(long, value_name = "FILE", requires = "repository")]
    password_file: Option<PathBuf>,
    /// Use this snapshot instead of the newest copy of its volume, repeatable
    #[arg(long, value_name = "ID")]
    snapshot: Vec<String>,
    /// Only show the copy and its age
    #[arg(long)]
    dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<()> {
    let (node, snapshots) = (args.to.unwrap_or_default(), args.snapshot);
    let mut request = RecoveryRequest { node, snapshots, ..RecoveryRequest::default() };
    if let Some(target) = args.repository {
        let secrets = secrets(&target, args.password_file.as_deref(), false)?;
        request.repository = Some(RepositoryAccess { target, secrets });
    }
    let plan = plan_recovery(client, &args.volume, &request).await?;
    if args.dry_run {
        return Ok(());
    }
    if !args.yes {
        prompt::require_consent(LOSS)?;
    }
    recover(client, &args.volume, &request, &plan).await
}
