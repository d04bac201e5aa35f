//! All changes of the swarm. `GET /action` asks the user, and `POST /action` sends the request. The API decides whether
//! the caller may make a change.

pub(crate) mod backups;
mod command;
pub(crate) mod files;
mod question;
mod request;
mod schedule;
pub(crate) mod settings;
mod stacks;
pub(crate) mod tokens;

use axum::Extension;
use maud::{Markup, html};
use serde::{Deserialize, Serialize};
use serde_with::{DisplayFromStr, serde_as};
use skep_client::Client;
use skep_model::service::Revision;

use crate::error::{REMOTE_TIMEOUT, Result, within};
use crate::extract::{Fields, Query};
use crate::form::fingerprint;
use crate::need::Need;
use crate::operations::Operations;

/// The query of both requests. The dialog's fields add what a button leaves open. Some are secret, so there is no
/// `Debug`.
#[serde_as]
#[derive(Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "kebab-case")]
pub(crate) enum Action {
    Scale {
        service: String,
        replicas: Option<String>,
    },
    Restart {
        service: String,
    },
    RollBackService {
        service: String,
        #[serde_as(as = "Option<DisplayFromStr>")]
        to: Option<u64>,
        /// The [`fingerprint`] of the newest revision when the user saw the differences.
        seen: Option<String>,
    },
    RollBackStack {
        stack: String,
        #[serde_as(as = "Option<DisplayFromStr>")]
        to: Option<u64>,
        /// The [`fingerprint`] of the plan that the user saw.
        seen: Option<String>,
    },
    Drain {
        node: String,
        /// Whether the preview has announced moves.
        #[serde_as(as = "Option<DisplayFromStr>")]
        move_volumes: Option<bool>,
    },
    Activate {
        node: String,
    },
    AddLabel {
        node: String,
        label: String,
    },
    RemoveLabel {
        node: String,
        key: String,
    },
    RunJob {
        service: String,
    },
    RunCommand {
        service: String,
        command: Option<String>,
    },
    StopOperation {
        id: String,
    },
    Variable(settings::VariableForm),
    StackFile(settings::StackFileForm),
    Pause {
        stack: String,
    },
    /// Also tries the newest commit again.
    Resume {
        stack: String,
        /// The commit that the dialog has named.
        seen: Option<String>,
    },
    RemoveStack {
        stack: String,
        /// The name once more.
        confirmation: Option<String>,
    },
    File(files::FileForm),
    RemoveFile {
        kind: files::FileKind,
        name: String,
        /// The name once more.
        confirmation: Option<String>,
    },
    CreateToken(tokens::TokenForm),
    RevokeToken {
        name: String,
    },
    ScheduleBackups(schedule::ScheduleForm),
    BackUp {
        volume: String,
        node: String,
    },
    Restore(backups::RestoreForm),
    Recover {
        volume: String,
        /// The node and the fingerprint of the plan that the user saw.
        node: Option<String>,
        seen: Option<String>,
    },
    RemoveVolume {
        volume: String,
        node: String,
        /// The name once more.
        confirmation: Option<String>,
    },
    Move {
        volume: String,
        node: String,
    },
}

impl Action {
    pub(crate) fn button(&self, text: &str) -> Markup {
        html! { button type="button" data-action=(self.url()) data-needs=[self.need().map(Need::word)] { (text) } }
    }

    pub(crate) fn small_button(&self, text: &str) -> Markup {
        html! { button.small type="button" data-action=(self.url()) data-needs=[self.need().map(Need::word)] { (text) } }
    }

    fn url(&self) -> String {
        format!("/action?{}", serde_urlencoded::to_string(self).unwrap_or_default())
    }

    /// Callers who lack this do not see the button.
    fn need(&self) -> Option<Need> {
        Some(match self {
            Self::StopOperation { .. } => return None,
            Self::RunCommand { .. } => Need::Exec,
            Self::CreateToken(_) | Self::RevokeToken { .. } => Need::Admin,
            Self::Scale { .. }
            | Self::Restart { .. }
            | Self::RunJob { .. }
            | Self::RollBackService { .. }
            | Self::RollBackStack { .. }
            | Self::RemoveStack { .. }
            | Self::Variable(_)
            | Self::StackFile(_) => Need::Deploy,
            Self::Drain { .. }
            | Self::Activate { .. }
            | Self::AddLabel { .. }
            | Self::RemoveLabel { .. }
            | Self::Pause { .. }
            | Self::Resume { .. }
            | Self::File(_)
            | Self::RemoveFile { .. }
            | Self::ScheduleBackups(_)
            | Self::BackUp { .. }
            | Self::Restore(_)
            | Self::Recover { .. }
            | Self::RemoveVolume { .. }
            | Self::Move { .. } => Need::SwarmAdmin,
        })
    }
}

fn revision_fingerprint(history: &[Revision]) -> String {
    fingerprint(&history.first().map(|newest| (newest.revision, &newest.at)))
}

pub(crate) async fn ask(
    Extension(client): Extension<Client>,
    Extension(operations): Extension<Operations>,
    Query(action): Query<Action>,
) -> Result<Markup> {
    Ok(within(REMOTE_TIMEOUT, question::of(&client, &operations, &action)).await?.dialog(&action.url()))
}

pub(crate) async fn perform(
    Extension(client): Extension<Client>,
    Extension(operations): Extension<Operations>,
    Fields(action): Fields<Action>,
) -> Result<Markup> {
    Box::pin(request::send(&client, &operations, action)).await
}
