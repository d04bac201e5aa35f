//! Finds the `skep.*` labels in commands and YAML, and checks them as a manager does.

use anyhow::Result;
use serde_json::Value;
use skep_common::labels::{self, ALL, Error, Labels, Object};

/// The labels that an example gives to one object.
pub(super) struct LabelGroup {
    /// `None`: the example is an excerpt that does not show the object.
    object: Option<Object>,
    labels: Labels,
    /// Whether the object has no other labels. An update may rely on labels that the object has already.
    is_complete: bool,
}

impl LabelGroup {
    pub(super) fn check(&self) -> Result<()> {
        if let Some(object) = self.object.filter(|_| self.is_complete) {
            return Ok(labels::check(object, &self.labels, &[])?);
        }
        for (name, value) in &self.labels {
            let usual_object = ALL.iter().find(|label| label.matches(name)).map(|label| label.objects[0]);
            let object = self.object.or(usual_object).unwrap_or(Object::Service);
            match labels::check(object, &Labels::from([(name.clone(), value.clone())]), &[]) {
                Ok(()) | Err(Error::Incomplete { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// Skep's labels among `NAME=VALUE` texts; `None` if there are none.
fn group(object: Option<Object>, texts: &[impl AsRef<str>], is_complete: bool) -> Option<LabelGroup> {
    let own = texts.iter().map(AsRef::as_ref).filter(|text| text.starts_with("skep."));
    let pairs = own.map(|text| text.split_once('=').unwrap_or((text, "")));
    let labels: Labels = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    // The value of a variable is not known.
    let has_variable = |value: &String| value.starts_with('$') || value.contains("${");
    let is_complete = is_complete && !labels.values().any(has_variable);
    let labels: Labels = labels.into_iter().filter(|(_, value)| !has_variable(value)).collect();
    (!labels.is_empty()).then_some(LabelGroup { object, labels, is_complete })
}

/// The labels in the flags of a command of `skep` or `docker`.
pub(super) fn in_command(words: &[String]) -> Vec<LabelGroup> {
    let object = words.iter().find_map(|word| match word.as_str() {
        "service" => Some(Object::Service),
        "volume" => Some(Object::Volume),
        "network" => Some(Object::Network),
        "node" => Some(Object::Node),
        "secret" => Some(Object::Secret),
        "config" => Some(Object::Config),
        "run" | "container" => Some(Object::Container),
        _ => None,
    });
    let is_complete = !words.iter().any(|word| word == "update");
    let of_object = flag_values(words, &["-l", "--label", "--label-add"]);
    let of_containers = flag_values(words, &["--container-label", "--container-label-add"]);
    let mut groups = vec![
        group(object, &of_object, is_complete),
        group(Some(Object::ServiceContainer), &of_containers, is_complete),
    ];
    for mount in flag_values(words, &["--mount", "--mount-add"]) {
        let of_volume: Vec<&str> = mount.split(',').filter_map(|field| field.strip_prefix("volume-label=")).collect();
        groups.push(group(Some(Object::Volume), &of_volume, true));
    }
    groups.into_iter().flatten().collect()
}

/// The values of some flags, from `--flag VALUE` and `--flag=VALUE`.
fn flag_values<'a>(words: &'a [String], flags: &[&str]) -> Vec<&'a str> {
    let separate = words.windows(2).map(|pair| (pair[0].as_str(), pair[1].as_str()));
    let joined = words.iter().filter_map(|word| word.split_once('='));
    separate.chain(joined).filter(|(flag, _)| flags.contains(flag)).map(|(_, value)| value).collect()
}

/// The labels in a Compose file, or in an excerpt of one.
pub(super) fn in_yaml(document: &Value, is_compose_file: bool) -> Vec<LabelGroup> {
    if !is_compose_file {
        return Vec::from_iter(group(None, &all_entries(document), false));
    }
    let members = |key: &str| document[key].as_object().into_iter().flat_map(|members| members.values());
    let mut groups = Vec::new();
    for (key, pointer, object) in [
        ("services", "/deploy/labels", Object::Service),
        ("services", "/labels", Object::ServiceContainer),
        ("volumes", "/labels", Object::Volume),
        ("networks", "/labels", Object::Network),
        ("secrets", "/labels", Object::Secret),
        ("configs", "/labels", Object::Config),
    ] {
        let all_labels = members(key).filter_map(|member| member.pointer(pointer));
        groups.extend(all_labels.filter_map(|labels| group(Some(object), &all_entries(labels), true)));
    }
    groups
}

/// The scalars of maps as `NAME=VALUE`, and the texts in lists, at any depth. Compose has both forms for labels.
fn all_entries(value: &Value) -> Vec<String> {
    let of_member = |(name, value): (&String, &Value)| match value {
        Value::String(text) => vec![format!("{name}={text}")],
        Value::Object(_) | Value::Array(_) => all_entries(value),
        scalar => vec![format!("{name}={scalar}")],
    };
    match value {
        Value::Object(members) => members.iter().flat_map(of_member).collect(),
        Value::Array(items) => items.iter().flat_map(all_entries).collect(),
        Value::String(text) => vec![text.clone()],
        _ => Vec::new(),
    }
}
