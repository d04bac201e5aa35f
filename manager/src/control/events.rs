//! The stream of cluster events. The stream of a client that reads too slowly ends with an error, so that the queue is
//! limited and the client knows that events are missing.

use std::pin::Pin;

use skep_proto::v1::ClusterEvent;
use skep_state::Change;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::BroadcastStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::store::{Applied, Store};

/// The result of [`watch`].
pub(super) type Stream = Pin<Box<dyn futures::Stream<Item = Result<ClusterEvent, Status>> + Send>>;

/// All events from now on, until the manager stops.
pub(super) fn watch(store: &Store, stop: CancellationToken) -> Stream {
    let batches = BroadcastStream::new(store.events()).map(|batch| match batch {
        Ok(applied) => events(&applied).into_iter().map(Ok).collect(),
        Err(_) => vec![Err(Status::resource_exhausted("the client reads events too slowly; some events are lost"))],
    });
    let events = futures::StreamExt::flat_map(batches, futures::stream::iter);
    Box::pin(futures::StreamExt::take_until(events, stop.cancelled_owned()))
}

/// The events of an applied command. Changes of tasks are no cluster events.
fn events(applied: &Applied) -> Vec<ClusterEvent> {
    applied
        .changes
        .iter()
        .filter_map(Change::event)
        .map(|event| ClusterEvent { at_ns: applied.at_ns, index: applied.index, ..event })
        .collect()
}
