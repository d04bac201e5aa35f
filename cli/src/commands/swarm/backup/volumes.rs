//! The second half of `skep swarm restore` from a repository: recovers the volumes of the lost nodes, and waits for all
//! services.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use skep_client::Client;
use skep_common::Hinted;
use skep_model::recovery::{RecoveryPlan, RecoveryRequest, RepositoryAccess};
use skep_model::swarm::Restored;

use crate::ui::backups::{LOSS, plan_recovery, recover};
use crate::ui::bars::Bars;
use crate::ui::moves::{named, persistently, wait_for_services};
use crate::ui::output::{line, warning};
use crate::ui::prompt;

/// How long the new manager may take to declare the lost nodes down.
const DOWN_TIMEOUT: Duration = Duration::from_mins(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const BY_HAND: &str = "\"skep status\" shows what each volume needs, such as: skep volume recover NAME";

/// `yes`: the user is not asked.
pub(super) async fn recover_all(
    client: &Client,
    restored: &Restored,
    repository: RepositoryAccess,
    yes: bool,
) -> Result<()> {
    let request = RecoveryRequest { repository: Some(repository), ..RecoveryRequest::default() };
    // Directories and the volumes of single replicas or global services can't follow a service to another node.
    let (mut failed, names): (Vec<_>, Vec<_>) =
        restored.lost_volumes.iter().cloned().partition(|volume| volume.contains(':'));
    for (id, (_, name)) in failed.iter().filter_map(|id| Some((id, id.split_once(':')?))) {
        if !name.starts_with('/') {
            warning(&format!(
                "volume {id} is not restored; a global service starts with an empty one. Stop the tasks that use \
                 {name} on a node, and run: skep volume restore --force --node NODE --from {id} {name}"
            ));
        }
    }
    await_loss(client, &names).await?;
    let mut plans: Vec<(String, RecoveryPlan)> = Vec::new();
    let mut fail = |name: String, error: anyhow::Error| {
        warning(&format!("{error:#}"));
        failed.push(name);
    };
    for name in names {
        if plans.iter().flat_map(|(_, plan)| &plan.copies).all(|copy| copy.volume != name) {
            match plan_recovery(client, &name, &request).await {
                Ok(plan) => plans.push((name, plan)),
                Err(error) => fail(name, error),
            }
        }
    }
    if !plans.is_empty() && !yes && !prompt::confirmed(LOSS)? {
        bail!(Hinted::new("the swarm is restored without its volumes", BY_HAND));
    }
    for (name, plan) in plans {
        recover(client, &name, &request, &plan).await.unwrap_or_else(|error| fail(name, error));
    }
    ensure!(failed.is_empty(), Hinted::new(format!("the swarm is restored without {}", named(&failed)), BY_HAND));
    let node = client.nodes().get(&restored.node_id).await?;
    // A forecast changes nothing, and has the shortfalls of all services.
    wait_for_services(async || Ok(persistently(|| client.nodes().forecast_drain(&node, &[])).await?.shortfalls))
        .await?;
    line("The services run. Unless this is a test restore, resume its backups: skep swarm backups enable")
}

/// Waits until the managers count these volumes as lost. The recovery of any other one says why it is not.
async fn await_loss(client: &Client, names: &[String]) -> Result<()> {
    let (begun, bars) = (Instant::now(), Bars::stderr());
    let _spinner = bars.spinner("Waiting for the former nodes");
    while begun.elapsed() < DOWN_TIMEOUT {
        let known = persistently(|| client.volumes().of_swarm()).await?;
        if names.iter().all(|name| known.iter().any(|volume| volume.name == *name && volume.needs_recovery)) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
