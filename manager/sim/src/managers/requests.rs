//! Turns the requests of users into commands. Models `manager/src/control/`.

use skep_admission::validate;
use skep_domain::{one_off, routing};
use skep_plan::moves::recovery::ListedRepository;
use skep_plan::moves::{self, MoveMode};
use skep_plan::rebalance;
use skep_proto::id::{NodeId, ServiceId};
use skep_proto::time::{NS_PER_SECOND, UnixTime};
use skep_proto::v1::{
    Action, Availability, Cluster, DataPath, DeployStackRequest, ManagerInfo, Node, Role, Service, SnapshotSource,
    StackDocument, UpdateRoutingRequest,
};
use skep_stacks::stack;
use skep_state::State;

use super::{Managers, Refusal};
use crate::script::{Definition, NODE_LABEL, NodeUpdate, UserRequest};

const AUTHOR: &str = "user@n1";
const FLOATING_IP: &str = "203.0.113.9";

impl Managers {
    /// `list_backups`: what the repository has of the volume with an id.
    pub(crate) fn handle(
        &mut self,
        request: &UserRequest,
        list_backups: impl Fn(&str) -> ListedRepository,
        now: UnixTime,
    ) -> Result<(), Refusal> {
        let (state, id) = (&self.log.state, self.ids.generate());
        let actions = match request {
            UserRequest::Create(definition) => {
                let spec = validate::service(state, definition.spec(), None)?;
                vec![Action::put(spec.into_service(ServiceId::new(&id), AUTHOR))]
            }
            UserRequest::Update(definition) => {
                let old = service(state, &definition.name)?;
                let spec = validate::service(state, definition.applied_to(old.spec().clone()), Some(&old))?;
                vec![Action::put(spec.update(&old, AUTHOR))]
            }
            UserRequest::Rollback(name) => {
                let old = service(state, name)?;
                let previous = old.previous_spec.clone().ok_or("it has no previous specification")?;
                let spec = validate::service(state, previous, Some(&old))?;
                let next = if spec.is_job() { spec.update(&old, AUTHOR) } else { spec.roll_back(&old, AUTHOR, now) };
                vec![Action::put(next)]
            }
            UserRequest::Remove(name) => vec![Action::put(Service { removing: true, ..service(state, name)? })],
            UserRequest::Rebalance(name) => {
                let old = service(state, name)?;
                let moves = rebalance::relocations(state, &old, now).map_err(|reason| reason.to_string())?;
                Vec::from_iter((!moves.is_empty()).then(|| Action::put(Service { rebalancing: true, ..old })))
            }
            UserRequest::OneOff(name) => {
                vec![Action::put(one_off::create(state, &service(state, name)?, ServiceId::new(&id), AUTHOR)?)]
            }
            UserRequest::Deploy(services) => self.deploy(Some(services), now)?,
            UserRequest::Revert => self.deploy(None, now)?,
            UserRequest::Node(update, name) => update_node(state, name, *update)?,
            UserRequest::Promote(name) => vec![Action::put(promoted(state, node(state, name)?))],
            UserRequest::FloatingIp => {
                let request = UpdateRoutingRequest { floating_ip: Some(FLOATING_IP.into()), ..Default::default() };
                vec![Action::put(routing::settings::updated(state, request)?)]
            }
            UserRequest::Encrypt => {
                let mut cluster = Cluster::clone(&*state.cluster().ok_or("there is no cluster")?);
                cluster.spec.get_or_insert_default().set_data_path(DataPath::Encrypted);
                vec![Action::put(cluster)]
            }
            UserRequest::Evacuate(name) => match moves::start_drain(state, &node(state, name)?, &[], false, &id, now) {
                (actions, _) if actions.is_empty() => update_node(state, name, NodeUpdate::Drain)?,
                (actions, _) => actions,
            },
            UserRequest::Move(volume, to) => {
                moves::start(state, volume, &node(state, to)?, MoveMode::Copy, &id, now)?.0
            }
            UserRequest::Recover(volume) => {
                let lost = moves::recovery::LostVolumes::of(state, volume)?;
                let listed = Vec::from_iter(lost.volumes.iter().map(|volume| list_backups(&volume.id)));
                let recovery = lost.plan(&listed, None, &[])?;
                let open =
                    |_: &str, _: &str, id: &str| SnapshotSource { id: id.to_owned(), ..SnapshotSource::default() };
                moves::recovery::start(state, &recovery.sources(open), &recovery.node, &id, now)?.0
            }
            UserRequest::Adopt(volume, on) => {
                moves::start(state, volume, &node(state, on)?, MoveMode::ForcedAdopt, &id, now)?.0
            }
        };
        self.write(actions, now)
    }

    /// Stores a revision, and returns the actions that start its deployment. Without services, it is a rollback.
    fn deploy(&mut self, services: Option<&[Definition]>, now: UnixTime) -> Result<Vec<Action>, Refusal> {
        let document = |all: &[Definition]| StackDocument {
            services: all.iter().map(Definition::in_stack).collect(),
            ..StackDocument::default()
        };
        let request = DeployStackRequest {
            name: "app".into(),
            document: services.map(document),
            undoes_late_failure: services.unwrap_or_default().iter().any(Definition::undoes_late_failure),
            prune: true,
            confirmed: true,
            timeout_ns: 60 * NS_PER_SECOND,
            ..DeployStackRequest::default()
        };
        let prepared = stack::prepare(&self.log.state, &request, AUTHOR, now, &mut || self.ids.generate())?;
        self.write(prepared.staged, now)?;
        Ok(prepared.commit)
    }
}

fn update_node(state: &State, name: &str, update: NodeUpdate) -> Result<Vec<Action>, Refusal> {
    let old = node(state, name)?;
    let mut spec = old.spec().clone();
    let labels = &mut spec.annotations.get_or_insert_default().labels;
    match update {
        NodeUpdate::Drain => spec.set_availability(Availability::Drain),
        NodeUpdate::Activate => spec.set_availability(Availability::Active),
        NodeUpdate::Unlabel => labels.clear(),
        NodeUpdate::Label => labels.extend([(NODE_LABEL.into(), "yes".into())]),
    }
    Ok(vec![Action::put(Node { spec: Some(validate::node(state, &old, spec)?), ..old })])
}

fn promoted(state: &State, mut node: Node) -> Node {
    node.spec.get_or_insert_default().set_role(Role::Manager);
    node.set_certificate_role(Role::Manager);
    let raft_id = state.managers().count() as u64 + 1;
    node.manager.get_or_insert(ManagerInfo { raft_id, ..ManagerInfo::default() });
    node
}

fn service(state: &State, name: &str) -> Result<Service, Refusal> {
    Ok(state.service_named(name).filter(|service| !service.removing).ok_or("no such service")?.as_ref().clone())
}

fn node(state: &State, name: &str) -> Result<Node, Refusal> {
    Ok(state.node(NodeId::new(name)).ok_or("no such node")?.as_ref().clone())
}
