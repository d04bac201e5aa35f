//! Formats the plan of a deployment, which the managers have computed. Pure.

use skep_client::revisions::{self, IMAGE, IMAGE_ID, REPLICA_COUNT};
use skep_model::revision::{RevisionDetails, StackAction, StackChange};
use skep_model::stack::DeployAnswer;

use crate::ui::style::Tone;
use crate::ui::{changes, human};

/// The settings that every plan shows, because they can't contain a password.
const PUBLIC_VALUES: [&str; 3] = [IMAGE, IMAGE_ID, REPLICA_COUNT];

/// How much of a plan is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    /// The objects that change, with their images and replicas.
    Objects,
    /// All old and new values.
    Values,
}

/// One object per line, with its differences below it, and then the notes. `width`: the width of the terminal.
pub(super) fn text(plan: &DeployAnswer, detail: Detail, width: usize) -> String {
    let mut text = String::new();
    if let Some(target) = &plan.restores {
        let line = format!("The stack rolls back to revision {}  {}", target.revision, origin(target));
        text.push_str(&format!("{}\n", changes::wrap(&line, width, "    ")));
    }
    for change in &plan.changes {
        text.push_str(&format!("{}\n", heading(change)));
        let mut shown = revisions::of_planned_change(change);
        shown.retain(|value| detail == Detail::Values || PUBLIC_VALUES.contains(&value.path.as_str()));
        text.push_str(&changes::lines(&shown, width));
        text.extend(change.details.iter().map(|text| changes::wrap(&format!("    {text}"), width, "    ") + "\n"));
    }
    match plan.unchanged {
        0 => {}
        1 => text.push_str("= 1 object unchanged\n"),
        unchanged => text.push_str(&format!("= {unchanged} objects unchanged\n")),
    }
    for note in &plan.notes {
        text.push_str(&format!("{}\n", changes::wrap(&format!("{} {note}", Tone::Warning.paint("!")), width, "  ")));
    }
    text
}

/// The age, author, commit and note of a revision.
pub(super) fn origin(revision: &RevisionDetails) -> String {
    let mut text = human::ago(&revision.started_at);
    let about = if revision.note.is_empty() { &revision.commit_details.subject } else { &revision.note };
    for (prefix, value) in [(" by ", &revision.author), ("  commit ", &revision.short_commit()), ("  ", about)] {
        if !value.is_empty() {
            text.extend([prefix, value]);
        }
    }
    text
}

/// `~ service web: its tasks are replaced`.
pub(super) fn heading(StackChange { kind, name, action, replaces_tasks, .. }: &StackChange) -> String {
    let sign = match action {
        StackAction::Create => Tone::Good.paint("+"),
        StackAction::Update => Tone::Warning.paint("~"),
        StackAction::Remove => Tone::Bad.paint("-"),
    };
    format!("{sign} {kind} {name}{}", if *replaces_tasks { ": its tasks are replaced" } else { "" })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_model::revision::StackObjectKind::{self, Network, Secret, Service};

    use super::*;

    fn plan() -> DeployAnswer {
        let change = |kind: StackObjectKind, name: &str, action| StackChange {
            kind,
            name: name.to_owned(),
            action,
            ..StackChange::default()
        };
        let spec = |version: &str, env: &[&str]| {
            let container = json!({ "Image": format!("registry.example.com/shop/frontend:{version}"), "Env": env });
            serde_json::from_value(json!({ "TaskTemplate": { "ContainerSpec": container } })).ok()
        };
        let frontend = StackChange {
            replaces_tasks: true,
            before: spec("2026.1", &[]),
            after: spec("2026.2", &["DATABASE_URL=postgres://shop:hunter2@db/shop"]),
            digests: Some(["0123456789ab", "ba9876543210"].map(String::from)),
            details: vec!["new content of secret shop_password".to_owned()],
            ..change(Service, "shop_frontend", StackAction::Update)
        };
        let password = StackChange {
            details: vec!["new content".to_owned()],
            ..change(Secret, "shop_password", StackAction::Update)
        };
        let note = "network shop_back differs from the file (Attachable, Subnet), but networks can't be changed: give it \
                    another name";
        let (created, removed) =
            (change(Network, "shop_default", StackAction::Create), change(Service, "shop_old", StackAction::Remove));
        DeployAnswer {
            changes: vec![created, password, frontend, removed],
            unchanged: 1,
            notes: vec![note.to_owned()],
            ..DeployAnswer::default()
        }
    }

    #[test]
    fn a_plan_fits_on_narrow_and_wide_terminals() {
        let shown = [80, 160].map(|width| format!("{width} columns\n{}", text(&plan(), Detail::Values, width)));
        for (shown, width) in shown.iter().zip([80, 160]) {
            assert!(shown.lines().all(|line| line.chars().count() <= width), "{shown}");
        }
        insta::assert_snapshot!(shown.join("\n"));
    }

    #[test]
    fn the_plan_of_a_rollback_says_to_what_it_returns() {
        let (commit, note) = (format!("{}-dirty", "a".repeat(40)), "Faster checkout".to_owned());
        let restores = Some(RevisionDetails { revision: 4, commit, note, ..RevisionDetails::default() });
        let shown = text(&DeployAnswer { restores, ..DeployAnswer::default() }, Detail::Objects, usize::MAX);
        assert!(shown.starts_with("The stack rolls back to revision 4 "), "{shown}");
        assert!(shown.ends_with("  commit aaaaaaa-dirty  Faster checkout\n"), "{shown}");
    }

    #[test]
    fn the_plan_for_a_log_has_no_values() {
        let shown = text(&plan(), Detail::Objects, usize::MAX);
        assert!(shown.contains("new content of secret shop_password") && !shown.contains("hunter2"), "{shown}");
        assert!(shown.contains("frontend:2026.2"), "{shown}");
    }
}
