//! A queue of log batches with a size limit in bytes. A limit on the number of batches is not enough, because the
//! length of log lines differs by a factor of ten thousand.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use prost::Message as _;
use skep_proto::v1::{LogBatch, LogLine};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::Status;

/// Size limit of a queue in bytes. A larger batch is queued alone.
const MAX_BYTES: u32 = 16 << 10;

/// The number of batches in a queue. This limits batches that are nearly empty.
const MAX_BATCHES: u32 = 16;

/// The same with reports, of which each node has one. The queue allocates only what it uses.
const MAX_ITEMS: usize = 1 << 16;

/// A batch, or the error that ends the stream.
pub(crate) type Item = Result<LogBatch, Status>;

/// The sending end. Clones send into the same queue.
#[derive(Debug, Clone)]
pub(crate) struct Sender {
    items: mpsc::Sender<(Item, Option<OwnedSemaphorePermit>)>,
    room: Arc<Semaphore>,
}

/// The reader has closed the queue.
#[derive(Debug)]
pub(crate) struct Closed;

/// A sending end that does not keep the queue open.
#[derive(Debug)]
pub(crate) struct WeakSender(mpsc::WeakSender<(Item, Option<OwnedSemaphorePermit>)>);

/// The reading end.
#[derive(Debug)]
pub(crate) struct Receiver(mpsc::Receiver<(Item, Option<OwnedSemaphorePermit>)>);

/// Creates a queue.
pub(crate) fn queue() -> (Sender, Receiver) {
    let (items, receiver) = mpsc::channel(MAX_ITEMS);
    (Sender { items, room: Arc::new(Semaphore::new(MAX_BYTES as usize)) }, Receiver(receiver))
}

impl Sender {
    /// Waits for room, then sends.
    pub(crate) async fn send(&self, batch: LogBatch) -> Result<(), Closed> {
        let sent = async {
            let room = Arc::clone(&self.room).acquire_many_owned(size(&batch)).await.map_err(|_| Closed)?;
            self.items.send((Ok(batch), Some(room))).await.map_err(|_| Closed)
        };
        tokio::select! {
            sent = sent => sent,
            () = self.items.closed() => Err(Closed),
        }
    }

    /// Sends a batch without lines at once. It needs no room, because the report of a failure must not be lost.
    pub(crate) fn report(&self, batch: LogBatch) {
        debug_assert!(batch.lines.is_empty(), "lines have to wait for room");
        let _ = self.items.try_send((Ok(batch), None));
    }

    /// Returns when the reader closes the queue.
    pub(crate) async fn closed(&self) {
        self.items.closed().await;
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.items.is_closed()
    }

    pub(crate) fn downgrade(&self) -> WeakSender {
        WeakSender(self.items.downgrade())
    }
}

impl WeakSender {
    /// Whether the queue has no reader, or no [`Sender`].
    pub(crate) fn is_closed(&self) -> bool {
        self.0.upgrade().is_none_or(|items| items.is_closed())
    }
}

impl Receiver {
    /// Ends with the error `why` once `end` is ready: the reader must not take that for the end of the log.
    pub(crate) fn until(self, end: BoxFuture<'static, ()>, why: &'static str) -> impl Stream<Item = Item> + Send {
        let mut items = self.take_until(end);
        futures::stream::poll_fn(move |context| {
            let next = items.poll_next_unpin(context);
            next.map(|item| item.or_else(|| items.take_result().map(|()| Err(Status::unavailable(why)))))
        })
    }
}

impl Stream for Receiver {
    type Item = Item;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Item>> {
        self.0.poll_recv(context).map(|item| item.map(|(batch, _room)| batch))
    }
}

/// The memory of a batch in bytes, or the queue's limit if that is smaller.
fn size(batch: &LogBatch) -> u32 {
    let bytes = batch.encoded_len() + batch.lines.len() * size_of::<LogLine>();
    u32::try_from(bytes).unwrap_or(MAX_BYTES).clamp(MAX_BYTES / MAX_BATCHES, MAX_BYTES)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::FutureExt as _;

    use super::*;

    fn batch(lines: usize, bytes: usize) -> LogBatch {
        let line = LogLine { data: vec![b'x'; bytes].into(), ..LogLine::default() };
        LogBatch { lines: vec![line; lines], ..LogBatch::default() }
    }

    #[tokio::test]
    async fn senders_wait_when_the_queue_has_reached_its_size_limit() {
        for (lines, bytes) in [(1, 16 << 10), (256, 10), (1, 4 << 20)] {
            let (sender, mut receiver) = queue();
            let mut sent = 0;
            while sender.send(batch(lines, bytes)).now_or_never().is_some() {
                sent += 1;
            }
            let queued = sent * lines * (bytes + size_of::<LogLine>());
            assert!(sent == 1 || queued <= MAX_BYTES as usize, "{lines} lines of {bytes} bytes: {queued}");
            receiver.next().await.unwrap().unwrap();
            assert!(sender.send(batch(lines, bytes)).now_or_never().is_some());
            drop(receiver);
            assert!(sender.send(batch(lines, bytes)).await.is_err());
        }
    }

    #[tokio::test]
    async fn only_a_stream_that_is_ended_early_has_an_error() {
        for (end, expected) in [(std::future::pending().boxed(), Ok(1)), (std::future::ready(()).boxed(), Err("early"))]
        {
            let (sender, receiver) = queue();
            sender.send(batch(1, 1)).await.unwrap();
            drop(sender);
            let items: Vec<Item> = receiver.until(end, "early").collect().await;
            let items: Vec<_> = items
                .iter()
                .map(|result| result.as_ref().map(|batch| batch.lines.len()).map_err(Status::message))
                .collect();
            assert_eq!(items, [expected]);
        }
    }
}
