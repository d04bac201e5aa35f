//! `/data`: volumes with their nodes and backups, and secrets and configs with the services that use them.

use axum::Extension;
use maud::{Markup, html};
use skep_client::Client;
use skep_client::services::{ContainerSpecExt as _, ServiceSpecExt as _};
use skep_model::conditions::SubjectKind;
use skep_model::docker::{Secret, TaskSpecContainerSpec};
use skep_model::service::Service;
use skep_model::volume::{SwarmVolume, VolumeState};

use crate::actions::Action;
use crate::error::{Result, optional};
use crate::queries::ALL;
use crate::view::chart::Unit;
use crate::view::health::Health;
use crate::view::layout::{Screen, Section};
use crate::view::link::{self, Place};
use crate::view::parts::{Badge, Tone, ago, count, empty, more, nothing, part, section, table};

const MAX_ROWS: usize = 200;

pub(crate) async fn show(Extension(client): Extension<Client>) -> Result<Screen> {
    let (report, services, volumes, secrets, configs) = tokio::join!(
        client.swarm().health(),
        client.services().list(&ALL),
        client.volumes().of_swarm(),
        optional(client.secrets().list(&ALL)),
        optional(client.configs().list(&ALL)),
    );
    let (report, services, mut volumes) = (report?, services?, volumes?);
    volumes.retain(|volume| volume.copy_of.is_none());
    let health = Health::new(&report);
    let content = html! {
        (health.list(|condition| condition.object.kind == SubjectKind::Volume))
        (section("Volumes", volume_table(&volumes, &health)))
        div.columns {
            (section("Secrets", part(&secrets, |all| files(FileKind::Secret, all, &services))))
            (section("Configs", part(&configs, |all| files(FileKind::Config, all, &services))))
        }
    };
    let size = volumes.iter().filter_map(|volume| volume.size).sum::<u64>() as f32;
    let summary = html! { span { (count(volumes.len(), "volume")) } span { (Unit::Disk.format(size)) } };
    Ok(Screen::new(Section::Data, "Data", content).summary(summary))
}

/// The node and the age of a standby copy, after the volume's own node.
fn standby(volume: &SwarmVolume) -> Markup {
    html! { @if let Some(standby) = volume.standby.as_ref().filter(|standby| !standby.node.is_empty()) {
        "; standby on " (standby.node) ": "
        @if standby.current { "under 5 s old" }
        @else if let Some(time) = &standby.content_at { (ago(time)) }
        @else { "not complete" }
    } }
}

fn volume_table(volumes: &[SwarmVolume], health: &Health<'_>) -> Markup {
    if volumes.is_empty() {
        return empty(
            "No service keeps data in a volume.",
            "skep service update --mount-add source=data,target=/data db",
        );
    }
    let rows = html! { @for (index, volume) in volumes.iter().take(MAX_ROWS).enumerate() {
        @let is_first = !volumes[..index].iter().any(|other| other.name == volume.name);
        tr id=[is_first.then(|| Place::Volume(&volume.name).anchor())] {
            th scope="row" { (volume.name) small { "on " (Place::Node(&volume.node_id).link(&volume.node)) (standby(volume)) } }
            td.wide { (state(volume, health)) }
            td.wide { (link::services(volume.services.iter().map(String::as_str))) }
            td.number.wide { (volume.size.map_or_else(nothing, |size| html! { (Unit::Disk.format(size as f32)) })) }
            td {
                @if let Some(time) = &volume.last_backup { (ago(time)) " " }
                @else if volume.state == VolumeState::Retained { (nothing()) }
                @else { span.faint { "none " } }
                @if volume.last_backup_failed { (Tone::Bad.badge("failed")) }
            }
            td.number { div.buttons {
                @if volume.needs_recovery {
                    (Action::Recover { volume: volume.name.clone(), node: None, seen: None }.small_button("Recover"))
                } @else if !matches!(volume.state, VolumeState::Missing | VolumeState::Retained) && !volume.name.contains('/') {
                    (Action::back_up(volume).small_button("Back up"))
                    @if volume.state == VolumeState::Ready { (Action::Move { volume: volume.name.clone(), node: String::new() }.small_button("Move")) }
                }
            } }
        }
    } };
    html! { (table(&["Volume", "~State", "~Services", "~Size#", "Last backup", "#"], rows)) (more(volumes.len(), MAX_ROWS, "volume")) }
}

fn state(volume: &SwarmVolume, health: &Health<'_>) -> Badge {
    match volume.state {
        VolumeState::Local => Tone::Idle.badge("local"),
        VolumeState::Ready => health.of_volume(&volume.name),
        VolumeState::Moving => Tone::Busy.badge("moving"),
        VolumeState::Missing => Tone::Bad.badge("missing"),
        VolumeState::Ambiguous => Tone::Warning.badge("ambiguous"),
        VolumeState::Copy => Tone::Idle.badge("unused copy"),
        VolumeState::Retained => Tone::Idle.badge("from before a move"),
    }
}

#[derive(Clone, Copy, strum::Display)]
enum FileKind {
    Secret,
    Config,
}

impl FileKind {
    fn place(self, name: &str) -> Place<'_> {
        match self {
            Self::Secret => Place::Secret(name),
            Self::Config => Place::Config(name),
        }
    }

    fn is_mounted(self, file: &Secret, container: &TaskSpecContainerSpec) -> bool {
        match self {
            Self::Secret => container.secrets.iter().flatten().any(|secret| secret.secret_id == file.id),
            Self::Config => container.configs.iter().flatten().any(|config| config.config_id == file.id),
        }
    }
}

pub(super) fn file_name(file: &Secret) -> &str {
    file.spec.as_ref().and_then(|spec| spec.name.as_deref()).unwrap_or_default()
}

fn files(kind: FileKind, files: &[Secret], services: &[Service]) -> Markup {
    let noun = kind.to_string().to_lowercase();
    if files.is_empty() {
        return empty(&format!("There is no {noun}."), &format!("skep {noun} create NAME FILE"));
    }
    let mut sorted: Vec<_> = files.iter().collect();
    sorted.sort_by_key(|file| file_name(file));
    let rows = html! { @for file in sorted.iter().take(MAX_ROWS) {
        @let users: Vec<_> = services.iter().filter(|service| service.spec.container().is_some_and(|container| kind.is_mounted(file, container))).collect();
        tr id=(kind.place(file_name(file)).anchor()) {
            th scope="row" { (file_name(file)) }
            td { @if users.is_empty() { span.faint { "no service" } } @else { (link::services(users.iter().map(|service| service.spec.name()))) } }
            td.number.wide.faint { (ago(&file.updated_at.clone().unwrap_or_default())) }
        }
    } };
    html! { (table(&[&kind.to_string(), "Used by", "~Changed#"], rows)) (more(files.len(), MAX_ROWS, &noun)) }
}
