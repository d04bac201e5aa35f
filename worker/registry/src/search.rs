//! Searches a registry. Only Docker Hub and a few others support this.

use http::{Method, header};
use serde::{Deserialize, Serialize};

use crate::Registries;
use crate::credentials::Credentials;
use crate::endpoint::{self, Endpoint};
use crate::error::{Error, Result};
use crate::session::{Access, Session};

/// The search host of Docker Hub.
const HUB: &str = "index.docker.io";

/// A repository that matches the search.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hit {
    /// Its name.
    pub name: String,
    /// Its description.
    pub description: String,
    /// Number of stars.
    pub star_count: u64,
    /// Whether it is an official image.
    pub is_official: bool,
    /// Whether the registry builds it automatically.
    pub is_automated: bool,
}

#[derive(Deserialize)]
struct Results {
    #[serde(default)]
    results: Vec<Hit>,
}

impl Registries {
    /// Searches for repositories. Format of `term`: `[REGISTRY/]WORDS`.
    pub async fn search(&self, term: &str, limit: usize, credentials: &Credentials) -> Result<Vec<Hit>> {
        let (registry, words) = match term.split_once('/') {
            Some((first, rest)) if first.contains(['.', ':']) || first == "localhost" => (first, rest),
            _ => (HUB, term),
        };
        let mut failure = None;
        for endpoint in endpoint::endpoints(registry, &self.settings, false) {
            match self.search_at(endpoint, words, limit, credentials).await {
                Err(error @ Error::Unreachable { .. }) => failure = Some(error),
                done => return done,
            }
        }
        failure.map_or(Ok(Vec::new()), Err)
    }

    async fn search_at(
        &self,
        endpoint: Endpoint,
        words: &str,
        limit: usize,
        credentials: &Credentials,
    ) -> Result<Vec<Hit>> {
        let base = endpoint.url.clone();
        let session = Session::new(endpoint, "", Access::Login, credentials, self)?;
        let url = reqwest::Url::parse_with_params(
            &format!("{base}/v1/search"),
            [("q", words), ("n", &limit.clamp(1, 100).to_string())],
        )
        .map_err(|error| session.invalid(error.to_string()))?;
        let response = session.request(&Method::GET, url, |request| request.header(header::ACCEPT, "*/*")).await?;
        let found: Results = serde_json::from_slice(&session.document(response).await?)
            .map_err(|error| session.invalid(format!("its search results are malformed: {error}")))?;
        Ok(found.results)
    }
}
