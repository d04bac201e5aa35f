//! What a revision of a service or stack changes, as the command line and the dashboard show it: the image first.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;
use skep_common::labels::REPLICAS;
use skep_model::docker::ServiceSpec;
use skep_model::revision::{StackAction, StackChange, StackObjectKind};
use skep_model::service::{Revision, Service};
use skep_model::stack::StackDetails;

use crate::difference::{Difference, differences};
use crate::services::{ContainerSpecExt as _, ServiceSpecExt as _};
use crate::{Client, OrNone as _, Result};

/// The path of the difference between the names of two images.
pub const IMAGE: &str = "TaskTemplate.ContainerSpec.Image";
/// The path of the difference between the contents of two images.
pub const IMAGE_ID: &str = "Image ID";
/// The path of the difference between two numbers of replicas.
pub const REPLICA_COUNT: &str = "Mode.Replicated.Replicas";
/// Services of stacks repeat the name of their image in this label.
const IMAGE_LABEL: &str = "Labels.com.docker.stack.image";
/// The most lines of a config that are shown.
const MAX_LINES: usize = 10;
/// Each request opens a connection.
const PARALLEL_REQUESTS: usize = 8;

/// The histories of a stack's services, by name. The revisions of a stack have no values, so a caller sees only those
/// that it may see of each service.
#[derive(Debug, Default)]
pub struct ServiceHistories(BTreeMap<String, Vec<Revision>>);

/// What a revision of a stack has changed in one object.
#[derive(Debug, Default)]
pub struct ChangedValues {
    /// The differences that are known.
    pub differences: Vec<Difference>,
    /// The history of the service lacks the change: the deployment has not reached it, or the entry is not kept.
    pub is_incomplete: bool,
}

impl ServiceHistories {
    /// Reads the histories of those of the stack's `services` that its revisions have updated.
    pub async fn read(client: &Client, stack: &StackDetails, services: &[Service]) -> Result<Self> {
        let updates =
            stack.revisions.iter().flat_map(|revision| &revision.changes).filter(|change| updates_service(change));
        let updated: Vec<&str> = updates.map(|change| change.name.as_str()).collect();
        let read = |service: &Service| {
            let (id, name) = (service.id.clone(), service.spec.name().to_owned());
            async move { Ok((name, client.services().history(&id).await.or_none()?.unwrap_or_default())) }
        };
        let requests: Vec<_> =
            services.iter().filter(|service| updated.contains(&service.spec.name())).map(read).collect();
        stream::iter(requests).buffer_unordered(PARALLEL_REQUESTS).try_collect().await.map(Self)
    }

    /// The values of one of the changes of the stack's `revision`.
    pub fn values(&self, revision: u64, change: &StackChange) -> ChangedValues {
        if !updates_service(change) {
            return ChangedValues::default();
        }
        let history = self.0.get(&change.name).map(Vec::as_slice).unwrap_or_default();
        match history.windows(2).find(|pair| pair[0].stack_revision == Some(revision)) {
            Some(pair) => ChangedValues { differences: of_revisions(&pair[1], &pair[0]), is_incomplete: false },
            None => ChangedValues { differences: of_change(change), is_incomplete: true },
        }
    }
}

fn updates_service(change: &StackChange) -> bool {
    (change.kind, change.action) == (StackObjectKind::Service, StackAction::Update)
}

/// Like [`of_change`], with what only a plan has: the lines of a config, and changes of order.
pub fn of_planned_change(change: &StackChange) -> Vec<Difference> {
    if let Some([before, after]) = &change.texts {
        return different_lines(before, after);
    }
    let found = of_change(change);
    if found.is_empty() && change.before != change.after {
        return vec![added("Settings", "same values, but their order changed".to_owned())];
    }
    found
}

fn different_lines(before: &str, after: &str) -> Vec<Difference> {
    let lines = |text: &str| json!({ "Content": text.lines().collect::<Vec<_>>() });
    let mut found = differences(&lines(before), &lines(after));
    let more = found.len().saturating_sub(MAX_LINES);
    found.truncate(MAX_LINES);
    if more > 0 {
        found.push(added("Content", format!("{more} more lines that differ")));
    } else if found.is_empty() {
        found.push(added("Content", "lines in another order".to_owned()));
    }
    found
}

fn added(path: &str, after: String) -> Difference {
    Difference { path: path.to_owned(), before: String::new(), after }
}

/// The differences between two revisions of a service.
pub fn of_revisions(before: &Revision, after: &Revision) -> Vec<Difference> {
    let ids = (before.image_digest != after.image_digest).then(|| [before, after].map(listed_image));
    compare(before.spec.as_ref(), after.spec.as_ref(), ids)
}

/// The differences between two specs of a service.
pub fn of_specs(before: &ServiceSpec, after: &ServiceSpec) -> Vec<Difference> {
    let ids = [before, after].map(|spec| short_digest(spec.image().split_once('@').unwrap_or_default().1));
    compare(Some(before), Some(after), (ids[0] != ids[1]).then_some(ids))
}

/// The differences of a service in a plan.
pub fn of_change(change: &StackChange) -> Vec<Difference> {
    let ids = change.digests.as_ref().map(|ids| ids.each_ref().map(String::as_str));
    compare(change.before.as_ref(), change.after.as_ref(), ids)
}

/// The image of a revision as `docker images` shows it: its id, or else the digest of `--digests`.
pub fn listed_image(revision: &Revision) -> &str {
    match &revision.image_id {
        Some(id) => short_digest(id).trim_start_matches("sha256:"),
        None => short_digest(revision.image_digest.as_deref().unwrap_or_default()),
    }
}

/// The algorithm and the first 12 digits of a digest.
fn short_digest(digest: &str) -> &str {
    digest.get(.."sha256:".len() + 12).unwrap_or(digest)
}

/// `image_ids`: before and after, if they differ.
fn compare(before: Option<&ServiceSpec>, after: Option<&ServiceSpec>, image_ids: Option<[&str; 2]>) -> Vec<Difference> {
    let difference = |path: &str, [before, after]: [&str; 2]| Difference {
        path: path.to_owned(),
        before: before.to_owned(),
        after: after.to_owned(),
    };
    let images = [before, after].map(|spec| spec.map_or("", |spec| spec.image_name()));
    let has_other_image = images[0] != images[1];
    let is_autoscaled = after.is_some_and(|spec| spec.label(REPLICAS.name).is_some());
    let mut found = Vec::from_iter(has_other_image.then(|| difference(IMAGE, images)));
    found.extend(image_ids.map(|ids| difference(IMAGE_ID, ids)));
    for other in differences(&json!(before), &json!(after)) {
        match other.path.as_str() {
            IMAGE => {}
            IMAGE_LABEL if has_other_image => {}
            // The author of the revision has not chosen the number.
            REPLICA_COUNT if is_autoscaled => {}
            "TaskTemplate.ForceUpdate" => found.push(difference("Tasks", ["", "restarted"])),
            path if path.ends_with("].SecretID") || path.ends_with("].ConfigID") => {}
            _ => found.push(other),
        }
    }
    // A secret or config gets a new id with its content.
    let old = files(before);
    for (list, name, id) in files(after) {
        if old.iter().any(|old| (old.0, old.1) == (list, name) && old.2 != id) {
            found.push(difference(list, ["", &format!("new content of {name}")]));
        }
    }
    found
}

/// The configs and secrets of a spec: the name of their list, their own name, and their id.
fn files(spec: Option<&ServiceSpec>) -> Vec<(&'static str, &str, Option<&str>)> {
    let Some(container) = spec.and_then(|spec| spec.container()) else { return Vec::new() };
    let configs = container.configs.iter().flatten().map(|config| ("Configs", &config.config_name, &config.config_id));
    let secrets = container.secrets.iter().flatten().map(|secret| ("Secrets", &secret.secret_name, &secret.secret_id));
    configs.chain(secrets).map(|(list, name, id)| (list, name.as_deref().unwrap_or_default(), id.as_deref())).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, from_value};

    use super::*;

    #[test]
    fn the_lines_of_a_config_that_differ_are_shown() {
        let many = (0..20).map(|number| number.to_string()).collect::<Vec<_>>().join("\n");
        let shown =
            |old: &str, new: &str| different_lines(old, new).iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(shown("a\nb\n", "a\nc\n"), ["- b", "+ c"]);
        assert_eq!(shown("a\nb\n", "b\na\n"), ["+ lines in another order"]);
        assert_eq!(shown("", &many).last().map(String::as_str), Some("+ 10 more lines that differ"));
    }

    fn lines(found: &[Difference]) -> Vec<String> {
        found
            .iter()
            .map(|difference| {
                format!("{}: {difference}", difference.path.trim_start_matches("TaskTemplate.ContainerSpec."))
            })
            .collect()
    }

    #[test]
    fn the_image_comes_first_and_nothing_is_repeated() {
        let spec = |version: u64, secrets: Value| -> ServiceSpec {
            let image = format!("web:{version}");
            let container = json!({
                "Image": format!("{image}@sha256:{}", version.to_string().repeat(64)),
                "Env": [format!("A={version}")], "Secrets": secrets,
            });
            let spec = json!({
                "Labels": { "com.docker.stack.image": image, REPLICAS.name: "1..5" },
                "Mode": { "Replicated": { "Replicas": version } },
                "TaskTemplate": { "ContainerSpec": container },
            });
            from_value(spec).unwrap()
        };
        let secret = |name: &str, id: &str| json!({ "SecretName": name, "SecretID": id, "File": { "Name": name } });
        let before = spec(1, json!([secret("key", "old")]));
        let after = spec(2, json!([secret("key", "new"), secret("token", "other")]));
        let expected = [
            "Image: web:1 -> web:2",
            "Image ID: sha256:111111111111 -> sha256:222222222222",
            "Env: - A=1",
            "Env: + A=2",
            "Secrets: + token at token",
            "Secrets: + new content of key",
        ];
        assert_eq!(lines(&of_specs(&before, &after)), expected);
    }

    #[test]
    fn a_revision_of_a_stack_has_the_values_that_its_deployment_has_changed() {
        let revision = |of_stack: Option<u64>, image: &str| -> Revision {
            let spec = json!({ "TaskTemplate": { "ContainerSpec": { "Image": image } } });
            from_value(json!({ "StackRevision": of_stack, "Spec": spec })).unwrap()
        };
        let history = vec![revision(None, "d"), revision(Some(7), "c"), revision(None, "b"), revision(Some(4), "a")];
        let histories = ServiceHistories([("web".to_owned(), history)].into());
        let change = StackChange { name: "web".to_owned(), action: StackAction::Update, ..StackChange::default() };
        assert_eq!(lines(&histories.values(7, &change).differences), ["Image: b -> c"]);
        assert_eq!([7, 5, 4].map(|number| histories.values(number, &change).is_incomplete), [false, true, true]);
    }
}
