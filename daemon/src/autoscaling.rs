//! Brings the history of all nodes to the leader's autoscaling. Nothing is asked while no service scales.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_api::{Api, History, HistoryQuery, Series};
use skep_domain::autoscaling::{HISTORY, PERIOD, PeriodMetrics, ServiceLoad};
use skep_proto::time::UnixTime;

use crate::node::Node;

/// The time after the end of a period by which nodes have stored its metrics.
const MEASURING_TIME: Duration = Duration::from_secs(2);

/// Runs until it is dropped. `api` has to forward requests to other nodes.
pub(crate) async fn run(node: Arc<Node>, api: Api) {
    loop {
        let seconds = (UnixTime::from(SystemTime::now()) - MEASURING_TIME).as_secs().unsigned_abs();
        tokio::time::sleep(PERIOD.saturating_sub(Duration::from_secs(seconds % PERIOD.as_secs()))).await;
        let Some(manager) = node.manager() else { continue };
        let service = match manager.autoscaled_services().as_slice() {
            [] => continue,
            [only] => only.clone(),
            _ => String::new(),
        };
        let (range, points) = (HISTORY.as_secs() as u32, (HISTORY.as_secs() / PERIOD.as_secs()) as u32);
        match api.history(&HistoryQuery { range, points, service, ..HistoryQuery::default() }).await {
            Ok(history) => manager.autoscale(&periods(&history, points)).await,
            Err(error) => {
                tracing::warn!(%error, "failed to get metrics for autoscaling; replica counts stay unchanged")
            }
        }
    }
}

fn periods(history: &History, points: u32) -> Vec<PeriodMetrics> {
    let period = |point: u32| {
        let at = |series: &Series| series.0.get(point as usize).copied().flatten().map(f64::from);
        let nodes = history.nodes.iter().filter(|node| at(&node.cpu).is_some());
        let services = history.services.iter().filter_map(|service| {
            let load =
                ServiceLoad { tasks: at(&service.tasks)?, cpu: at(&service.cpu)?, requests: at(&service.requests)? };
            Some((service.name.clone(), load))
        });
        PeriodMetrics {
            start: UnixTime::EPOCH + Duration::from_secs(history.start) + PERIOD * point,
            nodes: nodes.map(|node| node.id.clone().into()).collect(),
            services: services.collect(),
        }
    };
    (0..points).map(period).collect()
}
