//! What handlers get from a request.

use std::collections::BTreeMap;

use axum::extract::{FromRequest, FromRequestParts, Request};
use bytes::Bytes;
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

/// The parameters of the address together with the fields of a form, which take their place. The fields are in the
/// body, because proxies log addresses.
pub(crate) struct Fields<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Fields<T> {
    type Rejection = Error;

    async fn from_request(request: Request, state: &S) -> Result<Self> {
        let query = request.uri().query().unwrap_or_default().to_owned();
        let body = Bytes::from_request(request, state).await;
        let body = body.map_err(|_| Error::Refused("the form is too large, or was not sent completely".to_owned()))?;
        let all: BTreeMap<_, _> =
            form_urlencoded::parse(query.as_bytes()).chain(form_urlencoded::parse(&body)).collect();
        let merged = form_urlencoded::Serializer::new(String::new()).extend_pairs(all).finish();
        serde_urlencoded::from_str(&merged).map(Self).map_err(Error::Address)
    }
}

/// Who looks at a screen. `None`: the manager has not said it.
#[derive(Clone, Debug)]
pub(crate) struct Viewer(pub(crate) Option<CallerIdentity>);

impl Viewer {
    /// Leaves out a request that would be refused. The audit log stores each refusal, and a screen would add one every
    /// ten seconds.
    pub(crate) async fn ask<T>(&self, need: Need, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.require(need)?;
        request.await
    }

    pub(crate) fn require(&self, need: Need) -> Result<()> {
        if self.0.as_ref().is_none_or(|caller| need.is_met(&caller.rights)) { Ok(()) } else { Err(Error::Lacks(need)) }
    }
}
