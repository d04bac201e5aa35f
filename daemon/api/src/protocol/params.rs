//! Extractors for the path and the query parameters of a request, with Docker's rules for repeated and boolean values.

use axum::extract::{self, FromRequestParts, Query};
use http::request::Parts;

use super::filters::Filters;
use crate::ApiError;

/// The query parameters of a request, in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Params(pub(crate) Vec<(String, String)>);

impl<S: Send + Sync> FromRequestParts<S> for Params {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        Query::<Vec<(String, String)>>::try_from_uri(&parts.uri)
            .map(|Query(pairs)| Self(pairs))
            .map_err(|e| ApiError::bad_request(format!("invalid query: {e}")))
    }
}

/// The variable part of a request's path, decoded.
#[derive(Clone, Debug)]
pub(crate) struct Path(pub(crate) String);

impl<S: Send + Sync> FromRequestParts<S> for Path {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        match extract::Path::<String>::from_request_parts(parts, state).await {
            Ok(extract::Path(text)) => Ok(Self(text)),
            Err(error) => Err(ApiError::new(error.status(), error.body_text())),
        }
    }
}

impl Params {
    /// The first value of a parameter.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// The first value of a parameter, or an empty string.
    pub(crate) fn text(&self, name: &str) -> &str {
        self.get(name).unwrap_or_default()
    }

    /// All values of a parameter.
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// A boolean parameter: true unless it is empty, `0`, `no`, `false` or `none`.
    pub(crate) fn flag(&self, name: &str) -> bool {
        let value = self.text(name).trim().to_ascii_lowercase();
        !matches!(value.as_str(), "" | "0" | "no" | "false" | "none")
    }

    /// A required parameter that is a whole number.
    pub(crate) fn number(&self, name: &str) -> Result<u64, ApiError> {
        let text = self.text(name);
        text.parse().map_err(|_| ApiError::bad_request(format!("invalid {name} {text:?}: give a whole number")))
    }

    /// The `filters` parameter.
    pub(crate) fn filters(&self, accepted: &[&str]) -> Result<Filters, ApiError> {
        Filters::parse(self.get("filters"), accepted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boolean_parameters_follow_docker_s_rules() {
        for (value, expected) in
            [("1", true), ("true", true), ("yes", true), ("", false), ("0", false), ("False", false), ("none", false)]
        {
            let params = Params(vec![("force".to_owned(), value.to_owned())]);
            assert_eq!(params.flag("force"), expected, "{value}");
        }
        assert!(!Params::default().flag("force"));
    }
}
