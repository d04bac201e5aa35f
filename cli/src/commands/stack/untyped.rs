//! Requests with untyped JSON, for `skep stack` and `skep status`. All other commands use the typed calls of [`skep_client`].

use anyhow::Result;
use http::Method;
use serde_json::Value;
pub(crate) use skep_client::{Client, escape};
use skep_client::{Error, Filters, Request};

/// Whether an error says that the object does not exist.
pub(crate) fn is_not_found(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(Error::is_not_found)
}

/// Query parameters.
type Query<'a> = &'a [(&'a str, &'a str)];

/// Requests with untyped JSON.
pub(crate) trait Untyped {
    async fn get(&self, path: &str, query: Query<'_>) -> Result<Value>;
    async fn post(&self, path: &str, query: Query<'_>, body: Option<&Value>) -> Result<Value>;
    async fn delete(&self, path: &str, query: Query<'_>) -> Result<Value>;
}

impl Untyped for Client {
    async fn get(&self, path: &str, query: Query<'_>) -> Result<Value> {
        send(self.request(Method::GET, path), query).await
    }

    async fn post(&self, path: &str, query: Query<'_>, body: Option<&Value>) -> Result<Value> {
        send(body.into_iter().fold(self.request(Method::POST, path), Request::body), query).await
    }

    async fn delete(&self, path: &str, query: Query<'_>) -> Result<Value> {
        send(self.request(Method::DELETE, path), query).await
    }
}

async fn send(request: Request<'_>, query: Query<'_>) -> Result<Value> {
    Ok(query.iter().fold(request, |request, (name, value)| request.query(name, value)).json().await?)
}

/// Converts `--filter name=value` flags to the `filters` parameter.
pub(crate) fn filters(flags: &[String]) -> Result<String> {
    Ok(serde_json::to_string(&Filters::parse(flags)?)?)
}
