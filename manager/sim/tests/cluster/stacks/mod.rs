//! Stacks: requests, and their deployment by the leader.

mod exact;
mod failures;
mod feasibility;
mod quotas;
mod revisions;
mod rights;
mod routes;
mod settings;
mod tags;

use std::collections::BTreeSet;
use std::sync::Arc;

use prost::Message;
use skep_proto::id::StackId;
use skep_proto::time::UnixTime;
use skep_proto::v1::*;
use skep_sim::ImageFault;
use skep_stacks::stack::{self, Error};

use crate::fixtures::{Stepper, annotations, attach, container, spec, task};

/// The size limit of a log entry.
const ENTRY_BYTES: usize = 3 << 19;
/// An image whose tasks fail.
const BROKEN: &str = "broken";

/// A cluster with the stack `shop`, and a leader that deploys it.
struct Shop {
    w: Stepper,
    ids: u64,
}

fn service(name: &str, image: &str) -> StackService {
    let mut spec = spec(name, 1);
    container(&mut spec).image = image.to_owned();
    task(&mut spec).restart = Some(RestartPolicy { delay_ns: Some(0), ..RestartPolicy::default() });
    StackService { spec: Some(spec), ..StackService::default() }
}

fn job(name: &str, image: &str) -> StackService {
    let mode = service_spec::Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 });
    with(service(name, image), |spec| spec.mode = Some(mode))
}

fn with(mut service: StackService, change: impl FnOnce(&mut ServiceSpec)) -> StackService {
    change(service.spec.as_mut().unwrap());
    service
}

fn after(mut service: StackService, other: &str, condition: DependencyCondition) -> StackService {
    service.depends_on.push(StackDependency { service: other.to_owned(), condition: condition.into() });
    service
}

fn document(services: impl IntoIterator<Item = StackService>) -> StackDocument {
    StackDocument { services: services.into_iter().collect(), ..StackDocument::default() }
}

/// Gives a document a network and a secret with this name, which its last service uses.
fn with_objects(mut document: StackDocument, name: &str, data: &str) -> StackDocument {
    document.networks.push(NetworkSpec { annotations: annotations(name), ..NetworkSpec::default() });
    document.secrets.push(SecretSpec {
        annotations: annotations(name),
        data: data.to_owned().into(),
        templating: None,
    });
    let spec = document.services.last_mut().unwrap().spec.as_mut().unwrap();
    attach(spec, name);
    container(spec).secrets.push(SecretReference { secret_name: name.to_owned(), ..SecretReference::default() });
    document
}

fn request(document: StackDocument) -> DeployStackRequest {
    DeployStackRequest { document: Some(document), confirmed: true, ..rollback(0) }
}

fn rollback(restores: u64) -> DeployStackRequest {
    DeployStackRequest { name: "shop".to_owned(), restores, ..DeployStackRequest::default() }
}

impl Shop {
    fn new() -> Self {
        let mut w = Stepper::new(3);
        w.image_faults.insert(BROKEN.to_owned(), ImageFault::Failing);
        Self { w, ids: 0 }
    }

    fn next_id(ids: &mut u64) -> String {
        *ids += 1;
        format!("id{ids:06}")
    }

    fn commit(&mut self, actions: Vec<Action>) {
        assert!(actions.iter().map(Message::encoded_len).sum::<usize>() < ENTRY_BYTES);
        self.w.must(actions);
    }

    /// Handles a request as the cluster API does.
    fn send(&mut self, request: &DeployStackRequest) -> Result<DeployStackResponse, Error> {
        let now = UnixTime::from_ns(self.w.now);
        let mut prepared = stack::prepare(&self.w.state, request, "ann@n1", now, &mut || Self::next_id(&mut self.ids))?;
        for action in prepared.staged {
            self.commit(vec![action]);
            // The planner runs between the parts.
            self.w.settle();
        }
        if !prepared.commit.is_empty() {
            skep_admission::access::admit(&self.w.state, request.rights.as_ref(), &mut prepared.commit)?;
            self.commit(prepared.commit);
        }
        Ok(prepared.answer)
    }

    fn plan(&mut self) -> stack::StackRound {
        stack::plan(&self.w.state, self.w.round_times(), &mut || Self::next_id(&mut self.ids))
    }

    /// One round of the leader and the workers. Jobs with the image `endless` never end.
    fn turn(&mut self, ms: i64) {
        self.w.turn(ms, 5);
        let ends = |task: &&Arc<Task>| {
            task.job && task.is_ready() && self.w.state.spec_of(task).unwrap().container().image != "endless"
        };
        let jobs: Vec<String> = self.w.state.tasks().filter(ends).map(|task| task.id.clone()).collect();
        jobs.iter().for_each(|id| self.w.end(id, TaskState::Complete));
        self.take_steps();
    }

    /// Commits the steps that are due.
    fn take_steps(&mut self) {
        loop {
            let round = self.plan();
            round.commands.into_iter().for_each(|actions| self.commit(actions));
            if !round.continues {
                return;
            }
        }
    }

    fn until(&mut self, ms: i64, is_reached: impl Fn(&Self) -> bool) {
        for _ in 0..500 {
            if is_reached(self) {
                return;
            }
            self.turn(ms);
        }
        panic!("the deployment does not get there: {:#?}", self.w.state.stack(StackId::new("shop")));
    }

    /// Runs until the deployment and its rollback have ended. Returns the revision with this number.
    fn finish(&mut self, revision: u64) -> StackDeployment {
        self.until(500, |shop| shop.stack().deploying().is_none());
        self.stack().deployment(revision).unwrap().clone()
    }

    fn run(&mut self, request: &DeployStackRequest) -> StackDeployment {
        let revision = self.send(request).unwrap().revision;
        self.finish(revision)
    }

    /// Deploys a document that works.
    fn deploy(&mut self, document: StackDocument) {
        let deployed = self.run(&request(document));
        assert!(deployed.is_good() && deployed.problems.is_empty(), "{deployed:#?}");
    }

    fn stack(&self) -> Arc<Stack> {
        self.w.state.stack(StackId::new("shop")).unwrap()
    }

    fn service(&self, name: &str) -> Option<Arc<Service>> {
        self.w.state.find_service(name).ok().filter(|service| !service.removing)
    }

    fn id(&self, name: &str) -> String {
        self.service(name).unwrap().id.clone()
    }

    fn image(&self, name: &str) -> String {
        self.service(name).unwrap().spec().task().container().image.clone()
    }

    /// The ids of the tasks of a service that are in service or have completed.
    fn tasks(&self, name: &str) -> BTreeSet<String> {
        let tasks = self.w.tasks(&self.id(name)).into_iter();
        tasks.filter(|task| task.in_service() || task.observed() == TaskState::Complete).map(|task| task.id).collect()
    }

    /// The data of the secret that a service uses.
    fn secret(&self, name: &str) -> String {
        let service = self.service(name).unwrap();
        let secret = self.w.state.secret(service.spec().task().container().secrets[0].secret_id()).unwrap();
        assert!(!secret.spec().annotations().is_former_version());
        String::from_utf8_lossy(&secret.spec().data).into_owned()
    }
}
