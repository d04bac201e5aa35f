//! Reads and changes the query of a URI, for requests that a manager passes on. Pure.

use http::Uri;
use serde_json::{Map, Value};

/// A URI with another path and the same query.
pub(crate) fn with_path(uri: &Uri, path: &str) -> Option<Uri> {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    format!("{path}{query}").parse().ok()
}

/// Removes a filter from the `filters` parameter of a URI. Returns its values and the URI without it; `None` if it has
/// no such filter.
pub(crate) fn take_filter(uri: &Uri, name: &str) -> Option<(Vec<String>, Uri)> {
    let mut taken = None;
    let rest = change_filters(uri, |filters| taken = filters.remove(name))?;
    let values = match taken? {
        Value::Array(values) => values.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        Value::Object(values) => {
            values.into_iter().filter(|(_, chosen)| chosen == &Value::Bool(true)).map(|(value, _)| value).collect()
        }
        _ => return None,
    };
    Some((values, rest))
}

/// Changes the `filters` parameter of a URI; `None` if it has none.
pub(crate) fn change_filters(uri: &Uri, change: impl FnOnce(&mut Map<String, Value>)) -> Option<Uri> {
    let mut pairs: Vec<_> = form_urlencoded::parse(uri.query()?.as_bytes()).into_owned().collect();
    let (_, text) = pairs.iter_mut().find(|(key, _)| key == "filters")?;
    let mut filters = serde_json::from_str(text).ok()?;
    change(&mut filters);
    *text = Value::Object(filters).to_string();
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
    format!("{}?{query}", uri.path()).parse().ok()
}

/// The value of a query parameter, unless it is empty.
pub(crate) fn parameter(uri: &Uri, name: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(uri.query()?.as_bytes());
    pairs.find(|(key, value)| key == name && !value.is_empty()).map(|(_, value)| value.into_owned())
}

/// Whether a URI has a query parameter with a value.
pub(crate) fn has_parameter(uri: &Uri, name: &str) -> bool {
    parameter(uri, name).is_some()
}

/// Replaces a query parameter of a URI.
pub(crate) fn set_parameter(uri: &Uri, name: &str, value: &str) -> Option<Uri> {
    let others = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).filter(|(key, _)| key != name);
    let mut query = form_urlencoded::Serializer::new(String::new());
    let query = query.extend_pairs(others).append_pair(name, value).finish();
    format!("{}?{query}", uri.path()).parse().ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_filter_is_taken_out_of_the_query() {
        let uri = |filters: &str| -> Uri {
            let query = form_urlencoded::Serializer::new(String::new())
                .extend_pairs([("all", "1"), ("filters", filters)])
                .finish();
            format!("/containers/json?{query}").parse().unwrap()
        };
        for (given, values, rest) in [
            (r#"{"scope":["swarm"],"name":["a"]}"#, vec!["swarm"], r#"{"name":["a"]}"#),
            (r#"{"scope":{"swarm":true,"local":false}}"#, vec!["swarm"], "{}"),
        ] {
            let expected = (values.into_iter().map(str::to_owned).collect(), uri(rest));
            assert_eq!(take_filter(&uri(given), "scope"), Some(expected));
        }
        assert_eq!(take_filter(&uri(r#"{"name":["a"]}"#), "scope"), None);
        assert_eq!(take_filter(&"/containers/json".parse().unwrap(), "scope"), None);
    }
}
