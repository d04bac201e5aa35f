//! `skep stack follow` and `unfollow`: store which repository a stack follows, and show what becomes of its commit.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use skep_client::Client;
use skep_common::Hinted;
use skep_model::conditions::{ConditionKind, Severity};
use skep_model::source::{FollowRequest, FollowSettings, SourceDetails};
use skep_model::stack::DeploymentResult;
use tokio::time::{sleep, timeout};

use super::watch;
use crate::flags::parse;
use crate::ui::bars::Bars;
use crate::ui::output::line;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The conditions of a follower that will not read the files soon.
const STUCK: [ConditionKind; 3] = [ConditionKind::CrashLoop, ConditionKind::Unplaced, ConditionKind::UpdatePaused];
/// How long the images of a commit may take to build.
const ATTEMPT_TIMEOUT: Duration = Duration::from_hours(2);

/// Flags of `follow`.
#[derive(Debug, clap::Args)]
pub(crate) struct FollowFlags {
    /// Branch (default: that of the server)
    #[arg(long, requires = "url")]
    branch: Option<String>,
    /// Compose file in the repository, or its directory; several files are merged (default: the root)
    #[arg(long = "path", value_name = "PATH", requires = "url")]
    paths: Vec<String>,
    /// Profile whose services are included
    #[arg(long = "profile", value_name = "PROFILE", requires = "url")]
    profiles: Vec<String>,
    /// Time between two looks at the branch
    #[arg(long, value_parser = parse::duration, default_value = "2m", value_name = "DURATION", requires = "url")]
    every: Duration,
    /// Secret with TOKEN or USER:TOKEN, for a private repository
    #[arg(long, value_name = "SECRET", requires = "url")]
    credentials: Option<String>,
    /// Secret whose lines are added to the .env of each commit
    #[arg(long, value_name = "SECRET", requires = "url")]
    variables: Option<String>,
    /// Remove the services, networks, secrets and configs that a commit does not have any more
    #[arg(long, requires = "url")]
    prune: bool,
    /// Host name at which the Git server can announce a push
    #[arg(long, value_name = "HOST", requires = "url")]
    webhook: Option<String>,
    /// Fetch submodules. A commit can then lead the managers to any server, and use the credentials on the same one
    #[arg(long, requires = "url")]
    submodules: bool,
    /// Where the service that reads the files may run; its node gets its rights (default: node.role==manager)
    #[arg(long = "constraint", value_name = "CONSTRAINT", requires = "url")]
    constraints: Vec<String>,
    /// Exit without waiting for the deployment of the newest commit
    #[arg(short, long)]
    detach: bool,
    /// Stack
    stack: String,
    /// Address of the repository, such as https://git.example.com/shop.git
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
    let answer = client.stacks().follow(&stack, &FollowRequest { settings }).await?;
    let source = read(client, &stack).await?;
    line(format!("Stack {stack} follows {}", source.location()))?;
    if !answer.webhook_secret.is_empty() {
        line(format!("Webhook: {}\nSecret:  {}", source.webhook_url, answer.webhook_secret))?;
    }
    if detach {
        return line(format!("\"skep status {stack}\" shows the result"));
    }
    let hint = format!("the stack goes on following; \"skep service logs {}\" has the details", source.follower);
    let late = |_| Hinted::new(format!("commit {:.12} has no revision yet", source.commit), &hint);
    match timeout(ATTEMPT_TIMEOUT, await_revision(client, &stack)).await.map_err(late)?? {
        Ok((commit, revision)) => {
            line(format!("Commit {commit:.12} is revision {revision} of stack {stack}"))?;
            match earlier.is_some_and(|it| it.revision == revision && it.result == DeploymentResult::Deployed) {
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
    conditions.retain(|it| it.object.stack == stack && it.severity != Severity::Notice);
    let problems = Vec::from_iter(conditions.into_iter().map(|it| it.message));
    ensure!(problems.is_empty(), watch::with_problems(stack, &format!("stack {stack} is unchanged"), &problems));
    watch::print_urls(client, stack).await
}

/// Waits for the newest commit. Returns it with its revision, or what prevents that.
async fn await_revision(client: &Client, stack: &str) -> Result<Result<(String, u64), String>> {
    let bars = Bars::stderr();
    let _spinner = bars.spinner("Reading the files, and building their images");
    loop {
        let SourceDetails { commit, revision, refusal, look_error, paused, follower, .. } = read(client, stack).await?;
        if let Some(revision) = revision {
            return Ok(Ok((commit, revision)));
        }
        let conditions = client.swarm().health().await.map(|report| report.conditions).unwrap_or_default();
        let fault = conditions.into_iter().find(|it| it.object.name == follower && STUCK.contains(&it.kind));
        let pause = paused.then(|| "a user has paused the following".to_owned());
        let mut obstacles = [refusal, look_error].into_iter().chain(pause).chain(fault.map(|it| it.message));
        if let Some(why) = obstacles.find(|text| !text.is_empty()) {
            return Ok(Err(format!("commit {commit:.12} is not deployed: {why}")));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn read(client: &Client, stack: &str) -> Result<SourceDetails> {
    let source = watch::read(client, stack).await?.and_then(|found| found.source);
    source.with_context(|| format!("stack {stack} does not follow a repository any more"))
}

pub(super) async fn unfollow(client: &Client, stack: &str) -> Result<()> {
    client.stacks().unfollow(stack).await?;
    line(format!("Stack {stack} does not follow a repository any more"))
}
