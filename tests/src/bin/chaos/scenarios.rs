//! Injects each kind of fault alone, and checks the status of the cluster: it names the fault within 15 s, blames no
//! other cause, and is healthy 30 s after the repair. Among random faults, one would hide or explain another.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use skep_tests::clock;
use skep_tests::status::{self, FailingBackup, Finding};

use crate::faults::Injector;
use crate::schedule::{Fault, Target};

/// The status names a fault within this time.
const NAMED_WITHIN: Duration = Duration::from_secs(15);
/// The status is healthy this long after the repair.
const GONE_WITHIN: Duration = Duration::from_secs(30);
/// How long a fault without an effect is observed: longer than nodes take to report one.
const HARMLESS_TIME: Duration = Duration::from_secs(12);
/// The pause between two questions.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The kinds of conditions that nodes find themselves. Each is a false alarm, unless the fault expects it. The memory
/// is that of the host, and may really be short.
const FOUND_BY_NODES: [&str; 9] = [
    "disk-low",
    "disk-full",
    "disk-hangs",
    "disk-error",
    "network-error",
    "overlay-down",
    "clock-differs",
    "certificate-expires",
    "backup-failed",
];
/// The kinds for a node whose packets are lost. Which one comes first depends on the node's role.
const CUT_OFF: &[&str] = &["down", "unreachable", "overlay-down"];

/// Each kind of fault, with the kinds of conditions that name it. None: it has no effect.
fn faults(nodes: usize, managers: usize) -> Vec<(Fault, &'static [&'static str])> {
    let last = Target::Node(nodes);
    let mut all: Vec<(Fault, &[&str])> = vec![
        (Fault::FillDisk(last), &["disk-full"]),
        (Fault::HangDisk(last), &["disk-hangs"]),
        (Fault::BlockOverlay(last), &["overlay-down"]),
        (Fault::DropOneWay(1, nodes), CUT_OFF),
        (Fault::FillDisk(Target::Leader), &["disk-full"]),
        (Fault::HangDisk(Target::Leader), &["disk-hangs"]),
        (Fault::Starve(last), &[]),
        (Fault::Throttle(vec![nodes], 2), &[]),
        (Fault::Pause(last), &["slow", "unreachable"]),
        (Fault::KillDaemon(last), &["disconnected", "unreachable"]),
        (Fault::KillNode(last), CUT_OFF),
        (Fault::Isolate(vec![nodes]), CUT_OFF),
        (Fault::DropSent(last), CUT_OFF),
    ];
    if managers > 2 {
        all.push((Fault::KillDaemon(Target::Leader), &["disconnected", "unreachable"]));
    }
    all
}

/// Tries all kinds of faults. Fails if the status was wrong about one.
pub(crate) fn run(injector: &Injector<'_>) -> Result<()> {
    let (lab, mut wrong) = (injector.lab, Vec::new());
    let last = lab.nodes().pop().context("the lab has no node")?;
    wrong.extend(remaining(injector, Instant::now()));
    let mut backup = FailingBackup::prepare(lab, &last)?;
    let scenario =
        Scenario { injector, what: format!("{last} backup fails"), affected: &[], kinds: &["backup-failed"] };
    backup.set_failing(true)?;
    wrong.extend(scenario.observe(FailingBackup::VOLUME, || backup.set_failing(false))?);
    backup.remove()?;
    let scenario =
        Scenario { injector, what: format!("{last} has no memory left"), affected: &[], kinds: &["memory-low"] };
    status::exhaust_memory(lab, &last)?;
    wrong.extend(scenario.observe(&last, || status::restore_memory(lab, &last))?);
    if clock::can_shift() {
        let scenario = Scenario {
            injector,
            what: format!("{last} clock is a day ahead"),
            affected: &[],
            kinds: &["clock-differs"],
        };
        clock::shift(lab, &last, 1)?;
        wrong.extend(scenario.observe(&last, || clock::shift(lab, &last, 0))?);
    }
    for (fault, kinds) in faults(lab.nodes().len(), injector.managers.len()) {
        ensure!(!injector.stop.load(Ordering::Relaxed), "interrupted");
        let (what, nodes) = injector.resolve(&fault)?;
        let subject = nodes.last().context("a fault without a node")?;
        injector.begin(&fault, &nodes)?;
        wrong.extend(std::thread::scope(|scope| {
            if matches!(fault, Fault::Starve(_)) {
                scope.spawn(|| injector.starve(subject, HARMLESS_TIME));
            }
            Scenario { injector, what, affected: &nodes, kinds }.observe(subject, || injector.end(&fault, &nodes))
        })?);
    }
    wrong.iter().for_each(|wrong| println!("WRONG: {wrong}"));
    ensure!(wrong.is_empty(), "the status was wrong {} times", wrong.len());
    println!("passed: the status names each kind of fault in time, and is healthy after its repair");
    Ok(())
}

/// What the status still shows [`GONE_WITHIN`] after a repair. Returns as soon as it is healthy.
pub(crate) fn remaining(injector: &Injector<'_>, repaired: Instant) -> Option<String> {
    let limit = GONE_WITHIN.saturating_sub(repaired.elapsed());
    let healthy = || injector.managers.iter().try_for_each(|manager| status::require_healthy(injector.lab, manager));
    let error = skep_lab::poll(limit, POLL_INTERVAL, healthy).err()?;
    Some(format!("not healthy {} s after the repair: {error:#}", GONE_WITHIN.as_secs()))
}

/// A fault that has just been injected.
struct Scenario<'a> {
    injector: &'a Injector<'a>,
    what: String,
    /// These nodes are asked only if there is no other manager.
    affected: &'a [String],
    kinds: &'a [&'a str],
}

impl Scenario<'_> {
    /// Waits until the status names `subject`, repairs the fault, and waits until it is gone. Returns what was wrong.
    fn observe(&self, subject: &str, repair: impl FnOnce() -> Result<()>) -> Result<Vec<String>> {
        let begun = Instant::now();
        let mut wrong: Vec<String> =
            self.wait_until_named(subject).err().map(|error| format!("{error:#}")).into_iter().collect();
        let lasted = begun.elapsed().as_secs_f64();
        repair().with_context(|| format!("{} could not be undone", self.what))?;
        let repaired = Instant::now();
        wrong.extend(remaining(self.injector, repaired));
        let result = if self.kinds.is_empty() { "observed for" } else { "named after" };
        println!("{}: {result} {lasted:.1} s, gone after {:.1} s", self.what, repaired.elapsed().as_secs_f64());
        Ok(wrong.into_iter().map(|wrong| format!("{}: {wrong}", self.what)).collect())
    }

    fn wait_until_named(&self, subject: &str) -> Result<()> {
        let (begun, managers) = (Instant::now(), self.injector.managers);
        let asked = managers.iter().find(|manager| !self.affected.contains(manager)).unwrap_or(&managers[0]);
        let is_expected = |finding: &Finding| self.kinds.contains(&finding.kind.as_str());
        loop {
            let found = status::findings(self.injector.lab, asked);
            for finding in found.iter().flatten() {
                ensure!(
                    is_expected(finding) || !FOUND_BY_NODES.contains(&finding.kind.as_str()),
                    "false alarm: {finding:?}"
                );
            }
            let is_named = found.iter().flatten().any(|finding| is_expected(finding) && finding.is_about(subject));
            if self.kinds.is_empty() && begun.elapsed() > HARMLESS_TIME {
                return Ok(());
            } else if begun.elapsed() > NAMED_WITHIN {
                bail!("not named within {} s: {found:?}", NAMED_WITHIN.as_secs());
            } else if is_named || !self.injector.wait(POLL_INTERVAL) {
                return Ok(());
            }
        }
    }
}
