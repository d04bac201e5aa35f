//! Images of a node, and the registries that they come from. Calls that reach a registry use
//! [`Client::with_credentials`].

use std::io;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_model::docker::{
    AuthConfig, BuildInfo, CreateImageInfo, ErrorDetail, IdResponse, ImageDeleteResponseItem, ImageHistoryResponseItem,
    ImagePruneResponse, ImageSearchResponseItem, ImageSummary,
};

use crate::{ByteStream, Client, Error, Filters, Messages, Request, Result, escape};

/// The calls for images. An `image` is a name, an id or a prefix of an id.
#[derive(Debug, Clone, Copy)]
pub struct ImageCalls<'a>(pub(crate) &'a Client);

/// The progress of a pull or push. It ends with an error if the transfer fails; dropping it cancels the transfer.
pub type Transfer = Messages<CreateImageInfo>;

/// What is pulled.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct PullOptions<'a> {
    /// The name, which may have a tag or digest.
    #[serde(rename = "fromImage")]
    pub image: &'a str,
    /// The tag for a name that has neither. Without one, all tags are pulled.
    pub tag: Option<&'a str>,
    /// For example `linux/arm64`; empty: that of the node.
    pub platform: &'a str,
}

/// The image that an import makes.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct ImportOptions<'a> {
    /// Its name, optionally with a tag; empty: none.
    #[serde(rename = "repo")]
    pub reference: &'a str,
    /// The comment in its history.
    pub message: &'a str,
    /// Dockerfile instructions that set its configuration.
    pub changes: &'a [String],
}

impl ImageCalls<'_> {
    /// Lists images, the newest first.
    pub async fn list(self, filters: &Filters) -> Result<Vec<ImageSummary>> {
        self.0.get("/images/json").filters(filters).json().await
    }

    /// The id of the image that a name refers to.
    pub async fn id(self, image: &str) -> Result<String> {
        Ok(self.0.get(path(image, "/json")).json::<IdResponse>().await?.id)
    }

    /// Lists the steps that made an image, the newest first.
    pub async fn history(self, image: &str) -> Result<Vec<ImageHistoryResponseItem>> {
        self.0.get(path(image, "/history")).json().await
    }

    /// Gives an image another name. The default tag is `latest`.
    pub async fn tag(self, image: &str, repository: &str, tag: Option<&str>) -> Result<()> {
        self.0.post(path(image, "/tag")).query("repo", repository).query_each("tag", tag).done().await
    }

    /// Removes a name, and with the last one the image.
    pub async fn remove(self, image: &str, force: bool) -> Result<Vec<ImageDeleteResponseItem>> {
        self.0.delete(path(image, "")).query("force", force).json().await
    }

    /// Removes the unused images without a name; with `all`, also those with one.
    pub async fn prune(self, filters: &Filters, all: bool) -> Result<ImagePruneResponse> {
        self.0.post("/images/prune").filters(&filters.clone().with("dangling", (!all).to_string())).json().await
    }

    /// Reads images as one tar archive.
    pub async fn save(self, images: &[String]) -> Result<ByteStream> {
        self.0.get("/images/get").query_each("names", images).tar().await
    }

    /// Loads an archive of images. Returns a line for each of them: `Loaded image: web:latest`.
    pub async fn load(self, archive: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Result<Vec<String>> {
        let request = self.0.post("/images/load").archive(archive);
        let messages = until_error(request, |message: &mut BuildInfo| message.error_detail.take()).await?;
        let lines: Vec<String> =
            messages.map_ok(|message| message.stream.unwrap_or_default().trim_end().to_owned()).try_collect().await?;
        if lines.iter().all(String::is_empty) { Err(Error::NoResult("loaded image")) } else { Ok(lines) }
    }

    /// Makes an image of a tar archive with a root file system, and returns its id.
    pub async fn import(
        self,
        options: ImportOptions<'_>,
        archive: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<String> {
        let request = self.0.post("/images/create").query("fromSrc", "-").params(&options).archive(archive);
        let messages: Vec<_> = transfer(request).await?.try_collect().await?;
        messages.into_iter().rev().find_map(|message| message.status).ok_or(Error::NoResult("image id"))
    }

    /// Begins to pull an image.
    pub async fn pull(self, options: PullOptions<'_>) -> Result<Transfer> {
        transfer(self.0.post("/images/create").params(&options)).await
    }

    /// Begins to push an image. If there is no tag in the name or in `tag`, all images of the repository are pushed.
    pub async fn push(self, image: &str, tag: Option<&str>) -> Result<Transfer> {
        transfer(self.0.post(path(image, "/push")).query_each("tag", tag)).await
    }

    /// Searches Docker Hub, or the registry that the term starts with.
    pub async fn search(self, term: &str, limit: u8, filters: &Filters) -> Result<Vec<ImageSearchResponseItem>> {
        self.0.get("/images/search").query("term", term).query("limit", limit).filters(filters).json().await
    }

    /// Checks credentials with their registry. The node does not store them.
    pub async fn login(self, credentials: &AuthConfig) -> Result<()> {
        self.0.post("/auth").body(credentials).done().await
    }
}

fn path(image: &str, action: &str) -> String {
    format!("/images/{}{action}", escape(image))
}

async fn transfer(request: Request<'_>) -> Result<Transfer> {
    until_error(request, |message: &mut CreateImageInfo| message.error_detail.take()).await
}

/// The messages of a response whose status is sent before the work is done, so that a failure can only be one of the
/// messages.
pub(crate) async fn until_error<T: DeserializeOwned + 'static>(
    request: Request<'_>,
    take_error: fn(&mut T) -> Option<ErrorDetail>,
) -> Result<Messages<T>> {
    let check = move |mut message: T| match take_error(&mut message) {
        Some(error) => Err(Error::Stream(error.message.unwrap_or_default())),
        None => Ok(message),
    };
    Ok(request.messages().await?.map(move |message| message.and_then(check)).boxed())
}
