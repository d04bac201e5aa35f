//! The `filters` parameter of list requests. Pure.

use std::collections::BTreeMap;

use regex_lite::RegexBuilder;
use serde::Deserialize;

use crate::ApiError;

/// The compiled size of a regular expression, about 500 characters, and that of all in a filter. The time of a match is
/// proportional to it.
const MAX_PATTERN_BYTES: usize = 16 << 10;
const MAX_FILTER_BYTES: usize = 256 << 10;

/// Values by filter name. An object matches if it matches at least one value of each filter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Filters(BTreeMap<String, Vec<String>>);

/// Two JSON forms: `{"name":["a"]}` since API 1.22, and `{"name":{"a":true}}`, which some clients still use.
#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    List(Vec<String>),
    Set(BTreeMap<String, bool>),
    Null(()),
}

impl Filters {
    /// Parses the parameter. Filter names other than `accepted` are refused.
    pub(crate) fn parse(text: Option<&str>, accepted: &[&str]) -> Result<Self, ApiError> {
        let text = text.unwrap_or_default();
        if text.is_empty() {
            return Ok(Self::default());
        }
        let raw: BTreeMap<String, Values> = serde_json::from_str(text).map_err(|error| {
            ApiError::bad_request(format!("invalid filter: the parameter \"filters\" is not a JSON map: {error}"))
        })?;
        let mut filters = BTreeMap::new();
        for (name, values) in raw {
            if !accepted.contains(&name.as_str()) {
                return Err(ApiError::bad_request(format!("invalid filter '{name}'")));
            }
            let values: Vec<String> = match values {
                Values::List(list) => list,
                Values::Set(set) => set.into_iter().filter(|(_, on)| *on).map(|(value, _)| value).collect(),
                Values::Null(()) => Vec::new(),
            };
            if !values.is_empty() {
                filters.insert(name, values);
            }
        }
        Ok(Self(filters))
    }

    /// The values of a filter; empty when it was not given.
    pub(crate) fn get(&self, name: &str) -> &[String] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Refuses a filter value that is not among `values`.
    pub(crate) fn known(&self, name: &str, values: &[&str]) -> Result<(), ApiError> {
        match self.get(name).iter().find(|value| !values.contains(&value.as_str())) {
            Some(value) => {
                let text = format!("invalid filter '{name}={value}': give one of {}", values.join(", "));
                Err(ApiError::bad_request(text))
            }
            None => Ok(()),
        }
    }

    /// Whether the filter is absent or one of its values equals `value`.
    pub(crate) fn exact(&self, name: &str, value: &str) -> bool {
        self.any(name, |wanted| wanted == value)
    }

    /// Whether the filter is absent or one of its values is a prefix of `value`.
    pub(crate) fn prefix(&self, name: &str, value: &str) -> bool {
        self.any(name, |wanted| value.starts_with(wanted))
    }

    /// Whether the filter is absent or one of its values, a regular expression, matches a part of `value`.
    /// An expression that is invalid or too large has to equal `value`.
    pub(crate) fn pattern(&self, name: &str, value: &str) -> bool {
        let size = MAX_PATTERN_BYTES.min(MAX_FILTER_BYTES / self.get(name).len().max(1));
        self.any(name, |wanted| {
            skep_budget::checkpoint();
            RegexBuilder::new(wanted)
                .size_limit(size)
                .build()
                .map_or(wanted == value, |pattern| pattern.is_match(value))
        })
    }

    /// Whether the filter is absent or the predicate accepts one of its values.
    pub(crate) fn any(&self, name: &str, predicate: impl Fn(&str) -> bool) -> bool {
        !self.has(name) || self.get(name).iter().any(|wanted| predicate(wanted))
    }

    /// Whether the labels match all values of the filter: `name` or `name=value`.
    pub(crate) fn labels(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        self.get(name).iter().all(|wanted| match wanted.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|actual| actual == value),
            None => labels.contains_key(wanted),
        })
    }

    /// Whether the filters `label` and `label!` let a prune remove an object with these labels.
    pub(crate) fn prunes(&self, labels: &BTreeMap<String, String>) -> bool {
        self.labels("label", labels) && !(self.has("label!") && self.labels("label!", labels))
    }

    /// The filter `until` in Unix nanoseconds; the end of time if it is absent.
    pub(crate) fn until_ns(&self) -> Result<i64, ApiError> {
        self.get("until").first().map_or(Ok(i64::MAX), |text| super::clock::parse("until", text))
    }

    /// The value of a boolean filter; `None` if it is absent.
    pub(crate) fn flag(&self, name: &str) -> Result<Option<bool>, ApiError> {
        match self.get(name).first().map(String::as_str) {
            None => Ok(None),
            Some("1" | "true" | "True" | "TRUE" | "t") => Ok(Some(true)),
            Some("0" | "false" | "False" | "FALSE" | "f") => Ok(Some(false)),
            Some(other) => Err(ApiError::bad_request(format!("invalid filter '{name}={other}': give true or false"))),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn both_json_forms_are_equivalent() {
        let list = Filters::parse(Some(r#"{"name":["a","b"],"id":null}"#), &["name", "id"]).unwrap();
        let set = Filters::parse(Some(r#"{"name":{"a":true,"b":true,"c":false}}"#), &["name"]).unwrap();
        assert_eq!(list, set);
        assert!(list.prefix("name", "abc") && list.exact("name", "b") && list.exact("absent", "x"));
        assert!(!list.exact("name", "abc"));
        assert_eq!(Filters::parse(Some(""), &[]).unwrap(), Filters::default());
        assert_eq!(Filters::parse(Some("{}"), &[]).unwrap(), Filters::default());
    }

    #[test]
    fn malformed_filters_are_refused() {
        for text in ["[", "[]", r#"{"name":5}"#, r#"{"colour":["red"]}"#, r#"{"name":["a"]"#] {
            assert_eq!(Filters::parse(Some(text), &["name"]).unwrap_err().status.as_u16(), 400, "{text}");
        }
    }

    #[test]
    fn unknown_values_are_refused() {
        let filters = Filters::parse(Some(r#"{"role":["worker","king"]}"#), &["role"]).unwrap();
        assert!(filters.known("role", &["worker", "manager"]).unwrap_err().message.contains("'role=king'"));
        filters.known("role", &["worker", "king"]).unwrap();
        filters.known("other", &[]).unwrap();
    }

    #[test]
    fn large_expressions_are_not_evaluated() {
        let matches = |text: &str| Filters([("name".to_owned(), vec![text.to_owned()])].into()).pattern("name", "web");
        assert!(matches("^[a-z]{1,63}$") && !matches("((.?){100}){100}"));
    }

    #[test]
    fn all_labels_must_match() {
        let labels = BTreeMap::from([("tier".to_owned(), "web".to_owned()), ("x".to_owned(), String::new())]);
        for (wanted, fits) in [
            (r#"{"label":["tier"]}"#, true),
            (r#"{"label":["tier=web","x"]}"#, true),
            (r#"{"label":["tier=db"]}"#, false),
            (r#"{"label":["tier","y"]}"#, false),
        ] {
            assert_eq!(Filters::parse(Some(wanted), &["label"]).unwrap().labels("label", &labels), fits, "{wanted}");
        }
    }
}
