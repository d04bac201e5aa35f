//! Limits for the number and size of values in a JSON body. They are checked for all endpoints before a body is
//! processed, because later steps may take time proportional to the square of the number of values.

use serde_json::Value;

/// Maximum members of an object or items of a list: labels, variables, mounts.
const MAX_ENTRIES: usize = 4096;
/// Members of containers' requests that have one entry for each port: `--publish 10000-20000:10000-20000/udp`.
const PORTS: [&str; 2] = ["PortBindings", "ExposedPorts"];
/// Maximum number of published ports of a container.
const MAX_PORTS: usize = 65_535;
/// Maximum length of a member's name in bytes: of a label, an option, a kernel parameter.
const MAX_NAME_BYTES: usize = 4096;
/// Maximum number of values in the whole body.
const MAX_VALUES: usize = 65_536;
/// Values of one published port: its entry, a list, an address and a port.
const VALUES_OF_PORT: usize = 4;

/// What is too large in a body.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TooLarge {
    #[error("{name} has {entries} entries; at most {most} are allowed")]
    Entries { name: String, entries: usize, most: usize },
    #[error("the name `{start}…` has {bytes} bytes; at most {MAX_NAME_BYTES} are allowed")]
    Name { start: String, bytes: usize },
    #[error("the body has more than {MAX_VALUES} values")]
    Values,
}

/// Checks a parsed body.
///
/// # Errors
/// The value that is too large, and the limit.
pub(crate) fn check(body: &Value) -> Result<(), TooLarge> {
    let mut left = MAX_VALUES;
    check_value("the body", body, &mut left)
}

fn check_value(name: &str, value: &Value, left: &mut usize) -> Result<(), TooLarge> {
    let entries = match value {
        Value::Object(members) => members.len(),
        Value::Array(items) => items.len(),
        _ => return Ok(()),
    };
    let most = if PORTS.contains(&name) { MAX_PORTS } else { MAX_ENTRIES };
    if entries > most {
        return Err(TooLarge::Entries { name: name.to_owned(), entries, most });
    }
    if most == MAX_PORTS {
        *left += entries * VALUES_OF_PORT;
    }
    *left = left.checked_sub(entries).ok_or(TooLarge::Values)?;
    match value {
        Value::Object(members) => members.iter().try_for_each(|(name, member)| {
            if name.len() > MAX_NAME_BYTES {
                return Err(TooLarge::Name { start: name.chars().take(40).collect(), bytes: name.len() });
            }
            check_value(name, member, left)
        }),
        Value::Array(items) => items.iter().try_for_each(|item| check_value(name, item, left)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn values_above_a_limit_are_named() {
        let labels = |count: usize| (0..count).map(|number| (number.to_string(), json!(""))).collect::<Value>();
        for (body, wrong) in [
            (json!({ "Labels": labels(MAX_ENTRIES), "Env": vec!["A=b"; MAX_ENTRIES] }), None),
            (json!({ "Data": "x".repeat(3 << 20) }), None),
            (json!({ "Labels": labels(MAX_ENTRIES + 1) }), Some("Labels has 4097 entries; at most 4096 are allowed")),
            (json!({ "Task": { "Env": vec!["A=b"; 200_000] } }), Some("Env has 200000 entries")),
            (json!({ "Labels": { "n".repeat(MAX_NAME_BYTES + 1): "" } }), Some("the name `nnn")),
            (json!({ "a": vec![vec![0; MAX_ENTRIES]; 16] }), Some("more than 65536 values")),
            (json!({ "ExposedPorts": labels(MAX_PORTS) }), None),
            (json!({ "ExposedPorts": labels(MAX_PORTS + 1) }), Some("ExposedPorts has 65536 entries")),
        ] {
            let found = check(&body).err().map(|error| error.to_string());
            assert_eq!(found.is_some(), wrong.is_some(), "{found:?}");
            assert!(found.unwrap_or_default().contains(wrong.unwrap_or_default()), "{wrong:?}");
        }
    }
}
