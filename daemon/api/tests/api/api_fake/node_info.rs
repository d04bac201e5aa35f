//! Node information, logs of tasks, and names of images.

use futures::future::BoxFuture;
use skep_api::ApiError;
use skep_api::backends::*;
use skep_proto::id::{NodeId, OwnedServiceId, OwnedTaskId, TaskId};
use skep_proto::v1;

use super::{Fake, SECOND, now_ns};

impl NodeInfo for Fake {
    fn hostname(&self) -> &'static str {
        "fake"
    }

    fn facts(&self) -> BoxFuture<'_, NodeFacts> {
        Box::pin(async move {
            NodeFacts {
                engine_id: "fake-engine".to_owned(),
                hostname: self.hostname().to_owned(),
                software: Software {
                    version: "0.1.0".to_owned(),
                    commit: String::new(),
                    kernel: "6.18.0".to_owned(),
                    operating_system: "Debian GNU/Linux 12 (bookworm)".to_owned(),
                },
                architecture: "x86_64".to_owned(),
                resources: v1::Resources { nano_cpus: 2 * SECOND, memory_bytes: 1 << 30 },
                data_dir: "/var/lib/skep".to_owned(),
                cgroup_version: 2,
                started_ns: now_ns(),
                gateway: Some(GatewayFacts {
                    name: "skep_gwbridge".to_owned(),
                    subnet: "172.18.0.0/16".to_owned(),
                    gateway: "172.18.0.1".to_owned(),
                }),
                swarm: self.state().swarm.clone(),
                ..NodeFacts::default()
            }
        })
    }

    fn warnings(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async move { vec!["port 80/tcp is in use".to_owned()] })
    }

    fn counts(&self) -> BoxFuture<'_, Result<Counts, ApiError>> {
        Box::pin(async { Ok(Counts::default()) })
    }

    fn port_warnings(&self, _: Option<String>) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async { Vec::new() })
    }

    fn switch_warning(&self, _: bool) -> BoxFuture<'_, Option<String>> {
        Box::pin(async { None })
    }

    fn measure_paths(&self) -> BoxFuture<'_, Result<Vec<skep_model::paths::MeasuredPath>, ApiError>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn address_warning(&self) -> Option<String> {
        None
    }
}

impl ImageResolver for Fake {
    fn for_caller(self: std::sync::Arc<Self>, _: Option<&skep_api::Permit>) -> std::sync::Arc<dyn ImageResolver> {
        self
    }

    fn is_registry_closed<'a>(&'a self, _: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async { false })
    }

    fn confirm<'a>(&'a self, _: &'a str, _: &'a str) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async { Ok(()) })
    }

    fn digest<'a>(&'a self, _: &'a str, _: &'a str) -> BoxFuture<'a, Result<ResolvedImage, ApiError>> {
        Box::pin(async { Err(ApiError::internal("this node reaches no registry")) })
    }

    fn known_digest<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Option<String>, ApiError>> {
        Box::pin(async { Ok(None) })
    }

    fn architectures<'a>(&'a self, _: &'a v1::ContainerSpec) -> BoxFuture<'a, Option<Vec<String>>> {
        Box::pin(async { None })
    }

    fn config<'a>(&'a self, _: &'a v1::ContainerSpec) -> BoxFuture<'a, Option<skep_image::ImageConfig>> {
        Box::pin(async { None })
    }
}

fn two_lines(task_id: &TaskId, node_id: &NodeId) -> v1::LogBatch {
    let line = |stderr: bool, data: &'static str| v1::LogLine {
        task_id: task_id.to_string(),
        node_id: node_id.to_string(),
        at_ns: 1_700_000_000 * SECOND,
        stderr,
        data: bytes::Bytes::from_static(data.as_bytes()),
    };
    v1::LogBatch { lines: vec![line(false, "hello\n"), line(true, "trouble\n")], ..Default::default() }
}

impl TaskLogs for Fake {
    fn task_logs(
        &self,
        task_ids: Vec<OwnedTaskId>,
        _: Option<OwnedServiceId>,
        _: v1::LogOptions,
    ) -> BoxFuture<'_, Result<BoxStream<Result<v1::LogBatch, ApiError>>, ApiError>> {
        Box::pin(async move {
            let node = self.state().swarm.node_id.clone();
            let batches: Vec<_> = task_ids.iter().map(|id| Ok(two_lines(id, &node))).collect();
            Ok(Box::pin(futures::stream::iter(batches)) as _)
        })
    }
}
