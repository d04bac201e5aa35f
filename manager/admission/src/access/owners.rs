//! To which stack a name belongs, and what the other stacks use.
//!
//! An object belongs to the stack in its label. A name without an object belongs to the stack with the longest name
//! that it begins with: `shop_db_data` to `shop_db` if that stack is known, and otherwise to `shop`.

use std::collections::BTreeSet;

use skep_domain::rollout::{self, Rollout};
use skep_domain::services::canonical::replaces_tasks;
use skep_proto::id::StackGrantsId;
use skep_proto::v1::{AccessRole, FailureAction, GrantKind, Rights, Service, ServiceSpec, TaskSpec};
use skep_state::State;

use super::records;

/// One stack's view of the others.
pub(super) struct Owners<'a> {
    pub(super) state: &'a State,
    pub(super) stack: &'a str,
    /// The other stacks that have objects, tokens or grants.
    others: BTreeSet<&'a str>,
}

impl<'a> Owners<'a> {
    pub(super) fn new(state: &'a State, stack: &'a str) -> Self {
        let services = state
            .services()
            .filter(|service| service.attached_container().is_none())
            .filter_map(|service| service.spec().annotations().stack());
        let networks = state.networks().filter_map(|network| network.spec().annotations().stack());
        let tokens = state.access_tokens().flat_map(|token| &token.rights().stacks);
        let records = state
            .stacks()
            .map(|record| &record.id)
            .chain(state.all_stack_grants().map(|grants| &grants.id))
            .chain(state.volumes().map(|volume| &volume.stack));
        let known = services.chain(networks).chain(tokens.chain(records).map(String::as_str));
        Self { state, stack, others: known.filter(|other| !other.is_empty() && *other != stack).collect() }
    }

    /// Whether the stack may give this name to a new object.
    pub(super) fn is_own_name(&self, name: &str) -> bool {
        has_prefix(name, self.stack, "_") && !self.is_foreign_name(name, "_")
    }

    /// Whether a name belongs to another stack. `separators`: the characters that may follow the stack's name.
    pub(super) fn is_foreign_name(&self, name: &str, separators: &str) -> bool {
        let own_length = if has_prefix(name, self.stack, separators) { self.stack.len() } else { 0 };
        self.others.iter().any(|other| other.len() >= own_length && has_prefix(name, other, separators))
    }

    /// Whether the stack has a grant whose value `matches`.
    pub(super) fn is_granted(&self, kind: GrantKind, matches: impl Fn(&str) -> bool) -> bool {
        is_granted(self.state, self.stack, kind, matches)
    }

    /// Whether another stack has such a grant.
    pub(super) fn is_granted_to_other(&self, kind: GrantKind, matches: impl Fn(&str) -> bool) -> bool {
        self.others.iter().any(|other| is_granted(self.state, other, kind, &matches))
    }

    /// The specifications of the stack's services.
    pub(super) fn own_specs(&self) -> impl Iterator<Item = &'a ServiceSpec> {
        self.state
            .services()
            .map(|service| service.spec())
            .filter(|spec| spec.annotations().stack() == Some(self.stack))
    }

    /// The specifications that other services have, or may get without a further request.
    pub(super) fn foreign_specs(&self) -> impl Iterator<Item = &'a ServiceSpec> {
        let of_services = self.state.services().flat_map(|service| possible_specs(service));
        let deploying: BTreeSet<&String> = self.state.deploying_stacks().map(|record| &record.id).collect();
        let revisions = self.state.stack_revisions().filter(move |part| deploying.contains(&part.stack));
        of_services
            .chain(revisions.flat_map(|part| &part.services).map(|service| service.spec()))
            .filter(|spec| spec.annotations().stack() != Some(self.stack))
    }
}

/// The specification of a service, and the one to which the managers return if its present update fails.
pub(super) fn possible_specs(service: &Service) -> impl Iterator<Item = &ServiceSpec> {
    skep_domain::interrupt::checkpoint();
    let may_return = |previous: &&ServiceSpec| match rollout::has_begun(service) {
        false => {
            service.spec().update.is_some_and(|update| update.failure_action() == FailureAction::Rollback)
                && replaces_tasks(previous, service.spec())
        }
        true => Rollout::of(service) != Rollout::Done && !rollout::is_rollback(service),
    };
    service.spec.iter().chain(service.previous_spec.as_ref().filter(may_return))
}

/// What the containers of a service have or may get. A task can outlive its specification for any time.
pub(super) fn possible_tasks(state: &State, service: &Service) -> Vec<TaskSpec> {
    skep_domain::interrupt::checkpoint();
    let mut all: Vec<TaskSpec> = possible_specs(service).map(|spec| spec.task().clone()).collect();
    for task in state.tasks_of_service(service.id()).filter(|task| !task.observed().is_terminal()) {
        all.extend(state.spec_of(task).filter(|spec| !all.contains(spec)).map(|spec| TaskSpec::clone(&spec)));
    }
    all
}

/// Whether a stack has a grant whose value `matches`.
pub(super) fn is_granted(state: &State, stack: &str, kind: GrantKind, matches: impl Fn(&str) -> bool) -> bool {
    state
        .stack_grants(StackGrantsId::new(stack))
        .is_some_and(|of_stack| of_stack.grants.iter().any(|grant| grant.kind() == kind && matches(&grant.value)))
}

/// Whether a token with limited rights can deploy a stack, or could before its revocation.
pub(super) fn has_deploy_tokens(state: &State, stack: &str) -> bool {
    records::record(state, stack).restricted
        || state.access_tokens().map(|token| token.rights()).any(|rights| {
            rights.role() >= AccessRole::Deploy
                && !super::is_unlimited(rights)
                && (rights.all_stacks || rights.stacks.iter().any(|own| own == stack))
        })
}

/// Whether a name begins with that of a stack and a separator. Case is ignored, as in DNS and in the names of images.
pub(super) fn has_prefix(name: &str, stack: &str, separators: &str) -> bool {
    name.split_at_checked(stack.len()).is_some_and(|(start, rest)| {
        start.eq_ignore_ascii_case(stack) && rest.starts_with(|next| separators.contains(next))
    })
}

pub(super) fn controlled_stacks(rights: &Rights) -> impl Iterator<Item = &str> {
    rights.stacks.iter().map(String::as_str).filter(|_| rights.role() >= AccessRole::Deploy || rights.exec)
}

/// The stacks that tokens name and can run code in.
pub(super) fn named_stacks(state: &State) -> impl Iterator<Item = &str> {
    state.access_tokens().flat_map(|token| controlled_stacks(token.rights()))
}
