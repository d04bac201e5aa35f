//! Answers the request of a caller with limited rights, as the table of routes declares.
//!
//! The object in the path is resolved once, and the request goes on with its id. So no later look-up can find another
//! object.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use axum::extract::{FromRequest, Request};
use axum::response::{IntoResponse, Response};
use axum::{RequestExt as _, Router};
use bollard_stubs::models::ExecConfig;
use http::{Method, Uri, header};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use skep_admission::access::tokens::Credential;
use skep_admission::access::{Denial, Permit, Resolved, Right};
use skep_proto::v1::ObjectKind;
use tower::ServiceExt;

use super::filter;
use crate::ApiError;
use crate::backends::Authority;
use crate::containers::ListQuery;
use crate::protocol::body::{self, JsonBody};
use crate::protocol::caller::Caller;
use crate::protocol::params::Params;
use crate::protocol::query::{set_parameter, with_path};
use crate::protocol::route::{Access, Forwarding, Merged, On, Reply};
use crate::protocol::target::Target;

/// The most processes that are remembered for a credential: twice its connections.
const MAX_PROCESSES: usize = 256;

/// Applies the rights of callers.
pub(super) struct Limiter {
    authority: Arc<dyn Authority>,
    /// The ids of the processes that each caller has created through this manager, the newest first.
    processes: Mutex<BTreeMap<Credential, VecDeque<String>>>,
}

impl Limiter {
    pub(super) fn new(authority: Arc<dyn Authority>) -> Self {
        Self { authority, processes: Mutex::default() }
    }

    /// `target`: `None` if the table has no such route.
    pub(super) async fn answer(
        &self,
        router: Router,
        caller: &Caller,
        permit: &Permit,
        target: Option<Target>,
        mut request: Request,
    ) -> Result<Response, ApiError> {
        let target = target.ok_or_else(|| ApiError::not_found("page not found"))?;
        match self.admit(caller, permit, &target, request.uri()) {
            Ok(uri) => *request.uri_mut() = uri,
            Err(error) => {
                body::discard(request.into_body()).await;
                return Err(error);
            }
        }
        let forwarding = target.route.forwarding;
        if matches!(forwarding, Forwarding::Container(Reply::NewExec, _)) {
            request = unprivileged(request).await?;
        }
        if request.method() == Method::HEAD && target.route.access.needs().0 == Right::View {
            // The length of the unfiltered answer would tell something. The server leaves the body out.
            *request.method_mut() = Method::GET;
        }
        let limit = match forwarding {
            Forwarding::Merged(Merged::Containers) if !permit.sees(None) => without_order(&mut request).await?,
            _ => usize::MAX,
        };
        let response = router.oneshot(request).await.into_response();
        match forwarding {
            Forwarding::Volume(Reply::VolumeDetails, _) => filter::volume(permit, &target.name, response).await,
            _ if !response.status().is_success() => Ok(response),
            Forwarding::Merged(Merged::Containers | Merged::Usage) => filter::containers(permit, limit, response).await,
            Forwarding::Merged(Merged::History) => filter::history(permit, response).await,
            Forwarding::Merged(Merged::Volumes) => filter::volumes(permit, response).await,
            Forwarding::Merged(Merged::Events) => {
                Ok(filter::events(Arc::clone(&self.authority), permit.rights().clone(), response))
            }
            Forwarding::Container(Reply::ContainerDetails, _) => {
                filter::container(
                    permit,
                    resolve(permit, &target, Right::View).ok().flatten().and_then(|resolved| resolved.stack),
                    response,
                )
                .await
            }
            Forwarding::Container(Reply::NewExec, _) => filter::process(response, |id| self.remember(caller, id)).await,
            _ => Ok(response),
        }
    }

    /// Checks the right and the object of a request. Returns the URI with which it goes on.
    fn admit(&self, caller: &Caller, permit: &Permit, target: &Target, uri: &Uri) -> Result<Uri, ApiError> {
        let (right, on) = target.route.access.needs();
        if target.route.access == Access::Following && caller.is_git_sync_of(&target.name) {
            return Ok(uri.clone());
        }
        match on {
            On::Machine => return Err(Denial::administration().into()),
            _ if !permit.has(right) => return Err(Denial::lacks(right, "").into()),
            On::AllStacks if !permit.sees(None) => return Err(Denial::lacks(right, " for all stacks").into()),
            On::Process if !self.has_created(caller, &target.name) => {
                return Err(ApiError::not_found(format!("No such exec instance: {}", target.name)));
            }
            _ => {}
        }
        let reads_all = permit.sees(None) && matches!(right, Right::View | Right::Logs);
        let resolved = match resolve(permit, target, right) {
            Ok(Some(object)) => with_path(uri, &target.path_with(&object.id)),
            // The handler also knows the objects of single nodes, and removed services.
            Err(Denial::Hidden(_)) if reads_all => Some(uri.clone()),
            // Clients look these up for a specification, whose refusal then has the reason.
            Err(Denial::Hidden(_))
                if (right, on) == (Right::View, On::Network) && ["host", "bridge"].contains(&target.name.as_str()) =>
            {
                Some(uri.clone())
            }
            Ok(None) => Some(uri.clone()),
            Err(denial) => return Err(denial.into()),
        };
        // The details of a container's log may have variables.
        let resolved = if (right, on) == (Right::Logs, On::Container) {
            resolved.and_then(|uri| set_parameter(&uri, "details", "0"))
        } else {
            resolved
        };
        resolved.ok_or_else(|| ApiError::bad_request("invalid path"))
    }

    fn has_created(&self, caller: &Caller, id: &str) -> bool {
        caller.proof.as_deref().is_some_and(|(credential, _)| {
            self.processes.lock().get(credential).is_some_and(|own| own.iter().any(|own| own == id))
        })
    }

    fn remember(&self, caller: &Caller, id: &str) {
        let Some((credential, _)) = caller.proof.as_deref() else { return };
        let mut processes = self.processes.lock();
        processes.retain(|other, _| self.authority.authenticate(other).is_some());
        let own = processes.entry(credential.clone()).or_default();
        own.push_front(id.to_owned());
        own.truncate(MAX_PROCESSES);
    }
}

/// The object that a path names. `None`: the route has no object with a stack in its path.
pub(super) fn resolve(permit: &Permit, target: &Target, right: Right) -> Result<Option<Resolved>, Denial> {
    let name = percent_decode_str(&target.name).decode_utf8_lossy();
    let kind = match target.route.access.needs().1 {
        On::Service => ObjectKind::Service,
        On::Task => ObjectKind::Task,
        On::Secret => ObjectKind::Secret,
        On::Config => ObjectKind::Config,
        On::Network => ObjectKind::Network,
        On::Container => return permit.resolve_container(&name, right).map(Some),
        On::Stack => {
            permit.require(right, &name)?;
            return Ok(Some(Resolved {
                id: target.name.clone(),
                name: name.to_string(),
                stack: Some(name.into_owned()),
            }));
        }
        On::Nothing | On::Swarm | On::Health | On::Process | On::Listed | On::Image | On::AllStacks | On::Machine => {
            return Ok(None);
        }
    };
    permit.resolve(kind, &name, right).map(Some)
}

/// Makes a request for containers independent of the hidden ones. Returns its limit, which has to be applied after they
/// are removed.
async fn without_order(request: &mut Request) -> Result<usize, ApiError> {
    let ListQuery { filters, limit, .. } =
        ListQuery::parse(&request.extract_parts::<Params>().await?, &["node", "scope"])?;
    if let Some(name) = ["before", "since"].into_iter().find(|name| filters.has(name)) {
        return Err(Denial::lacks(Right::View, &format!(" for all stacks, because of the filter {name}")).into());
    }
    let Some(limit) = limit else {
        return Ok(usize::MAX);
    };
    // A limit implies `all`.
    let uri = set_parameter(request.uri(), "limit", "0").and_then(|uri| set_parameter(&uri, "all", "1"));
    *request.uri_mut() = uri.ok_or_else(|| ApiError::bad_request("invalid query"))?;
    Ok(limit)
}

/// Refuses a privileged process. The body is written again, so the container's node reads exactly what was checked.
async fn unprivileged(request: Request) -> Result<Request, ApiError> {
    let (mut parts, body) = request.into_parts();
    let JsonBody::<ExecConfig>(config) = JsonBody::from_request(Request::from_parts(parts.clone(), body), &()).await?;
    let ExecConfig {
        privileged,
        attach_stdin: _,
        attach_stdout: _,
        attach_stderr: _,
        console_size: _,
        detach_keys: _,
        tty: _,
        env: _,
        cmd: _,
        user: _,
        working_dir: _,
    } = config;
    if privileged == Some(true) {
        return Err(Denial::reserved("a privileged process", "leave --privileged out").into());
    }
    parts.headers.remove(header::CONTENT_LENGTH);
    Ok(Request::from_parts(parts, serde_json::to_vec(&config).map_err(ApiError::internal)?.into()))
}
