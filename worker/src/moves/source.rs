//! Sends the content of a volume to the target of its move. The caller may be hostile: it gets only a volume of its own
//! move, only the passes that the managers have ordered, and one thread for each volume.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::{CopyVolumeRequest, MoveOrder, MoveOrders, MovePhase, TreePiece};
use skep_transfer::{PassKind, TreeSender};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::Moves;
use crate::transfer::{QUEUED_PIECES, SendingPermit, refusal};

/// How long the caller may take for its first request, and this node's orders to catch up with the caller's.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

type Pieces = mpsc::Sender<Result<TreePiece, Status>>;

impl Moves {
    /// Checks a call of another node. Returns the answers, and the future that produces them until the move or the call
    /// ends.
    pub(crate) async fn send(
        self: Arc<Self>,
        caller: OwnedNodeId,
        mut requests: Streaming<CopyVolumeRequest>,
    ) -> Result<(mpsc::Receiver<Result<TreePiece, Status>>, impl Future<Output = ()>), Status> {
        let first = timeout(REQUEST_TIMEOUT, requests.message()).await.unwrap_or(Ok(None))?;
        let first = first
            .ok_or_else(|| Status::invalid_argument("the request for the volume's data is missing or timed out"))?;
        let mut orders = self.orders.subscribe();
        if order_for(&orders.borrow(), &caller, &first).is_none() {
            return Err(Status::permission_denied(format!("no move of this volume to node {caller} is in progress")));
        }
        let permit = self.sending.take(&first.volume)?;
        let (pieces, answers) = mpsc::channel(QUEUED_PIECES);
        let work = async move {
            let ended = async { drop(orders.wait_for(|orders| order_for(orders, &caller, &first).is_none()).await) };
            let result = tokio::select! {
                result = self.passes(&caller, &first, requests, permit, &pieces) => result,
                () = ended => Err(Status::permission_denied("the volume move is no longer in progress")),
                () = pieces.closed() => Ok(()),
            };
            if let Err(status) = result {
                drop(pieces.send_timeout(Err(status), REQUEST_TIMEOUT).await);
            }
        };
        Ok((answers, work))
    }

    /// The waits for the caller have no deadline of their own: the managers end a move that does not advance.
    async fn passes(
        &self,
        caller: &NodeId,
        first: &CopyVolumeRequest,
        mut requests: Streaming<CopyVolumeRequest>,
        permit: SendingPermit,
        pieces: &Pieces,
    ) -> Result<(), Status> {
        let containers = self.engine.containers();
        let path = containers.outgoing_volume(&first.volume, false).map_err(refusal)?;
        let (sender, mut permit) = spawn_blocking(move || (TreeSender::new(&path), permit)).await.map_err(refusal)?;
        let mut sender = sender.map_err(refusal)?;
        let size = TreePiece { total_bytes: sender.total_bytes(), ..TreePiece::default() };
        pieces.send(Ok(size)).await.map_err(refusal)?;
        let (mut orders, mut previous) = (self.orders.subscribe(), 0);
        while let Some(CopyVolumeRequest { pass, last, .. }) = requests.message().await? {
            let phase = if last { MovePhase::LastCopy } else { MovePhase::Copying };
            let is_ordered = |orders: &MoveOrders| {
                let order = order_for(orders, caller, first);
                pass > previous && order.is_some_and(|order| (order.pass, order.phase()) == (pass, phase))
            };
            if !matches!(timeout(REQUEST_TIMEOUT, orders.wait_for(is_ordered)).await, Ok(Ok(_))) {
                return Err(Status::permission_denied(format!(
                    "the managers did not request copy pass {pass} of this volume move"
                )));
            }
            previous = pass;
            // The volume is frozen before the last pass, so no user can appear after this check.
            containers.outgoing_volume(&first.volume, last).map_err(refusal)?;
            let kind = if last { PassKind::Last } else { PassKind::Live };
            // Through a channel of this future, so that the thread ends with it, also if the caller does not read.
            let (output, mut read) = mpsc::channel(1);
            let reader = spawn_blocking(move || {
                let result = sender.pass(kind, &mut |piece| output.blocking_send(piece).is_ok());
                (result.map(|()| sender), permit)
            });
            while let Some(piece) = read.recv().await {
                pieces.send(Ok(piece)).await.map_err(refusal)?;
            }
            let (result, returned) = reader.await.map_err(refusal)?;
            (sender, permit) = (result.map_err(refusal)?, returned);
        }
        Ok(())
    }
}

/// The order that allows the caller to read the volume of its first request.
fn order_for<'a>(orders: &'a MoveOrders, caller: &NodeId, first: &CopyVolumeRequest) -> Option<&'a MoveOrder> {
    orders.outgoing.iter().find(|order| {
        order.id == first.move_id
            && NodeId::new(&order.peer_node_id) == caller
            && order.volumes.iter().any(|volume| volume.name == first.volume)
    })
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::MovedVolume;

    use super::*;

    #[test]
    fn only_the_target_of_a_move_may_read_its_volumes() {
        let order = |id: &str, peer: &str, volume: &str| MoveOrder {
            id: id.into(),
            peer_node_id: peer.into(),
            volumes: vec![MovedVolume { name: volume.into(), ..MovedVolume::default() }],
            ..MoveOrder::default()
        };
        let outgoing = vec![order("1", "n2", "db"), order("2", "n3", "files")];
        let orders = MoveOrders { outgoing, incoming: vec![order("3", "n2", "mail")], ..MoveOrders::default() };
        for (caller, move_id, volume, is_allowed) in [
            ("n2", "1", "db", true),
            ("n3", "1", "db", false),
            ("n2", "1", "files", false),
            ("n2", "2", "files", false),
            ("n2", "earlier", "db", false),
            ("n2", "3", "mail", false),
            ("n2", "1", "../db", false),
        ] {
            let first = CopyVolumeRequest { move_id: move_id.into(), volume: volume.into(), pass: 0, last: false };
            let found = order_for(&orders, NodeId::new(caller), &first);
            assert_eq!(found.is_some(), is_allowed, "{caller} {move_id} {volume}");
        }
    }
}
