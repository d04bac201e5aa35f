//! Proposes the steps of autoscaling. The daemon calls it, because the metrics come from the nodes' API, which a
//! manager does not know.

use skep_domain::autoscaling::{self, PeriodMetrics};
use skep_proto::v1::Action;

use super::PROPOSE_DEADLINE;
use crate::{Manager, store};

impl Manager {
    /// The names of the services whose metrics this manager needs. Empty unless it leads.
    pub fn autoscaled_services(&self) -> Vec<String> {
        if !self.raft.leadership().borrow().is_self {
            return Vec::new();
        }
        autoscaling::services(&self.store.view().state).map(|service| service.name().to_owned()).collect()
    }

    /// Takes the steps that these metrics call for. The log refuses a step if its service has changed in the meantime.
    pub async fn autoscale(&self, periods: &[PeriodMetrics]) {
        let now = self.clocks().now().into();
        for service in autoscaling::plan(&self.store.view().state, periods, now) {
            let (id, step) = (service.id.clone(), service.scaling_steps.first().cloned().unwrap_or_default());
            match store::propose(&self.raft, now, vec![Action::put(service)], PROPOSE_DEADLINE).await {
                Ok(_) => tracing::info!(service.id = id, step.from, step.to, step.reason, "the service is scaled"),
                Err(error) => tracing::debug!(service.id = id, %error, "a step of autoscaling was not stored"),
            }
        }
    }
}
