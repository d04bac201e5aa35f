//! The program that the daemon of a node runs.

use std::io;

use bytes::Bytes;
use futures::Stream;
use skep_model::program::{ProgramFacts, ReplaceQuery};

use crate::{Client, Filters, Result};

/// The calls for the program of one node.
#[derive(Debug, Clone, Copy)]
pub struct Program<'a> {
    pub(crate) client: &'a Client,
    pub(crate) node: Option<&'a str>,
}

impl Program<'_> {
    /// Describes the program. "Not found" means that it is too old to be replaced.
    pub async fn get(self) -> Result<ProgramFacts> {
        self.client.get("/program").filters(&Filters::of_node(self.node)).json().await
    }

    /// Replaces the program by `content`, which has this digest. The daemon restarts, possibly before its response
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
