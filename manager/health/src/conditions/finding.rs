//! Conditions while they are derived, and their order in a report.

use std::cmp::Reverse;

use skep_common::{shortened, text};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Condition, ConditionKind, ConditionSubject, Severity};

/// The most conditions in a report. Nobody reads more, and the report stays below 10 MB.
const MAX_CONDITIONS: usize = 5000;
/// The most characters of a message. Errors of tasks and nodes are part of it.
pub(crate) const MAX_MESSAGE_CHARS: usize = 600;

/// Names a finding as the cause of a later one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FindingId(usize);

/// A condition that has no position in a report yet.
#[derive(Debug, Clone)]
pub(super) struct Finding {
    pub(super) subject: ConditionSubject,
    pub(super) kind: ConditionKind,
    pub(super) severity: Severity,
    since: UnixTime,
    message: String,
    hint: String,
    cause: Option<FindingId>,
    provisional: bool,
}

impl Finding {
    /// A warning. `message` is a sentence that names the subject.
    pub(super) fn new(subject: &ConditionSubject, kind: ConditionKind, message: impl Into<String>) -> Self {
        Self {
            subject: subject.clone(),
            kind,
            severity: Severity::Warning,
            since: UnixTime::EPOCH,
            message: message.into(),
            hint: String::new(),
            cause: None,
            provisional: false,
        }
    }

    pub(super) fn notice(self) -> Self {
        Self { severity: Severity::Notice, ..self }
    }

    pub(super) fn critical(self) -> Self {
        Self { severity: Severity::Critical, ..self }
    }

    pub(super) fn critical_if(self, is_critical: bool) -> Self {
        if is_critical { self.critical() } else { self }
    }

    pub(super) fn provisional_if(self, provisional: bool) -> Self {
        Self { provisional, ..self }
    }

    pub(super) fn since(self, since: UnixTime) -> Self {
        Self { since, ..self }
    }

    pub(super) fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: hint.into(), ..self }
    }

    pub(super) fn caused_by(self, cause: Option<FindingId>) -> Self {
        Self { cause, ..self }
    }

    fn to_condition(&self, cause: Option<u32>) -> Condition {
        // The error of a node or task may have a hint.
        let message = skep_common::inline_hints(&self.message);
        Condition {
            subject: Some(self.subject.clone()),
            kind: self.kind.into(),
            severity: self.severity.into(),
            since_ns: self.since.as_ns(),
            message: shortened(&text::line(&message, usize::MAX), MAX_MESSAGE_CHARS),
            hint: text::line(&self.hint, MAX_MESSAGE_CHARS),
            cause,
            provisional: self.provisional,
        }
    }
}

/// The findings so far. A cause precedes its effects, so they form trees.
#[derive(Debug, Default)]
pub(super) struct Findings(Vec<Finding>);

impl Findings {
    pub(super) fn add(&mut self, finding: Finding) -> FindingId {
        let id = FindingId(self.0.len());
        debug_assert!(finding.cause.is_none_or(|cause| cause < id), "a cause precedes its effects");
        self.0.push(finding);
        id
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (FindingId, &Finding)> {
        self.0.iter().enumerate().map(|(at, finding)| (FindingId(at), finding))
    }

    /// Keeps the selected findings, their effects, and their causes.
    pub(super) fn about(self, is_selected: impl Fn(&Finding) -> bool) -> Self {
        let mut is_kept = Vec::with_capacity(self.0.len());
        for finding in &self.0 {
            is_kept.push(is_selected(finding) || finding.cause.is_some_and(|cause| is_kept[cause.0]));
        }
        for (at, finding) in self.0.iter().enumerate().rev() {
            if let Some(cause) = finding.cause {
                is_kept[cause.0] |= is_kept[at];
            }
        }
        let mut kept = Self::default();
        let mut new_ids: Vec<Option<FindingId>> = Vec::with_capacity(self.0.len());
        for (finding, is_kept) in self.0.into_iter().zip(is_kept) {
            let cause = finding.cause.and_then(|cause| new_ids[cause.0]);
            new_ids.push(is_kept.then(|| kept.add(finding.caused_by(cause))));
        }
        kept
    }

    /// The conditions in the order of a report, and the number of those that exceed its limit. A finding is as urgent
    /// as its worst effect. Those of the swarm come first among equals.
    pub(super) fn into_conditions(self) -> (Vec<Condition>, u64) {
        let all = self.0;
        let mut urgency: Vec<Severity> = all.iter().map(|finding| finding.severity).collect();
        let (mut roots, mut effects) = (Vec::new(), vec![Vec::new(); all.len()]);
        for (at, finding) in all.iter().enumerate().rev() {
            match finding.cause {
                Some(FindingId(cause)) => {
                    urgency[cause] = urgency[cause].max(urgency[at]);
                    effects[cause].push(at);
                }
                None => roots.push(at),
            }
        }
        let last_first = |mut siblings: Vec<usize>, cause: Option<u32>| {
            siblings.sort_by_key(|&at| (Reverse(urgency[at]), all[at].subject.kind, &all[at].subject.name, at));
            siblings.into_iter().rev().map(move |at| (at, cause))
        };
        let mut stack: Vec<_> = last_first(roots, None).collect();
        let mut conditions = Vec::new();
        while let Some((at, cause)) = stack.pop().filter(|_| conditions.len() < MAX_CONDITIONS) {
            stack.extend(last_first(std::mem::take(&mut effects[at]), u32::try_from(conditions.len()).ok()));
            conditions.push(all[at].to_condition(cause));
        }
        let omitted = (all.len() - conditions.len()) as u64;
        (conditions, omitted)
    }
}

/// `summary: details`, or only the summary if there are no details. The errors of tasks lose their first word.
pub(super) fn explained(summary: &str, details: &str) -> String {
    let details = details.strip_prefix("task: ").unwrap_or(details);
    if details.is_empty() { summary.to_owned() } else { format!("{summary}: {details}") }
}

/// Bytes in the largest unit that leaves two digits: nodes report approximate numbers.
pub(super) fn size(bytes: u64) -> String {
    let units = [(1_000_000_000_000, "TB"), (1_000_000_000, "GB"), (1_000_000, "MB"), (1000, "kB")];
    let (unit, name) = units.into_iter().find(|(unit, _)| bytes / unit >= 10).unwrap_or((1, "B"));
    format!("{} {name}", bytes / unit)
}
