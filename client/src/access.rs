//! Tokens, grants and the audit log.

use std::collections::BTreeMap;

use skep_model::access::{
    AuditQuery, AuditRecord, CallerIdentity, GrantChange, GrantSet, NewToken, QuotaChange, QuotaSummary, TokenRequest,
    TokenSummary,
};

use crate::{Client, Result, escape};

/// The calls for tokens, grants and the audit log.
#[derive(Debug, Clone, Copy)]
pub struct AccessCalls<'a>(pub(crate) &'a Client);

impl AccessCalls<'_> {
    /// Reads the name and the rights of this client.
    pub async fn whoami(self) -> Result<CallerIdentity> {
        self.0.get("/whoami").json().await
    }

    /// Lists the tokens.
    pub async fn tokens(self) -> Result<Vec<TokenSummary>> {
        self.0.get("/tokens").json().await
    }

    /// Creates a token.
    pub async fn create_token(self, request: &TokenRequest) -> Result<NewToken> {
        self.0.post("/tokens").body(request).json().await
    }

    /// Revokes a token.
    pub async fn revoke_token(self, name: &str) -> Result<()> {
        self.0.delete(format!("/tokens/{}", escape(name))).done().await
    }

    /// Lists the grants, by stack.
    pub async fn grants(self) -> Result<BTreeMap<String, GrantSet>> {
        self.0.get("/grants").json().await
    }

    /// Adds and removes grants of a stack.
    pub async fn change_grants(self, stack: &str, change: &GrantChange) -> Result<()> {
        self.0.post(format!("/grants/{}", escape(stack))).body(change).done().await
    }

    /// Lists the quotas, by stack.
    pub async fn quotas(self) -> Result<Vec<QuotaSummary>> {
        self.0.get("/quotas").json().await
    }

    /// Sets and resets quotas of a stack.
    pub async fn change_quotas(self, stack: &str, change: &QuotaChange) -> Result<()> {
        let request = self.0.post(format!("/quotas/{}", escape(stack))).body(change);
        request.done().await
    }

    /// Reads the audit log, the oldest entry first.
    pub async fn audit(self, query: &AuditQuery) -> Result<Vec<AuditRecord>> {
        self.0.get("/audit").params(query).json().await
    }
}
