//! Keeps a copy of volumes on a second node, the standby, and decides when that takes over.
//!
//! The managers measure no time for safety. The standby alone grants the primary's lease, and waits for its end. They
//! only say whether the primary needs one, so the volumes stay in use without a quorum, and also without a standby.
//!
//! # Walk: a standby copy
//!
//! 1. The volumes that services tie together get into one subvolume of btrfs: when they are created
//!    (`worker/engine/src/volumes/subvolumes.rs`), or by a move within their node.
//! 2. The planner chooses a standby on which their services can run (`manager/plan/src/standby/group.rs`).
//! 3. Each second, the standby asks for a snapshot (`worker/src/standby/copy.rs`). The primary sends what the kernel
//!    names as changed (`worker/transfer/src/snapshot/`). After a complete pass, the standby takes a snapshot, too.
//! 4. For an automatic failover, the planner begins an *epoch* (`manager/domain/src/volumes/pair.rs`). The primary
//!    limits the life of its containers (`worker/runtime/src/shim/fence.rs`), and then asks the standby for a lease.
//!    Once the standby has reported such a request, the primary is *fenced*. If the primary gets no answers, the epoch
//!    ends.
//! 5. When the primary has a fault (`manager/domain/src/volumes/primary.rs`), the scheduler keeps room on the standby.
//!    A failover is a move that adopts the standby's copy. The standby grants no further lease, and completes its pass
//!    when the last one has ended (`worker/lifecycle/src/standby.rs`). The end of the fault cancels the move.
//! 6. The former primary learns from its data version that its copy is superseded, and gives it another name.
//! 7. A new standby continues from any copy that its node has (`worker/transfer/src/snapshot/resync/`), so such nodes
//!    are chosen first.

mod group;
mod orders;

use skep_domain::nodes::is_reachable;
use skep_domain::round::draft::Draft;
use skep_domain::volumes::Mounters;
use skep_domain::volumes::moves::with_record;
use skep_domain::volumes::pair::Pair;
use skep_proto::id::OwnedTaskId;
use skep_proto::v1::{Standby, Volume};

use group::StandbyStep;
pub use group::{Unprotected, groups};
pub(crate) use orders::{affected_nodes, needs_image, orders};

/// The planner's step. Few volumes have a standby, so no changes are tracked.
pub(crate) fn run(draft: &mut Draft<'_>, ids: &mut dyn FnMut() -> OwnedTaskId) {
    if draft.state.volumes_with_standby().next().is_none() {
        return;
    }
    let view = draft.state.clone();
    for pair in Pair::all(&view) {
        let next = pair.with_next_epoch(draft.now);
        store(draft, pair.volumes.iter().copied(), Some(&next));
    }
    let view = draft.state.clone();
    let mounters = Mounters::new(&view);
    for (first, group) in groups(&view, &mounters) {
        let Ok(group) = group else {
            // Its services can't follow a failover, so a lease could only stop them.
            if view.node(first.node_id()).is_some_and(|primary| is_reachable(&primary)) && first.moving.is_none() {
                let ended = first.standby.as_ref().map(|_| Standby::default());
                store(draft, [first].into_iter(), ended.as_ref());
            }
            continue;
        };
        match group.next(draft.now, &mut || ids().to_string()) {
            StandbyStep::Wait(until) => until.into_iter().for_each(|until| draft.wake_at(until)),
            StandbyStep::Store(standby) => store(draft, group.volumes(), standby.as_ref()),
            StandbyStep::Move(record) => {
                group.volumes().for_each(|volume| _ = draft.put_record(with_record(volume, &record)))
            }
        }
    }
}

fn store<'a>(draft: &mut Draft<'_>, volumes: impl Iterator<Item = &'a Volume>, standby: Option<&Standby>) {
    for volume in volumes.filter(|volume| volume.standby.as_ref() != standby) {
        draft.put_record(Volume { standby: standby.cloned(), ..volume.clone() });
    }
}
