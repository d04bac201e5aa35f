//! Backups of a volume.

use http::Method;
use skep_model::volume::{BackupMessage, BackupRequest, BackupRun, RestoredVolume, Snapshot};

use crate::{Client, Filters, Messages, Request, Result, volumes};

/// The calls for the backups of one volume.
#[derive(Debug, Clone, Copy)]
pub struct Backups<'a> {
    pub(crate) client: &'a Client,
    pub(crate) volume: &'a str,
    pub(crate) node: Option<&'a str>,
}

impl<'a> Backups<'a> {
    /// Starts a backup. It is cancelled if the messages are dropped before the last one.
    pub async fn create(self, request: &BackupRequest) -> Result<Messages<BackupMessage<BackupRun>>> {
        self.request(Method::POST, "backup").body(request).messages().await
    }

    /// Starts a restore. It is cancelled if the messages are dropped before the last one.
    pub async fn restore(self, request: &BackupRequest) -> Result<Messages<BackupMessage<RestoredVolume>>> {
        self.request(Method::POST, "restore").body(request).messages().await
    }

    /// Lists the snapshots in the repository, the oldest first.
    pub async fn list(self, request: &BackupRequest) -> Result<Vec<Snapshot>> {
        self.request(Method::POST, "backups").body(request).json().await
    }

    /// Ends the schedule.
    pub async fn remove_schedule(self) -> Result<()> {
        self.request(Method::DELETE, "backup").done().await
    }

    fn request(self, method: Method, action: &str) -> Request<'a> {
        let path = format!("{}/{action}", volumes::path(self.volume));
        self.client.request(method, path).filters(&Filters::of_node(self.node))
    }
}
