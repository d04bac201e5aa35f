//! What a manager adds to the metrics of its node.

use futures::future::BoxFuture;
use skep_api::backends::ManagerMetricsSource;
use skep_manager::control::InProcess;
use skep_metrics::ManagerMetrics;
use skep_proto::v1::HealthRequest;
use skep_proto::v1::control_server::Control as _;

use super::ClusterBackend;

impl ManagerMetricsSource for ClusterBackend {
    fn read(&self) -> BoxFuture<'_, Option<ManagerMetrics>> {
        Box::pin(async {
            let manager = self.0.manager()?;
            let mut request = tonic::Request::new(HealthRequest::default());
            request.extensions_mut().insert(InProcess);
            let health = manager.control().get_health(request).await.ok().map(tonic::Response::into_inner);
            let (view, work) = (manager.store().view(), manager.control().planner_work());
            let leadership = manager.raft().leadership().borrow().clone();
            Some(ManagerMetrics {
                state: view.state,
                applied_index: view.index,
                term: leadership.term,
                has_leader: leadership.leader.is_some(),
                is_leader: leadership.is_self,
                voters: manager.raft().members().iter().filter(|member| member.voter).count(),
                plans: work.plans,
                planning: work.time,
                planned_actions: work.actions,
                health,
            })
        })
    }
}
