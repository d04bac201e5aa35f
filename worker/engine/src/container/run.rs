//! Starts a user's container, waits for its exit, and restarts it if [`Policy::after_exit`] decides so.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_image::Image;
use skep_lifecycle::{Phase, Policy, Run};
use skep_proto::time::{timestamp_ns, unix_ns};
use skep_proto::v1::{self, LocalContainer, LocalNetworkMode, MountType};
use skep_runtime::{Exit, Namespace, Namespaces, State};
use tokio::task::spawn_blocking;

use crate::container::state::ContainerEntry;
use crate::container::{log_driver, lost_exit, resolver, spec, streams};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::events::{Action, NetworkAction, emit_volume_events};

/// How long attached clients may take to read the rest of the output before a container is removed automatically.
const READER_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before a shim that did not answer is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The node's own network namespace, as the shim of a container sees it.
pub(crate) const HOST_NETWORK: &str = "/proc/self/ns/net";

/// The exit code of a container that could not be created.
const NOT_CREATED: i32 = 128;

/// An error text without the container's id. `docker run` derives its exit code from this text, so the words must not
/// change.
fn failure(what: &str, error: skep_runtime::Error) -> Error {
    match error {
        skep_runtime::Error::Failed { reason, .. } => {
            let reason = reason.replace("No such file or directory (os error 2)", "no such file or directory");
            Error::Failed(format!("{what}: {}", reason.replace("Permission denied (os error 13)", "permission denied")))
        }
        other => Error::failed(what, &other),
    }
}

impl Engine {
    /// Runs a container's process. The caller holds the container's lock.
    pub(crate) async fn launch(&self, entry: &Arc<ContainerEntry>) -> Result<()> {
        let launched = self.try_launch(entry).await;
        if let Err(error) = &launched {
            drop(entry.take_waiting());
            let id = entry.record().id.clone();
            self.detach(&id).await;
            self.0.volumes.ended(&id);
            let exit = match self.0.runtime.state(&id).await {
                Ok(State::Exited(exit)) if exit.error.is_some() => exit,
                _ => Exit { code: NOT_CREATED, ..lost_exit(&skep_runtime::Error::NotRunning(id)) },
            };
            entry.life.send_modify(|life| {
                life.exit = Some(exit);
                life.phase = if life.run > 0 { Phase::Exited } else { Phase::Created };
                life.error = error.to_string();
                life.ends += 1;
            });
            self.change(entry, |record| record.wanted = false).ok();
            self.remove_automatically(entry).await;
        }
        launched
    }

    async fn try_launch(&self, entry: &Arc<ContainerEntry>) -> Result<()> {
        let id = entry.record().id.clone();
        let netns = match entry.record().network_mode() {
            LocalNetworkMode::Bridge => Some(self.join_networks(entry).await?),
            LocalNetworkMode::Host => Some(PathBuf::from(HOST_NETWORK)),
            LocalNetworkMode::None => None,
            LocalNetworkMode::Container => {
                let other = &entry.record().network_container;
                Some(PathBuf::from(format!("/proc/{}/ns/net", self.process_of(other).await?)))
            }
        };
        let record = entry.record();
        let mut wanted = self.runtime_spec(&record, &self.image(&record.image_id).await?, netns).await?;
        self.add_links(&record, &mut wanted)?;
        let failed = |e: skep_runtime::Error| failure("failed to create the container", e);
        match self.0.runtime.state(&id).await.map_err(failed)? {
            State::Missing => self.0.runtime.create(&wanted).await.map_err(failed)?,
            State::Exited(_) => self.0.runtime.recreate(&wanted).await.map_err(failed)?,
            State::Created | State::Running { .. } => {}
        }
        streams::connect(&self.0.runtime, &id, entry.take_waiting()).await;
        let failed = |e: skep_runtime::Error| failure("failed to start the container", e);
        let started = self.0.runtime.start(&id).await.map_err(failed)?;
        let started_ns = started.started_at.map_or_else(|| unix_ns(SystemTime::now()), timestamp_ns);
        entry.started(started.pid, started_ns);
        self.emit_network_events(&record, NetworkAction::Connect);
        emit_volume_events(self.0.observer.as_ref(), &record, true);
        self.emit(&record, Action::Start);
        self.check_health(&record, &wanted.labels);
        self.supervise(Arc::clone(entry));
        Ok(())
    }

    /// Builds the runtime's specification of a container. `netns`: the network namespace to join; `None`: a new, empty
    /// namespace.
    pub(crate) async fn runtime_spec(
        &self,
        container: &LocalContainer,
        image: &Image,
        netns: Option<PathBuf>,
    ) -> Result<skep_runtime::ContainerSpec> {
        let layers = self.layers(image).await?;
        let on_host = match container.network_mode() {
            LocalNetworkMode::Host => true,
            LocalNetworkMode::Container => {
                let other = self.find(&container.network_container);
                other.is_ok_and(|other| other.record().network_mode() == LocalNetworkMode::Host)
            }
            _ => false,
        };
        let without_resolver = on_host || container.network_mode() == LocalNetworkMode::None;
        let host_resolver = without_resolver.then(|| {
            let host = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
            spec::plain_resolv_conf(container, host)
        });
        // A container that shares the network of another container also uses its names.
        let other = match container.network_mode() {
            LocalNetworkMode::Container => self.find(&container.network_container).ok().map(|other| other.record()),
            _ => None,
        };
        let named = other.as_deref().unwrap_or(container);
        let dns = Arc::clone(&self.0.dns.borrow());
        let (trees, ids) = self.mounted_images(container).await?;
        let given = spec::SpecInputs {
            image,
            layers,
            dns: &dns,
            named,
            gateway: self.node_address(named),
            host_resolver: host_resolver.or_else(|| resolver::direct(named, &dns)),
            mounts: self.mounts(container).await?,
            trees,
            namespaces: self.namespaces(container, netns).await?,
            log_server: log_driver::address(container.log_driver.as_ref()).await?,
        };
        let mut made = spec::of_container(container, given)?;
        if on_host {
            made.names.base_hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
        }
        if !ids.is_empty() {
            made.labels.push((spec::MOUNTED_LABEL.to_owned(), ids.join(",")));
        }
        Ok(made)
    }

    /// The images that are mounted in a container, and their ids.
    async fn mounted_images(&self, container: &LocalContainer) -> Result<(Vec<skep_runtime::Tree>, Vec<String>)> {
        let (mut trees, mut ids) = (Vec::new(), Vec::new());
        let mounts = container.spec.iter().flat_map(|spec| &spec.mounts);
        for mount in mounts.filter(|mount| mount.r#type() == MountType::Image) {
            let name = if mount.image_id.is_empty() { &mount.source } else { &mount.image_id };
            let image = self.image(name).await?;
            trees.push(spec::tree(mount, self.layers(&image).await?)?);
            ids.push(image.id);
        }
        Ok((trees, ids))
    }

    /// The directories of an image's layers, the base first.
    async fn layers(&self, image: &Image) -> Result<Vec<PathBuf>> {
        let (store, id) = (Arc::clone(&self.0.images), image.id.clone());
        let layers = spawn_blocking(move || store.layers(&id)).await?;
        layers.map_err(|e| Error::failed(&format!("layers of image {}", image.id), &e))
    }

    /// The address at which a container reaches the node. It belongs to a bridge that exists while the container runs.
    fn node_address(&self, container: &LocalContainer) -> String {
        let first = container.networks.first().and_then(|at| self.0.networks.find(&at.network_id).ok());
        match first {
            Some(network) => network.gateway.split('/').next().unwrap_or_default().to_owned(),
            None if container.network_mode() == LocalNetworkMode::Host => std::net::Ipv4Addr::LOCALHOST.to_string(),
            None => self.0.network.gateway().map(|gateway| gateway.to_string()).unwrap_or_default(),
        }
    }

    /// Prepares the mounts of a container: opens its volumes, and creates missing source directories if requested.
    async fn mounts(&self, container: &LocalContainer) -> Result<Vec<skep_runtime::Mount>> {
        let mut mounts = container.spec.as_ref().map(|spec| spec.mounts.clone()).unwrap_or_default();
        mounts.retain(|mount| mount.r#type() != MountType::Image);
        let open = |engine: &Engine, id: &str, mount: &v1::Mount| {
            let source = match mount.r#type() {
                MountType::Volume => engine.0.volumes.open_for(id, &mount.source)?,
                MountType::Bind => PathBuf::from(&mount.source),
                MountType::Tmpfs | MountType::Image => PathBuf::new(),
            };
            if mount.create_source {
                let created = std::fs::create_dir_all(&source);
                // A file is fine, too.
                created.or_else(|error| if source.exists() { Ok(()) } else { Err(error) }).map_err(|error| {
                    Error::failed(&format!("mount source {} can't be created", source.display()), &error)
                })?;
            }
            let is_own = mount.r#type() == MountType::Volume && source == engine.0.volumes.mountpoint(&mount.source);
            let mut made = spec::mount(mount, source)?;
            if let skep_runtime::Mount::Bind { of_the_node, .. } = &mut made {
                // A volume may be a directory of the node.
                *of_the_node = !is_own;
            }
            Ok(made)
        };
        if mounts.iter().all(|mount| mount.r#type() == MountType::Tmpfs) {
            return mounts.iter().map(|mount| open(self, &container.id, mount)).collect();
        }
        let (engine, id) = (self.clone(), container.id.clone());
        spawn_blocking(move || mounts.iter().map(|mount| open(&engine, &id, mount)).collect()).await?
    }

    /// The namespaces that a container shares.
    async fn namespaces(&self, container: &LocalContainer, net: Option<PathBuf>) -> Result<Namespaces> {
        let spec = container.spec.as_ref();
        let mode = |read: fn(&v1::ContainerSpec) -> &String| spec.map(read).map_or("", String::as_str);
        Ok(Namespaces {
            net,
            pid: self.namespace(mode(|spec| &spec.pid_mode), "pid").await?,
            ipc: self.namespace(mode(|spec| &spec.ipc_mode), "ipc").await?,
            uts: self.namespace(mode(|spec| &spec.uts_mode), "uts").await?,
            users: None,
            host_users: mode(|spec| &spec.userns_mode) == "host",
            host_cgroups: spec.is_some_and(|spec| spec.host_cgroup_namespace),
        })
    }

    async fn namespace(&self, mode: &str, kind: &str) -> Result<Namespace> {
        Ok(match mode.split_once(':') {
            Some(("container", other)) => {
                Namespace::Of(PathBuf::from(format!("/proc/{}/ns/{kind}", self.process_of(other).await?)))
            }
            _ if mode == "host" => Namespace::Host,
            _ => Namespace::Own,
        })
    }

    /// The first process of a container that runs.
    async fn process_of(&self, reference: &str) -> Result<i32> {
        let id = self.find(reference).map_or_else(|_| reference.to_owned(), |entry| entry.record().id.clone());
        match self.0.runtime.state(&id).await {
            Ok(State::Running { pid, .. }) => Ok(pid),
            _ => Err(Error::Conflict(format!("cannot join the namespace of a non running container: {reference}"))),
        }
    }

    /// Waits for the end of a run in the background, and follows the restart policy then.
    pub(crate) fn supervise(&self, entry: Arc<ContainerEntry>) {
        let engine = self.clone();
        let stop = self.0.jobs.stop.clone();
        let run = entry.life.borrow().run;
        self.0.jobs.tasks.spawn(stop.run_until_cancelled_owned(async move {
            let id = entry.record().id.clone();
            engine.recover_pid(&entry).await;
            let exit = match engine.0.runtime.wait(&id).await {
                Ok(exit) => exit,
                Err(error) => lost_exit(&error),
            };
            let delay = {
                let _lock = entry.lock.lock().await;
                let life = entry.life.borrow().clone();
                if life.run != run || !matches!(life.phase, Phase::Running { .. }) {
                    return;
                }
                engine.record_exit(&entry, exit).await
            };
            if let Some(delay) = delay {
                // A user may stop, start or remove it meanwhile.
                let mut life = entry.life.subscribe();
                let changed = life.wait_for(|life| life.phase != Phase::Restarting);
                if tokio::time::timeout(delay, changed).await.is_err()
                    && let Err(error) = engine.start_again(&entry).await
                {
                    tracing::warn!(container.id = id, %error, "the container can't be started again");
                }
            }
        }));
    }

    /// Finds out the process of a container whose shim did not answer when the daemon started.
    async fn recover_pid(&self, entry: &ContainerEntry) {
        while let Phase::Running { pid: 0, .. } = entry.phase() {
            match self.0.runtime.state(&entry.record().id).await {
                Ok(State::Running { pid, started_at }) => {
                    entry.life.send_if_modified(|life| {
                        // A user may have stopped it meanwhile.
                        let unknown = matches!(life.phase, Phase::Running { pid: 0, .. });
                        if unknown {
                            life.phase = Phase::Running { pid, started_ns: started_at.map_or(0, timestamp_ns) };
                        }
                        unknown
                    });
                }
                Ok(_) => return,
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Records the end of a run. Returns the delay before the next start, or `None`. The caller holds the container's lock.
    pub(crate) async fn record_exit(&self, entry: &Arc<ContainerEntry>, exit: Exit) -> Option<Duration> {
        let record = entry.record();
        let life = entry.life.borrow().clone();
        self.0.checks.end(&record.id);
        self.0.volumes.ended(&record.id);
        let ran = match life.phase {
            Phase::Running { started_ns, .. } => timestamp_ns(exit.finished_at).saturating_sub(started_ns),
            _ => 0,
        };
        let run = Run {
            code: exit.code,
            was_stopped: !record.wanted,
            lasted: Duration::from_nanos(u64::try_from(ran).unwrap_or(0)),
            delay: life.delay,
            restarts: record.restarts,
        };
        let delay = Policy::from(record.restart.unwrap_or_default()).after_exit(&run);
        if delay.is_none() {
            self.change(entry, |record| record.wanted = false).ok();
        }
        let removal = async {
            if delay.is_none() && record.auto_remove {
                let mut readers = entry.readers.subscribe();
                // A client that does not read must not prevent the removal.
                let _ = tokio::time::timeout(READER_TIMEOUT, readers.wait_for(|readers| *readers == 0)).await;
                // An error is reported below.
                let _ = self.0.runtime.remove(&record.id).await;
            }
        };
        // Removes the container's files and disconnects its networks at the same time.
        tokio::join!(self.detach(&record.id), removal);
        let (code, oom_killed) = (exit.code, exit.oom_killed);
        entry.life.send_modify(|life| {
            life.phase = if delay.is_some() { Phase::Restarting } else { Phase::Exited };
            life.exit = Some(exit);
            life.delay = delay;
            life.ends += 1;
        });
        // Sent last, because clients stop or remove a container as soon as they receive the event.
        Action::of_exit(code, oom_killed).for_each(|action| self.emit(&record, action));
        self.emit_network_events(&record, NetworkAction::Disconnect);
        emit_volume_events(self.0.observer.as_ref(), &record, false);
        if delay.is_none() && record.auto_remove {
            self.remove_automatically(entry).await;
        }
        delay
    }

    /// Removes a container that does not run, if it was created with automatic removal. The caller holds the container's
    /// lock.
    pub(crate) async fn remove_automatically(&self, entry: &Arc<ContainerEntry>) {
        let record = entry.record();
        if record.auto_remove
            && let Err(error) = self.discard(entry, true).await
        {
            tracing::error!(container.id = record.id, %error, "the container can't be removed");
        }
    }
}
