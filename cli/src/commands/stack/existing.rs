//! Reads the existing objects of a stack from the cluster.

use std::collections::BTreeMap;

use anyhow::Result;
use serde_json::Value;
use skep_compose::Stack;

use super::objects;
use super::untyped::{Client, Untyped, escape};
use super::value::At;

/// The objects of a stack by name.
#[derive(Debug, Default)]
pub(super) struct Existing {
    pub(super) services: BTreeMap<String, Value>,
    pub(super) networks: BTreeMap<String, Value>,
    pub(super) secrets: BTreeMap<String, Value>,
    pub(super) configs: BTreeMap<String, Value>,
    /// The names of all networks by id, external ones included.
    pub(super) network_names: BTreeMap<String, String>,
}

impl Existing {
    pub(super) async fn read(client: &Client, stack: &str) -> Result<Self> {
        let named = async |kind: &str, name: &str| -> Result<BTreeMap<String, Value>> {
            let found = objects(client, kind, stack).await?;
            Ok(found.into_iter().map(|object| (object.text(name).to_owned(), object)).collect())
        };
        let networks = client.get("/networks", &[]).await?;
        let networks = networks.as_array().into_iter().flatten();
        Ok(Self {
            network_names: networks
                .map(|network| (network.text("Id").to_owned(), network.text("Name").to_owned()))
                .collect(),
            services: named("services", "Spec.Name").await?,
            networks: named("networks", "Name").await?,
            secrets: named("secrets", "Spec.Name").await?,
            configs: named("configs", "Spec.Name").await?,
        })
    }
}

/// The ids of the networks, secrets and configs that services refer to, by kind and name.
#[derive(Debug, Default)]
pub(super) struct Ids(BTreeMap<(&'static str, String), String>);

impl Ids {
    /// Looks up all objects of a stack.
    ///
    /// # Errors
    /// An object does not exist.
    pub(super) async fn read(client: &Client, stack: &Stack) -> Result<Self> {
        let mut ids = Self::default();
        for (kind, all) in [("networks", &stack.networks), ("secrets", &stack.secrets), ("configs", &stack.configs)] {
            for object in all {
                let query: &[(&str, &str)] = if kind == "networks" { &[("scope", "swarm")] } else { &[] };
                let found = client.get(&format!("/{kind}/{}", escape(&object.name)), query).await?;
                let id = if kind == "networks" { found.text("Id") } else { found.text("ID") };
                ids.0.insert((kind, object.name.clone()), id.to_owned());
            }
        }
        Ok(ids)
    }

    /// Replaces the names in a specification by ids.
    pub(super) fn complete(&self, spec: &mut Value) {
        let id = |kind: &'static str, name: &Value| self.0.get(&(kind, name.as_str()?.to_owned())).cloned();
        spec.with_list("TaskTemplate.Networks", |networks| {
            for network in networks {
                // Predefined networks, such as `host`, keep their names.
                if let Some(id) = id("networks", &network["Target"]) {
                    network["Target"] = id.into();
                }
            }
        });
        for (kind, list, name, member) in [
            ("secrets", "TaskTemplate.ContainerSpec.Secrets", "SecretName", "SecretID"),
            ("configs", "TaskTemplate.ContainerSpec.Configs", "ConfigName", "ConfigID"),
        ] {
            if spec.at(list).is_array() {
                spec.with_list(list, |files| {
                    files.iter_mut().for_each(|file| file[member] = id(kind, &file[name]).into())
                });
            }
        }
    }
}
