//! Generates sequences of changes of a service.

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

const MODES: [&str; 3] = ["--replicas 1", "--replicas 3", "--mode global"];
const ORDERS: [&str; 2] = ["stop-first", "start-first"];

/// What a user does with a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Image,
    Environment,
    Force,
    /// An update without a change.
    Repeat,
    Label,
    /// Sets a monitoring period that is longer than the run of a failing task. An automatic rollback restores it, and
    /// with a shorter one, the `docker` command would return at that moment, whatever the engine does.
    LongerMonitor,
    Scale(u32),
    Rollback,
    /// An update that does not wait. The next step interrupts it.
    Detached,
    /// An update whose tasks fail, with this failure action.
    Break(FailureAction),
    /// An update that ends the failures. It is a new version: with start-first, Skep may still run the tasks of the
    /// last working one, and would have nothing to replace.
    Repair,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureAction {
    Pause,
    Rollback,
    Continue,
}

impl Step {
    /// The arguments of `docker service`. `number` makes the values differ from those of earlier steps.
    pub(super) fn command(self, number: usize) -> String {
        let options = match self {
            Self::Rollback => return "rollback --quiet".to_owned(),
            Self::Image => format!("--image {}", image(number)),
            Self::Environment => format!("--env-add STEP={number}"),
            Self::Force => "--force".to_owned(),
            Self::Repeat | Self::LongerMonitor => String::new(),
            Self::Label => format!("--label-add step={number}"),
            Self::Scale(replicas) => format!("--replicas {replicas}"),
            Self::Detached => format!("--detach --env-add STEP={number}"),
            Self::Break(action) => {
                format!("--env-add FAIL=1 --update-failure-action {}", format!("{action:?}").to_lowercase())
            }
            Self::Repair => format!("--env-rm FAIL --env-add STEP={number}"),
        };
        format!("update --quiet --no-resolve-image --update-monitor {} {options}", self.monitoring_period())
    }

    /// Short, unless a busy machine could change the outcome.
    fn monitoring_period(self) -> &'static str {
        match self {
            // It must still run when the next step begins.
            Self::Detached => "5m",
            // Docker ignores a failure that it learns of after this period.
            Self::Break(_) => "15s",
            Self::LongerMonitor => "8s",
            _ => "2s",
        }
    }
}

/// The image of [`Step::Image`].
pub(super) fn image(number: usize) -> String {
    format!("busybox:{number}")
}

/// A service and its changes.
#[derive(Debug)]
pub(super) struct Scenario {
    /// The options of `docker service create`.
    pub(super) options: String,
    pub(super) steps: Vec<Step>,
}

/// A scenario for each mode and order. The seed decides the sequence of their steps.
pub(super) fn generate(seed: u64) -> Vec<Scenario> {
    let mut random = StdRng::seed_from_u64(seed);
    let services = MODES.into_iter().flat_map(|mode| ORDERS.map(|order| (mode, order)));
    services
        .map(|(mode, order)| Scenario {
            options: format!("{mode} --update-order {order} --rollback-order {order}"),
            steps: steps(&mut random, mode.starts_with("--replicas")),
        })
        .collect()
}

/// Each kind of step, in groups that begin and end with a healthy service.
fn steps(random: &mut StdRng, is_replicated: bool) -> Vec<Step> {
    let mut changes = vec![Step::Image, Step::Environment, Step::Force, Step::Label];
    if is_replicated {
        changes.push(Step::Scale(2));
    }
    let mut groups: Vec<Vec<Step>> = changes.into_iter().map(|change| vec![change]).collect();
    for _ in 0..2 {
        let undone = random.random_range(0..groups.len());
        groups[undone].push(Step::Rollback);
    }
    let after_pause = if random.random() { Step::Rollback } else { Step::Repair };
    groups.extend([
        vec![Step::Repeat],
        vec![Step::Detached, Step::Environment],
        vec![Step::Break(FailureAction::Pause), after_pause],
        // The second rollback is refused: there is no previous specification.
        vec![Step::LongerMonitor, Step::Break(FailureAction::Rollback), Step::Rollback],
        vec![Step::Break(FailureAction::Continue), Step::Repair],
    ]);
    groups.shuffle(random);
    groups.concat()
}
