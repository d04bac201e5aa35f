//! The `filters` parameter of lists.

use std::collections::BTreeMap;

use serde::Serialize;

/// Conditions for the objects of a list: the accepted values for each name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Filters(BTreeMap<String, Vec<String>>);

/// A filter that does not have the form `name=value`.
#[derive(Debug, thiserror::Error)]
#[error("bad format of filter {0:?}: expected name=value")]
pub struct FilterError(String);

impl Filters {
    /// Parses conditions of the form `name=value`.
    pub fn parse(conditions: &[String]) -> Result<Self, FilterError> {
        conditions.iter().try_fold(Self::default(), |filters, condition| {
            let (name, value) = condition.split_once('=').ok_or_else(|| FilterError(condition.clone()))?;
            Ok(filters.with(&name.trim().to_lowercase(), value.trim()))
        })
    }

    /// Filters with one condition.
    pub fn by(name: &str, value: impl Into<String>) -> Self {
        Self::default().with(name, value)
    }

    /// The filter with which a manager passes a request on to another node. Without a node, there is no condition.
    pub fn of_node(node: Option<&str>) -> Self {
        node.map(|node| Self::by("node", node)).unwrap_or_default()
    }

    /// Adds a condition.
    pub fn with(mut self, name: &str, value: impl Into<String>) -> Self {
        self.0.entry(name.to_owned()).or_default().push(value.into());
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_one_name_form_a_list() -> Result<(), Box<dyn std::error::Error>> {
        let filters = Filters::parse(&["name=a".to_owned(), "name=b".to_owned()])?;
        assert_eq!(serde_json::to_string(&filters)?, r#"{"name":["a","b"]}"#);
        assert!(Filters::parse(&["name".to_owned()]).is_err());
        Ok(())
    }
}
