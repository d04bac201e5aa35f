//! Shows the conditions that the managers report: as a list in words, and as the state of each object.

use std::collections::HashMap;

use maud::{Markup, html};
use skep_client::nodes::NodeExt as _;
use skep_client::services::ServiceSpecExt as _;
use skep_model::conditions::{Condition, ConditionKind, HealthReport, Severity, SubjectKind};
use skep_model::docker::{Node, TaskState};
use skep_model::service::Service;
use skep_model::stack::StackDetails;
use skep_model::task::Task;

use super::link::Place;
use super::parts::{Badge, Tone, ago, count, sentence};

/// Conditions in a list, and effects below each.
const MAX_SHOWN: usize = 12;
const MAX_EFFECTS: usize = 5;

/// A report, with the worst condition of each object.
pub(crate) struct Health<'a> {
    report: &'a HealthReport,
    by_id: HashMap<&'a str, &'a Condition>,
    by_stack: HashMap<&'a str, &'a Condition>,
}

impl<'a> Health<'a> {
    pub(crate) fn new(report: &'a HealthReport) -> Self {
        let mut conditions: Vec<_> = report.conditions.iter().rev().collect();
        // The last entry for a key stays: the first among the worst.
        conditions.sort_by_key(|condition| std::cmp::Reverse(tone(condition)));
        let has_id =
            |condition: &&&Condition| matches!(condition.object.kind, SubjectKind::Node | SubjectKind::Service);
        let by_id =
            conditions.iter().filter(has_id).map(|&condition| (condition.object.id.as_str(), condition)).collect();
        let by_stack = conditions.iter().map(|&condition| (condition.object.stack.as_str(), condition)).collect();
        Self { report, by_id, by_stack }
    }

    pub(crate) fn of_node(&self, node: &Node) -> Badge {
        self.state(self.by_id.get(node.id()), Tone::Good.badge("ready"))
    }

    pub(crate) fn of_stack(&self, stack: &StackDetails) -> Badge {
        let otherwise =
            if stack.services == 0 { Tone::Idle.badge("not deployed") } else { Tone::Good.badge("healthy") };
        self.state(self.by_stack.get(stack.name.as_str()), otherwise)
    }

    /// Whether the managers do not reach the node with this id.
    pub(crate) fn is_node_away(&self, id: &str) -> bool {
        self.report.conditions.iter().any(|condition| condition.object.id == id && is_away(condition))
    }

    pub(crate) fn of_service(&self, service: &Service) -> Badge {
        let status = service.service_status.clone().unwrap_or_default();
        let otherwise = match (service.spec.mode().is_job(), status.running_tasks, status.completed_tasks) {
            (false, Some(1..), _) => Tone::Good.badge("healthy"),
            (false, _, Some(1..)) if status.desired_tasks > Some(0) => Tone::Good.badge("completed"),
            (false, ..) => Tone::Idle.badge("stopped"),
            (true, Some(1..), _) => Tone::Busy.badge("running"),
            (true, _, Some(1..)) => Tone::Good.badge("completed"),
            (true, ..) => Tone::Idle.badge("waiting"),
        };
        self.state(self.by_id.get(service.id.as_str()), otherwise)
    }

    pub(crate) fn of_volume(&self, name: &str) -> Badge {
        let is_own =
            |condition: &&Condition| condition.object.kind == SubjectKind::Volume && condition.object.name == name;
        let worst = self.report.conditions.iter().filter(is_own).min_by_key(|condition| tone(condition));
        self.state(worst.as_ref(), Tone::Good.badge("ready"))
    }

    /// The managers only know the last report of a node that is away.
    pub(crate) fn of_task(&self, task: &Task) -> Badge {
        let state = task.status.state;
        match state {
            TaskState::FAILED | TaskState::REJECTED | TaskState::ORPHANED => Tone::Bad.badge(state),
            TaskState::COMPLETE | TaskState::SHUTDOWN | TaskState::REMOVE => Tone::Idle.badge(state),
            _ if self.by_id.get(task.node_id.as_str()).is_some_and(|worst| is_away(worst)) => {
                Tone::Warning.badge("unknown")
            }
            TaskState::RUNNING if task.desired_state == state => Tone::Good.badge(state),
            TaskState::RUNNING => Tone::Busy.badge("stopping"),
            _ => Tone::Busy.badge(state),
        }
    }

    fn state(&self, worst: Option<&&Condition>, otherwise: Badge) -> Badge {
        match worst {
            Some(condition) => tone(condition).badge(condition.kind.to_string().replace('-', " ")),
            None if self.report.current && self.report.omitted == 0 => otherwise,
            None => Tone::Warning.badge("unknown"),
        }
    }

    /// Lists the selected conditions. One whose cause is selected as well stands below it.
    pub(crate) fn list(&self, is_selected: impl Fn(&Condition) -> bool) -> Markup {
        let all = &self.report.conditions;
        let cause = |condition: &Condition| all.get(condition.cause? as usize);
        let mut groups: Vec<(&Condition, Vec<&Condition>)> = Vec::new();
        for condition in all.iter().filter(|condition| is_selected(condition)) {
            // Each cause is followed by its effects.
            match groups.last_mut().filter(|_| cause(condition).is_some_and(&is_selected)) {
                Some((_, effects)) => effects.push(condition),
                None => groups.push((condition, Vec::new())),
            }
        }
        html! { @if !groups.is_empty() { ul #conditions.conditions {
            @for (condition, effects) in groups.iter().take(MAX_SHOWN) { (entry(condition, cause(condition), effects)) }
            @if groups.len() > MAX_SHOWN { li.faint { (count(groups.len() - MAX_SHOWN, "further condition")) ": " code { "skep status" } } }
        } } }
    }
}

/// Whether the condition is that of a node which the managers do not reach.
pub(crate) fn is_away(condition: &Condition) -> bool {
    condition.object.kind == SubjectKind::Node
        && matches!(condition.kind, ConditionKind::Down | ConditionKind::Disconnected | ConditionKind::Unreachable)
}

pub(crate) fn tone(condition: &Condition) -> Tone {
    use ConditionKind::{Deploying, Moving, Removing, Starting, Updating};
    match (condition.severity, &condition.kind) {
        (Severity::Critical, _) => Tone::Bad,
        (Severity::Warning, _) => Tone::Warning,
        (Severity::Notice, Deploying | Moving | Removing | Starting | Updating) => Tone::Busy,
        (Severity::Notice, _) => Tone::Idle,
    }
}

fn entry(condition: &Condition, cause: Option<&Condition>, effects: &[&Condition]) -> Markup {
    let hint = Some(&condition.hint).filter(|hint| !hint.is_empty()).or(cause.map(|cause| &cause.hint));
    html! {
        li.note.(tone(condition)) {
            (tone(condition).mark())
            div {
                p.message { span.hidden { (format!("{:?}: ", condition.severity)) } (message(condition)) }
                @if let Some(cause) = cause { p { "Because: " (message(cause)) } }
                @if !effects.is_empty() { ul {
                    @for effect in effects.iter().take(MAX_EFFECTS) { li { (message(effect)) } }
                    @if effects.len() > MAX_EFFECTS { li { (count(effects.len() - MAX_EFFECTS, "further effect")) } }
                } }
                @if let Some(hint) = hint.filter(|hint| !hint.is_empty()) {
                    p.hint { @if hint.starts_with("skep ") { code { (hint) } } @else { (sentence(hint)) } }
                }
            }
            @if let Some(since) = &condition.since { span.since { "began " (ago(since)) } }
        }
    }
}

fn message(condition: &Condition) -> Markup {
    // The name of a service keeps its case.
    let name = &condition.object.name;
    let starts_with_name = condition.message.split([' ', '.']).next() == Some(name.as_str());
    let text = if starts_with_name {
        skep_common::text::message(&condition.message, 2000)
    } else {
        sentence(&condition.message)
    };
    Place::of_condition(&condition.object).map_or_else(|| html! { (text) }, |place| place.link(&text))
}
