//! The state of one build of a BuildKit client, which the calls about it share.

use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::progress::ProgressSender;
use crate::build::builder::BuildContext;

/// A registered build.
pub(super) struct Build {
    /// Id of the client's session.
    pub(super) session: String,
    /// The build context, if it was in the body of the client's request.
    pub(super) context: Option<Result<BuildContext, Status>>,
    /// Destinations of the result.
    pub(super) exports: Vec<Export>,
    pub(super) progress: Arc<ProgressSender>,
    /// Whether the image includes cache metadata (`type=inline`).
    pub(super) inline_cache: bool,
    /// Whether `RUN --network=host` is allowed.
    pub(super) allow_host_network: bool,
    /// The result that the client selected over the gateway: an image id or an error.
    pub(super) returned: watch::Sender<Option<Result<String, Status>>>,
    /// Cancelled when the client does not need the result any more.
    pub(super) cancelled: CancellationToken,
}

impl Build {
    pub(super) fn new(id: &str, session: String, exports: Vec<Export>) -> Self {
        Self {
            session,
            context: None,
            exports,
            progress: Arc::new(ProgressSender::new(id)),
            inline_cache: false,
            allow_host_network: false,
            returned: watch::Sender::new(None),
            cancelled: CancellationToken::new(),
        }
    }

    /// References for the image, separated by commas.
    pub(super) fn names(&self) -> String {
        let names = self.exports.iter().filter_map(|export| export.names.as_ref());
        names.map(String::as_str).collect::<Vec<_>>().join(",")
    }

    /// Waits for the result that the client selects over the gateway.
    pub(super) async fn result(&self) -> Result<String, Status> {
        let mut returned = self.returned.subscribe();
        let result = match returned.wait_for(Option::is_some).await {
            Ok(result) => result.clone(),
            Err(_) => None,
        };
        result.unwrap_or_else(|| Err(Status::cancelled("the build was cancelled")))
    }
}

/// An output that the client wants of a build.
#[derive(Debug)]
pub(super) struct Export {
    pub(super) kind: ExportKind,
    /// The names of the image, separated by commas.
    pub(super) names: Option<String>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum ExportKind {
    /// The image stays in the node's store.
    Store,
    ImageArchive,
    FileArchive,
    Directory,
}
