//! `skep service history`: the last specifications of a service, who made them, and what each changed.

use anyhow::Result;
use skep_client::Client;
use skep_client::revisions::{listed_image, of_revisions};
use skep_client::services::ContainerSpecExt;
use skep_common::phrases::WITH_EXCEPTIONS;
use skep_model::docker::ServiceUpdateStatusStateEnum as State;
use skep_model::service::{Revision, ScalingStep};

use super::spec;
use crate::ui::style::Tone;
use crate::ui::{changes, human, output, table};

pub(super) async fn print(client: &Client, service: &str, format: Option<&str>) -> Result<()> {
    let revisions = client.services().history(service).await?;
    match format {
        None | Some("table") => output::text(&text(&revisions, changes::width())),
        Some(format) => table::items(&revisions, format),
    }
}

/// Formats the history. `revisions`: the newest first. `width`: the width of the terminal.
fn text(revisions: &[Revision], width: usize) -> String {
    let mut text = String::new();
    for (at, revision) in revisions.iter().enumerate() {
        text.push_str(&describe(revision, revisions.get(at + 1), at == 0, width));
    }
    text
}

/// A line with the revision, its age, author and image; below it the result and what differs from the revision before.
fn describe(revision: &Revision, before: Option<&Revision>, is_newest: bool, width: usize) -> String {
    let (age, image) = (human::ago(&revision.at), revision.spec.image_name());
    let by = match revision.changed_by.as_str() {
        "" => String::new(),
        author => format!(" by {author}"),
    };
    let digest = listed_image(revision);
    let head = format!("{}  {age}{by}  {image}  {digest}", Tone::Heading.paint(&revision.name));
    let mut text = format!("{}\n", changes::wrap(head.trim_end(), width, "    "));
    let (tone, result) = result(revision, is_newest);
    if !result.is_empty() {
        text.push_str(&format!("{}\n", tone.paint(changes::wrap(&format!("    {result}"), width, "    "))));
    }
    text.push_str(&changes::lines(&before.map(|before| of_revisions(before, revision)).unwrap_or_default(), width));
    for ScalingStep { at, from, to, reason } in &revision.scaling_steps {
        let step = format!("    scaled from {from} to {to}, {}: {reason}", human::ago(at));
        text.push_str(&format!("{}\n", changes::wrap(&step, width, "      ")));
    }
    text
}

/// How the rolling update to a revision has ended.
fn result(revision: &Revision, is_newest: bool) -> (Tone, &str) {
    let message = revision.result.as_ref().map_or("", |status| spec::text(&status.message));
    match revision.result.as_ref().and_then(|status| status.state) {
        None | Some(State::EMPTY) if revision.revision == 1 => (Tone::Good, "created"),
        // The change needed no rolling update.
        None | Some(State::EMPTY) => (Tone::Good, "applied"),
        Some(State::COMPLETED) if !WITH_EXCEPTIONS.is_in(message) => (Tone::Good, "completed"),
        Some(State::UPDATING | State::ROLLBACK_STARTED) if !is_newest && !revision.failed => {
            (Tone::Faint, "replaced by the next revision before it was completed")
        }
        Some(_) => (if revision.failed { Tone::Bad } else { Tone::Warning }, message),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_revision_shows_that_a_config_has_new_content() {
        let revision = |number: i64, id: &str| {
            let config = json!({ "ConfigName": "page", "ConfigID": id, "File": { "Name": "/index.html" } });
            let container = json!({ "Image": "web", "Configs": [config] });
            let spec = json!({ "TaskTemplate": { "ContainerSpec": container } });
            from_value(json!({ "Revision": number, "Spec": spec })).unwrap()
        };
        let shown = text(&[revision(2, "new"), revision(1, "old")], 80);
        assert!(shown.contains("    Configs: + new content of page\n") && !shown.contains("at /index"), "{shown}");
    }

    #[test]
    fn a_revision_shows_who_made_it_what_it_changed_and_how_it_ended() {
        let revision = |number: i64, author: &str, image: &str, state: &str, message: &str| {
            let revision = json!({
                "Revision": number, "Name": number.to_string(), "At": "", "ChangedBy": author, "ImageDigest": image.split_once('@').map(|(_, digest)| digest),
                "Spec": {
                    "TaskTemplate": { "ContainerSpec": { "Image": image } },
                    "Mode": { "Replicated": { "Replicas": number } },
                },
                "Result": { "State": state, "Message": message }, "Failed": state == "rollback_started",
            });
            from_value(revision).unwrap()
        };
        let digest = "sha256:d1a8d0a4eeb63aff09f5f34d4d80505e0ba81905f36158cc3970d8e07179e59e";
        let failure = "update rolled back due to failure or early termination of task jbmxpew2c2g30rfzfw6lpaugt";
        let revisions = [
            revision(
                5,
                "managers",
                &format!("registry.example.com/shop/frontend:2@{digest}"),
                "rollback_completed",
                "rollback completed",
            ),
            revision(
                4,
                "ann@manager-1.example.com",
                &format!("registry.example.com/shop/frontend:3@{digest}"),
                "rollback_started",
                failure,
            ),
            revision(3, "ci.example.com@n2", "web:2", "updating", "update in progress"),
            revision(2, "uid 1001@n2", "web:1", "completed", "update completed"),
            revision(1, "", "web:1", "", ""),
        ];
        let shown = [80, 160].map(|width| format!("{width} columns\n{}", text(&revisions, width)));
        for (shown, width) in shown.iter().zip([80, 160]) {
            assert!(shown.lines().all(|line| line.chars().count() <= width), "{shown}");
        }
        insta::assert_snapshot!(shown.join("\n"));
    }
}
