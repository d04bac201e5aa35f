//! Finds the objects that a user asks about.

use std::collections::BTreeMap;

use skep_domain::services::counts::{TaskCounts, count_tasks};
use skep_domain::services::listed_services;
use skep_proto::id::{NodeId, ServiceId, StackId, StackSourceId, VolumeId};
use skep_proto::v1::{ConditionKind, ConditionSubject, ObjectState, SubjectKind};
use skep_state::{FindError, State};

use super::finding::{Finding, Findings};
use super::subjects;

/// A shorter reference is only a name: `n1` would often be the start of an id by chance.
const MIN_PREFIX: usize = 4;

/// One object, or a stack with its services.
pub(super) struct Selected {
    subjects: Vec<ConditionSubject>,
    /// Selects the conditions of the stack itself and of its volumes, too.
    stack: Option<String>,
    /// The ids of the nodes that have a volume without an object. Only their conditions say whether it can be used.
    holders: Vec<String>,
}

/// Names have precedence over prefixes of ids. Among names: services, nodes, stacks, volumes.
pub(super) fn find(state: &State, reference: &str) -> Result<Selected, FindError> {
    let one = |subject| Ok(Selected { subjects: vec![subject], stack: None, holders: Vec::new() });
    if let Some(service) = listed_services(state).find(|service| service.name() == reference) {
        return one(subjects::service(service));
    }
    if state.nodes().any(|node| node.name() == reference) {
        return one(subjects::node(state.find_node(reference)?.as_ref()));
    }
    let mut subjects: Vec<_> = listed_services(state).map(|service| subjects::service(service)).collect();
    subjects.retain(|subject| subject.stack == reference);
    subjects.sort_by(|a, b| a.name.cmp(&b.name));
    let is_followed = state.stack_source(StackSourceId::new(reference)).is_some();
    if subjects.is_empty() && (is_followed || state.stack(StackId::new(reference)).is_some()) {
        subjects.push(subjects::stack(reference));
    }
    if !subjects.is_empty() {
        return Ok(Selected { subjects, stack: Some(reference.to_owned()), holders: Vec::new() });
    }
    if state.volume(VolumeId::new(reference)).is_some() {
        return one(subjects::volume(state, reference));
    }
    let copies = skep_domain::volumes::copies(state, reference);
    if !copies.is_empty() {
        let holders = copies.iter().map(|(node, _)| node.id.clone()).collect();
        return Ok(Selected { subjects: vec![subjects::volume(state, reference)], stack: None, holders });
    }
    if reference.len() < MIN_PREFIX {
        return Err(FindError::NotFound);
    }
    match state.find_service(reference) {
        Ok(service) if !service.removing && !service.is_hidden() => one(subjects::service(&service)),
        Ok(_) | Err(FindError::NotFound) => one(subjects::node(state.find_node(reference)?.as_ref())),
        Err(error) => Err(error),
    }
}

impl Selected {
    /// Whether a finding is about these objects. One that makes the whole state doubtful is about all objects.
    pub(super) fn includes(&self, finding: &Finding) -> bool {
        use ConditionKind::{NoLeader, NoQuorum, NotStoring, TwoSwarms};
        self.subjects.contains(&finding.subject)
            || self.stack.as_ref() == Some(&finding.subject.stack)
            || self.affects_data_node(finding)
            || matches!(finding.kind, NoQuorum | NoLeader | NotStoring | TwoSwarms)
    }

    fn affects_data_node(&self, finding: &Finding) -> bool {
        use ConditionKind::{DiskError, DiskFull, DiskHangs, Down};
        matches!(finding.kind, Down | DiskFull | DiskHangs | DiskError)
            && finding.subject.kind() == SubjectKind::Node
            && self.holders.contains(&finding.subject.id)
    }

    pub(super) fn service_names(&self) -> impl Iterator<Item = &str> {
        self.subjects
            .iter()
            .filter(|subject| subject.kind() == SubjectKind::Service)
            .map(|subject| subject.name.as_str())
    }

    /// A word for each object without conditions, and the tasks of a node.
    pub(super) fn states(&self, state: &State, findings: &Findings, is_current: bool) -> Vec<ObjectState> {
        let describe = |subject: &ConditionSubject| {
            let word =
                match findings.iter().any(|(_, found)| found.subject == *subject || self.affects_data_node(found)) {
                    true => "",
                    false if is_current => word_without_conditions(state, subject),
                    false => "unknown",
                };
            ObjectState { subject: Some(subject.clone()), state: word.to_owned(), tasks: tasks_of_node(state, subject) }
        };
        self.subjects.iter().map(describe).collect()
    }
}

fn word_without_conditions(state: &State, subject: &ConditionSubject) -> &'static str {
    match subject.kind() {
        SubjectKind::Node | SubjectKind::Volume => "ready",
        SubjectKind::Service => {
            let service = state.service(ServiceId::new(&subject.id)).filter(|service| !service.is_job());
            let works_in_runs = state.tasks_of_service(ServiceId::new(&subject.id)).any(|task| task.is_between_runs());
            match service.map(|service| count_tasks(state, &service)) {
                _ if works_in_runs => "healthy",
                Some(TaskCounts { desired: 0, .. }) => "stopped",
                Some(TaskCounts { running: 0, .. }) => "completed",
                _ => "healthy",
            }
        }
        SubjectKind::Stack | SubjectKind::Swarm => "healthy",
    }
}

/// The number of tasks that should run on a node, by the name of the service.
fn tasks_of_node(state: &State, subject: &ConditionSubject) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    if subject.kind() == SubjectKind::Node {
        let tasks = state.tasks_of_node(NodeId::new(&subject.id)).filter(|task| task.in_service());
        let services = tasks.filter_map(|task| state.service(task.service_id()));
        for service in services.filter(|service| !service.is_hidden()) {
            *counts.entry(service.name().to_owned()).or_default() += 1;
        }
    }
    counts
}
