//! The manager's state, for the API's checks of tokens.

use futures::future::BoxFuture;
use ring::rand::SystemRandom;
use skep_admission::access::Permit;
use skep_admission::access::tokens::{Credential, Principal, authenticate};
use skep_api::ApiError;
use skep_api::backends::Authority;
use skep_common::Hinted;
use skep_common::token::TokenText;
use skep_proto::id::AuditEntryId;
use skep_proto::v1::Rights;

use super::cluster::ClusterBackend;

impl Authority for ClusterBackend {
    fn confirm(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async {
            // The details name managers, and the caller may have no right at all.
            let unconfirmed = |_| {
                ApiError::unavailable(Hinted::new(
                    "The swarm does not have a leader, so the token can't be checked",
                    "try again, or ask another manager",
                ))
            };
            self.0.manager().ok_or_else(no_manager)?.control().current().await.map(drop).map_err(unconfirmed)
        })
    }

    fn authenticate(&self, credential: &Credential) -> Option<Principal> {
        let manager = self.0.manager()?;
        authenticate(&manager.store().view().state, credential, manager.clocks().now().into())
    }

    fn permit(&self, rights: &Rights) -> Option<Permit> {
        Some(Permit::new(&self.0.manager()?.store().view().state, rights))
    }

    fn has_audit_log(&self) -> bool {
        self.0.manager().is_some_and(|manager| manager.store().view().state.cluster().is_some())
    }

    fn is_audited(&self, id: &AuditEntryId) -> bool {
        self.0.manager().is_some_and(|manager| manager.store().view().state.audit_entry(id).is_some())
    }

    fn new_token(&self) -> Result<TokenText, ApiError> {
        let cluster =
            self.0.manager().and_then(|manager| manager.store().view().state.cluster()).ok_or_else(no_manager)?;
        let root = skep_manager::ca::root::digest(&cluster.root_ca().certificate_pem).map_err(ApiError::internal)?;
        let secret = ring::rand::generate(&SystemRandom::new())
            .map_err(|_| ApiError::internal("the system returns no random numbers"))?;
        Ok(TokenText::new(&root, &secret.expose()))
    }
}

fn no_manager() -> ApiError {
    ApiError::unavailable(Hinted::new(
        "This node is not a swarm manager, and only managers know tokens",
        "send the request to a manager",
    ))
}
