//! The settings with which the tasks of a service are replaced, in an update or when they move.

use skep_proto::v1::{Service, UpdateConfig, UpdateOrder};

use crate::defaults;

/// The configuration of updates, or of rollbacks. The order is always stop-first for tasks with data of their node,
/// because two tasks must not write to it.
pub(crate) fn config_of(service: &Service, rollback: bool) -> UpdateConfig {
    let spec = service.spec();
    let mut config = defaults::update(if rollback { spec.rollback.as_ref() } else { spec.update.as_ref() });
    if spec.task().container().exclusive_mounts().next().is_some() {
        config.order = UpdateOrder::StopFirst.into();
    }
    config
}

/// Whether a task leaves its node only when its successor runs on another one.
pub(crate) fn moves_start_first(service: &Service) -> bool {
    let spec = service.spec();
    defaults::update(spec.update.as_ref()).order() == UpdateOrder::StartFirst && !crate::volumes::follows_data(spec)
}
