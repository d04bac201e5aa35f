//! `skep volume move`: asks the managers to move a volume to another node, and watches.

use anyhow::Result;
use skep_client::Client;
use skep_model::moves::MoveRequest;

use crate::ui::moves::{named, watch};
use crate::ui::output::{line, note};

/// Flags of `move`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Do not copy anything. Use the volume of the same name that is already on NODE, for example after a restore
    #[arg(long)]
    adopt: bool,
    /// With --adopt, use the volume on NODE even if its data may be out of date
    #[arg(short, long, requires = "adopt")]
    force: bool,
    /// Cancel the move in progress. The volume stays on its current node
    #[arg(long, conflicts_with_all = ["adopt", "detach", "node"])]
    cancel: bool,
    /// Exit immediately instead of waiting. To see the progress later, repeat the command without this flag
    #[arg(short, long)]
    detach: bool,
    /// Volume to move. Other volumes of the same services move with it
    volume: String,
    /// Node to move the volume to
    #[arg(required_unless_present = "cancel")]
    node: Option<String>,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<()> {
    let Some(node) = args.node else {
        let status = client.volumes().cancel_move(&args.volume).await?;
        return line(format!(
            "{}: the move is cancelled; the data stays on node {}",
            named(&status.volumes),
            status.source
        ));
    };
    let request = MoveRequest { node, adopt: args.adopt, force: args.force };
    let status = client.volumes().start_move(&args.volume, &request).await?;
    if args.detach {
        return status.volumes.iter().try_for_each(line);
    }
    tokio::select! {
        ended = watch(client, &args.volume, &status.id) => ended,
        Ok(()) = tokio::signal::ctrl_c() => {
            note(format!("The move continues. To end it: skep volume move --cancel {}", args.volume));
            anyhow::bail!("interrupted")
        }
    }
}
