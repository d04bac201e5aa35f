//! Calls for tokens, grants and the audit log, and the checks that all calls of a client with limited rights pass.

use std::sync::Arc;

use futures::future::BoxFuture;
use skep_admission::access::{Permit, Visible, admit, audit, grants, quotas, tokens};
use skep_budget::{Account, Budget};
use skep_proto::v1::{
    AccessToken, AccessTokens, Action, AuditEntries, ChangeGrantsRequest, ChangeQuotasRequest, Empty, GetRequest,
    ListGrantsResponse, QuotaViews, Rights,
};
use tokio::sync::OwnedMutexGuard;
use tonic::Status;

use super::{CALL_DEADLINE, Call, Control, errors};
use crate::store;

impl Control {
    /// Awaits the handler of a call, or other work for a limited author. That gets a turn and a budget here, unless it
    /// has one from this node's API.
    pub(crate) async fn within_budget<T>(
        &self,
        rights: Option<&Rights>,
        author: &str,
        handler: BoxFuture<'_, Result<T, Status>>,
    ) -> Result<T, Status> {
        let Some(rights) = rights.filter(|_| Budget::current().is_none()) else { return handler.await };
        let account = Account::named(tokens::account_of(&self.store.view().state, rights, author));
        let budget = account.call().await.map_err(errors::overrun)?;
        let _cancellation = budget.cancel_on_drop();
        budget.meter(handler).await.map_err(errors::overrun)?
    }

    /// The part of an answer that a caller may see.
    pub(super) fn visible<T: Visible>(&self, rights: Option<&Rights>, answer: T) -> Result<T, Status> {
        let Some(rights) = rights else { return Ok(answer) };
        answer
            .visible(&Permit::new(&self.store.view().state, rights))
            .ok_or_else(|| Status::not_found(format!("{} not found", T::KIND)))
    }

    /// Checks and completes the command of a call. Keep the result until the command is applied.
    pub(super) async fn admit(
        &self,
        call: &Call,
        actions: &mut Vec<Action>,
    ) -> Result<Option<OwnedMutexGuard<()>>, Status> {
        let checking =
            if call.rights.is_some() { Some(Arc::clone(&self.checking_rights).lock_owned().await) } else { None };
        admit(&self.store.view().state, call.rights.as_ref(), actions).map_err(errors::denied)?;
        Ok(checking)
    }
}

impl Call {
    /// `None`: the caller has no limits.
    pub(super) fn permit(&self) -> Option<Permit> {
        self.rights.as_ref().map(|rights| Permit::new(&self.view.state, rights))
    }
}

/// Stores a token. The manager that the client has asked has made its text, and sends only the digest.
pub(super) async fn create_token(control: &Control, call: &Call, token: AccessToken) -> Result<Empty, Status> {
    let _changing = control.changing_tokens.lock().await;
    let action = tokens::create(&control.store.view().state, AccessToken { author: call.author.clone(), ..token });
    control.change(call, vec![action.map_err(errors::access)?], Empty {}).await
}

/// Removes a token. Each manager then closes its connections.
pub(super) async fn revoke_token(control: &Control, call: &Call, request: GetRequest) -> Result<Empty, Status> {
    let _changing = control.changing_tokens.lock().await;
    let actions = tokens::revoke(&control.store.view().state, &request.reference, call.permit().as_ref());
    control.change(call, actions.map_err(errors::access)?, Empty {}).await
}

/// All tokens by name, without their digests.
pub(super) async fn list_tokens(control: &Control, _: Empty) -> Result<AccessTokens, Status> {
    let state = control.current().await?.state;
    let mut tokens: Vec<_> = state
        .access_tokens()
        .map(|token| AccessToken { id: String::new(), parent_id: String::new(), ..token.as_ref().clone() })
        .collect();
    tokens.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(AccessTokens { tokens })
}

/// The grants of all stacks.
pub(super) async fn list_grants(control: &Control, _: Empty) -> Result<ListGrantsResponse, Status> {
    Ok(ListGrantsResponse {
        stacks: control.current().await?.state.all_stack_grants().map(|grants| grants.as_ref().clone()).collect(),
    })
}

/// Adds and removes grants of a stack.
pub(super) async fn change_grants(
    control: &Control,
    call: &Call,
    request: ChangeGrantsRequest,
) -> Result<Empty, Status> {
    // A token could otherwise begin to use a grant while it is removed. Commands of tokens take this lock themselves.
    let _checking = if call.rights.is_none() { Some(control.checking_rights.lock().await) } else { None };
    let actions = || grants::change(&control.store.view().state, &request).map_err(errors::access);
    control.change_current(call, |_| Ok((actions()?, Empty {}))).await
}

/// The quotas of all stacks, with their use.
pub(super) async fn list_quotas(control: &Control, _: Empty) -> Result<QuotaViews, Status> {
    Ok(QuotaViews { quotas: quotas::list(&control.current().await?.state) })
}

/// Sets and resets quotas of a stack.
pub(super) async fn change_quotas(
    control: &Control,
    call: &Call,
    request: ChangeQuotasRequest,
) -> Result<Empty, Status> {
    control.change_current(call, |state| Ok((quotas::change(state, &request).map_err(errors::access)?, Empty {}))).await
}

/// Stores entries. Another call may remove the same old ones, so refused actions are skipped.
pub(super) async fn append_audit(control: &Control, request: AuditEntries) -> Result<Empty, Status> {
    let actions = audit::append(&control.store.view().state, request.entries);
    store::propose_plan(&control.raft, super::now(), actions, CALL_DEADLINE).await.map_err(errors::store)?;
    Ok(Empty {})
}

/// The whole audit log.
pub(super) async fn list_audit(control: &Control, _: Empty) -> Result<AuditEntries, Status> {
    Ok(AuditEntries {
        entries: control.current().await?.state.audit_entries().map(|entry| entry.as_ref().clone()).collect(),
    })
}
