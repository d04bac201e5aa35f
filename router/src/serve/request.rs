//! One request: carries out the decision about it, and prepares the response.

use std::convert::Infallible;
use std::error::Error;
use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Instant;

use futures::future::BoxFuture;
use http::header::{CONNECTION, CONTENT_LENGTH, LOCATION, SET_COOKIE, TRANSFER_ENCODING, UPGRADE, VARY};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::{Body, Incoming};
use hyper::upgrade::Upgraded;
use parking_lot::Mutex;

use super::activity::Activity;
use super::authenticate;
use super::compress::{self, Compressor, Negotiation};
use super::reply::{OpenRequest, Payload, ReplyBody, page, rejection_page};
use super::state::{Routing, ServerState};
use crate::config::service_of;
use crate::rules::decide::{Decision, Passage, decide, is_grpc};
use crate::rules::framing::Framing;
use crate::rules::headers::{self, Provenance, Sender, has_item, items, media_type, value};
use crate::rules::rejection::Rejection;
use crate::rules::{etag, preflight, upgrade};
use crate::tasks::{Balancer, Choice, ClientIdentity, Delivery, Lease, UnreadBodies, Upload, deliver};
use crate::traffic::CountedRequest;

/// What the requests of one connection share.
pub(super) struct ClientConnection {
    pub(super) state: Arc<ServerState>,
    pub(super) sender: Sender,
    pub(super) thread: usize,
    pub(super) activity: Arc<Mutex<Activity>>,
    /// The connection to the task that has accepted an upgrade.
    pub(super) upgraded: Mutex<Option<Upgraded>>,
    pub(super) unread: Arc<UnreadBodies>,
}

/// A request that has passed the rules of its service, with its task and the settings of that service.
struct AdmittedRequest {
    head: Parts,
    passage: Passage,
    from: Provenance,
    client: ClientIdentity,
    balancer: Arc<Balancer>,
    lease: Lease,
    /// The tag of the task that the client's cookie names.
    preferred: Option<Vec<u8>>,
    options: PassOptions,
}

/// How a request and its response are passed on.
#[derive(Clone, Copy)]
struct PassOptions {
    sticky: bool,
    compress: bool,
    h2c: bool,
    /// See [`preflight`].
    is_anonymous_preflight: bool,
}

/// Answers a request. The future is boxed, because an idle connection would keep the space for it.
pub(super) fn answer(
    client: Arc<ClientConnection>,
    mut request: Request<Incoming>,
) -> BoxFuture<'static, Result<Response<ReplyBody>, Infallible>> {
    let mut open = OpenRequest::new(&client.activity);
    let (is_http1, is_head) = (request.version() < Version::HTTP_2, request.method() == Method::HEAD);
    let is_crowded = client.state.is_crowded();
    if is_http1 && is_crowded {
        release_read_buffer(&mut request);
    }
    Box::pin(async move {
        // After a refused upgrade, a proxy in front may believe that it has a tunnel. Clients that ask for HTTP/2 with
        // each request keep their connection.
        let may_be_tunnel = request.headers().contains_key(UPGRADE)
            && (upgrade::protocols(request.headers()).next().is_some() || client.state.trusts(client.sender.address));
        let began = Instant::now();
        let (head, mut body) = request.map(Some).into_parts();
        let result = client.respond(head, &mut body, &mut open).await;
        if let Some(body) = body.filter(|_| !is_http1) {
            client.unread.discard(body);
        }
        let closes =
            may_be_tunnel || client.state.is_retired() || result.as_ref().is_err_and(|rejection| rejection.closes());
        let mut response = result.unwrap_or_else(rejection_page);
        authenticate::add_cookies(response.headers_mut(), std::mem::take(&mut open.cookies));
        *response.version_mut() = Version::HTTP_11;
        if is_http1 && closes && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if !is_http1 && is_crowded {
            // The table for header compression keeps the values for as long as the connection is open.
            headers::unshare(response.headers_mut());
        }
        if is_head && let Payload::Page(text) = response.body_mut() {
            let length = std::mem::take(text).len();
            response.headers_mut().insert(CONTENT_LENGTH, length.into());
        }
        let service = open.service.as_deref().map(service_of).unwrap_or_default();
        let (route, status) = (open.route.take(), response.status());
        let counted = CountedRequest { service, route: route.as_ref(), status, waited: began.elapsed() };
        client.state.traffic.count(client.thread, &counted);
        if let Some(line) = &mut open.line {
            line.status = response.status().as_u16();
        }
        Ok(response.map(|payload| ReplyBody::new(payload, open)))
    })
}

impl ClientConnection {
    /// Takes the body if the request is admitted.
    async fn respond(
        &self,
        head: Parts,
        body: &mut Option<Incoming>,
        open: &mut OpenRequest,
    ) -> Result<Response<Payload>, Rejection> {
        let (routing, mut upload) = (self.state.routing.read().clone(), None);
        let first = Arc::downgrade(&routing);
        let admission = match self.admit(routing, head.clone(), body, &mut upload, open).await {
            // The route may have passed to another service, with other rules, before the request had a task.
            Err(Rejection::NoTask) if !first.ptr_eq(&Arc::downgrade(&self.state.routing.read())) => {
                let routing = self.state.routing.read().clone();
                open.share = None;
                Box::pin(self.admit(routing, head.clone(), body, &mut upload, open)).await
            }
            admission => admission,
        };
        drop(head);
        match admission? {
            Break(response) => Ok(response),
            Continue(admitted) => self.pass(admitted, upload.ok_or(Rejection::Framing)?, open).await,
        }
    }

    /// Applies the rules of one configuration, turns `body` into `upload`, and chooses a task. Or answers the request.
    async fn admit(
        &self,
        routing: Arc<Routing>,
        mut head: Parts,
        body: &mut Option<Incoming>,
        upload: &mut Option<Upload>,
        open: &mut OpenRequest,
    ) -> Result<ControlFlow<Response<Payload>, AdmittedRequest>, Rejection> {
        let from = Provenance::of(&self.sender, &head.headers, &routing.routes.trusted_proxies);
        open.line = self.state.log.begin(&head, from.client);
        if self.framing(|framing| framing.refuses(open.number)) {
            return Err(Rejection::Framing);
        }
        // A client that ignores GOAWAY must not keep the passwords and subnets of a replaced router in force.
        let is_outdated = self.state.retired.get().is_some_and(|time| time.elapsed() > self.state.limits.client_stall);
        if is_outdated && head.version == Version::HTTP_2 {
            return Err(Rejection::NoTask);
        }
        let length =
            body.as_ref().map(Body::size_hint).or(upload.as_ref().map(Body::size_hint)).and_then(|size| size.exact());
        let passage = match decide(&routing.routes, &self.sender, from, &mut head, length)? {
            Decision::Pass(passage) => passage,
            Decision::Answer(text) => return Ok(Break(page(StatusCode::OK, text.to_owned()))),
            Decision::Redirect(location) => {
                let mut response = page(StatusCode::PERMANENT_REDIRECT, String::new());
                response.headers_mut().insert(LOCATION, value(location));
                return Ok(Break(response));
            }
        };
        let (name, site) = &routing.routes.sites[passage.site];
        if let Some(line) = &mut open.line {
            line.service = Some(service_of(name).to_owned());
        }
        open.share = Some(self.state.requests.take(Some(from.client)).ok_or(Rejection::Overloaded)?);
        let is_anonymous_preflight =
            site.basic_auth.is_some() && passage.upgrade.is_none() && preflight::is_preflight(&head, length);
        if is_anonymous_preflight {
            preflight::reduce_request(&mut head);
        } else if let Some(users) = &site.basic_auth {
            Box::pin(authenticate::basic(&self.state.passwords, users, &mut head.headers, from.client)).await?;
        }
        if let Some(auth) = &site.forward_auth {
            let (limits, target) = (&self.state.limits, passage.target.as_str());
            let verdict = authenticate::forward(&routing, limits, self.thread, auth, &mut head, target, from.client);
            match Box::pin(verdict).await? {
                Break(denial) => return Ok(Break(denial)),
                Continue(cookies) => open.cookies.extend(cookies),
            }
        }
        let (service, balancer) = (name.clone(), routing.balancers[passage.site].clone());
        let crate::config::Site { sticky, compress, h2c, max_body, .. } = *site;
        // A long request must not keep a replaced configuration in memory.
        drop(routing);
        if let Some(body) = body.take() {
            // A gRPC stream may be silent for any time.
            let stall = (!passage.is_grpc).then_some(self.state.limits.client_stall);
            *upload = Some(Upload::new(body, head.version, max_body, stall, &self.unread).await?);
        }
        if passage.upgrade.is_some() && !self.framing(|framing| framing.ends_with(open.number)) {
            return Err(Rejection::Upgrade);
        }
        // Clients without the password must not be able to scale the service.
        if !is_anonymous_preflight {
            (open.service, open.route) = (Some(service), Some((head.method.clone(), passage.target.clone())));
        }
        let preferred = sticky.then(|| headers::cookie(&head.headers, &balancer.cookie)).flatten().map(Vec::from);
        let client = ClientIdentity::new(from.client, &head.headers);
        let choice = Choice { thread: self.thread, preferred: preferred.as_deref(), client };
        let lease = balancer.lease_or_queue(choice).await.ok_or(Rejection::NoTask)?;
        let options = PassOptions { sticky, compress, h2c, is_anonymous_preflight };
        Ok(Continue(AdmittedRequest { head, passage, from, client, balancer, lease, preferred, options }))
    }

    /// Passes an admitted request to a task.
    async fn pass(
        &self,
        request: AdmittedRequest,
        upload: Upload,
        open: &mut OpenRequest,
    ) -> Result<Response<Payload>, Rejection> {
        let AdmittedRequest { mut head, passage, from, client, balancer, lease, preferred, options } = request;
        let PassOptions { sticky, compress, h2c, is_anonymous_preflight } = options;
        let negotiation = compress.then(|| Negotiation::new(&mut head.headers));
        if let Some(offer) = &passage.upgrade {
            upgrade::set(&mut head.headers, offer.clone());
        }
        let (limits, is_http2) = (&self.state.limits, (h2c || passage.is_grpc) && passage.upgrade.is_none());
        let choice = Choice { thread: self.thread, preferred: preferred.as_deref(), client };
        let method = head.method.clone();
        let how =
            Delivery { balancer: &balancer, limits, is_http2, choice, method: &method, path: passage.target.path() };
        let note = |task: &str, error: &dyn Error| open.line.iter_mut().for_each(|line| line.note_failure(task, error));
        let (mut response, mut lease) = deliver(how, lease, Request::from_parts(head, upload), note).await?;
        if passage.upgrade.is_some() {
            // A task that refuses the upgrade may have stopped reading HTTP nevertheless.
            lease.forbid_reuse();
        }
        if let Some(line) = &mut open.line {
            line.task = Some(lease.task.id.clone());
        }
        if is_anonymous_preflight {
            preflight::reduce_response(response.headers_mut());
            return Ok(response.map(|_| Payload::Page(bytes::Bytes::new())));
        }
        if sticky && !lease.is_fallback && preferred.as_deref() != Some(lease.task.tag.as_bytes()) {
            let secure = if from.is_https { "; Secure" } else { "" };
            let cookie = format!("{}={}; Path=/; HttpOnly; SameSite=Lax{secure}", balancer.cookie, lease.task.tag);
            response.headers_mut().append(SET_COOKIE, value(cookie));
        }
        match (response.status(), &passage.upgrade) {
            (StatusCode::SWITCHING_PROTOCOLS, Some(offer)) => Box::pin(self.switch(response, offer, open.number)).await,
            (StatusCode::SWITCHING_PROTOCOLS, None) => Err(Rejection::TaskFailed),
            // The client would get the coded bytes without the header that says so.
            _ if items(response.headers(), &TRANSFER_ENCODING).any(|coding| !is_known_coding(coding)) => {
                Err(Rejection::TaskFailed)
            }
            _ => Ok(self.prepare(response, lease, negotiation)),
        }
    }

    /// Turns the response of a task into that for the client. `negotiation`: `None` without compression.
    fn prepare(
        &self,
        mut response: Response<Incoming>,
        mut lease: Lease,
        negotiation: Option<Negotiation>,
    ) -> Response<Payload> {
        let is_compressible = negotiation.is_some() && compress::is_useful(&response);
        let (is_unmodified, headers) = (response.status() == StatusCode::NOT_MODIFIED, response.headers_mut());
        headers::prepare_response(headers);
        let has_events = media_type(headers).eq_ignore_ascii_case("text/event-stream");
        if has_events {
            lease.stop_counting();
        }
        let stall = (!has_events && !is_grpc(headers)).then_some(self.state.limits.task_stall);
        if is_compressible && !has_item(headers, &VARY, "accept-encoding") {
            headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
        }
        let compressor = negotiation.and_then(|Negotiation { accepts_gzip, cached }| {
            let share = (is_compressible && accepts_gzip).then(|| self.state.compressors.take(None)).flatten();
            etag::mark(headers, share.is_some(), cached.as_ref().filter(|_| is_unmodified));
            share.map(|share| Compressor::new(headers, share))
        });
        response.map(|body| Payload::of_task(body, lease, stall, compressor))
    }

    /// Takes the connection of a task that has accepted one of the protocols of `offer`.
    async fn switch(
        &self,
        mut response: Response<Incoming>,
        offer: &HeaderValue,
        request: u64,
    ) -> Result<Response<Payload>, Rejection> {
        let protocol = upgrade::accepted(offer, response.headers()).ok_or(Rejection::TaskFailed)?;
        let task = hyper::upgrade::on(&mut response).await.map_err(|_| Rejection::TaskFailed)?;
        if !self.framing(|framing| framing.ends_with(request)) {
            return Err(Rejection::Upgrade);
        }
        *self.upgraded.lock() = Some(task);
        headers::remove_hop_by_hop(response.headers_mut());
        upgrade::set(response.headers_mut(), protocol);
        Ok(response.map(|_| Payload::Page(bytes::Bytes::new())))
    }

    fn framing(&self, question: impl FnOnce(&Framing) -> bool) -> bool {
        self.activity.lock().framing.as_ref().is_some_and(question)
    }
}

/// hyper continues to read during an HTTP/1 request. It needs a second buffer for that if the head refers to the first.
fn release_read_buffer(request: &mut Request<Incoming>) {
    headers::unshare(request.headers_mut());
    if let Ok(copy) = request.uri().to_string().parse::<Uri>()
        && *request.uri() == copy
    {
        *request.uri_mut() = copy;
    }
}

fn is_known_coding(coding: &str) -> bool {
    coding.eq_ignore_ascii_case("chunked") || coding.eq_ignore_ascii_case("identity")
}
