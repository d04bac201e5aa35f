//! The images that this node is receiving. Other nodes copy them meanwhile.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use skep_image::Fetched;
use tokio::sync::watch;

/// How long another node waits for this one to get the documents of an image. Less than it waits for the answer.
const DOCUMENTS_TIMEOUT: Duration = Duration::from_secs(20);

/// The documents of an image, once they are known. The transfer lasts as long as this exists.
pub(super) type Transfer = watch::Sender<Option<Arc<Fetched>>>;

/// The transfers by [`super::store_key`].
#[derive(Default)]
pub(super) struct Arrivals(Mutex<HashMap<String, Weak<Transfer>>>);

/// An image that this node is receiving.
#[derive(Debug)]
pub struct ArrivingImage {
    /// The indexes, the manifest and the config. They match the digest of the image.
    pub documents: Arc<Fetched>,
    transfer: Weak<Transfer>,
}

impl Arrivals {
    /// Tasks with different names for an image share its transfer if its digest suffices.
    pub(super) fn begin(&self, key: &str) -> Arc<Transfer> {
        let mut transfers = self.0.lock();
        transfers.retain(|_, transfer| transfer.strong_count() > 0);
        let transfer = transfers.get(key).and_then(Weak::upgrade).unwrap_or_default();
        transfers.insert(key.to_owned(), Arc::downgrade(&transfer));
        transfer
    }

    /// `None`: there is no transfer, or it has ended.
    pub(super) async fn find(&self, key: &str) -> Option<ArrivingImage> {
        let transfer = self.0.lock().get(key)?.clone();
        let mut documents = transfer.upgrade()?.subscribe();
        let known = tokio::time::timeout(DOCUMENTS_TIMEOUT, documents.wait_for(Option::is_some)).await.ok()?.ok()?;
        Some(ArrivingImage { documents: known.clone()?, transfer })
    }
}

impl ArrivingImage {
    /// Whether more bytes may arrive.
    pub fn is_expected(&self) -> bool {
        self.transfer.strong_count() > 0
    }
}
