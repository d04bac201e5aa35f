//! The words `key=value` with which scripts describe services.

use std::str::FromStr;
use std::time::Duration;

use skep_proto::time::duration_ns;
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{
    Annotations, DependencyCondition, FailureAction, Global, GlobalJob, Mount, MountType, NetworkAttachmentConfig,
    PortConfig, PublishMode, Replicated, ReplicatedJob, RestartCondition, ServiceSpec, StackDependency, StackService,
    UpdateConfig, UpdateOrder,
};

use super::{Behaviour, Error, duration, parse};

pub(crate) const MEMORY_BYTES: i64 = 100 << 26;
/// The name of a network with few addresses.
pub(crate) const NETWORK: &str = "small";
pub(crate) const NODE_LABEL: &str = "labelled";
pub(crate) const OVERLAP_LABEL: &str = "skep.schedule.overlap";
pub(crate) const RUN_TIMEOUT_LABEL: &str = "skep.schedule.timeout";
pub(crate) const RUN_TIMEOUT: Duration = Duration::from_secs(80);
pub(crate) const STANDBY_LABEL: &str = "skep.volume.standby";

/// The name of a service, and its settings. Without any, it has one replica of `good:1`.
#[derive(Debug)]
pub struct Definition {
    pub(crate) name: String,
    settings: Vec<Setting>,
}

/// A part of the specification of a service.
#[derive(Debug, Clone)]
pub enum Setting {
    /// `image=slow:2`: a program of `world/process.rs`, and any version.
    Image(String),
    /// `replicas=3`, `replicas=global`, `job=2` for two completions, `job=global`
    Mode(Mode),
    /// `memory=30`: reserves so many percent of a node.
    Memory(i64),
    /// `volume=data`, `volume=shard-{{.Task.Slot}}`, `volume=` (anonymous), or `reads=/site` (a read-only directory)
    Mount(MountType, String),
    /// `standby=auto`, `standby=manual`, `standby=none`, after the volume
    Standby(Option<String>),
    /// `port=ingress`, `port=host`. All services want the same port of a host.
    Port(PublishMode),
    /// `host=name`: a host name, which has clients.
    HostName,
    /// `late=rollback`: a failure of the stack's revision after its deployment is rolled back.
    LateRollback,
    /// `network=small`
    Network,
    /// `on=labelled`, `on=n2`, `on=any`
    Constraint(Option<String>),
    /// `spread=labelled`: as many tasks on the nodes with that label as on the others
    SpreadByLabel,
    /// `max-replicas=1`
    MaxReplicas(u64),
    /// A part of the configuration for updates, and by default for rollbacks.
    Update(RolloutSetting),
    /// The same with the prefix `rollback-`, such as `rollback-order=start-first`. It lasts until the next update.
    Rollback(RolloutSetting),
    /// `restart=none`, `restart=on-failure`, `restart=any`
    Restart(RestartCondition),
    /// `restart-delay=10m`
    RestartDelay(Duration),
    /// `restart-attempts=2`
    RestartAttempts(u64),
    /// `restart-window=30s`
    RestartWindow(Duration),
    /// `schedule=skip`: the job is due at each full minute, with this policy for a run that has not ended.
    Schedule(Overlap),
    /// `run-timeout=80s`, the only value
    RunTimeout,
    /// `autoscale=1..4`, with a goal of half a CPU for each task
    Autoscale(String),
    /// `after=store`: a dependency in the stack.
    After(String),
}

/// What happens to a run that is due while the last one has not ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum Overlap {
    /// It is left out.
    Skip,
    /// It starts as well.
    Allow,
    /// It replaces the last one.
    Replace,
}

/// A part of the configuration for updates or rollbacks.
#[derive(Debug, Clone, Copy)]
pub enum RolloutSetting {
    /// `order=start-first`, `order=stop-first`
    Order(UpdateOrder),
    /// `parallelism=2`
    Parallelism(u64),
    /// `delay=10s`
    Delay(Duration),
    /// `monitor=1m`
    Monitor(Duration),
    /// `failure=rollback`, `failure=continue`, `failure=pause`
    Failure(FailureAction),
    /// `failure-ratio=0.5`
    FailureRatio(f64),
}

impl Definition {
    pub(super) fn parse(words: &[&str]) -> Result<Self, Error> {
        let (name, settings) = words.split_first().ok_or_else(|| Error(String::new()))?;
        Ok(Self { name: (*name).into(), settings: settings.iter().copied().map(parse).collect::<Result<_, _>>()? })
    }

    /// The specification of a new service.
    pub(crate) fn spec(&self) -> ServiceSpec {
        let mut spec = ServiceSpec {
            annotations: Some(Annotations::named(&self.name)),
            mode: Some(Mode::Replicated(Replicated { replicas: 1 })),
            ..ServiceSpec::default()
        };
        Setting::Image("good:1".into()).apply(&mut spec);
        self.applied_to(spec)
    }

    /// Rollbacks get the same configuration as updates, but pause after a failure, unless they have settings.
    pub(crate) fn applied_to(&self, mut spec: ServiceSpec) -> ServiceSpec {
        self.settings.iter().cloned().for_each(|setting| setting.apply(&mut spec));
        let mut rollback = spec.update;
        rollback.iter_mut().for_each(|config| config.set_failure_action(FailureAction::Pause));
        for setting in &self.settings {
            if let Setting::Rollback(setting) = setting {
                setting.apply(&mut rollback);
            }
        }
        ServiceSpec { rollback, ..spec }
    }

    pub(crate) fn in_stack(&self) -> StackService {
        let condition = DependencyCondition::Healthy.into();
        let dependencies = self.settings.iter().filter_map(|setting| match setting {
            Setting::After(service) => Some(StackDependency { service: service.clone(), condition }),
            _ => None,
        });
        let is_order = |setting: &Setting| matches!(setting, Setting::Update(RolloutSetting::Order(_)));
        let has_no_update_order = !self.settings.iter().any(is_order);
        StackService {
            spec: Some(self.spec()),
            depends_on: dependencies.collect(),
            has_no_update_order,
            is_leftover: false,
        }
    }

    pub(crate) fn undoes_late_failure(&self) -> bool {
        self.settings.iter().any(|setting| matches!(setting, Setting::LateRollback))
    }
}

impl FromStr for Setting {
    type Err = Error;

    fn from_str(word: &str) -> Result<Self, Error> {
        Ok(match word.split_once('=').unwrap_or_default() {
            ("image", image) if Behaviour::of(image).is_some() => Self::Image(image.into()),
            ("replicas", "global") => Self::Mode(Mode::Global(Global {})),
            ("replicas", count) => Self::Mode(Mode::Replicated(Replicated { replicas: parse(count)? })),
            ("job", "global") => Self::Mode(Mode::GlobalJob(GlobalJob {})),
            ("job", count) => {
                Self::Mode(Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: parse(count)? }))
            }
            ("memory", percent) => Self::Memory(parse(percent)?),
            ("volume", name) => Self::Mount(MountType::Volume, name.into()),
            ("standby", "none") => Self::Standby(None),
            ("standby", failover) => Self::Standby(Some(failover.into())),
            ("reads", path) => Self::Mount(MountType::Bind, path.into()),
            ("port", "ingress") => Self::Port(PublishMode::Ingress),
            ("port", "host") => Self::Port(PublishMode::Host),
            ("host", "name") => Self::HostName,
            ("late", "rollback") => Self::LateRollback,
            ("network", NETWORK) => Self::Network,
            ("on", "any") => Self::Constraint(None),
            ("on", NODE_LABEL) => Self::Constraint(Some(format!("node.labels.{NODE_LABEL}==yes"))),
            ("on", node) => Self::Constraint(Some(format!("node.hostname=={node}"))),
            ("spread", NODE_LABEL) => Self::SpreadByLabel,
            ("max-replicas", count) => Self::MaxReplicas(parse(count)?),
            ("restart", "none") => Self::Restart(RestartCondition::None),
            ("restart", "on-failure") => Self::Restart(RestartCondition::OnFailure),
            ("restart", "any") => Self::Restart(RestartCondition::Any),
            ("restart-attempts", count) => Self::RestartAttempts(parse(count)?),
            ("restart-window", time) => Self::RestartWindow(duration(time)?),
            ("restart-delay", time) => Self::RestartDelay(duration(time)?),
            ("schedule", overlap) => Self::Schedule(parse(overlap)?),
            ("run-timeout", "80s") => Self::RunTimeout,
            ("autoscale", range) => Self::Autoscale(range.into()),
            ("after", service) => Self::After(service.into()),
            _ => match word.strip_prefix("rollback-") {
                Some(rest) => Self::Rollback(rest.parse()?),
                None => Self::Update(word.parse()?),
            },
        })
    }
}

impl FromStr for RolloutSetting {
    type Err = Error;

    fn from_str(word: &str) -> Result<Self, Error> {
        Ok(match word.split_once('=').unwrap_or_default() {
            ("order", "start-first") => Self::Order(UpdateOrder::StartFirst),
            ("order", "stop-first") => Self::Order(UpdateOrder::StopFirst),
            ("parallelism", count) => Self::Parallelism(parse(count)?),
            ("delay", time) => Self::Delay(duration(time)?),
            ("monitor", time) => Self::Monitor(duration(time)?),
            ("failure", "rollback") => Self::Failure(FailureAction::Rollback),
            ("failure", "continue") => Self::Failure(FailureAction::Continue),
            ("failure", "pause") => Self::Failure(FailureAction::Pause),
            ("failure-ratio", ratio) => Self::FailureRatio(parse(ratio)?),
            _ => return Err(Error(word.into())),
        })
    }
}

impl RolloutSetting {
    fn apply(self, config: &mut Option<UpdateConfig>) {
        let config = config.get_or_insert(UpdateConfig { parallelism: 1, ..UpdateConfig::default() });
        match self {
            Self::Order(order) => config.set_order(order),
            Self::Parallelism(count) => config.parallelism = count,
            Self::Delay(time) => config.delay_ns = duration_ns(time),
            Self::Monitor(time) => config.monitor_ns = duration_ns(time),
            Self::Failure(action) => config.set_failure_action(action),
            Self::FailureRatio(ratio) => config.max_failure_ratio = ratio,
        }
    }
}

impl Setting {
    fn apply(self, spec: &mut ServiceSpec) {
        let task = spec.task.get_or_insert_default();
        let container = task.container.get_or_insert_default();
        match self {
            Self::Image(image) => container.image = image,
            Self::Mode(mode) => spec.mode = Some(mode),
            Self::Memory(percent) => {
                let reservations = task.resources.get_or_insert_default().reservations.get_or_insert_default();
                reservations.memory_bytes = MEMORY_BYTES / 100 * percent;
            }
            Self::Mount(kind, source) => {
                let (target, read_only) = ("/data".into(), kind == MountType::Bind);
                container.mounts = vec![Mount { r#type: kind.into(), source, target, read_only, ..Mount::default() }];
            }
            Self::Standby(failover) => {
                for mount in &mut container.mounts {
                    let labels = failover.iter().map(|failover| (STANDBY_LABEL.into(), failover.clone()));
                    mount.volume.get_or_insert_default().labels = labels.collect();
                }
            }
            Self::Port(mode) => {
                let published_port = if mode == PublishMode::Host { 8080 } else { 0 };
                let port = PortConfig { target_port: 80, published_port, mode: mode.into(), ..PortConfig::default() };
                spec.endpoint.get_or_insert_default().ports = vec![port];
            }
            Self::Network => {
                task.networks = vec![NetworkAttachmentConfig { target: NETWORK.into(), ..Default::default() }];
            }
            Self::Constraint(text) => task.placement.get_or_insert_default().constraints = Vec::from_iter(text),
            Self::SpreadByLabel => {
                task.placement.get_or_insert_default().spread = vec![format!("node.labels.{NODE_LABEL}")]
            }
            Self::MaxReplicas(count) => task.placement.get_or_insert_default().max_replicas = count,
            Self::Update(setting) => setting.apply(&mut spec.update),
            Self::Restart(condition) => task.restart.get_or_insert_default().set_condition(condition),
            Self::RestartAttempts(count) => task.restart.get_or_insert_default().max_attempts = count,
            Self::RestartWindow(time) => task.restart.get_or_insert_default().window_ns = Some(duration_ns(time)),
            Self::RestartDelay(delay) => task.restart.get_or_insert_default().delay_ns = Some(duration_ns(delay)),
            Self::Schedule(overlap) => {
                let labels =
                    [("skep.schedule".into(), "* * * * *".into()), (OVERLAP_LABEL.into(), overlap.to_string())];
                spec.annotations.get_or_insert_default().labels.extend(labels);
            }
            Self::RunTimeout => {
                let limit = format!("{}s", RUN_TIMEOUT.as_secs());
                spec.annotations.get_or_insert_default().labels.insert(RUN_TIMEOUT_LABEL.into(), limit);
            }
            Self::Autoscale(range) => {
                let labels = [("skep.replicas".into(), range), ("skep.scale-on".into(), "cpu=50".into())];
                spec.annotations.get_or_insert_default().labels.extend(labels);
            }
            Self::HostName => {
                let annotations = spec.annotations.get_or_insert_default();
                let labels = [
                    ("skep.http", &*format!("{}.test", annotations.name)),
                    ("skep.http.port", "80"),
                    ("skep.http.tls", "false"),
                ];
                annotations.labels.extend(labels.map(|(name, value)| (name.to_owned(), value.to_owned())));
            }
            Self::After(_) | Self::LateRollback | Self::Rollback(_) => {}
        }
    }
}
