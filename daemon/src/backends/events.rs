//! Events of this node's containers, networks and volumes for the Engine API.

use std::sync::Arc;

use skep_engine::{Action, NetworkAction, Observer, VOLUME_DRIVER, VolumeAction};
use skep_proto::v1::LocalNetwork;

use skep_api::convert::network::predefined_network_id;
use skep_api::{Event, EventHub, EventKind};

/// Publishes the engine's events.
pub(crate) struct EventsBackend(pub(crate) Arc<EventHub>);

impl Observer for EventsBackend {
    fn event(&self, event: skep_engine::Event) {
        self.0.publish(of_container(&event));
    }

    fn network(&self, network: &LocalNetwork, container: &str, action: NetworkAction) {
        let action = match action {
            NetworkAction::Create => "create",
            NetworkAction::Destroy => "destroy",
            NetworkAction::Connect => "connect",
            NetworkAction::Disconnect => "disconnect",
        };
        let id = if network.id.is_empty() { predefined_network_id(&network.name) } else { network.id.clone() };
        let driver = if network.driver.is_empty() { "bridge" } else { &network.driver };
        let attributes = [("name", network.name.as_str()), ("type", driver), ("container", container)];
        let attributes = attributes.into_iter().filter(|(_, value)| !value.is_empty());
        self.0.publish(Event::now(EventKind::Network, action, &id, attributes));
    }

    fn volume(&self, name: &str, action: VolumeAction) {
        let (action, attributes) = match action {
            VolumeAction::Create => ("create", Vec::new()),
            VolumeAction::Destroy => ("destroy", Vec::new()),
            VolumeAction::Mount { container, destination, read_only } => {
                let writable = ("read/write", (!read_only).to_string());
                let propagation = ("propagation", String::new());
                ("mount", vec![("container", container), ("destination", destination), writable, propagation])
            }
            VolumeAction::Unmount { container } => ("unmount", vec![("container", container)]),
        };
        let attributes = attributes.into_iter().chain([("driver", VOLUME_DRIVER.to_owned())]);
        self.0.publish(Event::now(EventKind::Volume, action, name, attributes));
    }
}

/// The daemon has read its settings again. `id` and `hostname` name this node.
pub(crate) fn reloaded(id: &str, hostname: &str) -> Event {
    Event::now(EventKind::Daemon, "reload", id, [("name", hostname)])
}

fn of_container(event: &skep_engine::Event) -> Event {
    let container = &event.container;
    let spec = container.spec.clone().unwrap_or_default();
    let mut attributes = spec.labels;
    // The leftover task of an earlier daemon has only an id.
    let known =
        [("image", spec.image), ("name", container.name.clone())].into_iter().filter(|(_, text)| !text.is_empty());
    let (action, more) = action(&event.action);
    attributes.extend(known.chain(more).map(|(name, text)| (name.to_owned(), text)));
    Event { at_ns: event.at_ns, ..Event::now(EventKind::Container, &action, &container.id, attributes) }
}

/// The name of an action, and its attributes.
fn action(action: &Action) -> (String, Vec<(&'static str, String)>) {
    let exec = |id: &str| ("execID", id.to_owned());
    let (name, attributes): (&str, _) = match action {
        Action::Create => ("create", vec![]),
        Action::Start => ("start", vec![]),
        Action::Kill { signal } => ("kill", vec![("signal", signal.to_string())]),
        Action::Oom => ("oom", vec![]),
        Action::Die { exit_code } => ("die", vec![("exitCode", exit_code.to_string())]),
        Action::Stop => ("stop", vec![]),
        Action::Restart => ("restart", vec![]),
        Action::Rename { old_name } => ("rename", vec![("oldName", format!("/{old_name}"))]),
        Action::Destroy => ("destroy", vec![]),
        Action::Pause => ("pause", vec![]),
        Action::Unpause => ("unpause", vec![]),
        Action::Update => ("update", vec![]),
        Action::Resize => ("resize", vec![]),
        Action::Attach => ("attach", vec![]),
        Action::Top => ("top", vec![]),
        Action::Export => ("export", vec![]),
        Action::CopyOut { path } => ("archive-path", vec![("path", path.clone())]),
        Action::CopyIn { path } => ("extract-to-dir", vec![("path", path.clone())]),
        Action::ExecCreate { exec_id, command } => (&format!("exec_create: {command}"), vec![exec(exec_id)]),
        Action::ExecStart { exec_id, command } => (&format!("exec_start: {command}"), vec![exec(exec_id)]),
        Action::ExecDie { exec_id, exit_code } => {
            ("exec_die", vec![exec(exec_id), ("exitCode", exit_code.to_string())])
        }
        Action::Health(status) => (&format!("health_status: {}", status.word()), vec![]),
    };
    (name.to_owned(), attributes)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use skep_api::Scope;
    use skep_proto::v1::{ContainerSpec, LocalContainer};

    use super::*;

    fn event(container: LocalContainer, action: Action) -> Event {
        of_container(&skep_engine::Event { at_ns: 7, container: Arc::new(container), action })
    }

    #[test]
    fn the_end_of_a_container_is_told_with_its_code_image_and_labels() {
        let labels = BTreeMap::from([("com.docker.swarm.service.name".to_owned(), "web".to_owned())]);
        let spec = ContainerSpec { image: "whoami:latest".to_owned(), labels, ..ContainerSpec::default() };
        let container = LocalContainer { name: "web.1.t1".to_owned(), spec: Some(spec), ..LocalContainer::default() };
        let event = event(container, Action::Die { exit_code: 137 });
        assert_eq!((event.kind.name(), event.action.as_str(), event.scope), ("container", "die", Scope::Local));
        let told = |name: &str| event.attributes.get(name).map(String::as_str);
        assert_eq!(told("exitCode"), Some("137"));
        assert_eq!(told("image"), Some("whoami:latest"));
        assert_eq!(told("name"), Some("web.1.t1"));
        assert_eq!(told("com.docker.swarm.service.name"), Some("web"));
    }

    #[test]
    fn a_container_that_nobody_knows_any_more_is_told_by_its_id() {
        let event = event(LocalContainer { id: "c".to_owned(), ..LocalContainer::default() }, Action::Destroy);
        assert_eq!((event.id.as_str(), event.action.as_str()), ("c", "destroy"));
        assert!(event.attributes.is_empty());
    }
}
