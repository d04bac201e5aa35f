//! `skep stack follower`: the process of a stack's Git sync service. It requests polls, and deploys the commits that
//! the managers say are due. It has no credentials, and keeps nothing between two polls.

mod checkout;
mod commit;
mod placeholders;
mod webhook;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use skep_client::Client;
use skep_common::Hinted;
use skep_common::phrases::BUILD_FAILED;
use skep_common::source::{BUILD_LOG_START, build_log_end};
use skep_model::source::{GitSyncOrder, GitSyncRefusal};
use skep_model::stack::{DeployDecision, DeployOptions, DeployRequest};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use self::checkout::Checkout;
use super::deploy;
use super::plan::{self, Detail};
use crate::ui::output::{self, error_text, line, note};

/// The shortest time between two polls, however many webhooks arrive.
const MIN_PAUSE: Duration = Duration::from_millis(500);
/// The pause after a request without an answer, so that a change of the leader loses no webhook.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long a manager may take for a poll.
const ANSWER_TIMEOUT: Duration = Duration::from_mins(2);
/// How long the files, the builds and the request of one commit may take.
const ATTEMPT_TIMEOUT: Duration = Duration::from_hours(2);
/// The width of plans in the log.
const WIDTH: usize = 120;

/// Marks an error that the files alone have caused.
#[derive(Debug, thiserror::Error)]
#[error("its files can't be deployed")]
struct InvalidFiles;

/// Returns when the node has another binary, with which the task then starts again.
pub(super) async fn run(client: &Client, stack: &str) -> Result<()> {
    checkout::remove().context("failed to remove the previous Git checkout")?;
    let pushed = Arc::new(Notify::new());
    let polls = async {
        while !std::env::current_exe().is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)")) {
            let pause = Box::pin(poll(client, stack)).await.inspect_err(show).unwrap_or(RETRY_DELAY);
            tokio::join!(sleep(MIN_PAUSE), async { drop(timeout(pause, pushed.notified()).await) });
        }
    };
    tokio::select! {
        () = polls => line("Skep was upgraded, so Git sync restarts"),
        served = webhook::serve(Arc::clone(&pushed)) => served.context("the webhook server failed"),
        stopped = stop_signal() => Ok(stopped?),
    }
}

async fn stop_signal() -> std::io::Result<()> {
    #[cfg(unix)]
    tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?.recv().await;
    #[cfg(not(unix))]
    tokio::signal::ctrl_c().await?;
    Ok(())
}

fn show(error: &anyhow::Error) {
    note(format!("Error: {}", error_text(error)));
}

/// Returns the time until the next poll.
async fn poll(client: &Client, stack: &str) -> Result<Duration> {
    let order = timeout(ANSWER_TIMEOUT, client.stacks().poll(stack)).await.context("no manager is reachable")??;
    let Some(attempt) = order.attempt else { return Ok(Duration::from_nanos(order.pause)) };
    let deployed = timeout(ATTEMPT_TIMEOUT, deploy(client, stack, attempt, order)).await;
    if let Err(error) = deployed.context("timed out").flatten().inspect_err(show) {
        let cause = error_text(&error).replace(&format!("{}/", commit::DIRECTORY), "");
        let refusal = GitSyncRefusal { attempt, cause, is_final: error.is::<InvalidFiles>() };
        timeout(ANSWER_TIMEOUT, client.stacks().refuse(stack, &refusal)).await.context("no manager is reachable")??;
    }
    Ok(Duration::ZERO)
}

/// Returns when the managers have the content. They deploy it, and roll it back if it fails.
async fn deploy(client: &Client, stack: &str, attempt: u64, order: GitSyncOrder) -> Result<()> {
    let GitSyncOrder { commit, variables, settings, .. } = order;
    line(format!("{BUILD_LOG_START}{commit}"))?;
    let _files = Checkout::unpack(client.stacks().source_files(stack, attempt).await?).await?;
    let converted = commit::read(stack, &settings, &variables).context(InvalidFiles)?;
    // A tag that has moved in its registry is no change of this commit.
    let document = deploy::build(client, stack, converted, true).await;
    let document = document.map_err(|error| anyhow::Error::msg(build_failure(&error_text(&error))))?;
    let request =
        DeployRequest { document, prune: settings.prune, commit, attempt: Some(attempt), ..Default::default() };
    let answer = client.stacks().deploy(stack, &request).await;
    if answer.is_err() && !request.prune && is_valid_with_prune(client, stack, &request).await {
        let hint = "a service of the stack is not in the file; use \"skep stack follow --prune\", or remove it";
        return answer.map(drop).context(Hinted::new("the plan was rejected", hint));
    }
    let answer = answer?;
    output::text(&plan::text(&answer, Detail::Objects, WIDTH))?;
    if answer.decision == DeployDecision::Unconfirmed {
        let hint =
            format!("if that is intended, deploy this commit yourself, with its .env: skep stack deploy {stack}");
        // A leader of 1865e963 sends only notes.
        let risks = if answer.risks.is_empty() { &answer.notes } else { &answer.risks };
        bail!(Hinted::new(format!("the commit puts data at risk: {}", risks.join("; ")), hint));
    }
    line(build_log_end(&request.commit, answer.revision))
}

/// Says why a build failed. The builder reports a failed step in Docker's words.
fn build_failure(error: &str) -> String {
    let step = error.split_once("The command '").and_then(|(_, rest)| rest.rsplit_once("' returned a non-zero code: "));
    let Some((command, code)) = step else { return format!("{BUILD_FAILED}: {error}") };
    format!("{BUILD_FAILED}: `{}` exited with code {code}", command.trim_start_matches("/bin/sh -c "))
}

/// After a rename, the former service still has the port or the host name.
async fn is_valid_with_prune(client: &Client, stack: &str, request: &DeployRequest) -> bool {
    let options = DeployOptions { dry_run: true, ..DeployOptions::default() };
    client.stacks().deploy(stack, &DeployRequest { prune: true, options, ..request.clone() }).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_build_names_its_command() {
        let step = "The command '/bin/sh -c npm ci' returned a non-zero code: 1";
        assert_eq!(build_failure(step), "build failed: `npm ci` exited with code 1");
        assert_eq!(build_failure("No such image: x"), "build failed: No such image: x");
    }
}
