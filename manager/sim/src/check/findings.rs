//! Records how each evaluation of a check ends: passed, violated, or exempted for a named reason.
//!
//! ```text
//! findings
//!     .check(Violation::NeedlessPause)
//!     .exempt_if(was_disk_full, Exemption::FullDisk)
//!     .require(has_failed_process, service.name());
//! ```
//!
//! A checker evaluates a check once for each occasion on which the promise applies, such as a start or a stop. An
//! exemption is for an occasion on which it applies, but can't be judged.

use std::collections::BTreeSet;
use std::fmt::Display;

use super::{Coverage, Exemption, Mark, Violation};

/// What the checkers have found in one run.
#[derive(Default)]
pub(crate) struct CheckResults {
    pub(crate) violations: BTreeSet<Violation>,
    /// The descriptions that are not printed yet. Only the first violation of each kind has one.
    pub(crate) messages: Vec<String>,
    pub(crate) coverage: Coverage,
}

/// One evaluation of a check.
#[must_use = "only `require` and `skip` record the result"]
pub(crate) struct Evaluation<'a> {
    findings: &'a mut CheckResults,
    check: Violation,
    exemption: Option<Exemption>,
}

impl CheckResults {
    /// Begins an evaluation of the check that finds this violation.
    pub(crate) fn check(&mut self, check: Violation) -> Evaluation<'_> {
        Evaluation { findings: self, check, exemption: None }
    }

    /// Notes that the run has reached a situation.
    pub(crate) fn mark(&mut self, mark: Mark) {
        self.coverage.reach(mark);
    }

    pub(crate) fn mark_if(&mut self, is_reached: bool, mark: Mark) {
        if is_reached {
            self.mark(mark);
        }
    }
}

impl Evaluation<'_> {
    /// Of several reasons, the first one is counted.
    pub(crate) fn exempt_if(self, applies: bool, reason: Exemption) -> Self {
        self.exempt_for(applies.then_some(reason))
    }

    pub(crate) fn exempt_for(self, reason: Option<Exemption>) -> Self {
        Self { exemption: self.exemption.or(reason), ..self }
    }

    /// Ends the evaluation as exempted, without knowing whether the promise holds.
    pub(crate) fn skip(self, reason: Exemption) {
        self.exempt_for(Some(reason)).require(false, "");
    }

    /// Ends the evaluation. `details` describe the violation.
    pub(crate) fn require(self, holds: bool, details: impl Display) {
        let Self { findings, check, exemption } = self;
        findings.coverage.count(check, exemption, holds);
        if exemption.is_none() && !holds && findings.violations.insert(check) {
            findings.messages.push(format!("VIOLATION {check}: {details}"));
        }
    }
}
