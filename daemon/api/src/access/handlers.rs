//! `/tokens`, `/whoami`, `/grants`, `/quotas` and `/audit`.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use http::StatusCode;
use skep_admission::access::quotas;
use skep_admission::access::tokens::Credential;
use skep_model::access::{
    AuditQuery, AuditRecord, CallerIdentity, GrantChange, GrantSet, NewToken, QuotaChange, QuotaSummary, TokenRequest,
    TokenRights, TokenRole, TokenSummary,
};
use skep_proto::time::duration_ns;
use skep_proto::v1::{self, AccessRole, GrantKind};

use super::gate::Gate;
use crate::protocol::body::JsonBody;
use crate::protocol::clock::{self, rfc3339};
use crate::protocol::params::{Params, Path};
use crate::{ApiError, Swarm};

const DEFAULT_LIFETIME: Duration = Duration::from_hours(90 * 24);
const MAX_LIFETIME: Duration = Duration::from_hours(3660 * 24);

/// Returns the name and permissions of the caller.
#[cfg_attr(test, utoipa::path(
    get, path = "/whoami", operation_id = "Whoami",
    responses((status = 200, description = "The caller.", body = CallerIdentity)),
))]
pub(crate) async fn whoami(swarm: Swarm) -> Json<CallerIdentity> {
    let principal = swarm.caller.proof.as_deref().map(|(_, principal)| principal);
    let all = v1::Rights { role: AccessRole::Admin.into(), all_stacks: true, ..v1::Rights::default() };
    Json(CallerIdentity {
        name: swarm.caller.name.clone(),
        rights: rights_out(principal.map_or(&all, |principal| principal.permit.rights())),
        expires_at: principal.and_then(|principal| principal.expires_at).map(|at| rfc3339(at.as_ns())),
    })
}

/// Lists the tokens, without their secret values.
#[cfg_attr(test, utoipa::path(
    get, path = "/tokens", operation_id = "TokenList",
    responses((status = 200, description = "The tokens, by name.", body = Vec<TokenSummary>)),
))]
pub(crate) async fn list_tokens(swarm: Swarm) -> Result<Json<Vec<TokenSummary>>, ApiError> {
    let tokens = swarm.control().await?.list_tokens(swarm.call(v1::Empty {})).await?.into_inner().tokens;
    let summary = |token: v1::AccessToken| TokenSummary {
        rights: rights_out(token.rights()),
        created_at: rfc3339(token.meta().created_ns),
        expires_at: rfc3339(token.expires_ns),
        expired: token.expires_ns <= clock::now_ns(),
        name: token.name,
        created_by: token.author,
    };
    Ok(Json(tokens.into_iter().map(summary).collect()))
}

/// Creates a token.
///
/// If the caller is the administrator of some stacks only, the new token ends with the caller's.
#[cfg_attr(test, utoipa::path(
    post, path = "/tokens", operation_id = "TokenCreate", request_body = TokenRequest,
    responses((status = 201, description = "The token.", body = NewToken)),
))]
pub(crate) async fn create_token(
    swarm: Swarm,
    State(gate): State<Gate>,
    JsonBody(TokenRequest { name, rights, lifetime }): JsonBody<TokenRequest>,
) -> Result<(StatusCode, Json<NewToken>), ApiError> {
    let (control, lifetime) = (swarm.control().await?, lifetime.map_or(DEFAULT_LIFETIME, Duration::from_secs));
    swarm.caller.note_object(
        &format!("{name} ({})", rights.role),
        rights.stacks.first().filter(|_| rights.stacks.len() == 1).map(String::as_str),
    );
    if lifetime.is_zero() || lifetime > MAX_LIFETIME {
        return Err(ApiError::bad_request("invalid token lifetime: must be between 1 second and 10 years"));
    }
    let (text, expires_ns) = (gate.authority.new_token()?, clock::now_ns() + duration_ns(lifetime));
    let mut token = v1::AccessToken {
        id: text.digest(),
        name,
        rights: Some(rights_in(rights)?),
        expires_ns,
        ..v1::AccessToken::default()
    };
    if let Some((Credential::Token(id), parent)) =
        swarm.caller.proof.as_deref().filter(|_| swarm.caller.permit().is_some())
    {
        token.parent_id = id.to_string();
        token.expires_ns = parent.expires_at.map_or(expires_ns, |at| at.as_ns().min(expires_ns));
    }
    let created = NewToken { token: text.reveal().to_owned(), expires_at: rfc3339(token.expires_ns) };
    control.create_token(swarm.authored_call(token)).await?;
    Ok((StatusCode::CREATED, Json(created)))
}

/// Revokes a token, and closes its open streams.
#[cfg_attr(test, utoipa::path(
    delete, path = "/tokens/{name}", operation_id = "TokenRevoke",
    responses((status = 204, description = "No manager accepts the token any more.")),
))]
pub(crate) async fn revoke_token(swarm: Swarm, Path(reference): Path) -> Result<StatusCode, ApiError> {
    swarm.control().await?.revoke_token(swarm.call(v1::GetRequest { reference })).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the grants of stacks.
#[cfg_attr(test, utoipa::path(
    get, path = "/grants", operation_id = "GrantList",
    responses((status = 200, description = "The grants, by the name of the stack.", body = BTreeMap<String, GrantSet>)),
))]
pub(crate) async fn list_grants(swarm: Swarm) -> Result<Json<BTreeMap<String, GrantSet>>, ApiError> {
    let stacks = swarm.control().await?.list_grants(swarm.call(v1::Empty {})).await?.into_inner().stacks;
    Ok(Json(
        stacks
            .into_iter()
            .filter(|stack| !stack.grants.is_empty())
            .map(|stack| (stack.id, grants_out(stack.grants)))
            .collect(),
    ))
}

/// Adds and removes grants of a stack.
#[cfg_attr(test, utoipa::path(
    post, path = "/grants/{name}", operation_id = "GrantChange", request_body = GrantChange,
    responses((status = 204, description = "The grants are stored.")),
))]
pub(crate) async fn change_grants(
    swarm: Swarm,
    Path(stack): Path,
    JsonBody(change): JsonBody<GrantChange>,
) -> Result<StatusCode, ApiError> {
    let (add, remove) = (grants_in(change.add), grants_in(change.remove));
    let summary: Vec<_> = add
        .iter()
        .map(|grant| format!("+{}", grant.value))
        .chain(remove.iter().map(|grant| format!("-{}", grant.value)))
        .collect();
    swarm.caller.note_object(&summary.join(" "), Some(&stack));
    swarm.control().await?.change_grants(swarm.call(v1::ChangeGrantsRequest { stack, add, remove })).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the quotas of stacks, with their current usage.
#[cfg_attr(test, utoipa::path(
    get, path = "/quotas", operation_id = "QuotaList",
    responses((status = 200, description = "The quotas, by stack.", body = Vec<QuotaSummary>)),
))]
pub(crate) async fn list_quotas(swarm: Swarm) -> Result<Json<Vec<QuotaSummary>>, ApiError> {
    let views = swarm.control().await?.list_quotas(swarm.call(v1::Empty {})).await?.into_inner().quotas;
    let summary = |view: v1::QuotaView| QuotaSummary {
        kind: quotas::name(view.kind()),
        limit: Some(view.limit).filter(|limit| *limit < quotas::UNLIMITED),
        used: view.used,
        default: view.is_default,
        stack: view.stack,
    };
    // A leader of 1865e963 also lists disk quotas.
    let known = views.into_iter().filter(|view| v1::QuotaKind::try_from(view.kind).is_ok());
    Ok(Json(known.map(summary).collect()))
}

/// Sets and resets quotas of a stack.
#[cfg_attr(test, utoipa::path(
    post, path = "/quotas/{name}", operation_id = "QuotaChange", request_body = QuotaChange,
    responses((status = 204, description = "The quotas are stored.")),
))]
pub(crate) async fn change_quotas(
    swarm: Swarm,
    Path(stack): Path,
    JsonBody(change): JsonBody<QuotaChange>,
) -> Result<StatusCode, ApiError> {
    let kind = |name: &String| {
        quotas::KINDS.into_iter().find(|kind| quotas::name(*kind) == *name).map(i32::from).ok_or_else(|| {
            ApiError::bad_request(format!(
                "there is no quota {name:.64}: use {}",
                quotas::KINDS.map(quotas::name).join(", ")
            ))
        })
    };
    let names: Vec<&str> = change.set.keys().chain(&change.reset).map(String::as_str).collect();
    swarm.caller.note_object(&names.join(" "), Some(&stack));
    let reset = change.reset.iter().map(kind).collect::<Result<_, _>>()?;
    let mut request = v1::ChangeQuotasRequest { stack, reset, set: Vec::new() };
    for (name, limit) in &change.set {
        request.set.push(v1::Quota { kind: kind(name)?, limit: limit.unwrap_or(quotas::UNLIMITED) });
    }
    swarm.control().await?.change_quotas(swarm.call(request)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the audit log: who changed what, and which requests were denied.
#[cfg_attr(test, utoipa::path(
    get, path = "/audit", operation_id = "AuditList", params(AuditQuery),
    responses((status = 200, description = "The entries, the oldest first.", body = Vec<AuditRecord>)),
))]
pub(crate) async fn audit(
    swarm: Swarm,
    State(gate): State<Gate>,
    params: Params,
) -> Result<Json<Vec<AuditRecord>>, ApiError> {
    let AuditQuery { since, actor, stack, refused } = params.read()?;
    let since = clock::parse("since", &since)?;
    gate.audit.flush().await;
    let mut entries = swarm.control().await?.list_audit(swarm.call(v1::Empty {})).await?.into_inner().entries;
    entries.retain(|entry| {
        entry.at_ns >= since
            && (stack.is_empty() || entry.stack == stack)
            && (!refused || !entry.refusal.is_empty())
            && (actor.is_empty()
                || entry.actor == actor
                || entry.actor.split_once(':').is_some_and(|(_, name)| name == actor))
    });
    let record = |v1::AuditEntry { at_ns, actor, source, node, request, object, stack, status, refusal, .. }| {
        AuditRecord { at: rfc3339(at_ns), actor, source, node, request, object, stack, status, refusal }
    };
    Ok(Json(entries.into_iter().map(record).collect()))
}

fn rights_in(TokenRights { role, all_stacks, mut stacks, logs, exec }: TokenRights) -> Result<v1::Rights, ApiError> {
    // A misspelt member must not give a token for everything.
    if all_stacks != stacks.is_empty() {
        return Err(ApiError::bad_request("invalid token rights: set exactly one of Stacks and AllStacks"));
    }
    stacks.sort();
    stacks.dedup();
    let role = match role {
        TokenRole::View => AccessRole::View,
        TokenRole::Deploy => AccessRole::Deploy,
        TokenRole::Admin => AccessRole::Admin,
    };
    Ok(v1::Rights { role: role.into(), all_stacks, stacks, logs, exec })
}

fn rights_out(rights: &v1::Rights) -> TokenRights {
    let role = match rights.role() {
        AccessRole::View => TokenRole::View,
        AccessRole::Deploy => TokenRole::Deploy,
        AccessRole::Admin => TokenRole::Admin,
    };
    let is_admin = role == TokenRole::Admin;
    TokenRights {
        role,
        all_stacks: rights.all_stacks,
        stacks: rights.stacks.clone(),
        logs: rights.logs || is_admin,
        exec: rights.exec || is_admin,
    }
}

fn grants_in(GrantSet { networks, ports, hosts, images, volumes, reach }: GrantSet) -> Vec<v1::Grant> {
    let ports = ports.iter().map(u16::to_string).collect();
    let kinds = [
        (GrantKind::Network, networks),
        (GrantKind::Port, ports),
        (GrantKind::Host, hosts),
        (GrantKind::Image, images),
        (GrantKind::Volume, volumes),
        (GrantKind::Reach, reach),
    ];
    kinds
        .into_iter()
        .flat_map(|(kind, values)| values.into_iter().map(move |value| v1::Grant { kind: kind.into(), value }))
        .collect()
}

fn grants_out(grants: Vec<v1::Grant>) -> GrantSet {
    let mut set = GrantSet::default();
    for grant in grants {
        match grant.kind() {
            GrantKind::Network => set.networks.push(grant.value),
            GrantKind::Port => set.ports.extend(grant.value.parse::<u16>()),
            GrantKind::Host => set.hosts.push(grant.value),
            GrantKind::Image => set.images.push(grant.value),
            GrantKind::Volume => set.volumes.push(grant.value),
            GrantKind::Reach => set.reach.push(grant.value),
        }
    }
    set
}
