//! Takes the floating IP of the swarm, and keeps it while this node's router is healthy and a majority of the voters
//! agrees. No manager takes part: they only choose the voters. [`skep_lifecycle::floating`] has the rules.
//!
//! A node that is drained or cut off from the overlay networks is a *last resort*: it gives the address up once, and
//! asks for it later than the others. So the address stays available if no other node can take it.

mod hook;
mod votes;

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skep_lifecycle::floating::{
    AfterVote, INTERVAL, JITTER, Tally, VOTE_TIMEOUT, after_vote, lifetime_seconds, may_hold, retry_pause,
};
use skep_netdrv::SilentPeers;
use skep_netdrv::floating::{FloatingError, FloatingLink};
use skep_proto::v1::{FloatingIp, FloatingReport};
use skep_runtime::Fence;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::assignments::Assignments;
use crate::state::WorkerState;
use hook::HookRun;
use votes::Votes;

/// How much earlier than a last resort the other nodes may ask: enough for their next step and one split vote.
const HEAD_START: Duration = Duration::from_millis(1500);
/// How long the router may fail to answer. That is enough for its restart.
const ROUTER_TIMEOUT: Duration = Duration::from_millis(2500);
/// How long systemd may take to tell its state. The daemon's exit waits for that.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(3);
/// The first renewals are announced, and then one in this many: a neighbour may miss an announcement.
const ANNOUNCEMENTS: u64 = 10;
/// How long a node whose hook has failed leaves the address to the others. That is enough for two of them to try.
const HOOK_PAUSE: Duration = Duration::from_secs(30);

/// Starts the task that takes and renews the address.
pub(crate) fn start(
    worker: Arc<WorkerState>,
    hook: Option<PathBuf>,
    router_fails: Arc<AtomicBool>,
    silent: watch::Receiver<SilentPeers>,
) {
    let (stop, task) = (worker.floating.stop.clone(), worker.floating.task.clone());
    task.spawn(Box::pin(async move {
        let candidacy = watch::Sender::new(false);
        let holder = Candidate {
            votes: Votes::new(Arc::clone(&worker)),
            worker: &worker,
            hook,
            silent,
            claim: None,
            has_given_head_start: false,
        };
        let (last_step, shuts_down) = (CancellationToken::new(), AtomicBool::new(false));
        let deadline = async {
            stop.cancelled().await;
            // The renewals go on meanwhile, so a slow answer does not shorten the time for the next daemon.
            let has_floating_ip = worker.assigned.borrow().floating().is_some();
            shuts_down.store(has_floating_ip && machine_is_shutting_down().await, Ordering::Relaxed);
            last_step.cancel();
            sleep(INTERVAL).await;
        };
        tokio::select! {
            () = check_router(&worker, &router_fails, &candidacy) => {}
            () = holder.run(candidacy.subscribe(), &last_step, &shuts_down) => {}
            () = deadline => {}
        }
    }));
}

/// Publishes whether this node may have the address.
async fn check_router(worker: &WorkerState, router_fails: &AtomicBool, candidacy: &watch::Sender<bool>) {
    let mut assigned = worker.assigned.subscribe();
    let is_candidate =
        |all: &Arc<Assignments>| all.floating().is_some_and(|floating| may_hold(floating, &worker.voter.node_id));
    loop {
        let works = async {
            // Without host names, the address leads to the published ports.
            while worker.assigned.borrow().router().is_some() {
                if !router_fails.load(Ordering::Relaxed) && ask_router().await.is_ok() {
                    break;
                }
                sleep(JITTER).await;
            }
        };
        let is_wanted = is_candidate(&assigned.borrow_and_update());
        candidacy.send_replace(is_wanted && timeout(ROUTER_TIMEOUT, works).await.is_ok());
        if is_wanted { sleep(INTERVAL).await } else { drop(assigned.wait_for(is_candidate).await) }
    }
}

/// The kernel also accepts connections for a process that hangs, but only the router closes them.
async fn ask_router() -> std::io::Result<usize> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, skep_net_plan::ROUTER_PORTS[0])).await?;
    stream.shutdown().await?;
    stream.read(&mut [0]).await
}

/// Whether systemd is stopping all services. A machine without it counts as staying up.
async fn machine_is_shutting_down() -> bool {
    let mut systemctl = tokio::process::Command::new("systemctl");
    let answer = timeout(SYSTEMD_TIMEOUT, systemctl.arg("is-system-running").kill_on_drop(true).output()).await;
    matches!(answer, Ok(Ok(output)) if output.stdout.starts_with(b"stopping"))
}

struct Candidate<'a> {
    worker: &'a WorkerState,
    votes: Votes,
    hook: Option<PathBuf>,
    silent: watch::Receiver<SilentPeers>,
    claim: Option<AddressClaim>,
    /// Whether it has waited for the other nodes since one of them last had the address.
    has_given_head_start: bool,
}

/// An address for which this node has asked the voters.
struct AddressClaim {
    address: Ipv4Addr,
    link: FloatingLink,
    renewals: u64,
    expires: Instant,
    hook: Option<HookRun>,
    /// Whether this node was a last resort at the last step.
    as_last_resort: bool,
}

impl Candidate<'_> {
    /// `shuts_down`: whether the machine goes down after `stop`, and not only the daemon.
    async fn run(mut self, mut candidacy: watch::Receiver<bool>, stop: &CancellationToken, shuts_down: &AtomicBool) {
        while !stop.is_cancelled() {
            match self.step(&mut candidacy).await {
                Some(next) => _ = stop.run_until_cancelled(tokio::time::sleep_until(next)).await,
                None => _ = stop.run_until_cancelled(candidacy.changed()).await,
            }
        }
        if self.claim.is_none() {
            return;
        }
        if shuts_down.load(Ordering::Relaxed) {
            tracing::info!("the machine shuts down, so another node gets the floating IP");
            let floating = self.worker.assigned.borrow().floating().cloned().unwrap_or_default();
            self.give_up(&floating).await;
            self.votes.finish_calls().await;
        } else {
            // The next daemon takes over before the address expires.
            self.step(&mut candidacy).await;
        }
    }

    /// Returns the time of the next step. `None`: when the candidacy changes.
    async fn step(&mut self, candidacy: &mut watch::Receiver<bool>) -> Option<Instant> {
        let floating = self.worker.assigned.borrow().floating().cloned().unwrap_or_default();
        let address = floating.address.parse().ok().filter(|_| *candidacy.borrow_and_update());
        if self.claim.as_ref().is_some_and(|claim| Some(claim.address) != address) {
            self.give_up(&floating).await;
        }
        let Some(address) = address else {
            self.report(None);
            return None;
        };
        let (started, wait) = (Instant::now(), self.worker.voter.own_wait());
        if self.claim.is_none() && !wait.is_zero() {
            self.has_given_head_start = false;
            return Some(started + wait.min(INTERVAL) + JITTER.mul_f32(rand::random()));
        }
        let has_successor = floating.voters.iter().filter(|voter| voter.may_hold).count() > 1;
        if has_successor && self.must_step_back() {
            self.give_up(&floating).await;
            self.report(None);
            self.has_given_head_start = true;
            return Some(started + HEAD_START);
        }
        let hook_error = self.hook_run().filter(|hook| hook.takeover_has_failed()).and_then(HookRun::error);
        if let Some(error) = hook_error.filter(|_| has_successor) {
            self.give_up(&floating).await;
            self.report(Some(error));
            return Some(started + HOOK_PAUSE);
        }
        let result = self.renew(&floating, address).await;
        let next = match result {
            Ok(false) => Instant::now() + retry_pause(started.elapsed(), rand::random()),
            Ok(true) | Err(_) => started + INTERVAL,
        };
        if !matches!(result, Ok(true)) {
            self.give_up(&floating).await;
        }
        self.report(result.err().map(|error| error.to_string()));
        Some(next)
    }

    fn is_last_resort(&self) -> bool {
        self.worker.assigned.borrow().node().is_some_and(|node| node.drained) || self.silent.borrow().is_cut_off
    }

    /// Whether the other nodes should get a head start now.
    fn must_step_back(&mut self) -> bool {
        let is_last_resort = self.is_last_resort();
        let has_stepped_back = match &mut self.claim {
            Some(claim) => std::mem::replace(&mut claim.as_last_resort, is_last_resort),
            // After a restart of the daemon, the address expires unless it is renewed at once.
            None => self.has_given_head_start || self.worker.voter.has_voted_for_itself(),
        };
        is_last_resort && !has_stepped_back
    }

    /// Takes or renews the lease and the address. Returns whether this node may keep the address.
    async fn renew(&mut self, floating: &FloatingIp, address: Ipv4Addr) -> Result<bool, FloatingError> {
        let as_last_resort = self.is_last_resort();
        let claim = match &mut self.claim {
            Some(claim) => claim,
            None => {
                let link = FloatingLink::find(address, self.hook.is_some()).await?;
                self.claim.insert(AddressClaim {
                    address,
                    link,
                    renewals: 0,
                    expires: Instant::now(),
                    hook: None,
                    as_last_resort,
                })
            }
        };
        claim.link.check_carrier().await?;
        if claim.renewals > 0 && Instant::now() >= claim.expires {
            // Another node may have had the address meanwhile, so the announcements and the hook are due again.
            return Ok(false);
        }
        // Unlike `Instant`, this clock continues while the machine is suspended.
        let asked = Fence::now();
        let since_vote = move || Fence::now().saturating_sub(asked);
        let tally = timeout(VOTE_TIMEOUT, self.votes.request(floating)).await.unwrap_or(Tally::Open);
        // Providers answer ARP for all addresses.
        if tally == Tally::Granted && claim.renewals == 0 && self.hook.is_none() {
            claim.link.check_unused().await?;
        }
        let mut seconds = match after_vote(tally, since_vote(), Instant::now() < claim.expires) {
            AfterVote::Renew(seconds) => seconds,
            AfterVote::Keep => return Ok(true),
            AfterVote::GiveUp => return Ok(false),
        };
        loop {
            claim.link.renew(seconds).await?;
            // The lifetime may have begun only now, and must not outlast the promises.
            match lifetime_seconds(since_vote()) {
                0 => return Ok(false),
                left if left < seconds => seconds = left,
                _ => break,
            }
        }
        claim.expires = Instant::now() + Duration::from_secs(seconds.into());
        if claim.renewals == 0 {
            tracing::info!(%address, "this node has the floating IP");
            claim.hook = self.hook.clone().map(|program| HookRun::start(program, address));
        }
        if claim.renewals < ANNOUNCEMENTS || claim.renewals.is_multiple_of(ANNOUNCEMENTS) {
            claim.link.announce()?;
        }
        claim.renewals += 1;
        Ok(true)
    }

    /// Removes the address, and then frees the voters for another node.
    async fn give_up(&mut self, floating: &FloatingIp) {
        let Some(AddressClaim { address, link, renewals, hook, .. }) = self.claim.take() else { return };
        drop(hook);
        if renewals > 0 {
            tracing::info!(%address, "this node gives up the floating IP");
        }
        match link.remove().await {
            Ok(()) => self.votes.release(floating),
            Err(error) => {
                tracing::warn!(
                    %address, %error,
                    "failed to remove the floating IP from the network interface; it stays until its lifetime expires"
                )
            }
        }
    }

    fn hook_run(&self) -> Option<&HookRun> {
        self.claim.as_ref()?.hook.as_ref()
    }

    fn report(&self, error: Option<String>) {
        let report = FloatingReport {
            held_address: self.claim.as_ref().map(|claim| claim.address.to_string()).unwrap_or_default(),
            error: error.or_else(|| self.hook_run()?.error()).unwrap_or_default(),
        };
        self.worker.facts.update(|facts| facts.floating = (report != FloatingReport::default()).then_some(report));
    }
}
