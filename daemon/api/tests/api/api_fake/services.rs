//! Services and their tasks. No container runs: each request advances the state of the tasks by one step.

use skep_proto::v1::{self, service_spec};
use tonic::Status;

use super::{Fake, State, annotations_name, find, fresh, now_ns};

impl State {
    /// Creates and stops tasks until they match the service's spec.
    fn reconcile(&mut self, service_id: &str) {
        let service = self.services[service_id].clone();
        let spec = service.spec.clone().unwrap_or_default();
        let wanted = match spec.mode {
            Some(service_spec::Mode::Global(_)) => self.nodes.len() as u64,
            Some(service_spec::Mode::Replicated(r)) => r.replicas,
            _ => 1,
        };
        for task in self.tasks.values_mut().filter(|task| task.service_id == service_id) {
            if task.desired_state() <= v1::TaskState::Running
                && (task.slot > wanted || task.spec_version != service.spec_version)
            {
                task.set_desired_state(v1::TaskState::Shutdown);
                task.status.get_or_insert_default().set_state(v1::TaskState::Shutdown);
            }
        }
        let name = spec.annotations.unwrap_or_default().name;
        for slot in 1..=wanted {
            let live = |task: &&v1::Task| task.service_id == service_id && task.slot == slot && task.in_service();
            if self.tasks.values().any(|task| live(&task)) {
                continue;
            }
            let id = skep_proto::id::new();
            let meta = self.meta(None);
            let status = v1::TaskStatus { at_ns: now_ns(), ..Default::default() };
            let task = v1::Task {
                name: format!("{name}.{slot}.{id}"),
                meta,
                id: id.clone(),
                service_id: service_id.to_owned(),
                spec_version: service.spec_version,
                slot,
                status: Some(status),
                desired_state: v1::TaskState::Running.into(),
                networks: vec![v1::TaskNetwork {
                    network_id: "ingress0000000000000000000".to_owned(),
                    address: format!("10.0.0.{}", slot + 10),
                    aliases: Vec::new(),
                    ..Default::default()
                }],
                ..Default::default()
            };
            self.tasks.insert(id, task);
        }
    }

    /// Advances each task by one step.
    fn step(&mut self) {
        use v1::TaskState::*;
        let node = self.nodes.keys().next().cloned().unwrap_or_default();
        for task in self.tasks.values_mut().filter(|task| task.in_service()) {
            let next = match task.observed() {
                New => Pending,
                Pending => Assigned,
                Assigned => Preparing,
                Preparing => Starting,
                _ => Running,
            };
            if next >= Assigned {
                task.node_id = node.clone();
            }
            let status = task.status.get_or_insert_default();
            if status.state() != next {
                status.set_state(next);
                status.at_ns = now_ns();
                status.message = next.word().to_owned();
            }
        }
        for service in self.services.values_mut() {
            let all = self.tasks.values().filter(|task| task.service_id == service.id && task.in_service());
            let ready = all.clone().all(|task| task.is_ready());
            if let Some(status) = &mut service.update_status
                && status.state() == v1::UpdateState::Updating
                && ready
            {
                status.set_state(v1::UpdateState::Completed);
                status.completed_ns = now_ns();
                status.message = "update completed".to_owned();
            }
        }
    }

    fn view(&self, task: &v1::Task) -> v1::TaskView {
        let service = self.services.get(&task.service_id).and_then(|service| service.spec.clone()).unwrap_or_default();
        let annotations = service.annotations.unwrap_or_default();
        v1::TaskView {
            task: Some(task.clone()),
            spec: self.specs.get(&(task.service_id.clone(), task.spec_version)).cloned().map(Box::new),
            service_name: annotations.name,
            service_labels: annotations.labels,
        }
    }
}

impl Fake {
    /// Validates a spec. Returns the accepted spec and warnings.
    fn validate(
        &self,
        spec: v1::ServiceSpec,
        old: Option<&v1::Service>,
    ) -> Result<(v1::ServiceSpec, Vec<String>), Status> {
        let validator = self.validator();
        validator.map_or_else(
            || Ok((spec.clone(), Vec::new())),
            |validator| validator.service(self.objects(), spec.clone(), old),
        )
    }

    pub(super) fn create_service(
        &self,
        request: v1::CreateServiceRequest,
    ) -> Result<v1::CreateServiceResponse, Status> {
        let spec = request.spec.ok_or_else(|| Status::invalid_argument("a service needs a spec"))?;
        let (spec, warnings) = self.validate(spec, None)?;
        let mut state = self.state();
        let name = annotations_name(spec.annotations.as_ref());
        if state.services.values().any(|service| service_name(service) == name) {
            return Err(Status::already_exists(format!("name conflicts with an existing object: service {name}")));
        }
        let meta = state.meta(None);
        let version = state.version;
        let endpoint = spec.endpoint.clone().unwrap_or_default();
        let ports = endpoint.ports.iter().map(|port| v1::PortConfig {
            published_port: if port.published_port == 0 { 30_000 } else { port.published_port },
            ..port.clone()
        });
        let service = v1::Service {
            id: request.id.clone(),
            meta,
            endpoint: Some(v1::Endpoint {
                ports: ports.collect(),
                spec: Some(endpoint),
                virtual_ips: vec![v1::VirtualIp {
                    network_id: "ingress0000000000000000000".to_owned(),
                    address: "10.0.0.5".to_owned(),
                }],
            }),
            spec_version: version,
            spec: Some(spec.clone()),
            ..Default::default()
        };
        state.specs.insert((request.id.clone(), version), spec.task.unwrap_or_default());
        state.services.insert(request.id.clone(), service);
        state.reconcile(&request.id);
        drop(state);
        self.publish(v1::ObjectKind::Service, v1::EventAction::Create, &request.id, name);
        Ok(v1::CreateServiceResponse { id: request.id, warnings })
    }

    pub(super) fn update_service(
        &self,
        request: v1::UpdateServiceRequest,
    ) -> Result<v1::UpdateServiceResponse, Status> {
        let mut service = self.get_service(v1::GetRequest { reference: request.reference })?;
        let id = service.id.clone();
        {
            let mut state = self.state();
            if state.conflicts > 0 {
                state.conflicts -= 1;
                service.meta = state.meta(service.meta.as_ref());
                state.services.insert(id.clone(), service.clone());
            }
        }
        fresh(request.version, service.meta.as_ref())?;
        let spec = if request.rollback { service.previous_spec.clone() } else { request.spec };
        let spec = spec.ok_or_else(|| Status::failed_precondition(format!("service {id} has no previous spec")))?;
        let (spec, warnings) = self.validate(spec, Some(&service))?;
        let mut state = self.state();
        service.meta = state.meta(service.meta.as_ref());
        if service.spec.as_ref().and_then(|spec| spec.task.as_ref()) != spec.task.as_ref() {
            service.spec_version = state.version;
            let status = service.update_status.insert(v1::UpdateStatus { started_ns: now_ns(), ..Default::default() });
            status.set_state(v1::UpdateState::Updating);
            state.specs.insert((id.clone(), service.spec_version), spec.task.clone().unwrap_or_default());
        }
        service.previous_spec = service.spec.replace(spec);
        let name = service_name(&service);
        state.services.insert(id.clone(), service);
        state.reconcile(&id);
        drop(state);
        self.publish(v1::ObjectKind::Service, v1::EventAction::Update, &id, name);
        Ok(v1::UpdateServiceResponse { warnings, revision: 0 })
    }

    pub(super) fn remove_service(&self, request: v1::GetRequest) -> Result<v1::RemoveServiceResponse, Status> {
        let mut state = self.state();
        let id = find("service", &state.services, &request.reference, service_name)?;
        let service = state.services.remove(&id).unwrap_or_default();
        state.tasks.retain(|_, task| task.service_id != id);
        drop(state);
        self.publish(v1::ObjectKind::Service, v1::EventAction::Remove, &id, service_name(&service));
        Ok(v1::RemoveServiceResponse::default())
    }

    /// The node has no images, so the swarm knows no names.
    pub(super) fn get_image_name(&self, _: v1::GetRequest) -> Result<v1::ImageName, Status> {
        Ok(v1::ImageName::default())
    }

    pub(super) fn change_image_names(&self, _: v1::ChangeImageNamesRequest) -> Result<v1::Empty, Status> {
        Err(Status::unimplemented("this node has no images"))
    }

    pub(super) fn rebalance_service(
        &self,
        _: v1::RebalanceServiceRequest,
    ) -> Result<v1::RebalanceServiceResponse, Status> {
        Ok(v1::RebalanceServiceResponse::default())
    }

    pub(super) fn rebalance_all(&self, _: v1::RebalanceAllRequest) -> Result<v1::RebalanceAllResponse, Status> {
        Ok(v1::RebalanceAllResponse::default())
    }

    pub(super) fn create_one_off(&self, _: v1::CreateOneOffRequest) -> Result<v1::Service, Status> {
        Err(Status::unimplemented("one-off tasks need a node"))
    }

    pub(super) fn renew_one_off(&self, _: v1::GetRequest) -> Result<v1::Empty, Status> {
        Err(Status::unimplemented("one-off tasks need a node"))
    }

    pub(super) fn get_service(&self, request: v1::GetRequest) -> Result<v1::Service, Status> {
        let mut state = self.state();
        state.step();
        let id = find("service", &state.services, &request.reference, service_name)?;
        Ok(state.services[&id].clone())
    }

    pub(super) fn list_services(&self, _: v1::ListServicesRequest) -> Result<v1::ListServicesResponse, Status> {
        let mut state = self.state();
        state.step();
        let views = state.services.values().map(|service| {
            let tasks = || state.tasks.values().filter(|task| task.service_id == service.id && task.in_service());
            v1::ServiceView {
                service: Some(service.clone()),
                running: tasks().filter(|task| task.is_ready()).count() as u64,
                desired: tasks().count() as u64,
                completed: 0,
            }
        });
        Ok(v1::ListServicesResponse { services: views.collect() })
    }

    pub(super) fn get_service_progress(&self, request: v1::GetRequest) -> Result<v1::ServiceProgress, Status> {
        let service = self.get_service(request)?;
        let state = self.state();
        let tasks = || state.tasks.values().filter(|task| task.service_id == service.id && task.in_service());
        let (wanted, running) = (tasks().count() as u64, tasks().filter(|task| task.is_ready()).count() as u64);
        let updating = service.update_status.as_ref().is_some_and(|status| status.state() == v1::UpdateState::Updating);
        Ok(v1::ServiceProgress {
            wanted,
            running,
            converged: running == wanted && !updating,
            update: service.update_status.clone(),
            monitor_ns: 5 * super::SECOND,
            ..v1::ServiceProgress::default()
        })
    }

    pub(super) fn get_task(&self, request: v1::GetRequest) -> Result<v1::TaskView, Status> {
        let state = self.state();
        let id = find("task", &state.tasks, &request.reference, |task| task.name.clone())?;
        Ok(state.view(&state.tasks[&id]))
    }

    pub(super) fn list_tasks(&self, request: v1::ListTasksRequest) -> Result<v1::ListTasksResponse, Status> {
        let mut state = self.state();
        state.step();
        let chosen = state.tasks.values().filter(|task| {
            (request.service_id.is_empty() || task.service_id == request.service_id)
                && (request.node_id.is_empty() || task.node_id == request.node_id)
        });
        Ok(v1::ListTasksResponse { tasks: chosen.map(|task| state.view(task)).collect(), next_id: String::new() })
    }
}

fn service_name(service: &v1::Service) -> String {
    annotations_name(service.spec.as_ref().and_then(|spec| spec.annotations.as_ref()))
}
