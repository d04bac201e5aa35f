//! `/data`: volumes with their nodes and backups, and secrets and configs with the services that use them.

use std::collections::BTreeMap;

use axum::Extension;
use maud::{Markup, html};
use skep_client::Client;
use skep_model::conditions::SubjectKind;
use skep_model::docker::Secret;
use skep_model::service::Service;
use skep_model::volume::{CopyRole, SwarmVolume, VolumeCopy, VolumeState};

use super::operation;
use crate::actions::Action;
use crate::actions::backups::{HOME, RestoreForm};
use crate::actions::files::{FileForm, FileKind};
use crate::error::{Result, optional};
use crate::operations::Operations;
use crate::queries::{ALL, STACK_LABEL};
use crate::view::chart::Unit;
use crate::view::health::Health;
use crate::view::layout::{Screen, Section};
use crate::view::link::{self, Place};
use crate::view::parts::{Badge, Tone, ago, count, empty, more, nothing, part, section, section_with, table};

const MAX_ROWS: usize = 200;
/// The nodes that a row lists, for a name that each node has.
const MAX_NODES: usize = 10;

pub(crate) async fn show(
    Extension(client): Extension<Client>,
    Extension(operations): Extension<Operations>,
) -> Result<Screen> {
    let (report, services, volumes, secrets, configs) = tokio::join!(
        client.swarm().health(),
        client.services().list(&ALL),
        client.volumes().of_swarm(),
        optional(client.secrets().list(&ALL)),
        optional(client.configs().list(&ALL)),
    );
    let (report, services, volumes) = (report?, services?, volumes?);
    let mut by_name: BTreeMap<&str, Vec<&SwarmVolume>> = BTreeMap::new();
    for volume in volumes.iter().filter(|volume| volume.copy_of.is_none()) {
        by_name.entry(&volume.name).or_default().push(volume);
    }
    let health = Health::new(&report);
    let file_section = |title, kind, all: &Result<Vec<Secret>>| {
        let create = Action::File(FileForm::of(kind, None)).small_button(&format!("Create a {kind}"));
        section_with(title, create, part(all, |all| files(kind, all, &services)))
    };
    let content = html! {
        (health.list(|condition| condition.object.kind == SubjectKind::Volume))
        (section("Volumes", volume_table(&by_name, &health)))
        (operation::list(&operations, HOME, "Your backups and restores"))
        div.columns { (file_section("Secrets", FileKind::Secret, &secrets)) (file_section("Configs", FileKind::Config, &configs)) }
    };
    let summary =
        html! { span { (count(by_name.len(), "volume")) } span { (size(by_name.values().flatten().copied())) } };
    Ok(Screen::new(Section::Data, "Data", content)
        .summary(summary)
        .buttons(Action::ScheduleBackups(Default::default()).button("Scheduled backups")))
}

fn size<'a>(volumes: impl Iterator<Item = &'a SwarmVolume>) -> Markup {
    let known = volumes.filter_map(|volume| volume.size).reduce(|sum, size| sum + size);
    known.map_or_else(nothing, |bytes| html! { (Unit::Disk.format(bytes as f32)) })
}

/// Several nodes have a name if each task of a service has its own data.
fn volume_table(by_name: &BTreeMap<&str, Vec<&SwarmVolume>>, health: &Health<'_>) -> Markup {
    if by_name.is_empty() {
        return empty(
            "No service keeps data in a volume.",
            "skep service update --mount-add source=data,target=/data db",
        );
    }
    let rows = html! { @for (name, volumes) in by_name.iter().take(MAX_ROWS) {
        @let services = volumes.iter().flat_map(|volume| &volume.services).map(String::as_str);
        tr id=(Place::Volume(name).anchor()) {
            th scope="row" { (name) small { (link::services(services)) } }
            td.wide { @if let Some(worst) = volumes.iter().map(|volume| state(volume, health)).min_by_key(|state| state.0) { (worst) } }
            td { ul.copies {
                @for volume in volumes.iter().take(MAX_NODES) {
                    (copies(volume, health))
                    @if volumes.len() > 1 { li { (buttons(volume, health)) } }
                }
                @if volumes.len() > MAX_NODES { li.faint { (count(volumes.len() - MAX_NODES, "more node")) } }
            } }
            td.number.wide { (size(volumes.iter().copied())) }
            td.number { @if let [only] = volumes[..] { (buttons(only, health)) } }
        }
    } };
    html! { (table(&["Volume", "~State", "Copies", "~Size#", "#"], rows)) (more(by_name.len(), MAX_ROWS, "volume")) }
}

/// An item for each place that has the data, with the age of that data.
fn copies(volume: &SwarmVolume, health: &Health<'_>) -> Markup {
    let on_nodes = volume.copies.iter().filter(|copy| copy.role != CopyRole::Backup);
    let in_repositories = volume.copies.iter().filter(|copy| copy.role == CopyRole::Backup);
    let last_backup = in_repositories.filter_map(|copy| copy.content_at.as_ref()).chain(&volume.last_backup).max();
    html! {
        @if volume.copies.is_empty() {
            @let tone = if health.is_node_away(&volume.node_id) { Tone::Bad } else { Tone::Idle };
            li { (tone.mark()) span { "on " (Place::Node(&volume.node_id).link(&volume.node)) @if tone == Tone::Bad { span.faint { " · unavailable" } } } }
        }
        @for copy in on_nodes { (copy_on_node(copy, volume)) }
        @match (last_backup, volume.last_backup_failed) {
            (Some(time), false) => li { (Tone::Good.mark()) span { "backup" span.faint { " · " (ago(time)) } } },
            (Some(time), true) => li { (Tone::Bad.mark()) span { "backup" span.faint { " · " (ago(time)) "; the last one failed" } } },
            (None, true) => li { (Tone::Bad.mark()) span { "backup failed" } },
            (None, false) if is_directory(volume) => li.faint { (Tone::Idle.mark()) span { "no backup: only volumes have them" } },
            (None, false) => @if !volume.services.is_empty() { li.faint { (Tone::Idle.mark()) span { "no backup" } } },
        }
    }
}

fn copy_on_node(copy: &VolumeCopy, volume: &SwarmVolume) -> Markup {
    let (role, tone) = match copy.role {
        CopyRole::Primary => ("primary", Tone::Good),
        CopyRole::Standby => ("standby", Tone::Good),
        CopyRole::Retained => ("earlier copy", Tone::Idle),
        CopyRole::Backup => ("backup", Tone::Good),
        CopyRole::Unverified => ("unverified copy", Tone::Idle),
        CopyRole::Incomplete => ("incomplete copy", Tone::Idle),
    };
    let is_lost = !copy.available && tone == Tone::Good;
    html! { li title=(copy.name) {
        (if is_lost { Tone::Bad } else { tone }.mark())
        span { (role) " on " (copy.location) span.faint {
            @match (&copy.content_at, copy.role) {
                (Some(time), _) => { " · " (ago(time)) }
                (None, CopyRole::Standby) if copy.available => " · under 5 s old",
                (None, _) => {}
            }
            @if is_lost { " · unavailable" }
        } }
        // Nodes remove their other earlier copies by themselves. Until a recovery, each may be the last data.
        @if copy.role == CopyRole::Retained && copy.name.contains("-former-") && volume.state == VolumeState::Ready && !volume.needs_recovery {
            (Action::RemoveVolume { volume: copy.name.clone(), node: copy.location.clone(), confirmation: None }.small_button("Remove"))
        }
    } }
}

/// A directory that a service mounts has a path in its name.
fn is_directory(volume: &SwarmVolume) -> bool {
    volume.name.contains('/')
}

fn buttons(volume: &SwarmVolume, health: &Health<'_>) -> Markup {
    let name = || volume.name.clone();
    let is_usable = matches!(volume.state, VolumeState::Ready | VolumeState::Local)
        && !volume.needs_recovery
        && !health.is_node_away(&volume.node_id)
        && !is_directory(volume);
    html! { div.buttons {
        @if volume.needs_recovery { (Action::Recover { volume: name(), node: None, seen: None }.small_button("Recover")) }
        @if volume.has_backup_plan && is_usable { (Action::BackUp { volume: name(), node: volume.node_id.clone() }.small_button("Back up")) }
        @if volume.has_backup_plan && (is_usable || volume.needs_recovery) { (Action::Restore(RestoreForm::of(volume)).small_button("Restore")) }
        @if is_usable && volume.state == VolumeState::Local && volume.services.is_empty() {
            (Action::RemoveVolume { volume: name(), node: volume.node.clone(), confirmation: None }.small_button("Remove"))
        }
        @if is_usable && volume.state == VolumeState::Ready { (Action::Move { volume: name(), node: String::new() }.small_button("Move")) }
    } }
}

fn state(volume: &SwarmVolume, health: &Health<'_>) -> Badge {
    match volume.state {
        VolumeState::Local => Tone::Idle.badge("local"),
        VolumeState::Ready if volume.needs_recovery => Tone::Bad.badge("unavailable"),
        VolumeState::Ready => health.of_volume(&volume.name),
        VolumeState::Moving => Tone::Busy.badge("in transfer"),
        VolumeState::Missing => Tone::Bad.badge("missing"),
        VolumeState::Ambiguous => Tone::Warning.badge("ambiguous"),
        VolumeState::Copy => Tone::Idle.badge("unused copy"),
        VolumeState::Retained => Tone::Idle.badge("from before a move"),
    }
}

pub(super) fn file_name(file: &Secret) -> &str {
    file.spec.as_ref().and_then(|spec| spec.name.as_deref()).unwrap_or_default()
}

fn files(kind: FileKind, files: &[Secret], services: &[Service]) -> Markup {
    if files.is_empty() {
        return empty(&format!("There is no {kind}."), "");
    }
    let mut sorted: Vec<_> = files.iter().collect();
    sorted.sort_by_key(|file| file_name(file));
    let rows = html! { @for file in sorted.iter().take(MAX_ROWS) {
        @let (name, users) = (file_name(file), kind.users(file_name(file), services));
        @let place = if kind == FileKind::Secret { Place::Secret(name) } else { Place::Config(name) };
        tr id=(place.anchor()) {
            th scope="row" { (name) small { @if users.is_empty() { "not mounted" } @else { (link::services(users.iter().copied())) } } }
            td.number.wide.faint { (ago(&file.updated_at.clone().unwrap_or_default())) }
            td.number { @match file.spec.as_ref().and_then(|spec| spec.labels.as_ref()?.get(STACK_LABEL)) {
                Some(stack) => a.button.small href=(Place::StackSettings(stack).url()) { "Open in stack" },
                None => div.buttons {
                    (Action::File(FileForm::of(kind, Some(name))).small_button("Change"))
                    @if users.is_empty() { (Action::RemoveFile { kind, name: name.to_owned(), confirmation: None }.small_button("Remove")) }
                },
            } }
        }
    } };
    html! { (table(&["Name", "~Changed#", "#"], rows)) (more(files.len(), MAX_ROWS, &kind.to_string())) }
}
