//! Builds of images, and their cache.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use futures::Stream;
use serde::Serialize;
use skep_model::build::BuildMessage;
use skep_model::docker::BuildPruneResponse;

use crate::images::until_error;
use crate::{Client, Connection, Filters, Messages, Result};

/// The calls for builds.
#[derive(Debug, Clone, Copy)]
pub struct Builds<'a>(pub(crate) &'a Client);

/// The options of a build. An empty text means the default.
#[derive(Debug, Clone, Default, Serialize)]
pub struct BuildOptions<'a> {
    /// The address from which the node fetches the build context. The request then has none.
    pub remote: &'a str,
    /// The path of the Dockerfile in the build context.
    pub dockerfile: &'a str,
    /// The names of the image, each `name` or `name:tag`.
    #[serde(rename = "t")]
    pub tags: &'a [String],
    /// Values for `ARG`; `None` keeps the Dockerfile's default.
    #[serde(rename = "buildargs")]
    pub args: BTreeMap<&'a str, Option<String>>,
    /// Labels in addition to those of the Dockerfile.
    pub labels: BTreeMap<&'a str, Option<String>>,
    /// The stage that becomes the image.
    pub target: &'a str,
    /// For example `linux/arm64`.
    pub platform: &'a str,
    /// Ignores the results of earlier builds.
    #[serde(rename = "nocache")]
    pub no_cache: bool,
    /// Images that may have results of earlier builds.
    #[serde(skip)]
    pub cache_from: &'a [String],
    /// Reuses the steps of the image that has the first name in the swarm, on whichever manager it was built.
    #[serde(rename = "swarmcache")]
    pub swarm_cache: bool,
    /// The stack for which the image is built. The tokens of other stacks can't use it.
    pub stack: &'a str,
    /// Pulls base images even if the node has them.
    pub pull: bool,
    /// The network of `RUN` commands.
    #[serde(rename = "networkmode")]
    pub network: &'a str,
    /// Their additional hosts, `name:address`.
    #[serde(rename = "extrahosts")]
    pub hosts: &'a [String],
    /// Their entitlements, such as `network.host`.
    pub allow: &'a [String],
    /// The id of a connection from [`Builds::session`].
    pub session: &'a str,
    /// The only output is the id of the image.
    #[serde(rename = "q")]
    pub quiet: bool,
    /// Steps are reported as they happen, in [`BuildMessage::step`], instead of as text in the order of the Dockerfile.
    pub steps: bool,
}

impl Builds<'_> {
    /// Sends a build context. The messages end with an error if the build fails; dropping them cancels it.
    pub async fn start(
        self,
        options: &BuildOptions<'_>,
        context: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<Messages<BuildMessage>> {
        let request = self.0.post("/build").params(options).query_json("cachefrom", &options.cache_from);
        until_error(request.archive(context), |message: &mut BuildMessage| message.error_detail.take()).await
    }

    /// Opens a session: a connection on which the node asks the caller for secrets, in BuildKit's protocol.
    pub async fn session(self, id: &str) -> Result<Connection> {
        self.0.post("/session").header("X-Docker-Expose-Session-Uuid", id).upgrade("h2c").await
    }

    /// Removes the cached results that no image uses.
    pub async fn prune(self, filters: &Filters) -> Result<BuildPruneResponse> {
        self.0.post("/build/prune").filters(filters).json().await
    }
}
