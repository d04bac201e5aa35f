//! Compares the specification that exists with the one that is wanted.

use serde_json::Value;

/// The longest value that is shown, in characters.
const MAX_SHOWN: usize = 60;
/// Characters of the different part of a long value that are shown at least, and characters before it.
const MIN_DIFFERENT: usize = 10;
const CONTEXT: usize = 20;

/// Path suffixes of fields that are command lines. The order of their words matters.
const COMMAND_LINES: [&str; 3] = [".Args", ".Command", ".Test"];

/// Path suffixes of lists whose items have a path in the container.
const MOUNTED: [&str; 3] = [".Mounts", ".Configs", ".Secrets"];

/// A value that differs between two specifications.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// Its path, such as `TaskTemplate.ContainerSpec.Image`.
    pub path: String,
    /// The value before; empty: there was none.
    pub before: String,
    /// The value afterwards; empty: there will be none.
    pub after: String,
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.before.as_str(), self.after.as_str()) {
            ("" | "null", after) => write!(f, "+ {after}"),
            (before, "" | "null") => write!(f, "- {before}"),
            (before, after) => write!(f, "{before} -> {after}"),
        }
    }
}

/// The differences between two specifications. Null, false, zero and empty values are the same as no value.
pub fn differences(before: &Value, after: &Value) -> Vec<Difference> {
    let mut found = Vec::new();
    compare("", before, after, &mut found);
    found
}

fn compare(path: &str, before: &Value, after: &Value, found: &mut Vec<Difference>) {
    let empty = serde_json::Map::new();
    let members = |value: &Value| match value {
        Value::Object(members) => Some(members.clone()),
        value if is_nothing(value) => Some(empty.clone()),
        _ => None,
    };
    if is_nothing(before) && is_nothing(after) {
        return;
    }
    if let (Some(old), Some(new), true) = (members(before), members(after), before.is_object() || after.is_object()) {
        let keys = old.keys().chain(new.keys().filter(|key| !old.contains_key(*key)));
        for key in keys {
            let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
            compare(&path, &before[key], &after[key], found);
        }
        return;
    }
    if let (Some(old), Some(new), true) = (items(before), items(after), MOUNTED.iter().any(|end| path.ends_with(end))) {
        return compare_mounts(path, old, new, found);
    }
    if let (Some(old), Some(new)) = (texts(before), texts(after))
        && !COMMAND_LINES.iter().any(|end| path.ends_with(end))
    {
        return compare_items(path, &old, &new, found);
    }
    if before != after {
        let octal =
            |value: &Value| value.as_u64().filter(|_| path.ends_with(".Mode")).map(|mode| format!("{mode:04o}"));
        let [before, after] = [before, after].map(|value| octal(value).unwrap_or_else(|| text(value)));
        found.push(Difference {
            path: path.to_owned(),
            before: excerpt(&before, std::slice::from_ref(&after)),
            after: excerpt(&after, std::slice::from_ref(&before)),
        });
    }
}

/// Compares lists whose order has no effect.
fn compare_items(path: &str, old: &[String], new: &[String], found: &mut Vec<Difference>) {
    for item in old.iter().filter(|item| !new.contains(item)) {
        found.push(Difference { path: path.to_owned(), before: excerpt(item, new), after: String::new() });
    }
    for item in new.iter().filter(|item| !old.contains(item)) {
        found.push(Difference { path: path.to_owned(), before: String::new(), after: excerpt(item, old) });
    }
}

/// Compares the fields of mounts with the same target. As whole items they are too long to show what differs.
fn compare_mounts(path: &str, old: &[Value], new: &[Value], found: &mut Vec<Difference>) {
    let target = |mount: &Value| text(mount.get("Target").unwrap_or(&mount["File"]["Name"]));
    let twin = |all: &[Value], mount: &Value| all.iter().find(|other| target(other) == target(mount)).cloned();
    let shown = |mount: &Value| match mount.get("SecretName").or_else(|| mount.get("ConfigName")) {
        Some(name) => format!("{} at {}", text(name), target(mount)),
        None => text(&compact(mount)),
    };
    let only =
        |these: &[Value], others| these.iter().filter(|element| twin(others, element).is_none()).map(shown).collect();
    let [removed, added]: [Vec<String>; 2] = [only(old, new), only(new, old)];
    compare_items(path, &removed, &added, found);
    for (before, after) in old.iter().filter_map(|before| Some((before, twin(new, before)?))) {
        compare(&format!("{path}[{}]", target(before)), before, &after, found);
    }
}

/// The items of a list; no value counts as an empty list.
fn items(value: &Value) -> Option<&[Value]> {
    match value {
        Value::Array(items) => Some(items),
        Value::Null => Some(&[]),
        _ => None,
    }
}

/// The items of a list, without empty values in them, as texts.
fn texts(value: &Value) -> Option<Vec<String>> {
    Some(items(value)?.iter().map(|item| text(&compact(item))).collect())
}

fn compact(value: &Value) -> Value {
    match value {
        Value::Object(members) => {
            let members = members.iter().map(|(key, value)| (key.clone(), compact(value)));
            members.filter(|(_, value)| !is_nothing(value)).collect()
        }
        other => other.clone(),
    }
}

fn is_nothing(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.values().all(is_nothing),
    }
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// The part of a text that is shown: its start, or the place where it begins to differ from the most similar one of
/// `others`.
fn excerpt(text: &str, others: &[String]) -> String {
    let same = |other: &String| text.chars().zip(other.chars()).take_while(|(a, b)| a == b).count();
    let same = others.iter().map(same).max().unwrap_or(0);
    let start = if same + MIN_DIFFERENT <= MAX_SHOWN { 0 } else { same - CONTEXT };
    let mut rest = text.chars().skip(start);
    let mut short: String = if start > 0 { "…".to_owned() } else { String::new() };
    short.extend(rest.by_ref().take(MAX_SHOWN));
    if rest.next().is_some() {
        short.push('…');
    }
    short
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn long_values_show_where_they_differ() {
        let long = |end: &str| format!("{}{end}", "x".repeat(100));
        let shown = |end: &str| format!("…{}{end}", "x".repeat(CONTEXT));
        let difference = |before: String, after: String| Difference { path: "A".to_owned(), before, after };
        let found = differences(&json!({ "A": [long("1"), "b"] }), &json!({ "A": [long("2"), "b"] }));
        assert_eq!(found, [difference(shown("1"), String::new()), difference(String::new(), shown("2"))]);
        let found = differences(&json!({ "A": long("1") }), &json!({ "A": long("2") }));
        assert_eq!(found, [difference(shown("1"), shown("2"))]);
        let found = differences(&json!({ "A": "b" }), &json!({ "A": long("") }));
        assert_eq!(found, [difference("b".to_owned(), format!("{}…", "x".repeat(MAX_SHOWN)))]);
    }

    #[test]
    fn only_real_differences_are_reported() {
        for (before, after, expected) in [
            (json!({ "A": 1, "B": "", "C": [], "D": { "E": false } }), json!({ "A": 1 }), vec![]),
            (json!({ "A": { "B": 1 } }), json!({ "A": { "B": 2 } }), vec![("A.B", "1", "2")]),
            (json!({ "A": { "B": "x" } }), json!({}), vec![("A.B", "x", "null")]),
            (
                json!({ "Env": ["A=1", "B=2"] }),
                json!({ "Env": ["B=2", "A=3"] }),
                vec![("Env", "A=1", ""), ("Env", "", "A=3")],
            ),
            (
                json!({ "C": { "Args": [1, 2] } }),
                json!({ "C": { "Args": [2, 1] } }),
                vec![("C.Args", "[1,2]", "[2,1]")],
            ),
            (json!({ "L": [{ "A": 1, "B": null }] }), json!({ "L": [{ "A": 1 }] }), vec![]),
        ] {
            let found = differences(&before, &after);
            let found: Vec<_> = found
                .iter()
                .map(|difference| (difference.path.as_str(), difference.before.as_str(), difference.after.as_str()))
                .collect();
            assert_eq!(found, expected);
        }
    }
}
