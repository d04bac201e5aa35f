//! Basic authentication, and authentication by another service.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::ControlFlow::{self, Break, Continue};

use base64::prelude::{BASE64_STANDARD, Engine};
use futures::FutureExt;
use http::header::{AUTHORIZATION, CACHE_CONTROL, HOST, SET_COOKIE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response};
use http_body_util::{BodyExt, Limited};
use tokio::time::timeout;

use super::passwords::Passwords;
use super::reply::Payload;
use super::state::Routing;
use crate::config::{Confidential, ForwardAuth};
use crate::limits::{Limits, MAX_BUFFER};
use crate::rules::headers::{FORWARDED_HOST, are_twins, has_item, items, prepare_response, remove_if, value};
use crate::rules::rejection::Rejection;
use crate::tasks::{Choice, ClientIdentity, Delivery, Upload, deliver};

/// Checks the password. The task gets the name of the user instead of it.
pub(super) async fn basic(
    passwords: &Passwords,
    users: &BTreeMap<String, Confidential>,
    headers: &mut HeaderMap,
    client: IpAddr,
) -> Result<(), Rejection> {
    let (user, password) = credentials(headers).ok_or(Rejection::Password)?;
    passwords.check(users, &user, &password, client).await?;
    headers.remove(AUTHORIZATION);
    headers.insert("x-forwarded-user", value(user));
    Ok(())
}

fn credentials(headers: &HeaderMap) -> Option<(String, Vec<u8>)> {
    let (scheme, encoded) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let decoded = BASE64_STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let mut parts = decoded.splitn(2, |byte| *byte == b':');
    Some((str::from_utf8(parts.next()?).ok()?.to_owned(), parts.next()?.to_vec()))
}

/// Asks the service of `auth` about a request for `target`. Returns its response if it does not admit the request,
/// and otherwise the cookies that it sets.
pub(super) async fn forward(
    routing: &Routing,
    limits: &Limits,
    thread: usize,
    auth: &ForwardAuth,
    request: &mut Parts,
    target: &str,
    client: IpAddr,
) -> Result<ControlFlow<Response<Payload>, Vec<HeaderValue>>, Rejection> {
    let index = routing.routes.position(&auth.site).ok_or(Rejection::NoTask)?;
    let is_replaced = |name: &str| auth.headers.iter().any(|replaced| are_twins(name, replaced));
    let mut question = Request::get(&auth.path).body(Upload::empty()).map_err(|_| Rejection::TaskFailed)?;
    let headers = question.headers_mut();
    headers.clone_from(&request.headers);
    // The service needs the client's credentials, also if it replaces them.
    remove_if(headers, |name| {
        name.starts_with("x-original-") || (is_replaced(name) && !matches!(name, "authorization" | "cookie"))
    });
    // A trusted proxy may have passed on its client's values of these.
    headers.insert(&FORWARDED_HOST, request.headers.get(HOST).ok_or(Rejection::Host)?.clone());
    headers.insert("x-forwarded-method", value(request.method.as_str()));
    headers.insert("x-forwarded-uri", value(target));
    let is_http2 = routing.routes.sites[index].1.h2c;
    let choice = Choice { thread, preferred: None, client: ClientIdentity::new(client, &request.headers) };
    let (balancer, path) = (&routing.balancers[index], auth.path.split('?').next().unwrap_or_default());
    let how = Delivery { balancer, limits, is_http2, choice, method: &Method::GET, path };
    let lease = balancer.lease_or_queue(choice).await.ok_or(Rejection::NoTask)?;
    let (mut response, mut lease) = timeout(limits.client_stall, deliver(how, lease, question, |_, _| {}))
        .await
        .map_err(|_| Rejection::SlowTask)??;
    prepare_response(response.headers_mut());
    if response.status().is_informational() {
        return Err(Rejection::TaskFailed);
    }
    if !response.status().is_success() {
        return Ok(Break(response.map(|body| Payload::of_task(body, lease, Some(limits.task_stall), None))));
    }
    remove_if(&mut request.headers, is_replaced);
    for name in auth.headers.iter().filter_map(|name| HeaderName::try_from(name).ok()) {
        for line in response.headers().get_all(&name) {
            request.headers.append(&name, line.clone());
        }
    }
    let cookies = response.headers().get_all(SET_COOKIE).iter().cloned().collect();
    // The connection is used again if the body has arrived with the head. The request does not wait for it.
    if let Some(Ok(_)) = Limited::new(response.into_body(), MAX_BUFFER).collect().now_or_never() {
        lease.complete();
    }
    Ok(Continue(cookies))
}

/// Adds the cookies of forward authentication to a response. Those of the task follow, so they prevail.
pub(super) fn add_cookies(response: &mut HeaderMap, cookies: Vec<HeaderValue>) {
    if cookies.is_empty() {
        return;
    }
    let of_task: Vec<HeaderValue> = response.get_all(SET_COOKIE).iter().cloned().collect();
    response.remove(SET_COOKIE);
    for cookie in cookies.into_iter().chain(of_task) {
        response.append(SET_COOKIE, cookie);
    }
    // The task does not know of the session in its response. A shared cache would give it to other clients.
    if !has_item(response, &CACHE_CONTROL, "private") {
        let others = items(response, &CACHE_CONTROL).filter(|item| !item.eq_ignore_ascii_case("public"));
        let directives = others.chain(["private"]).collect::<Vec<_>>().join(", ");
        response.insert(CACHE_CONTROL, value(directives));
    }
    // These take precedence in the caches that know them.
    remove_if(response, |name| name.ends_with("cdn-cache-control") || name == "surrogate-control");
}
