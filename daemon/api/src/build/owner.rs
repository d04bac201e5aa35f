//! For whom an image is built, and what a build may do for a client with limited rights.

use skep_admission::access::{Denial, Permit};
use skep_budget::Budget;
use skep_build::{CacheOptions, Limits, Options, StepNetwork};
use skep_common::reach::Reach;
use skep_image::Reference;

use super::client::BuildClient;
use crate::admission;
use crate::protocol::caller::Caller;
use crate::protocol::params::Params;
use crate::{ApiError, Images};

/// The stack and the limits of a build.
#[derive(Clone, Default)]
pub(super) struct BuildOwner {
    /// Empty: the image belongs to no stack.
    pub(super) stack: String,
    /// `None`: the client has no limits.
    pub(super) permit: Option<Permit>,
    /// The budget of the request, if the client has limits.
    pub(super) budget: Option<Budget>,
}

impl BuildOwner {
    /// Checks a request. A limited client gets a part of the cache for its stack alone: steps can keep secrets there.
    pub(super) fn admit(caller: &Caller, params: &Params, options: &mut Options) -> Result<Self, ApiError> {
        let Options {
            target: _,
            args: _,
            labels: _,
            pull: _,
            hosts: _,
            platform: _,
            names,
            cache,
            network,
            allow_host_network,
            contexts,
            limits,
        } = options;
        let CacheOptions { off: _, off_for: _, from: _, inline: _, from_swarm: _, partition } = cache;
        let Limits {
            memory: _,
            memory_swap: _,
            nano_cpus: _,
            cpuset_cpus: _,
            cpuset_mems: _,
            shm_size: _,
            cpu_shares,
            ulimits,
        } = limits;
        // Docker does not have this parameter.
        let (stack, names) =
            (format!("{:.64}", params.text("stack")), names.iter().map(Reference::familiar).collect::<Vec<_>>());
        caller.note_object(&names.join(", "), Some(&stack));
        let Some(permit) = caller.permit() else { return Ok(Self { stack, ..Self::default() }) };
        let refused = [
            (
                *allow_host_network || !matches!(network, StepNetwork::Default | StepNetwork::None),
                "a build on a network of the node",
            ),
            (!params.text("remote").is_empty() || !contexts.is_empty(), "a build context that the node fetches"),
            (cpu_shares.is_some() || !ulimits.is_empty(), "a build with CPU shares or ulimits"),
        ];
        if let Some((_, what)) = refused.iter().find(|(is_asked, _)| *is_asked) {
            return Err(Denial::reserved(what, "leave it out").into());
        }
        let stack = permit.check_build(&stack, &names)?;
        caller.note_object(&names.join(", "), Some(&stack));
        partition.clone_from(&stack);
        Ok(Self { stack, permit: Some(permit.clone()), budget: Budget::current() })
    }

    /// Checks an image that the build reads.
    pub(super) async fn admit_image(
        &self,
        images: &Images,
        client: &dyn BuildClient,
        name: &str,
    ) -> Result<(), ApiError> {
        let Some(permit) = &self.permit else { return Ok(()) };
        let confirm = async {
            let reference = Reference::parse(name).map_err(ApiError::bad_request)?;
            Ok(images
                .registries
                .distribution(&reference, &client.credentials(reference.domain()).await)
                .await
                .map(drop)?)
        };
        admission::image(permit, images, &self.stack, name, confirm).await
    }

    /// The grants for the connections of `RUN` steps. `None`: they need none.
    pub(super) fn reach(&self) -> Option<Reach> {
        self.permit.as_ref().map(|permit| permit.reach(&self.stack))
    }

    /// The node would follow the submodules of a Git repository to any address.
    pub(super) fn admit_repository(&self) -> Result<(), Denial> {
        if self.permit.is_some() {
            Err(Denial::reserved("ADD of a Git repository", "clone it in a RUN step"))
        } else {
            Ok(())
        }
    }
}
