//! Sets where and when the swarm and its volumes are backed up.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use maud::{Markup, html};
use serde::{Deserialize, Serialize};
use skep_client::Client;
use skep_model::docker::SecretSpec;
use skep_model::recovery::{DEFAULT_SCHEDULE, SwarmBackupSettings};

use crate::error::{Error, REMOTE_TIMEOUT, Result, change, change_within, required};
use crate::form::{FormField, Question, begun, fingerprint, hidden};

/// The secret that the dialog creates the first time.
const SECRET: &str = "backup-repository";
const DEFAULT_KEEP: u32 = 30;
const CREDENTIALS: &str = "RESTIC_PASSWORD=…\nAWS_ENDPOINT_URL=…\nAWS_ACCESS_KEY_ID=…\nAWS_SECRET_ACCESS_KEY=…";

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ScheduleForm {
    target: Option<String>,
    /// Absent: the stored settings name a secret.
    credentials: Option<String>,
    schedule: Option<String>,
    keep: Option<String>,
    /// The fingerprint of the settings when the dialog was opened.
    opened: Option<String>,
}

pub(super) async fn ask(client: &Client) -> Result<Question> {
    let stored = client.swarm().backups().await?.settings;
    let SwarmBackupSettings { target, secret, schedule, time_zone, keep } = stored.clone().unwrap_or_default();
    let zone = time_zone.filter(|zone| !zone.is_empty()).unwrap_or_else(|| "UTC".to_owned());
    let body = html! {
        (hidden("opened", fingerprint(&stored)))
        p { "The volumes of all services and the state of the swarm are backed up now, and then on this schedule. Directories of nodes, such as " code { "./data" } ", are not." }
        (FormField::new("target", "Repository").value(&target.unwrap_or_default()).help("s3://BUCKET/PATH, or a directory that all nodes have mounted.").required().input("text"))
        @match &secret {
            Some(secret) => p.faint { "The password and the credentials are in the secret " (secret) "." },
            None => (FormField::new("credentials", "Password and credentials").example(CREDENTIALS).help("Keep a copy outside of the swarm. Without the password, no backup can be read.").required().file(4)),
        }
        (FormField::new("schedule", "Schedule").value(schedule.as_deref().unwrap_or(DEFAULT_SCHEDULE)).help(&format!("A cron expression, in {zone}.")).required().input("text"))
        (FormField::new("keep", "Backups to keep").value(&keep.unwrap_or(DEFAULT_KEEP).to_string()).help("Older ones are deleted. 0 keeps all.").required().input("number"))
    };
    let command = html! {
        @if secret.is_none() { "skep secret create " (SECRET) " FILE &&\n" }
        "skep backup enable -r " var data-field="target" {} @if secret.is_none() { " --secret " (SECRET) }
        " --schedule " var data-field="schedule" {} " --keep " var data-field="keep" {}
    };
    Ok(Question { title: "Scheduled backups".to_owned(), body, command, verb: "Save" })
}

pub(super) async fn store(client: &Client, form: ScheduleForm) -> Result<Markup> {
    if form.opened != Some(fingerprint(&required(client.swarm().backups()).await?.settings)) {
        return Err(Error::outdated("the schedule"));
    }
    let keep =
        form.keep.unwrap_or_default().parse().map_err(|_| Error::field("keep", "Enter a whole number, 0 or more."))?;
    let mut settings =
        SwarmBackupSettings { target: form.target, schedule: form.schedule, keep: Some(keep), ..Default::default() };
    if let Some(credentials) = form.credentials {
        let spec = SecretSpec {
            name: Some(SECRET.to_owned()),
            data: Some(STANDARD.encode(credentials)),
            ..Default::default()
        };
        change(client.secrets().create(&spec)).await.map_err(|error| error.beside("credentials"))?;
        settings.secret = Some(SECRET.to_owned());
    }
    match change_within(REMOTE_TIMEOUT, client.swarm().enable_backups(&settings)).await {
        Ok(_) => Ok(begun("The first backups have begun.")),
        Err(Error::Uncertain) => Err(Error::Uncertain),
        Err(error) => {
            // A refused form changes nothing.
            if settings.secret.is_some() {
                change(client.secrets().remove(SECRET)).await?;
            }
            Err(error.beside_by_word(
                &[("schedule", "schedule"), ("cron", "schedule"), ("password", "credentials"), ("AWS_", "credentials")],
                "target",
            ))
        }
    }
}
