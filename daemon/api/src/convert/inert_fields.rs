//! Remembers the fields of a service that have no effect, so that its client reads back what it has sent.
//!
//! Declarative clients such as Terraform compare the two, and `"Limits": {}` differs from no limits for them. Skep's
//! messages can't tell these apart, so the conversion omits what is empty, and this module restores what was sent.

use std::collections::BTreeMap;

use serde_json::Value;

/// JSON texts by their JSON pointers (RFC 6901).
pub(super) type InertFields = BTreeMap<String, String>;

/// The objects and texts of `sent` that `converted`, the request after conversion and back, lacks. Docker omits zeros
/// and empty lists too, so no client expects those.
pub(super) fn find(sent: &Value, converted: &Value) -> InertFields {
    let mut found = InertFields::new();
    collect("", sent, converted, &mut found);
    found
}

fn collect(pointer: &str, sent: &Value, converted: &Value, found: &mut InertFields) {
    match (sent, converted) {
        (Value::Object(members), Value::Object(_)) => {
            for (name, member) in members {
                let escaped = name.replace('~', "~0").replace('/', "~1");
                collect(&format!("{pointer}/{escaped}"), member, &converted[name], found);
            }
        }
        (Value::Array(items), Value::Array(converted_items)) => {
            for (index, (item, converted_item)) in items.iter().zip(converted_items).enumerate() {
                collect(&format!("{pointer}/{index}"), item, converted_item, found);
            }
        }
        (Value::String(text), Value::Null) if text.is_empty() => {}
        (Value::Object(_) | Value::String(_), Value::Null) => drop(found.insert(pointer.to_owned(), sent.to_string())),
        _ => {}
    }
}

/// Adds the fields to a specification. Managers may have changed it since, so none replaces a value.
pub(super) fn restore(fields: &InertFields, spec: &mut Value) {
    for (pointer, text) in fields {
        if let Some((parent, name)) = pointer.rsplit_once('/')
            && let Some(members) = spec.pointer_mut(parent).and_then(Value::as_object_mut)
            && let Ok(sent) = serde_json::from_str(text)
            && members.get(name).is_none_or(Value::is_null)
        {
            members.insert(name.to_owned(), sent);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_the_conversion_omits_is_restored() {
        let sent = json!({"Resources": {"Limits": {}}, "Mounts": [{"Target": "/a"}, {"Consistency": "cached"}]});
        let mut converted = json!({"Resources": {}, "Mounts": [{"Target": "/a"}, {}]});
        restore(&find(&sent, &converted), &mut converted);
        assert_eq!(converted, sent);
    }

    #[test]
    fn a_later_value_has_precedence() {
        let fields = find(&json!({"Limits": {}, "Gone": {"Inner": {}}}), &json!({"Gone": {}}));
        let mut changed = json!({"Limits": {"Pids": 5}});
        restore(&fields, &mut changed);
        assert_eq!(changed, json!({"Limits": {"Pids": 5}}));
    }
}
