//! Says in words whether the cluster is healthy, and which metrics are old or missing.

use std::time::Duration;

use ratatui::style::Stylize;
use ratatui::text::Line;
use skep_model::conditions::{HealthReport, Severity};
use tokio::time::Instant;

use super::{foreign, marked};
use crate::app::App;
use crate::observed::{NodeRole, Observed};
use crate::rows::{Mark, Tab};

const MAX_ERROR_LINES: usize = 4;
/// As wide as the symbol of a state.
const INDENT: &str = "  ";

/// The first line of the screen.
pub(super) fn headline(observed: &Observed, now: Instant) -> Line<'static> {
    let report = observed.health.current().and_then(Option::as_deref);
    let own = |what| (Mark::Neutral, what, "these are the containers of this node".to_owned());
    let (mark, verdict, reason) = match (observed.role.value, report) {
        _ if observed.role.failure.is_some() => (Mark::Bad, "no connection", "trying again".to_owned()),
        (NodeRole::Worker, _) => own("worker"),
        (NodeRole::Locked, _) => own("locked manager"),
        (NodeRole::Standalone, _) => own("not in a swarm"),
        (NodeRole::Manager, Some(report)) => verdict(report),
        (NodeRole::Manager, None) => match (&observed.health.failure, observed.health.at) {
            (Some(failure), _) => (Mark::Warning, "health unknown", failure.to_string()),
            (None, Some(_)) => (Mark::Neutral, "health unknown", "this manager does not report it".to_owned()),
            (None, None) => (Mark::Neutral, "reading", String::new()),
        },
    };
    let mut line = Line::from_iter(marked(mark, verdict).into_iter().map(Stylize::bold));
    if let Some(oldest) = observed.oldest().filter(|_| observed.failure().is_some()) {
        line.push_span(format!("  the list is {} old", age(now.saturating_duration_since(oldest))).yellow());
    }
    line.extend(["  ".into(), foreign(&reason)]);
    line
}

fn verdict(report: &HealthReport) -> (Mark, &'static str, String) {
    let problems: Vec<_> =
        report.conditions.iter().filter(|condition| condition.severity != Severity::Notice).collect();
    let Some(first) = problems.first() else {
        if !report.current || !report.healthy {
            return (Mark::Warning, "health unknown", "the managers did not confirm the state".to_owned());
        }
        let totals = [(report.totals.nodes, "node"), (report.totals.services, "service")];
        let counts = totals.into_iter().chain([(report.totals.running_tasks, "task")]);
        return (
            Mark::Good,
            "healthy",
            counts.map(|(number, what)| count(number, what)).collect::<Vec<_>>().join(", "),
        );
    };
    let worst = problems.iter().map(|condition| condition.severity).max().unwrap_or(first.severity);
    let more =
        if problems.len() > 1 { format!(" (and {} more: skep status)", problems.len() - 1) } else { String::new() };
    (worst.into(), "not healthy", format!("{}{more}", first.message))
}

/// The lines above the keys.
pub(super) fn notes(app: &App, width: u16) -> Vec<Line<'static>> {
    let observed = &app.observed;
    let missing = match (&observed.usage.value.warning, &observed.history.value.missing[..]) {
        (Some(warning), _) => Some(warning.clone()),
        (None, []) => None,
        (None, missing) => Some(format!("history is missing: {}", missing.join("; "))),
    };
    let without_history = observed.history.failure.as_ref().filter(|_| app.tab != Tab::Tasks);
    let metrics = match (observed.failure(), missing, without_history) {
        (Some(failure), ..) => wrapped(Mark::Bad, &failure.to_string(), width),
        _ if app.log.is_some() => Vec::new(),
        (None, Some(missing), _) => vec![marked(Mark::Warning, &missing)],
        (None, None, Some(failure)) => vec![marked(Mark::Neutral, &format!("sums of containers only: {failure}"))],
        (None, None, None) => Vec::new(),
    };
    metrics.into_iter().chain(app.notice.iter().flat_map(|notice| wrapped(Mark::Warning, notice, width))).collect()
}

/// An error has its cause at the end, so it gets several lines.
fn wrapped(mark: Mark, error: &str, width: u16) -> Vec<Line<'static>> {
    let error = foreign(error).content;
    let parts = textwrap::wrap(&error, usize::from(width).saturating_sub(INDENT.len()));
    let mut lines: Vec<_> = parts.iter().take(MAX_ERROR_LINES).map(|part| marked(mark, part)).collect();
    for symbol in lines.iter_mut().skip(1).filter_map(|line| line.spans.first_mut()) {
        *symbol = INDENT.into();
    }
    lines
}

fn count(number: u64, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

fn age(age: Duration) -> String {
    match age.as_secs() {
        seconds @ ..120 => count(seconds, "second"),
        seconds @ 120..7200 => count(seconds / 60, "minute"),
        seconds => count(seconds / 3600, "hour"),
    }
}
