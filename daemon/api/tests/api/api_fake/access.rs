//! The fake has no tokens: cluster tests cover them.

use skep_proto::v1;
use tonic::Status;

use super::Fake;

impl Fake {
    pub(super) fn create_token(&self, _: v1::AccessToken) -> Result<v1::Empty, Status> {
        Err(Status::unimplemented("create_token"))
    }

    pub(super) fn list_tokens(&self, _: v1::Empty) -> Result<v1::AccessTokens, Status> {
        Err(Status::unimplemented("list_tokens"))
    }

    pub(super) fn revoke_token(&self, _: v1::GetRequest) -> Result<v1::Empty, Status> {
        Err(Status::unimplemented("revoke_token"))
    }

    pub(super) fn list_quotas(&self, _: v1::Empty) -> Result<v1::QuotaViews, Status> {
        Err(Status::unimplemented("list_quotas"))
    }

    pub(super) fn change_quotas(&self, _: v1::ChangeQuotasRequest) -> Result<v1::Empty, Status> {
        Err(Status::unimplemented("change_quotas"))
    }

    pub(super) fn list_grants(&self, _: v1::Empty) -> Result<v1::ListGrantsResponse, Status> {
        Err(Status::unimplemented("list_grants"))
    }

    pub(super) fn change_grants(&self, _: v1::ChangeGrantsRequest) -> Result<v1::Empty, Status> {
        Err(Status::unimplemented("change_grants"))
    }

    pub(super) fn append_audit(&self, _: v1::AuditEntries) -> Result<v1::Empty, Status> {
        Err(Status::unimplemented("append_audit"))
    }

    pub(super) fn list_audit(&self, _: v1::Empty) -> Result<v1::AuditEntries, Status> {
        Err(Status::unimplemented("list_audit"))
    }
}
