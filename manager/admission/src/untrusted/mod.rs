//! Validates the messages that nodes send to managers, before anything uses them. The files of a worker's identity must
//! give power over that worker's own tasks, and nothing else.
//!
//! Each message is destructured without `..`, so a new field does not compile until it has a rule here. Texts are cut
//! and made printable instead of being refused, because an honest node must not lose its session over an unusual one.
//! The answers of a node's Engine API are validated in `skep-api`, in `forward/answer.rs`.

mod answers;
mod checked;
mod description;
mod facts;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::BTreeMap;
use std::net::IpAddr;

use prost::Message;
use skep_common::{labels, text};
use skep_proto::id::{self, NodeId, TaskId};
use skep_proto::v1::{
    AttachContainerRequest, AuthorizeImageRequest, ContainerStatus, DetachContainerRequest, GetImageTrustRequest,
    ImageReferences, IssueCertificateRequest, LocateImageRequest, ReportImageRequest, ReportRequest, Task, TaskState,
    TaskStatus, TaskStatusReport,
};
use skep_state::FindError;

pub use answers::{
    AnnouncementAnswer, MAX_ANSWER_BYTES, PortFacts, REMOVED_TASKS, WorkerFacts, announcement_answer, clock, log_batch,
    port_facts, worker_facts,
};
pub use checked::{Checked, Error, Reporter, Untrusted};
use checked::{MAX_ERROR_CHARS, MAX_NAME_CHARS, at_most, checked_digest, checked_id, error_status};
pub use description::{Registration, hostname, require_small};

/// Size limit of a node's message in bytes. A decoded message can take 80 times as much memory.
pub const MAX_MESSAGE_BYTES: usize = 2 << 20;
/// The most task statuses in one report.
const MAX_STATUSES: usize = 10_000;
/// Limits for the output of a failed task. Each failure of a service writes the output of ten failures to the managers'
/// log.
const MAX_OUTPUT_LINES: usize = 10;
const MAX_OUTPUT_LINE_CHARS: usize = 300;
const MAX_OUTPUT_BYTES: usize = 1500;
/// Size limit for the names and labels of an attached container, in bytes.
const MAX_ATTACHMENT_BYTES: usize = 16 << 10;
/// The most attachments of one node's containers: more than a machine can run.
const MAX_ATTACHMENTS: usize = 4096;
/// The most nodes that a node can name as having failed to send an image.
const MAX_FAILED_NODES: usize = 1000;
/// The most digests and names of images in one question.
const MAX_IMAGE_REFERENCES: usize = 2000;
/// The number of subnets of a new node that are checked.
const MAX_NEW_SUBNETS: usize = 32;
/// The length of ids in lists.
const SHORT_ID: usize = 12;

impl Untrusted for ReportRequest {
    type Content = Self;

    /// Keeps the last status of each task of the node. The session limits `applied_generation` to what it has sent.
    fn check(self, source: &Reporter<'_>) -> Result<Checked<Self>, Error> {
        let Self { session_id, statuses, applied_generation, leaving, facts } = self;
        at_most(facts.as_ref().map_or(0, Message::encoded_len), skep_proto::MAX_FACTS_BYTES, "bytes of facts")?;
        let facts = facts.map(|facts| facts::checked(facts, source));
        at_most(statuses.len(), MAX_STATUSES, "task statuses in one report")?;
        let own = statuses.into_iter().filter_map(|TaskStatusReport { node_id: _, task_id, status, last_output }| {
            let task =
                source.state.task(TaskId::new(&task_id)).filter(|task| task.node_id() == Some(source.node_id))?;
            let status = task_status(status?, &task, source)?;
            let last_output =
                if status.state() == TaskState::Failed { last_lines(&last_output) } else { String::new() };
            Some((task_id, (status, last_output)))
        });
        let report = |(task_id, (status, last_output))| TaskStatusReport {
            node_id: source.node_id.to_string(),
            task_id,
            status: Some(status),
            last_output,
        };
        let statuses = own.collect::<BTreeMap<_, _>>().into_iter().map(report).collect();
        Ok(Checked(Self {
            session_id: checked_id(session_id, "session id")?,
            statuses,
            applied_generation,
            leaving,
            facts,
        }))
    }
}

/// The end of a task's output, without control characters.
fn last_lines(output: &str) -> String {
    let (mut lines, mut bytes) = (Vec::new(), 0);
    for line in output.lines().rev().take(MAX_OUTPUT_LINES) {
        let line = text::line(&text::without_escapes(line), MAX_OUTPUT_LINE_CHARS);
        bytes += line.len() + 1;
        if bytes > MAX_OUTPUT_BYTES {
            break;
        }
        lines.push(line);
    }
    lines.reverse();
    lines.join("\n")
}

/// `None`: only managers give a task this state.
fn task_status(status: TaskStatus, task: &Task, source: &Reporter<'_>) -> Option<TaskStatus> {
    let TaskStatus { at_ns, state, message, error, container, unready, lost, unhealthy, http_port, http_status } =
        status;
    let known = TaskState::try_from(state).ok()?;
    let container = container.map(|ContainerStatus { container_id: _, pid, exit_code, oom_killed }| ContainerStatus {
        container_id: id::task_container_id(task.id()),
        pid: pid.max(0),
        exit_code,
        oom_killed,
    });
    (TaskState::Assigned..TaskState::Orphaned).contains(&known).then(|| TaskStatus {
        // The newest status decides which error a service shows.
        at_ns: at_ns.min(source.now.as_ns()).max(0),
        state,
        message: text::line(&message, MAX_NAME_CHARS),
        error: text::message(&error, MAX_ERROR_CHARS),
        container,
        unready,
        lost,
        unhealthy,
        http_port: if task.http_port.is_some() && u16::try_from(http_port).is_ok() { http_port } else { 0 },
        http_status: error_status(http_status),
    })
}

impl Untrusted for LocateImageRequest {
    type Content = Self;

    fn check(self, source: &Reporter<'_>) -> Result<Checked<Self>, Error> {
        let Self { digest, failed_node_ids, node_id: _, not_in_registry } = self;
        at_most(failed_node_ids.len(), MAX_FAILED_NODES, "nodes that failed to send an image")?;
        let failed_node_ids =
            failed_node_ids.into_iter().filter(|id| source.state.node(NodeId::new(id)).is_some()).collect();
        let (digest, node_id) = (checked_digest(digest)?, source.node_id.to_string());
        Ok(Checked(Self { digest, failed_node_ids, node_id, not_in_registry }))
    }
}

impl Untrusted for ReportImageRequest {
    type Content = Self;

    fn check(self, source: &Reporter<'_>) -> Result<Checked<Self>, Error> {
        let Self { digest, present, node_id: _ } = self;
        Ok(Checked(Self { digest: checked_digest(digest)?, present, node_id: source.node_id.to_string() }))
    }
}

impl Untrusted for ImageReferences {
    type Content = Self;

    /// The texts are only compared with those in the state.
    fn check(self, _: &Reporter<'_>) -> Result<Checked<Self>, Error> {
        let Self { references } = self;
        at_most(references.len(), MAX_IMAGE_REFERENCES, "digests and names of images")?;
        Ok(Checked(Self { references }))
    }
}

impl Untrusted for GetImageTrustRequest {
    type Content = Self;

    /// The name is only compared with those in the state.
    fn check(self, _: &Reporter<'_>) -> Result<Checked<Self>, Error> {
        let Self { name } = self;
        Ok(Checked(Self { name }))
    }
}

impl Untrusted for AuthorizeImageRequest {
    type Content = Self;

    fn check(self, _: &Reporter<'_>) -> Result<Checked<Self>, Error> {
        let Self { digest, node_id } = self;
        Ok(Checked(Self { digest: checked_digest(digest)?, node_id: checked_id(node_id, "node id")? }))
    }
}

impl Untrusted for AttachContainerRequest {
    type Content = Self;

    /// The aliases, the addresses and the values of labels are validated later, like those of a service.
    fn check(self, source: &Reporter<'_>) -> Result<Checked<Self>, Error> {
        at_most(self.encoded_len(), MAX_ATTACHMENT_BYTES, "bytes of names and labels for a container on a network")?;
        let Self { service_id, container_id, network, aliases, address, ipv6_address, labels } = self;
        let state = source.state;
        at_most(state.attachments_of_node(source.node_id).count() + 1, MAX_ATTACHMENTS, "attachments to networks")?;
        // An id has precedence over a name, and lists show its start: a chosen id could attract the commands for a
        // service.
        let is_free = |reference: &str| match state.find_service(reference) {
            Ok(service) => service.id == service_id && service.attached_node() == Some(source.node_id),
            Err(error) => error == FindError::NotFound,
        };
        if !(id::is_id(&service_id) && is_free(&service_id) && is_free(&service_id[..SHORT_ID])) {
            return Err(Error::Invalid("id of an attachment: it must be a new one"));
        }
        if !id::is_container_id(&container_id) {
            return Err(Error::Invalid("container id: it has 64 hexadecimal digits"));
        }
        // Other labels would make the attachment a part of a stack, or give it a schedule.
        let labels = labels::of_attachment(&labels);
        let network = text::line(&network, MAX_NAME_CHARS);
        Ok(Checked(Self { service_id, container_id, network, aliases, address, ipv6_address, labels }))
    }
}

impl Untrusted for DetachContainerRequest {
    type Content = Self;

    fn check(self, _: &Reporter<'_>) -> Result<Checked<Self>, Error> {
        let Self { service_id } = self;
        Ok(Checked(Self { service_id: checked_id(service_id, "id of an attachment")? }))
    }
}

/// Validates a request for a certificate. Its sender may be no node yet. The CA checks the token, and takes only the
/// public key from `csr`.
pub fn certificate_request(request: IssueCertificateRequest) -> Checked<IssueCertificateRequest> {
    let availability = request.availability().into();
    let IssueCertificateRequest {
        csr,
        token,
        now_ns,
        availability: _,
        hostname: reported,
        networks,
        data_path_address,
        wire_version,
    } = request;
    let subnet = |text: String| Some(text.parse::<ipnet::IpNet>().ok()?.to_string());
    let networks = networks.into_iter().filter_map(subnet).take(MAX_NEW_SUBNETS).collect();
    let (now_ns, hostname) = (now_ns.max(0), hostname(&reported));
    let data_path_address =
        data_path_address.parse::<IpAddr>().map(|address| address.to_canonical().to_string()).unwrap_or_default();
    Checked(IssueCertificateRequest {
        csr,
        token,
        now_ns,
        availability,
        hostname,
        networks,
        data_path_address,
        wire_version,
    })
}
