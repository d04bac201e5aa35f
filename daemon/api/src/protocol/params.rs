//! Extractors for the path and the query parameters of a request, with Docker's rules for repeated and boolean values.

use axum::extract::{self, FromRequestParts, Query};
use http::request::Parts;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};
use serde::de::value::{self, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;

use super::filters::Filters;
use crate::ApiError;

/// The characters that are percent-encoded in a value: all except the unreserved ones of RFC 3986.
pub(crate) const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// The query parameters of a request, in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Params(pub(crate) Vec<(String, String)>);

impl<S: Send + Sync> FromRequestParts<S> for Params {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        Query::<Vec<(String, String)>>::try_from_uri(&parts.uri)
            .map(|Query(pairs)| Self(pairs))
            .map_err(|error| ApiError::bad_request(format!("invalid query: {error}")))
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

    /// The `limit` parameter. `None`: it is absent or not positive; clients send 0 or -1 for no limit.
    pub(crate) fn limit(&self) -> Result<Option<usize>, ApiError> {
        let Some(text) = self.get("limit").filter(|text| !text.is_empty()) else { return Ok(None) };
        let invalid = |_| ApiError::bad_request(format!("invalid limit {text:?}: give a whole number"));
        let limit: isize = text.parse().map_err(invalid)?;
        Ok((limit > 0).then_some(limit.unsigned_abs()))
    }

    /// The `filters` parameter.
    pub(crate) fn filters(&self, accepted: &[&str]) -> Result<Filters, ApiError> {
        Filters::parse(self.get("filters"), accepted)
    }

    /// The parameters that are fields of a struct, each by the rules of the method above for its type.
    pub(crate) fn read<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        T::deserialize(Parameter { params: self, name: "" }).map_err(ApiError::bad_request)
    }
}

/// One parameter, or for a struct all of them; implements `Deserializer`.
struct Parameter<'a> {
    params: &'a Params,
    name: &'static str,
}

impl<'de> Deserializer<'de> for Parameter<'_> {
    type Error = value::Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        visitor.visit_map(MapDeserializer::new(fields.iter().map(|&name| (name, Self { name, ..self }))))
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_str(self.params.text(self.name))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_bool(self.params.flag(self.name))
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_u64(self.params.number(self.name).map_err(Self::Error::custom)?)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_seq(SeqDeserializer::new(self.params.all(self.name)))
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u32 u128 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct tuple
        tuple_struct map enum identifier ignored_any
    }
}

impl IntoDeserializer<'_> for Parameter<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use skep_model::container::PortForwardQuery;
    use skep_model::service::RebalanceQuery;
    use skep_model::swarm::RestoreQuery;

    use super::*;

    #[test]
    fn a_limit_is_a_positive_number_or_absent() {
        let limit = |text: &str| Params(vec![("limit".to_owned(), text.to_owned())]).limit();
        assert_eq!(["", "-1", "0", "3"].map(limit), [None, None, None, Some(3)].map(Ok));
        assert!(limit("many").is_err());
    }

    #[test]
    fn a_query_becomes_a_struct() {
        let pairs = [("with", "a"), ("listenAddr", "x"), ("with", "b"), ("dryRun", "yes"), ("port", "http")];
        let params = Params(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
        let with = vec!["a".to_owned(), "b".to_owned()];
        assert_eq!(params.read(), Ok(RestoreQuery { listen_addr: "x".to_owned(), with, ..RestoreQuery::default() }));
        assert_eq!(params.read(), Ok(RebalanceQuery { dry_run: true }));
        let no_number = ApiError::bad_request("invalid port \"http\": give a whole number");
        assert_eq!(params.read::<PortForwardQuery>(), Err(no_number));
    }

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
