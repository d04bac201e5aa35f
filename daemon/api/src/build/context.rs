//! The files that a build gets from its client.

use std::path::PathBuf;
use std::sync::Arc;

use skep_image::Workspace;

/// A received build context.
#[derive(Clone, Debug)]
pub(crate) struct BuildContext {
    /// Owns the files; they are deleted when it is dropped.
    pub(crate) workspace: Arc<Workspace>,
    /// The directory with the files of the build context.
    pub(crate) directory: PathBuf,
    /// Content of the Dockerfile.
    pub(crate) dockerfile: String,
}
