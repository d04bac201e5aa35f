//! [`Images`]: the node's image store, with its events. The store is synchronous: every call runs on the blocking pool,
//! and uploads reach it through a bounded pipe.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use skep_engine::Engine;
use skep_engine::spec::{IMAGE_LABEL, MOUNTED_LABEL};
use skep_image::{Image, Layer, Limits, Reference, Removed, Store};
use skep_proto::v1::ImageNaming;
use skep_registry::Registries;

use crate::backends::{OtherNodes, Upload};
use crate::protocol::pipe;
use crate::{ApiError, Event, EventHub, EventKind};

/// The images of this node. A `name` is a reference, an id or a prefix of an id.
#[derive(Clone)]
pub struct Images {
    /// Has the containers that use the images.
    pub(crate) engine: Engine,
    pub(crate) registries: Arc<Registries>,
    /// Other managers have the images that were built or loaded there.
    pub(crate) nodes: Arc<dyn OtherNodes>,
    pub(crate) events: Arc<EventHub>,
}

impl Images {
    /// The images in the store of `registries`, which `engine` uses too.
    pub fn new(engine: Engine, registries: Arc<Registries>, nodes: Arc<dyn OtherNodes>, events: Arc<EventHub>) -> Self {
        Self { engine, registries, nodes, events }
    }

    pub(crate) fn store(&self) -> Arc<Store> {
        Arc::clone(self.registries.store())
    }

    /// Calls the store on the blocking pool.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> skep_image::Result<T> + Send + 'static,
    ) -> Result<T, ApiError> {
        let store = self.store();
        Ok(tokio::task::spawn_blocking(move || work(&store)).await??)
    }

    /// Like [`Self::blocking`], for work that unpacks an upload. It ends when the client leaves.
    pub(super) async fn unpacking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> skep_image::Result<T> + Send + 'static,
    ) -> Result<T, ApiError> {
        let store = self.store();
        Ok(skep_budget::on_own_thread(move || work(&store)).await??)
    }

    /// All images. An image that was fetched for a task has the name that its service uses, unless that name means
    /// another image here.
    pub(crate) async fn list(&self) -> Result<Vec<Image>, ApiError> {
        let mut images = self.blocking(Store::list).await?;
        for (name, id) in self.engine.containers().image_names_of_tasks() {
            if !images.iter().any(|image| image.references.contains(&name))
                && let Some(image) = images.iter_mut().find(|image| image.id == id)
            {
                image.references.push(name);
            }
        }
        Ok(images)
    }

    /// The layers of each image by image id, base layer first. Images may share layers.
    pub(crate) async fn layers(&self) -> Result<BTreeMap<String, Vec<Layer>>, ApiError> {
        self.blocking(Store::layers_by_image).await
    }

    /// Describes the image with this name.
    pub(crate) async fn inspect(&self, name: &str) -> Result<Image, ApiError> {
        let wanted = name.to_owned();
        match self.blocking(move |store| store.resolve(&wanted)).await {
            Err(error) if error.status == http::StatusCode::NOT_FOUND => {
                let Some(found) = self.engine.containers().image_of_task(name).await else { return Err(error) };
                self.list().await?.into_iter().find(|image| image.id == found.id).ok_or(error)
            }
            found => found,
        }
    }

    /// The name, or the id of the image if the store does not have the name: see
    /// [`skep_engine::Containers::image_names_of_tasks`].
    pub(super) async fn stored(&self, name: &str) -> Result<String, ApiError> {
        let (image, wanted) = (self.inspect(name).await?, name.to_owned());
        let is_stored = self.blocking(move |store| Ok(store.resolve(&wanted).is_ok())).await?;
        Ok(if is_stored { name.to_owned() } else { image.id })
    }

    /// Loads an image archive. Returns a reference for each image, or its id if it has none.
    pub(crate) async fn load(&self, archive: Upload) -> Result<Vec<String>, ApiError> {
        let reader = pipe::reader(archive);
        let loaded = self.unpacking(move |store| store.load(reader, &Limits::default())).await?;
        for image in &loaded {
            self.emit("load", &image.id, &image.id).await;
            self.publish_names(&image.id, &image.references, ImageNaming::Made).await?;
        }
        Ok(loaded
            .into_iter()
            .flat_map(|image| if image.references.is_empty() { vec![image.id] } else { image.references })
            .collect())
    }

    /// Returns an archive of the images, in the format that `load` reads.
    pub(crate) async fn save(&self, names: Vec<String>) -> Result<Upload, ApiError> {
        let (mut images, mut stored) = (Vec::new(), Vec::new());
        for name in &names {
            images.push(self.inspect(name).await?);
            stored.push(self.stored(name).await?);
        }
        for image in images {
            self.events.publish(event("save", &image.id, &image.id, image.config.labels));
        }
        let store = self.store();
        Ok(pipe::download(|writer| async move {
            let save = move || {
                let names: Vec<&str> = stored.iter().map(String::as_str).collect();
                store.save(&names, writer)
            };
            skep_budget::on_own_thread(save).await.map_err(std::io::Error::other)?.map_err(std::io::Error::other)
        }))
    }

    /// Publishes an event of an image with its labels.
    pub(crate) async fn emit(&self, action: &str, id: &str, name: &str) {
        let labels = self.inspect(id).await.map(|image| image.config.labels).unwrap_or_default();
        self.events.publish(event(action, id, name, labels));
    }

    /// Adds a reference to an image.
    pub(crate) async fn tag(&self, name: &str, reference: &str) -> Result<(), ApiError> {
        self.follow_swarm(name).await?;
        let (name, tagged) = (self.stored(name).await?, reference.to_owned());
        self.blocking(move |store| store.tag(&name, &tagged)).await?;
        let image = self.inspect(reference).await?;
        let name = Reference::parse(reference).map_or_else(|_| reference.to_owned(), |name| name.familiar());
        self.events.publish(event("tag", &image.id, &name, image.config.labels));
        self.publish_names(&image.id, &[name], ImageNaming::Made).await
    }

    /// Removes a reference, and the image if it has no other one.
    ///
    /// # Errors
    /// An image that is unknown or in use.
    pub async fn remove(&self, name: &str, force: bool) -> Result<Vec<Removed>, ApiError> {
        let (wanted, in_use) = (name.to_owned(), self.in_use().await?);
        if force && let Some(id) = self.damaged_id(name).await? {
            // The swarm keeps its names, because other nodes may have an intact copy.
            let removed = self.blocking(move |store| store.remove(&wanted, true, &in_use)).await?;
            self.emit_removal(&id, &BTreeMap::new(), &removed);
            return Ok(removed);
        }
        let (image, stored) = (self.inspect(name).await?, self.stored(name).await?);
        let described = self.describe(&stored).await?;
        let removed = self.blocking(move |store| store.remove(&stored, force, &in_use)).await?;
        self.emit_removal(&image.id, &image.config.labels, &removed);
        let untagged =
            |removed: &Removed| if let Removed::Untagged(name) = removed { Some(name.clone()) } else { None };
        let names: Vec<String> = removed.iter().filter_map(untagged).collect();
        self.withdraw_names(&described, &names).await;
        Ok(removed)
    }

    fn emit_removal(&self, image_id: &str, labels: &BTreeMap<String, String>, removed: &[Removed]) {
        for removed in removed {
            self.events.publish(match removed {
                Removed::Untagged(_) => event("untag", image_id, image_id, labels.clone()),
                Removed::Deleted(id) if id == image_id => event("delete", id, id, BTreeMap::new()),
                // The removal of a layer has no event.
                Removed::Deleted(_) => continue,
            });
        }
    }

    async fn damaged_id(&self, name: &str) -> Result<Option<String>, ApiError> {
        let name = name.to_owned();
        self.blocking(move |store| Ok(store.damaged_id(&name))).await
    }

    /// The images that containers of this node use, including stopped ones: the image's id, and the id of one of its
    /// containers.
    ///
    /// # Errors
    /// Containers that can't be listed.
    pub async fn in_use(&self) -> Result<HashMap<String, String>, ApiError> {
        let runtime = self.engine.runtime();
        let unreadable = |error: skep_runtime::Error| ApiError::internal(format!("failed to list containers: {error}"));
        let mut in_use = HashMap::new();
        // The runtime doesn't know containers that never ran.
        for container in self.engine.containers().list() {
            let record = &container.record;
            let mounted = record.spec.iter().flat_map(|spec| &spec.mounts).map(|mount| &mount.image_id);
            let images = mounted.chain([&record.image_id]).filter(|image| !image.is_empty());
            in_use.extend(images.map(|image| (image.clone(), short(&record.id))));
        }
        for id in runtime.list().await.map_err(unreadable)? {
            let record = match runtime.inspect(&id).await {
                Ok(record) => record,
                // The container was removed, or is being created and uses no layer yet.
                Err(skep_runtime::Error::NotFound(_) | skep_runtime::Error::Busy(_)) => continue,
                Err(error) => return Err(unreadable(error)),
            };
            let labels = record.labels.iter().filter(|(name, _)| [IMAGE_LABEL, MOUNTED_LABEL].contains(&name.as_str()));
            in_use.extend(labels.flat_map(|(_, ids)| ids.split(',')).map(|image| (image.to_owned(), short(&id))));
        }
        Ok(in_use)
    }
}

/// The id of a container, as lists show it.
fn short(id: &str) -> String {
    id.chars().take(12).collect()
}

/// An event of an image. `name`: a reference of the image, or its id. The image's labels are attributes.
fn event(action: &str, id: &str, name: &str, labels: BTreeMap<String, String>) -> Event {
    Event::now(EventKind::Image, action, id, labels.into_iter().chain([("name".to_owned(), name.to_owned())]))
}
