//! What a node does next for a move to it. The worker and the simulator both ask here.
//!
//! Each step can be repeated after a crash, so the answers depend only on the order, the disk, and the last report.

use skep_proto::v1::recovery_source::Copy as Source;
use skep_proto::v1::{MoveOrder, MovePhase, MoveReport, MovedVolume, SnapshotSource};

/// The next step of the target of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveStep {
    /// Nothing, until the managers send another order.
    Wait,
    /// Gets the images, and completes the ordered pass.
    Pass(Pass),
    /// Makes its copies the volumes; see [`install_step`].
    Install,
}

/// What completes a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pass {
    /// The files are copied while the services run.
    CopyLive,
    /// The changes since the last pass are copied from the frozen source.
    CopyLast,
    /// A daemon that was restarted can't continue a copy. It succeeds only if the last pass is already on its disk.
    ConfirmCopy,
    /// The standby gets one more snapshot.
    PullSnapshot {
        /// The primary has to be frozen.
        is_last: bool,
    },
    /// The standby waits until the primary can have no lease.
    AwaitLeaseEnd,
    /// Each volume gets its [`Preparation`].
    Prepare,
}

/// `report`: what this daemon has reported about the move. `has_streams`: it has the connections of the last pass.
pub fn next_step(order: &MoveOrder, report: &MoveReport, has_streams: bool) -> MoveStep {
    if order.phase() == MovePhase::Switched {
        return if report.installed { MoveStep::Wait } else { MoveStep::Install };
    }
    // After an error, the managers end the move.
    if order.pass <= report.completed_pass || !report.error.is_empty() {
        return MoveStep::Wait;
    }
    let is_standby = !order.standby_id.is_empty();
    MoveStep::Pass(match (order.adopt, is_standby, order.phase()) {
        (true, true, _) => Pass::AwaitLeaseEnd,
        (true, false, _) => Pass::Prepare,
        (false, true, phase) => Pass::PullSnapshot { is_last: phase == MovePhase::LastCopy },
        (false, false, MovePhase::Copying) => Pass::CopyLive,
        (false, false, MovePhase::LastCopy) if has_streams => Pass::CopyLast,
        (false, false, _) => Pass::ConfirmCopy,
    })
}

/// What a node has under the name of a volume that moves to it.
#[derive(Debug, Clone, Default)]
pub struct LocalCopies {
    /// The subvolume of its volume with that name; empty for a plain directory. `None`: it has no such volume.
    pub volume: Option<String>,
    /// It has a retained copy.
    pub has_retained: bool,
    /// It has the volume that [`former_name`] names.
    pub has_former: bool,
    /// How far the copy of this move is.
    pub incoming: Incoming,
}

/// The state of the copy that a move writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Incoming {
    /// It is missing, or not complete.
    #[default]
    Incomplete,
    /// It is on disk.
    Complete,
    /// It has become the volume. So has a copy that the node already had, or that is filled in place.
    Installed,
}

/// What an adoption or a recovery does before its switch. It changes no data that the node has.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Preparation<'a> {
    /// The copy is there.
    Ready,
    /// The node lacks the copy, so the move fails.
    Missing,
    /// This snapshot is restored as the incoming copy. `None`: that copy is empty.
    Restore(Option<&'a SnapshotSource>),
}

/// The preparation for one volume.
pub fn preparation<'a>(volume: &'a MovedVolume, copies: &LocalCopies) -> Preparation<'a> {
    let require = |is_there: bool| if is_there { Preparation::Ready } else { Preparation::Missing };
    match source(volume) {
        Some(Source::Snapshot(_) | Source::Empty(_)) if copies.incoming != Incoming::Incomplete => Preparation::Ready,
        Some(Source::Snapshot(snapshot)) => Preparation::Restore(Some(snapshot)),
        Some(Source::Empty(_)) => Preparation::Restore(None),
        Some(Source::Retained(_)) => require(copies.has_retained),
        Some(Source::Volume(name)) if *name == volume.name => require(copies.volume.is_some()),
        Some(Source::Volume(_)) => require(copies.has_former),
        Some(Source::Standby(_)) | None => require(copies.volume.is_some() || copies.has_retained),
    }
}

/// One step of the installation of a volume. All but [`InstallStep::Displace`] are the last one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstallStep<'a> {
    /// Other data is in the way, and gets another name. It may have writes that the chosen copy lacks.
    Displace,
    /// The standby copy becomes the volume.
    Promote,
    /// The incoming copy becomes the volume.
    TakeIncoming,
    /// The volume with this name is marked as [`Incoming::Installed`], and then renamed.
    TakeFormer(&'a str),
    /// The same for the retained copy.
    TakeRetained,
    /// The chosen copy was removed after its preparation. Other data with its name must not take its place.
    Fail,
    /// The volume stays. If there is none, the retained copy becomes it.
    TakeExisting,
}

/// The next step after the switch.
pub fn install_step<'a>(order: &MoveOrder, volume: &'a MovedVolume, copies: &LocalCopies) -> InstallStep<'a> {
    let has_volume = copies.volume.is_some();
    let has_data = has_volume || copies.has_retained;
    let (is_blocked, last) = match source(volume) {
        _ if !order.standby_id.is_empty() => {
            (copies.volume.as_ref().is_some_and(|subvolume| *subvolume != order.standby_id), InstallStep::Promote)
        }
        // A move has made sure that the name is free, and a conversion retains the volume that it replaces.
        _ if !order.adopt => (false, InstallStep::TakeIncoming),
        Some(Source::Snapshot(_) | Source::Empty(_)) => {
            (has_data && copies.incoming == Incoming::Complete, InstallStep::TakeIncoming)
        }
        Some(Source::Volume(name)) if copies.has_former => (has_data, InstallStep::TakeFormer(name)),
        Some(Source::Retained(_)) if copies.has_retained => (has_volume, InstallStep::TakeRetained),
        Some(Source::Volume(name)) if *name == volume.name => (false, InstallStep::TakeExisting),
        Some(Source::Volume(_) | Source::Retained(_)) => match copies.incoming {
            Incoming::Installed => (false, InstallStep::TakeExisting),
            Incoming::Incomplete | Incoming::Complete => (false, InstallStep::Fail),
        },
        Some(Source::Standby(_)) | None => (false, InstallStep::TakeExisting),
    };
    if is_blocked { InstallStep::Displace } else { last }
}

/// The other name under which the node has the chosen copy.
pub fn former_name(volume: &MovedVolume) -> Option<&str> {
    let Source::Volume(name) = source(volume)? else { return None };
    (*name != volume.name).then_some(name)
}

fn source(volume: &MovedVolume) -> Option<&Source> {
    volume.source.as_ref()?.copy.as_ref()
}

#[cfg(test)]
mod tests {
    use InstallStep::{Displace, Fail, TakeExisting, TakeFormer, TakeIncoming, TakeRetained};
    use skep_proto::v1::RecoverySource;

    use super::*;

    #[test]
    fn other_data_is_displaced_only_while_the_chosen_copy_is_not_installed() {
        let order = MoveOrder { adopt: true, ..MoveOrder::default() };
        let (snapshot, former) = (Source::Snapshot(SnapshotSource::default()), Source::Volume("db-former".into()));
        let with_volume = LocalCopies { volume: Some(String::new()), ..LocalCopies::default() };
        let with_retained = LocalCopies { has_retained: true, ..LocalCopies::default() };
        let installed = LocalCopies { incoming: Incoming::Installed, ..with_volume.clone() };
        for (source, copies, expected) in [
            (&snapshot, LocalCopies { incoming: Incoming::Complete, ..with_volume.clone() }, Displace),
            (&snapshot, LocalCopies { incoming: Incoming::Complete, ..with_retained.clone() }, Displace),
            (&snapshot, LocalCopies { incoming: Incoming::Installed, ..with_volume.clone() }, TakeIncoming),
            (&snapshot, with_volume.clone(), TakeIncoming),
            (&former, LocalCopies { has_former: true, ..with_retained.clone() }, Displace),
            (&former, LocalCopies { has_former: true, ..LocalCopies::default() }, TakeFormer("db-former")),
            (&former, installed.clone(), TakeExisting),
            (&former, with_volume.clone(), Fail),
            (&Source::Retained(true), LocalCopies { has_retained: true, ..with_volume.clone() }, Displace),
            (&Source::Retained(true), with_retained, TakeRetained),
            (&Source::Retained(true), installed, TakeExisting),
            (&Source::Retained(true), with_volume, Fail),
        ] {
            let source = Some(RecoverySource { copy: Some(source.clone()) });
            let volume = MovedVolume { name: "db".into(), source, ..MovedVolume::default() };
            assert_eq!(install_step(&order, &volume, &copies), expected, "{volume:?}, {copies:?}");
        }
    }
}
