//! Secrets and configs. They have the same calls, and a config is a [`Secret`] without a driver whose data can be read.

use skep_model::docker::{IdResponse, Secret, SecretSpec};

use crate::system::ObjectKind;
use crate::{Client, Filters, Result, escape};

/// The calls for secrets or for configs. A `name` can also be an id or a prefix of an id.
#[derive(Debug, Clone, Copy)]
pub struct Secrets<'a> {
    pub(crate) client: &'a Client,
    pub(crate) kind: ObjectKind,
}

impl Secrets<'_> {
    /// Whether the calls are for secrets or for configs.
    pub fn kind(self) -> ObjectKind {
        self.kind
    }

    /// Lists the objects.
    pub async fn list(self, filters: &Filters) -> Result<Vec<Secret>> {
        self.client.get(format!("/{}s", self.kind)).filters(filters).json().await
    }

    /// Reads an object.
    pub async fn get(self, name: &str) -> Result<Secret> {
        self.client.get(self.path(name)).json().await
    }

    /// Creates an object. Returns its id.
    pub async fn create(self, spec: &SecretSpec) -> Result<String> {
        let created: IdResponse = self.client.post(self.path("create")).body(spec).json().await?;
        Ok(created.id)
    }

    /// Replaces the spec of an object, and updates the services that use it. Fails if the object has changed since
    /// `current` was read.
    pub async fn update(self, current: &Secret, spec: &SecretSpec) -> Result<()> {
        let request = self.client.post(self.path(current.id.as_deref().unwrap_or_default()) + "/update");
        request.version(current.version.as_ref()).body(spec).done().await
    }

    /// Removes an object.
    pub async fn remove(self, name: &str) -> Result<()> {
        self.client.delete(self.path(name)).done().await
    }

    fn path(self, name: &str) -> String {
        format!("/{}s/{}", self.kind, escape(name))
    }
}
