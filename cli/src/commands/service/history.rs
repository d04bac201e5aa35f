//! `skep service history`: the last specifications of a service, who made them, and what each changed.

use anyhow::Result;
use serde_json::{Value, json};
use skep_compose::{Difference, differences};

use crate::client::{Client, Untyped, escape};
use crate::ui::{changes, human, output};
use crate::value::At;

/// The most changed values that are shown for a specification.
const MAX_CHANGES: usize = 5;

pub(super) async fn print(client: &Client, service: &str) -> Result<()> {
    let revisions = client.get(&format!("/services/{}/history", escape(service)), &[]).await?;
    output::raw(text(revisions.as_array().map_or(&[][..], Vec::as_slice), changes::width()).as_bytes())
}

/// Formats the history. `revisions`: the newest first. `width`: the width of the terminal.
fn text(revisions: &[Value], width: usize) -> String {
    let mut text = String::new();
    for (at, revision) in revisions.iter().enumerate() {
        text.push_str(&describe(revision, revisions.get(at + 1), at == 0, width));
    }
    text
}

/// A line with the revision, its age, author and image; below it the result and what differs from the revision before.
fn describe(revision: &Value, before: Option<&Value>, is_newest: bool, width: usize) -> String {
    let image = revision.text("Spec.TaskTemplate.ContainerSpec.Image");
    let image = image.split('@').next().unwrap_or_default();
    let age = human::ago(revision.at("At"));
    let by = match revision.text("ChangedBy") {
        "" => String::new(),
        author => format!(" by {author}"),
    };
    let digest = revision.text("ImageDigest");
    let head = format!("{}  {age}{by}  {image}  {}", revision.number("Revision"), changes::short_digest(digest));
    let mut text = format!("{}\n", changes::wrap(head.trim_end(), width, "    "));
    let result = match revision.text("Result.State") {
        "" if revision.number("Revision") == 1 => "created",
        // The change needed no rolling update.
        "" => "applied",
        "completed" => "completed",
        "updating" | "rollback_started" if !is_newest && !revision.text("Result.Message").contains("failure") => {
            "replaced by the next revision before it was completed"
        }
        _ => revision.text("Result.Message"),
    };
    if !result.is_empty() {
        text.push_str(&format!("{}\n", changes::wrap(&format!("    {result}"), width, "    ")));
    }
    let found = before.map(|before| compare(before, revision)).unwrap_or_default();
    text.push_str(&changes::lines(&found[..found.len().min(MAX_CHANGES)], width));
    if found.len() > MAX_CHANGES {
        text.push_str(&format!("    and {} more changes\n", found.len() - MAX_CHANGES));
    }
    text
}

/// Lists of files in a container's specification, with the members that have their names and versions.
const FILES: [(&str, &str, &str); 2] = [("Configs", "ConfigName", "ConfigID"), ("Secrets", "SecretName", "SecretID")];

/// The differences between two revisions, with the names of configs and secrets instead of their ids.
fn compare(before: &Value, after: &Value) -> Vec<Difference> {
    let mut found = differences(&with_names(before), &with_names(after));
    for (list, name, id) in FILES {
        let path = format!("Spec.TaskTemplate.ContainerSpec.{list}");
        for new in after.list(&path) {
            let old = before.list(&path).iter().find(|old| old[name] == new[name]);
            if old.is_some_and(|old| old[id] != new[id]) {
                let after = format!("new content of {}", new.text(name));
                found.push(Difference { path: list.to_owned(), before: String::new(), after });
            }
        }
    }
    found
}

/// The specification of a revision. Each config and secret is a text with its name and path.
fn with_names(revision: &Value) -> Value {
    let mut spec = revision["Spec"].clone();
    for (list, name, _) in FILES {
        let files = spec["TaskTemplate"]["ContainerSpec"][list].as_array_mut();
        for file in files.into_iter().flatten() {
            let text = format!("{} at {}", file.text(name), file.text("File.Name"));
            *file = json!(text);
        }
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_shows_that_a_config_has_new_content() {
        let revision = |number: i64, id: &str| {
            let config = json!({ "ConfigName": "page", "ConfigID": id, "File": { "Name": "/index.html" } });
            let container = json!({ "Image": "web", "Configs": [config] });
            json!({ "Revision": number, "At": "", "Spec": { "TaskTemplate": { "ContainerSpec": container } } })
        };
        let shown = text(&[revision(2, "new"), revision(1, "old")], 80);
        assert!(shown.contains("    Configs: + new content of page\n") && !shown.contains("at /index"), "{shown}");
    }

    #[test]
    fn a_revision_shows_who_made_it_what_it_changed_and_how_it_ended() {
        let revision = |number: i64, author: &str, image: &str, state: &str, message: &str| {
            json!({
                "Revision": number, "At": "", "ChangedBy": author, "ImageDigest": image.split_once('@').map(|(_, digest)| digest),
                "Spec": {
                    "TaskTemplate": { "ContainerSpec": { "Image": image } },
                    "Mode": { "Replicated": { "Replicas": number } },
                },
                "Result": { "State": state, "Message": message },
            })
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
