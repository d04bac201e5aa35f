//! What handlers get from a request.

use axum::extract::FromRequestParts;
use http::request::Parts;
use serde::de::DeserializeOwned;
use skep_model::access::CallerIdentity;

use crate::error::{Error, Result};
use crate::need::Need;

/// The parameters of the address. Unlike axum's extractor, it refuses them with a screen.
pub(crate) struct Query<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        serde_urlencoded::from_str(parts.uri.query().unwrap_or_default()).map(Self).map_err(Error::Address)
    }
}

/// Who looks at a screen. `None`: the manager has not said it.
#[derive(Clone, Debug)]
pub(crate) struct Viewer(pub(crate) Option<CallerIdentity>);

impl Viewer {
    /// Leaves out a request that would be refused. The audit log stores each refusal, and a screen would add one every
    /// ten seconds.
    pub(crate) async fn ask<T>(&self, need: Need, request: impl Future<Output = Result<T>>) -> Result<T> {
        if self.0.as_ref().is_none_or(|caller| need.is_met(&caller.rights)) {
            request.await
        } else {
            Err(Error::Lacks(need))
        }
    }
}
