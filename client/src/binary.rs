//! The binary that the daemon of a node runs.

use std::io;

use bytes::Bytes;
use futures::Stream;
use skep_model::binary::{BinaryFacts, ReplaceQuery};

use crate::{Client, Filters, Result};

/// The calls for the binary of one node.
#[derive(Debug, Clone, Copy)]
pub struct Binary<'a> {
    pub(crate) client: &'a Client,
    pub(crate) node: Option<&'a str>,
}

impl Binary<'_> {
    /// Describes the binary. "Not found" means that it is too old to be replaced.
    pub async fn get(self) -> Result<BinaryFacts> {
        self.client.get("/program").filters(&Filters::of_node(self.node)).json().await
    }

    /// Replaces the binary by `content`, which has this digest. The daemon restarts, possibly before its response
    /// arrives.
    pub async fn replace(
        self,
        digest: &str,
        content: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<()> {
        let request = self.client.post("/program").params(&ReplaceQuery { digest: digest.to_owned() });
        request.filters(&Filters::of_node(self.node)).archive(content).done().await
    }
}
