//! Requests with untyped JSON, for the commands that do not use the typed calls of [`skep_client`].

use anyhow::{Result, bail};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use http::Method;
use serde_json::Value;
pub(crate) use skep_client::{Client, DEFAULT_HOST, escape};
use skep_client::{Error, Filters, Request};

/// Whether an error says that the object does not exist.
pub(crate) fn is_not_found(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(Error::is_not_found)
}

/// Query parameters.
pub(crate) type Query<'a> = &'a [(&'a str, &'a str)];

type Items<T> = BoxStream<'static, Result<T>>;

/// A body that is sent while it is read.
pub(crate) trait Source: Stream<Item = std::io::Result<Bytes>> + Send + 'static {}
impl<T: Stream<Item = std::io::Result<Bytes>> + Send + 'static> Source for T {}

/// Requests with untyped JSON.
pub(crate) trait Untyped {
    fn start(&self, method: Method, path: &str, query: Query<'_>, body: Option<&Value>) -> Request<'_>;

    async fn get(&self, path: &str, query: Query<'_>) -> Result<Value> {
        Ok(self.start(Method::GET, path, query, None).json().await?)
    }

    async fn post(&self, path: &str, query: Query<'_>, body: Option<&Value>) -> Result<Value> {
        Ok(self.start(Method::POST, path, query, body).json().await?)
    }

    async fn delete(&self, path: &str, query: Query<'_>) -> Result<Value> {
        Ok(self.start(Method::DELETE, path, query, None).json().await?)
    }

    async fn upload(&self, path: &str, query: Query<'_>, source: impl Source) -> Result<Vec<Value>> {
        let bytes = self.start(Method::POST, path, query, None).archive(source).bytes().await?;
        let values: Vec<Value> = serde_json::Deserializer::from_slice(&bytes).into_iter().collect::<Result<_, _>>()?;
        if let Some(error) = values.iter().find_map(|value| value["error"].as_str()) {
            bail!("{error}");
        }
        Ok(values)
    }

    async fn post_bytes(&self, path: &str, query: Query<'_>, body: Vec<u8>) -> Result<Bytes> {
        Ok(self.start(Method::POST, path, query, None).binary(body).bytes().await?)
    }

    async fn post_stream(&self, path: &str, query: Query<'_>, body: &Value) -> Result<Items<Value>> {
        Ok(self.start(Method::POST, path, query, Some(body)).messages().await?.err_into().boxed())
    }
}

impl Untyped for Client {
    fn start(&self, method: Method, path: &str, query: Query<'_>, body: Option<&Value>) -> Request<'_> {
        let request =
            query.iter().fold(self.request(method, path), |request, (name, value)| request.query(name, value));
        body.into_iter().fold(request, |request, body| request.body(body))
    }
}

/// The API path for an action on a container.
pub(crate) fn container_path(container: &str, action: &str) -> String {
    format!("/containers/{}/{action}", escape(container))
}

/// Converts `--filter name=value` flags to the `filters` parameter.
pub(crate) fn filters(flags: &[String]) -> Result<String> {
    Ok(serde_json::to_string(&Filters::parse(flags)?)?)
}
