//! The second half of `skep swarm restore` from a repository: recovers the volumes of the lost nodes, and waits for all
//! services.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use skep_client::Client;
use skep_common::Hinted;
use skep_model::recovery::{RecoveredCopy, RecoveryPlan, RecoveryRequest, RepositoryAccess};
use skep_model::swarm::Restored;

use crate::ui::backups::{LOSS, print_plan, read_plan, start_recovery};
use crate::ui::bars::Bars;
use crate::ui::moves::{await_volumes, named, persistently, wait_for_services};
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
    // Backups have no directories of nodes.
    let (mut failed, ids): (Vec<_>, Vec<_>) = restored.lost_volumes.iter().cloned().partition(|id| id.contains(":/"));
    await_loss(client, &ids).await?;
    let mut plans: Vec<(String, RecoveryPlan)> = Vec::new();
    let mut fail = |id: String, error: anyhow::Error| {
        warning(&format!("{error:#}"));
        failed.push(id);
    };
    for id in ids {
        if plans.iter().flat_map(|(_, plan)| &plan.copies).all(|copy| copy.volume != id) {
            match plan_beside(client, &id, &request, &plans).await {
                Ok(plan) => plans.push((id, plan)),
                Err(error) => fail(id, error),
            }
        }
    }
    if !plans.is_empty() && !yes && !prompt::confirmed(LOSS)? {
        bail!(Hinted::new("the swarm was restored, but not its volumes", BY_HAND));
    }
    for (id, plan) in plans {
        restore(client, &id, &request, &plan).await.unwrap_or_else(|error| fail(id, error));
    }
    ensure!(failed.is_empty(), Hinted::new(format!("the swarm was restored, but not {}", named(&failed)), BY_HAND));
    let node = client.nodes().get(&restored.node_id).await?;
    // A forecast changes nothing, and has the shortfalls of all services.
    wait_for_services(async || Ok(persistently(|| client.nodes().forecast_drain(&node, &[])).await?.shortfalls))
        .await?;
    line("The services run. Unless this is a test restore, resume its backups: skep backup enable")
}

/// Prints and returns the plan for a volume, unless an earlier plan takes one of its names on the same node. The
/// replicas of a service have volumes with one name, so each needs a node of its own.
async fn plan_beside(
    client: &Client,
    id: &str,
    request: &RecoveryRequest,
    earlier: &[(String, RecoveryPlan)],
) -> Result<RecoveryPlan> {
    let plan = read_plan(client, id, request).await?;
    let name = |copy: &RecoveredCopy| copy.volume.rsplit(':').next().map(str::to_owned);
    let mut taken =
        earlier.iter().filter(|(_, other)| other.node_id == plan.node_id).flat_map(|(_, other)| &other.copies);
    if let Some(other) = taken.find(|other| plan.copies.iter().any(|copy| name(copy) == name(other))) {
        let message = format!(
            "can't restore volume {id}: {} has the same name and is restored to node {}",
            other.volume, plan.node
        );
        bail!(Hinted::new(message, format!("join another node, and run: skep volume recover {id}")));
    }
    print_plan(&plan)?;
    Ok(plan)
}

async fn restore(client: &Client, id: &str, request: &RecoveryRequest, plan: &RecoveryPlan) -> Result<()> {
    for started in start_recovery(client, id, request, plan).await? {
        await_volumes(client, &started).await?;
    }
    Ok(())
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
