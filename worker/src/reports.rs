//! Sends the reports of a session to its manager.

use skep_proto::v1::dispatcher_client::DispatcherClient;
use skep_proto::v1::{ReportRequest, ReportResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// Sends reports that are only heartbeats on a stream: one frame in each direction, where a call has five and starts
/// tasks on both sides. The others are calls, because a stream keeps the buffers of its largest message.
#[derive(Debug)]
pub struct ReportSender {
    client: DispatcherClient<Channel>,
    stream: Option<(mpsc::Sender<ReportRequest>, Streaming<ReportResponse>)>,
}

impl ReportSender {
    /// Opens no stream yet.
    pub fn new(client: DispatcherClient<Channel>) -> Self {
        Self { client, stream: None }
    }

    /// Returns the manager's answer. Has no deadline.
    pub async fn send(&mut self, report: ReportRequest) -> Result<ReportResponse, Status> {
        if report.statuses.is_empty() && report.facts.is_none() && !report.leaving {
            return self.heartbeat(report).await;
        }
        Ok(self.client.report(report).await?.into_inner())
    }

    async fn heartbeat(&mut self, report: ReportRequest) -> Result<ReportResponse, Status> {
        // Taken out, so that the stream is dropped if the caller stops waiting: the next answer would be that of this
        // heartbeat.
        let (requests, mut answers) = match self.stream.take() {
            Some(open) => open,
            None => {
                let (requests, receiver) = mpsc::channel(1);
                (requests, self.client.heartbeats(ReceiverStream::new(receiver)).await?.into_inner())
            }
        };
        // If this fails, the answers have the reason.
        let _ = requests.send(report).await;
        let answer =
            answers.message().await?.ok_or_else(|| Status::unavailable("the manager closed the heartbeat stream"))?;
        self.stream = Some((requests, answers));
        Ok(answer)
    }
}
