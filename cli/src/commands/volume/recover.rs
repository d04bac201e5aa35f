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
    /// Volume that is missing, or whose node is down. Other lost volumes of the same services are recovered too
    volume: String,
    /// Node to recover the volume on (default: the node with the newest copy, or any node that can run its services)
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// Look for backups in this directory or s3://BUCKET/PATH, instead of the volume's own repository
    #[arg(long, value_name = "TARGET")]
    repository: Option<String>,
    /// Read the password of --repository from a file (default: $RESTIC_PASSWORD, or a prompt)
    #[arg(long, value_name = "FILE", requires = "repository")]
    password_file: Option<PathBuf>,
    /// Use this snapshot instead of the newest copy. Repeat it for several volumes
    #[arg(long, value_name = "ID")]
    snapshot: Vec<String>,
    /// Only show which copy would be used, and how old it is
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
