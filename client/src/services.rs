//! Services.

use bollard_stubs::models::{Service, ServiceCreateResponse, ServiceSpec};
use serde_json::Value;

use crate::{Client, Filters, Result, escape};

/// The calls for services. A `service` is a name, an id or a prefix of an id.
#[derive(Debug, Clone, Copy)]
pub struct Services<'a>(&'a Client);

impl Client {
    /// The calls for services.
    pub fn services(&self) -> Services<'_> {
        Services(self)
    }
}

impl Services<'_> {
    /// Lists services, with the numbers of their tasks.
    pub async fn list(self, filters: &Filters) -> Result<Vec<Service>> {
        self.0.get("/services").filters(filters).query("status", true).json().await
    }

    /// Reads a service.
    pub async fn get(self, service: &str) -> Result<Service> {
        self.0.get(path(service)).json().await
    }

    /// Reads a service as the node sends it.
    pub async fn inspect(self, service: &str) -> Result<Value> {
        self.0.get(path(service)).json().await
    }

    /// Creates a service.
    pub async fn create(self, spec: &ServiceSpec) -> Result<ServiceCreateResponse> {
        self.0.post("/services/create").body(spec).json().await
    }

    /// Removes a service.
    pub async fn remove(self, service: &str) -> Result<()> {
        self.0.delete(path(service)).done().await
    }
}

fn path(service: &str) -> String {
    format!("/services/{}", escape(service))
}

/// Reads the optional members of a service. A missing text is empty.
pub trait ServiceExt {
    /// The id.
    fn id(&self) -> &str;
    /// The name.
    fn name(&self) -> &str;
}

impl ServiceExt for Service {
    fn id(&self) -> &str {
        self.id.as_deref().unwrap_or_default()
    }

    fn name(&self) -> &str {
        self.spec.as_ref().and_then(|spec| spec.name.as_deref()).unwrap_or_default()
    }
}
