//! The answer of `POST /build`: one JSON message on each line.

use serde::{Deserialize, Serialize};

use crate::docker::{ErrorDetail, ImageId};

/// A message about a build. Each has one of its fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BuildMessage {
    /// Text for the user, with its line ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream: Option<String>,
    /// News of a step. Skep's addition: with the parameter `steps`, these replace the text about steps.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step: Option<StepUpdate>,
    /// The image that was built.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aux: Option<ImageId>,
    /// Why the build has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_detail: Option<ErrorDetail>,
}

/// News of a step that can change files. Steps of different stages run at the same time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepUpdate {
    /// Identifies the step within its build.
    pub id: usize,
    /// What has happened.
    pub event: StepEvent,
}

/// What has happened to a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StepEvent {
    /// It has begun.
    Started {
        /// Its place and its instruction: `[base 2/3] RUN make`.
        title: String,
        /// The number of steps that the whole build reports.
        total: usize,
    },
    /// Its command has written this text.
    Printed(String),
    /// It is complete.
    Done {
        /// Whether the result is that of an earlier build.
        cached: bool,
    },
    /// It has failed.
    Failed,
}
