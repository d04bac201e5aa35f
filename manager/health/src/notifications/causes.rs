//! Reduces a report to the causes that deserve a message, and finds which earlier ones are gone.

use std::collections::{BTreeMap, BTreeSet};

use skep_common::shortened;
use skep_proto::id::VolumeId;
use skep_proto::v1::ConditionKind as Kind;
use skep_proto::v1::{Condition, ConditionSubject, HealthReport, Severity, SubjectKind};
use skep_state::State;

/// The most effects in a message, and the most characters of each. Chats refuse messages above 2,000 characters.
const MAX_EFFECTS: usize = 5;
const MAX_EFFECT_CHARS: usize = 200;

/// Identifies a condition over time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Topic {
    subject: SubjectKind,
    id: String,
    family: Family,
}

/// Kinds that replace each other while their cause stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Family {
    Outage,
    Absence,
    Tasks,
    Disk,
    Certificate,
    /// Each failover loses writes, so each is announced. This is its time.
    Failover(i64),
    Single(Kind),
}

impl Topic {
    pub(super) fn of(condition: &Condition) -> Self {
        let family = match condition.kind() {
            Kind::NoQuorum | Kind::NoLeader | Kind::NotStoring => Family::Outage,
            Kind::Down | Kind::Disconnected | Kind::Slow | Kind::NotReported | Kind::Unreachable => Family::Absence,
            Kind::Starting | Kind::Degraded | Kind::Failed | Kind::CrashLoop => Family::Tasks,
            Kind::Unhealthy | Kind::Unplaced | Kind::UpdatePaused => Family::Tasks,
            Kind::DiskLow | Kind::DiskFull | Kind::DiskHangs | Kind::DiskError => Family::Disk,
            Kind::NoCertificate | Kind::CertificateExpires | Kind::CertificateExpired => Family::Certificate,
            Kind::FailedOver => Family::Failover(condition.since_ns),
            kind => Family::Single(kind),
        };
        Self { subject: condition.subject().kind(), id: condition.subject().id.clone(), family }
    }

    fn is_absent_node(&self) -> bool {
        self.subject == SubjectKind::Node && self.family == Family::Absence
    }
}

/// A condition that no other one explains.
#[derive(Debug)]
pub(super) struct Cause {
    pub(super) topic: Topic,
    /// With the severity of its worst effect.
    pub(super) condition: Condition,
    pub(super) effects: Vec<String>,
}

impl Cause {
    /// Whether a failed deployment of this stack or service can leave the condition behind.
    pub(super) fn may_follow_from(&self, deployed: &ConditionSubject) -> bool {
        let subject = self.condition.subject();
        let is_part = subject == deployed || (deployed.kind() == SubjectKind::Stack && subject.stack == deployed.id);
        is_part
            && matches!(self.topic.family, Family::Tasks | Family::Single(Kind::HalfDeployed | Kind::RevisionFailed))
    }

    pub(super) fn is_about_targets(&self) -> bool {
        self.condition.kind() == Kind::NotNotified
    }
}

/// What a report means for notifications.
#[derive(Debug, Default)]
pub(super) struct Causes {
    /// The worst first; one for each topic.
    pub(super) roots: Vec<Cause>,
    /// Also those of effects, and of conditions that are not announced.
    topics: BTreeSet<Topic>,
    /// The ids of the nodes whose faults the report lacks.
    silent_nodes: BTreeSet<String>,
    is_incomplete: bool,
}

impl Causes {
    pub(super) fn of(report: &HealthReport) -> Self {
        let all = report.conditions.as_slice();
        let mut trees: BTreeMap<usize, Vec<&Condition>> = BTreeMap::new();
        for (at, condition) in all.iter().enumerate().filter(|(_, condition)| is_problem(condition)) {
            let root = std::iter::successors(Some(at), |at| cause_of(all, *at)).last().unwrap_or(at);
            trees.entry(root).or_default().extend((root != at).then_some(condition));
        }
        let mut seen = BTreeSet::new();
        let roots = trees.into_iter().map(|(root, effects)| cause(&all[root], &effects));
        let relevant = all.iter().filter(|condition| condition.severity() > Severity::Notice);
        let is_silence = |condition: &&Condition| {
            let is_down = condition.kind() == Kind::CertificateExpired
                || (condition.kind() == Kind::ClockDiffers && condition.severity() == Severity::Critical);
            condition.subject().kind() == SubjectKind::Node && (is_down || Topic::of(condition).is_absent_node())
        };
        Self {
            roots: roots.filter(|cause| seen.insert(cause.topic.clone())).collect(),
            topics: relevant.map(Topic::of).collect(),
            silent_nodes: all.iter().filter(is_silence).map(|condition| condition.subject().id.clone()).collect(),
            is_incomplete: report.omitted > 0,
        }
    }

    pub(super) fn of_outage(outage: Option<Condition>) -> Self {
        Self::of(&HealthReport { conditions: outage.into_iter().collect(), ..HealthReport::default() })
    }

    /// Whether the report shows that a condition is over. A full disk is not repaired when its node goes down.
    pub(super) fn is_gone(&self, state: &State, condition: &Condition) -> bool {
        let topic = Topic::of(condition);
        let is_unknown = match topic.subject {
            SubjectKind::Node => self.silent_nodes.contains(&topic.id),
            SubjectKind::Volume => match state.volume(VolumeId::new(&topic.id)) {
                Some(volume) => self.silent_nodes.contains(&volume.node_id),
                None => !self.silent_nodes.is_empty(),
            },
            SubjectKind::Swarm | SubjectKind::Service | SubjectKind::Stack => false,
        };
        !(self.is_incomplete || is_unknown || self.topics.contains(&topic))
    }
}

pub(super) fn is_outage(condition: &Condition) -> bool {
    Topic::of(condition).family == Family::Outage
}

/// The messages of effects, within the limits of a notification.
pub(super) fn listed(effects: Vec<&str>) -> Vec<String> {
    let more = effects.len().saturating_sub(MAX_EFFECTS);
    let shown = effects.into_iter().take(MAX_EFFECTS).map(|message| shortened(message, MAX_EFFECT_CHARS));
    shown.chain((more > 0).then(|| format!("and {more} more"))).collect()
}

fn cause(root: &Condition, effects: &[&Condition]) -> Cause {
    let severity = effects.iter().map(|effect| effect.severity()).fold(root.severity(), Severity::max);
    Cause {
        topic: Topic::of(root),
        condition: Condition { severity: severity.into(), cause: None, ..root.clone() },
        effects: listed(effects.iter().map(|effect| effect.message.as_str()).collect()),
    }
}

/// Tasks that start, and nodes that a new leader has not heard yet, become other conditions if they take too long.
fn is_problem(condition: &Condition) -> bool {
    condition.severity() > Severity::Notice && condition.kind() != Kind::Starting && !condition.provisional
}

/// The position of the problem that explains a condition. A report names no cause if there may be several.
fn cause_of(all: &[Condition], at: usize) -> Option<usize> {
    let condition = &all[at];
    let of_node = |is_match: fn(&Condition) -> bool| {
        all.iter().position(|other| other.subject().kind() == SubjectKind::Node && is_problem(other) && is_match(other))
    };
    match (condition.cause, condition.subject().kind(), condition.kind()) {
        (Some(cause), ..) => Some(cause as usize).filter(|cause| *cause < at && is_problem(&all[*cause])),
        (None, SubjectKind::Swarm, Kind::FragileQuorum) => of_node(|other| other.kind() == Kind::Unreachable),
        (None, SubjectKind::Service, Kind::RouterError) => of_node(|other| other.kind() == Kind::RouterError),
        (None, ..) => None,
    }
}
