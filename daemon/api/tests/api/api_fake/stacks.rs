//! Stacks that have only labels, like those of `docker stack deploy`.

use std::collections::BTreeMap;

use skep_proto::v1;
use tonic::Status;

use super::Fake;

impl Fake {
    pub(super) fn deploy_stack(&self, _: v1::DeployStackRequest) -> Result<v1::DeployStackResponse, Status> {
        Err(Status::unimplemented(""))
    }

    pub(super) fn remove_stack(&self, _: v1::GetRequest) -> Result<v1::RemoveStackResponse, Status> {
        Err(Status::unimplemented(""))
    }

    pub(super) fn get_source_access(&self, _: v1::SourceAccessRequest) -> Result<v1::SourceAccess, Status> {
        Err(Status::unimplemented(""))
    }

    pub(super) fn get_stack_settings(&self, _: v1::GetRequest) -> Result<v1::StackSettings, Status> {
        Err(Status::unimplemented(""))
    }

    pub(super) fn change_source(&self, _: v1::SourceChange) -> Result<v1::SourceChangeResponse, Status> {
        Err(Status::unimplemented(""))
    }

    pub(super) fn get_stack(&self, request: v1::GetRequest) -> Result<v1::StackView, Status> {
        let mut stacks = self.list_stacks(v1::ListStacksRequest {})?.stacks.into_iter();
        let missing = || Status::not_found(format!("there is no stack {}", request.reference));
        stacks.find(|stack| stack.name == request.reference).ok_or_else(missing)
    }

    pub(super) fn list_stacks(&self, _: v1::ListStacksRequest) -> Result<v1::ListStacksResponse, Status> {
        let mut counts: BTreeMap<String, u64> = BTreeMap::new();
        for name in self.state().services.values().filter_map(|service| service.spec().annotations().stack()) {
            *counts.entry(name.to_owned()).or_default() += 1;
        }
        let stacks = counts.into_iter().map(|(name, services)| v1::StackView { name, services, ..Default::default() });
        Ok(v1::ListStacksResponse { stacks: stacks.collect() })
    }
}
