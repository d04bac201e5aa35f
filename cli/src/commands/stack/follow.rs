//! `skep stack follow` and `unfollow`: store which repository a stack follows, and show what becomes of its commit.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use skep_client::Client;
use skep_common::Hinted;
use skep_common::phrases::{commit_not_deployed, short_commit};
use skep_model::conditions::{ConditionKind, Severity};
use skep_model::revision::DeploymentResult;
use skep_model::source::{FollowRequest, FollowSettings, SourceDetails};
use tokio::time::{sleep, timeout};

use super::watch;
use crate::flags::parse;
use crate::ui::bars::Bars;
use crate::ui::output::{line, note};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The conditions of a Git sync service that will not read the files soon.
const STUCK: [ConditionKind; 3] = [ConditionKind::CrashLoop, ConditionKind::Unplaced, ConditionKind::UpdatePaused];
/// How long the images of a commit may take to build.
const ATTEMPT_TIMEOUT: Duration = Duration::from_hours(2);

/// Flags of `follow`.
#[derive(Debug, clap::Args)]
pub(crate) struct FollowFlags {
    /// Branch to deploy (default: the default branch of the repository)
    #[arg(long, requires = "url")]
    branch: Option<String>,
    /// Path of the Compose file or its directory in the repository. Repeat to merge several files (default: the root
    /// directory)
    #[arg(long = "path", value_name = "PATH", requires = "url")]
    paths: Vec<String>,
    /// Enable the services of a Compose profile, repeatable
    #[arg(long = "profile", value_name = "PROFILE", requires = "url")]
    profiles: Vec<String>,
    /// How often to check for new commits
    #[arg(long, value_parser = parse::duration, default_value = "2m", value_name = "DURATION", requires = "url")]
    every: Duration,
    /// Name of a secret with the login for a private repository, as TOKEN or USER:TOKEN
    #[arg(long, value_name = "SECRET", requires = "url")]
    credentials: Option<String>,
    /// Name of a secret with NAME=VALUE lines, which are added to the .env file of each commit
    #[arg(long, value_name = "SECRET", requires = "url")]
    variables: Option<String>,
    /// Remove services, networks, secrets and configs that are no longer in the Compose file
    #[arg(long, requires = "url")]
    prune: bool,
    /// Serve a webhook at this host name, so that the Git server can report each push immediately
    #[arg(long, value_name = "HOST", requires = "url")]
    webhook: Option<String>,
    /// Fetch submodules. Warning: a commit can then make the managers connect to any server, and read other
    /// repositories on the same server with your credentials
    #[arg(long, requires = "url")]
    submodules: bool,
    /// Placement constraint for the Git sync service. Choose trusted nodes, because the node gets the permissions of
    /// that service (default: node.role==manager)
    #[arg(long = "constraint", value_name = "CONSTRAINT", requires = "url")]
    constraints: Vec<String>,
    /// Exit immediately instead of waiting for the latest commit to be deployed
    #[arg(short, long)]
    detach: bool,
    /// Name of the stack
    stack: String,
    /// URL of the repository, such as https://git.example.com/shop.git. Omit it to resume after a pause, or to retry
    /// the latest commit
    #[allow(rustdoc::bare_urls, reason = "it is a help text")]
    url: Option<String>,
}

pub(super) async fn follow(client: &Client, flags: FollowFlags) -> Result<()> {
    let (stack, detach) = (flags.stack, flags.detach);
    let settings = flags.url.map(|url| FollowSettings {
        url,
        branch: flags.branch.unwrap_or_default(),
        paths: flags.paths,
        profiles: flags.profiles,
        interval: i64::try_from(flags.every.as_nanos()).unwrap_or(i64::MAX),
        credentials: flags.credentials.unwrap_or_default(),
        variables: flags.variables.unwrap_or_default(),
        prune: flags.prune,
        webhook_host: flags.webhook.unwrap_or_default(),
        submodules: flags.submodules,
        constraints: flags.constraints,
    });
    let earlier = watch::read(client, &stack).await?.and_then(|found| found.revisions.into_iter().next());
    let answer = client.stacks().follow(&stack, &FollowRequest { settings, expected: None }).await?;
    let source = read(client, &stack).await?;
    line(format!("Stack {stack} syncs with {}", source.location()))?;
    if let Some(warning) = source.settings.credentials_warning() {
        note(format!("WARNING: {warning}"));
    }
    if !answer.webhook_secret.is_empty() {
        line(format!("Webhook: {}\nSecret:  {}", source.webhook_url, answer.webhook_secret))?;
    }
    if detach {
        return line(format!("\"skep status {stack}\" shows the result"));
    }
    let hint = format!("Git sync continues; \"skep service logs {}\" has the details", source.git_sync_service);
    let late = |_| Hinted::new(commit_not_deployed(&source.commit, "timed out waiting for it"), &hint);
    match timeout(ATTEMPT_TIMEOUT, await_revision(client, &stack)).await.map_err(late)?? {
        Ok((commit, revision)) => {
            line(format!("Commit {} is revision {revision} of stack {stack}", short_commit(&commit)))?;
            match earlier
                .is_some_and(|previous| previous.revision == revision && previous.result == DeploymentResult::Deployed)
            {
                true => require_health(client, &stack).await,
                false => watch::deployment(client, &stack, revision, &[]).await,
            }
        }
        Err(obstacle) => bail!(Hinted::new(obstacle, hint)),
    }
}

/// The result of an earlier deployment does not say whether its services still work.
async fn require_health(client: &Client, stack: &str) -> Result<()> {
    watch::starting_tasks(client, stack).await;
    let mut conditions = client.swarm().health().await?.conditions;
    conditions.retain(|condition| condition.object.stack == stack && condition.severity != Severity::Notice);
    let problems = Vec::from_iter(conditions.into_iter().map(|condition| condition.message));
    ensure!(problems.is_empty(), watch::with_problems(stack, &format!("stack {stack} is unchanged"), &problems));
    watch::print_urls(client, stack).await
}

/// Waits for the newest commit. Returns it with its revision, or what prevents that.
async fn await_revision(client: &Client, stack: &str) -> Result<Result<(String, u64), String>> {
    let bars = Bars::stderr();
    let _spinner = bars.spinner("Reading the commit and building its images");
    loop {
        let SourceDetails { commit, revision, refusal, poll_error, paused, git_sync_service, .. } =
            read(client, stack).await?;
        if let Some(revision) = revision {
            return Ok(Ok((commit, revision)));
        }
        let conditions = client.swarm().health().await.map(|report| report.conditions).unwrap_or_default();
        let fault = conditions
            .into_iter()
            .find(|condition| condition.object.name == git_sync_service && STUCK.contains(&condition.kind));
        let pause = paused.then(|| "Git sync is paused".to_owned());
        let mut obstacles =
            [refusal, poll_error].into_iter().chain(pause).chain(fault.map(|condition| condition.message));
        if let Some(why) = obstacles.find(|text| !text.is_empty()) {
            return Ok(Err(commit_not_deployed(&commit, &why)));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn read(client: &Client, stack: &str) -> Result<SourceDetails> {
    let source = watch::read(client, stack).await?.and_then(|found| found.source);
    source.with_context(|| format!("Git sync was turned off for stack {stack}"))
}

pub(super) async fn pause(client: &Client, stack: &str) -> Result<()> {
    client.stacks().pause(stack).await?;
    line(format!("Git sync is paused for stack {stack}; to resume: skep stack follow {stack}"))
}

pub(super) async fn unfollow(client: &Client, stack: &str) -> Result<()> {
    client.stacks().unfollow(stack).await?;
    line(format!("Git sync is off for stack {stack}"))
}
