//! All changes of the swarm. `GET /action` asks the user, and `POST /action` sends the request. The API decides whether
//! the caller may make a change.

mod question;
mod request;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use axum::Extension;
use maud::{Markup, html};
use serde::{Deserialize, Serialize};
use serde_with::{DisplayFromStr, serde_as};
use skep_client::Client;
use skep_model::service::Revision;
use skep_model::stack::{DeployAnswer, DeployOptions, RollbackRequest};
use skep_model::volume::SwarmVolume;

use crate::error::{Result, required};
use crate::extract::Query;

/// The query of both requests. The dialog's fields add what a button leaves open.
#[serde_as]
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "kebab-case")]
pub(crate) enum Action {
    Scale {
        service: String,
        #[serde_as(as = "Option<DisplayFromStr>")]
        replicas: Option<u32>,
    },
    Restart {
        service: String,
    },
    RollBackService {
        service: String,
        #[serde_as(as = "Option<DisplayFromStr>")]
        to: Option<u64>,
        /// The [`fingerprint`] of the newest revision when the user saw the differences.
        #[serde_as(as = "Option<DisplayFromStr>")]
        seen: Option<u64>,
    },
    RollBackStack {
        stack: String,
        #[serde_as(as = "Option<DisplayFromStr>")]
        to: Option<u64>,
        /// The [`fingerprint`] of the plan that the user saw.
        #[serde_as(as = "Option<DisplayFromStr>")]
        seen: Option<u64>,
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
    BackUp {
        volume: String,
        node: String,
        /// Absent: the volume's plan has the target.
        target: Option<String>,
        env_file: Option<String>,
    },
    Recover {
        volume: String,
        /// The node and the fingerprint of the plan that the user saw.
        node: Option<String>,
        seen: Option<String>,
    },
    Move {
        volume: String,
        node: String,
    },
}

impl Action {
    pub(crate) fn back_up(volume: &SwarmVolume) -> Self {
        let target = (!volume.has_backup_plan).then(String::new);
        Self::BackUp { volume: volume.name.clone(), node: volume.node_id.clone(), target, env_file: None }
    }

    pub(crate) fn button(&self, text: &str) -> Markup {
        html! { button type="button" data-action=(self.url()) { (text) } }
    }

    pub(crate) fn small_button(&self, text: &str) -> Markup {
        html! { button.small type="button" data-action=(self.url()) { (text) } }
    }

    fn url(&self) -> String {
        format!("/action?{}", serde_urlencoded::to_string(self).unwrap_or_default())
    }
}

/// Changes with the content of a dialog, so that a confirmation applies only to what was shown.
fn fingerprint(shown: &impl Serialize) -> u64 {
    // A `Value` has its members sorted.
    let text = serde_json::to_value(shown).unwrap_or_default().to_string();
    BuildHasherDefault::<DefaultHasher>::default().hash_one(text)
}

fn revision_fingerprint(history: &[Revision]) -> u64 {
    fingerprint(&history.first().map(|newest| (newest.revision, &newest.at)))
}

fn plan_fingerprint(plan: &DeployAnswer) -> u64 {
    fingerprint(&(plan.revision, &plan.changes))
}

async fn plan_rollback(client: &Client, stack: &str, to: Option<u64>) -> Result<DeployAnswer> {
    let options = DeployOptions { dry_run: true, ..DeployOptions::default() };
    Ok(client.stacks().rollback(stack, &RollbackRequest { to, confirmed: false, options }).await?)
}

pub(crate) async fn ask(Extension(client): Extension<Client>, Query(action): Query<Action>) -> Result<Markup> {
    let question = match action {
        // A repository may be slow, and the answer shows each second that the manager still works.
        Action::Recover { .. } => Box::pin(question::of(&client, &action)).await?,
        _ => required(question::of(&client, &action)).await?,
    };
    Ok(html! {
        form data-post=(action.url()) {
            h2 { (question.title) }
            div.fields { (question.body) }
            div.equivalent { span.faint { "The same in a terminal" } code.command { (question.command) } }
            div.outcome aria-live="polite" {}
            footer {
                button type="button" data-close { "Cancel" }
                button.primary { (question.verb) }
            }
        }
    })
}

pub(crate) async fn perform(Extension(client): Extension<Client>, Query(action): Query<Action>) -> Result<Markup> {
    Box::pin(request::send(&client, action)).await
}
