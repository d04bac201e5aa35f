//! Formats a report: each cause, and indented below it what suffers.

use skep_model::conditions::{Condition, ConditionKind, HealthReport, Severity, SwarmTotals};

use crate::ui::style::Tone;
use crate::ui::{changes, failure, human};

/// The most lines for conditions: with the rest of the report, they fit on a screen.
const MAX_LINES: usize = 18;
/// The most effects of one cause, so that other causes get room too.
const MAX_EFFECTS: usize = 4;

/// `width`: that of the terminal. `all`: no condition is left out.
pub(super) fn report(report: &HealthReport, width: usize, all: bool) -> String {
    let mut text = String::new();
    if !report.current {
        text += &changes::wrap("This is the manager's last known state, and may be out of date.", width, "");
        text.push('\n');
    }
    if report.selected.is_empty() {
        text += &totals(&report.totals, report.current);
        if report.healthy && report.conditions.is_empty() {
            text += &format!("{}\n", Tone::Good.paint("everything is healthy"));
        }
    }
    for selected in report.selected.iter().filter(|selected| !selected.state.is_empty()) {
        let state = Tone::of_state(&selected.state).paint(&selected.state);
        text += &format!("{} {} is {state}\n", selected.object.kind, selected.object.name);
    }
    text += &conditions(report, width, all);
    for node in &report.selected {
        for (service, tasks) in &node.tasks {
            text += &format!("{} runs {} of service {service}\n", node.object.name, human::count(*tasks, "task"));
        }
    }
    if let Some(last) = &report.last_failure {
        let command = format!("skep service failures {}", last.service);
        let is_mentioned = report.conditions.iter().any(|condition| condition.hint == command);
        if !is_mentioned || !last.output.is_empty() {
            let when = format!("last recorded failure, {}", human::ago(&last.at).to_lowercase());
            text += &failure::recorded(&when, last, width);
            text += &hint(if is_mentioned { "" } else { &command }, "", width);
        }
    }
    text
}

fn totals(totals: &SwarmTotals, is_current: bool) -> String {
    let SwarmTotals { nodes, managers, services, running_tasks } = *totals;
    format!(
        "{}{} ({}), {}, {}\n",
        if is_current { "" } else { "last known: " },
        human::count(nodes, "node"),
        human::count(managers, "manager"),
        human::count(services, "service"),
        human::count(running_tasks, "running task"),
    )
}

/// The place of a condition in its tree.
#[derive(Clone, Copy, Default)]
struct TreePosition {
    depth: usize,
    is_shown: bool,
    effects: usize,
    /// The consumers of a disk explain its condition, so its effects must not hide them.
    consumers: usize,
}

/// Only the conditions of a report.
pub(super) fn conditions(report: &HealthReport, width: usize, all: bool) -> String {
    let (mut text, mut is_full) = (String::new(), false);
    let mut positions: Vec<TreePosition> = Vec::with_capacity(report.conditions.len());
    for condition in &report.conditions {
        let (depth, has_room) = match condition.cause.and_then(|cause| positions.get_mut(cause as usize)) {
            Some(cause) => {
                let siblings =
                    if condition.kind == ConditionKind::DiskUsage { &mut cause.consumers } else { &mut cause.effects };
                *siblings += 1;
                let has_room = *siblings <= MAX_EFFECTS;
                (cause.depth + 1, cause.is_shown && has_room)
            }
            None => (0, true),
        };
        let lines = item(condition, depth, width);
        is_full |= !all && has_room && !text.is_empty() && text.lines().count() + lines.lines().count() > MAX_LINES;
        let is_shown = all || (has_room && !is_full);
        if is_shown {
            text += &lines;
        }
        positions.push(TreePosition { depth, is_shown, ..TreePosition::default() });
    }
    let hidden = positions.iter().filter(|position| !position.is_shown).count() as u64;
    match (hidden, report.omitted) {
        (0, 0) => text,
        (0, omitted) => format!("{text}and {omitted} more: skep status NAME\n"),
        (hidden, omitted) => format!("{text}and {} more: skep status --all\n", hidden + omitted),
    }
}

fn item(condition: &Condition, depth: usize, width: usize) -> String {
    let indent = "  ".repeat(depth);
    let age = condition.since.as_deref().map(human::ago).unwrap_or_default().to_lowercase();
    let age = age.strip_suffix(" ago").map(|age| format!(" (for {age})")).unwrap_or_default();
    let tone = match condition.severity {
        Severity::Notice => Tone::Plain,
        Severity::Warning => Tone::Warning,
        Severity::Critical => Tone::Bad,
    };
    let message = changes::wrap(&format!("{indent}- {}{age}", condition.message), width, &format!("{indent}  "));
    format!("{}\n{}", tone.paint(message), hint(&condition.hint, &indent, width))
}

fn hint(hint: &str, indent: &str, width: usize) -> String {
    let indent = format!("{indent}    ");
    if hint.is_empty() { String::new() } else { changes::wrap(&format!("{indent}{hint}"), width, &indent) + "\n" }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn condition(message: &str, hint: &str, cause: Option<u32>) -> Condition {
        Condition { message: message.to_owned(), hint: hint.to_owned(), cause, ..Condition::default() }
    }

    fn with(conditions: Vec<Condition>) -> HealthReport {
        let totals = SwarmTotals { nodes: 3, managers: 1, services: 7, running_tasks: 1 };
        HealthReport { current: true, healthy: conditions.is_empty(), conditions, totals, ..HealthReport::default() }
    }

    #[test]
    fn effects_are_below_their_cause_and_lines_fit_on_the_terminal() {
        let long = "shop_db is down (0/1 running): shop_db.1 failed on n2, restarting: no space left on device";
        let mut conditions = vec![
            condition("node n2 has a full disk", "skep system df --filter node=n2", None),
            condition(long, "skep service failures shop_db", Some(0)),
            condition("stack shop is partly deployed", "", Some(1)),
        ];
        conditions
            .extend(["a", "b", "c", "d", "e"].map(|name| condition(&format!("service {name} may fail"), "", Some(0))));
        conditions.push(condition("node n3 is drained", "", None));
        let expected = "\
3 nodes (1 manager), 7 services, 1 running task
- node n2 has a full disk
    skep system df --filter node=n2
  - shop_db is down (0/1 running): shop_db.1 failed on n2, restarting: no space
    left on device
      skep service failures shop_db
    - stack shop is partly deployed
  - service a may fail
  - service b may fail
  - service c may fail
- node n3 is drained
and 2 more: skep status --all
";
        assert_eq!(report(&with(conditions.clone()), 80, false), expected);
        assert!(report(&with(conditions), 80, true).ends_with("  - service e may fail\n- node n3 is drained\n"));
    }

    #[test]
    fn a_long_report_fits_on_a_screen() {
        let many = vec![condition("node n is down", "skep node ls", None); 100];
        let text = report(&with(many), 80, false);
        assert!(text.lines().count() <= 24 && text.ends_with("and 91 more: skep status --all\n"), "{text}");
    }

    #[test]
    fn only_a_current_report_without_conditions_is_healthy() {
        assert!(report(&with(Vec::new()), 80, false).ends_with("1 running task\neverything is healthy\n"));
        let old = HealthReport { current: false, ..with(vec![condition("this manager has no quorum", "", None)]) };
        let text = report(&old, 80, false);
        assert!(text.contains("may be out of date.\nlast known: 3 nodes"), "{text}");
    }
}
