//! Merges two documents, as several Compose files, `include` and `extends` need it.

use serde_json::Value;

/// Lists that a later file replaces instead of extending.
const REPLACED: [&str; 3] = ["command", "entrypoint", "test"];

/// Merges `over` into `base`. Both use only the long syntax.
pub(crate) fn merge(base: &mut Value, over: Value) {
    merge_at("", base, over);
}

/// `key`: the name of the value in its mapping.
fn merge_at(key: &str, base: &mut Value, over: Value) {
    match (base, over) {
        (Value::Object(base), Value::Object(over)) => {
            for (key, value) in over {
                match base.get_mut(&key) {
                    Some(old) => merge_at(&key, old, value),
                    None => drop(base.insert(key, value)),
                }
            }
        }
        (Value::Array(base), Value::Array(over)) if !REPLACED.contains(&key) => {
            for item in over {
                match base.iter_mut().find(|old| is_same_item(key, old, &item)) {
                    Some(old) => *old = item,
                    None => base.push(item),
                }
            }
        }
        // A key without a value overrides nothing.
        (base, over) if !over.is_null() || base.is_null() => *base = over,
        _ => {}
    }
}

/// Whether two items of a list describe the same thing, so that the later one replaces the other.
fn is_same_item(key: &str, one: &Value, other: &Value) -> bool {
    let members: &[&str] = match key {
        "volumes" => &["target"],
        "ports" => &["target", "published", "protocol", "host_ip"],
        "secrets" | "configs" => &["source", "target"],
        _ => return one == other,
    };
    one.is_object() && members.iter().all(|member| one.get(member) == other.get(member))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn later_documents_extend_and_replace() {
        for (mut base, over, expected) in [
            (
                json!({ "a": 1, "b": { "c": 1 } }),
                json!({ "b": { "d": 2 } }),
                json!({ "a": 1, "b": { "c": 1, "d": 2 } }),
            ),
            (json!({ "command": ["a"] }), json!({ "command": ["b"] }), json!({ "command": ["b"] })),
            (json!({ "dns": ["1", "2"] }), json!({ "dns": ["2", "3"] }), json!({ "dns": ["1", "2", "3"] })),
            (json!({ "image": "x" }), json!({ "image": null }), json!({ "image": "x" })),
            (
                json!({ "volumes": [{ "source": "a", "target": "/x" }] }),
                json!({ "volumes": [{ "source": "b", "target": "/x" }, { "source": "c", "target": "/y" }] }),
                json!({ "volumes": [{ "source": "b", "target": "/x" }, { "source": "c", "target": "/y" }] }),
            ),
        ] {
            merge(&mut base, over);
            assert_eq!(base, expected);
        }
    }
}
