//! `swarm unlock`: gives a locked manager its unlock key.

use futures::future::BoxFuture;

use super::membership_state::MembershipState;
use super::{Node, internal};
use crate::data_dir::seal;
use skep_api::ApiError;

impl Node {
    /// Decrypts the keys of this manager and starts its member.
    pub(crate) async fn unlock(&self, unlock_key: &str) -> Result<(), ApiError> {
        let _guard = self.changes.exclusive.lock().await;
        if !self.is_locked() {
            return Err(ApiError::conflict("swarm is not locked"));
        }
        let invalid = || {
            let text = "invalid key: use the one that \"swarm unlock-key\" shows on another manager, or the last one if autolock was \
                        switched off since then";
            ApiError::bad_request(text)
        };
        let unlock_key = skep_api::convert::unlock_key::parse(unlock_key).ok_or_else(invalid)?;
        let key = seal::unlock(&self.config.data_dir, &unlock_key).map_err(internal)?.ok_or_else(invalid)?;
        // Boxed with a type: otherwise the compiler exceeds its recursion limit.
        let resumed: BoxFuture<'_, ()> = Box::pin(self.resume_with(Some(key)));
        resumed.await;
        match &*self.membership_state.read() {
            MembershipState::Failed(error) => Err(ApiError::internal(error.clone())),
            _ => Ok(()),
        }
    }

    /// Lets the next daemon start without the unlock key. For the restart of an upgrade only.
    pub(crate) fn hand_over_key(&self) {
        let Some(key) = self.member().and_then(|member| member.identity().seal().key()) else { return };
        if let Err(error) = seal::hand_over(&self.config.run_dir, &key) {
            tracing::warn!(%error, "this manager will be locked after its restart");
        }
    }

    /// Whether this node stores its keys encrypted, as a manager does with autolock.
    pub(crate) fn has_sealed_keys(&self) -> bool {
        self.member().is_some_and(|member| member.identity().seal().key().is_some())
    }

    pub(super) fn is_locked(&self) -> bool {
        matches!(*self.membership_state.read(), MembershipState::Locked)
    }
}
