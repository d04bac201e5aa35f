//! `skep volume move`: asks the managers to move a volume to another node, and watches.

use anyhow::Result;
use skep_client::Client;
use skep_model::moves::MoveRequest;

use crate::ui::moves::{named, watch};
use crate::ui::output::{line, note};

/// Flags of `move`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Copy nothing, and use the data that the node has under this name: after a restore, or the loss of a node
    #[arg(long)]
    adopt: bool,
    /// With --adopt: also use a copy that may be older than the volume's data
    #[arg(short, long, requires = "adopt")]
    force: bool,
    /// End the move that is in progress; the volume stays on its node
    #[arg(long, conflicts_with_all = ["adopt", "detach", "node"])]
    cancel: bool,
    /// Exit immediately instead of waiting; the same command without this flag shows the progress
    #[arg(short, long)]
    detach: bool,
    /// Volume; those that its services mount too move with it
    volume: String,
    /// Node that gets the volume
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
