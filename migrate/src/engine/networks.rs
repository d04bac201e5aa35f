//! The networks that exist on this machine only.

use std::collections::{BTreeMap, HashMap};

use serde::Deserialize;
use serde_json::Value;
use skep_model::docker::{ConfigReference, Ipam, IpamConfig, NetworkCreateRequest};

use super::Engine;
use super::bolt::Database;
use crate::{Error, Result};

/// Names of networks that every engine has.
const PREDEFINED: [&str; 4] = ["bridge", "host", "none", "docker_gwbridge"];
const PREFIX: &str = "docker/network/v1.0/network/";
/// Each value of the database begins with a number of this many bytes.
const INDEX: usize = 8;
/// Member of `generic` with the options that the user gave.
const OPTIONS: &str = "com.docker.network.generic";

/// A network that one engine manages, without a swarm.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Network {
    /// The network id.
    pub id: String,
    /// The name of the network.
    pub name: String,
    /// `bridge`, `macvlan`, …
    #[serde(rename = "networkType")]
    pub driver: String,
    scope: String,
    internal: bool,
    #[serde(rename = "enableIPv6")]
    ipv6: bool,
    config_only: bool,
    config_from: String,
    labels: Option<HashMap<String, String>>,
    generic: BTreeMap<String, Value>,
    /// JSON text: a list of [`Pool`].
    #[serde(rename = "ipamV4Config")]
    ipv4_pools: String,
    #[serde(rename = "ipamV6Config")]
    ipv6_pools: String,
}

/// A subnet that the user gave.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Pool {
    preferred_pool: String,
    sub_pool: String,
    gateway: String,
    aux_addresses: Option<HashMap<String, String>>,
}

impl Network {
    /// Whether every engine has this network.
    #[must_use]
    pub fn is_predefined(&self) -> bool {
        PREDEFINED.contains(&self.name.as_str())
    }

    /// The link of the network's bridge.
    #[must_use]
    pub fn bridge(&self) -> String {
        let named = self.generic.get(OPTIONS).and_then(|options| options["com.docker.network.bridge.name"].as_str());
        named.map_or_else(|| format!("br-{}", self.id.chars().take(12).collect::<String>()), str::to_owned)
    }

    /// The body of the request that creates the network.
    #[must_use]
    pub fn request(&self) -> NetworkCreateRequest {
        let pools = [&self.ipv4_pools, &self.ipv6_pools].into_iter();
        let pools = pools.flat_map(|text| serde_json::from_str::<Vec<Pool>>(text).unwrap_or_default());
        let configs = pools.filter(|pool| !pool.preferred_pool.is_empty()).map(|pool| IpamConfig {
            subnet: Some(pool.preferred_pool),
            ip_range: Some(pool.sub_pool),
            gateway: Some(pool.gateway).filter(|gateway| !gateway.is_empty()),
            auxiliary_addresses: pool.aux_addresses,
        });
        let options = self.generic.get(OPTIONS).and_then(Value::as_object).into_iter().flatten();
        let options = options.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())));
        NetworkCreateRequest {
            name: self.name.clone(),
            driver: Some(self.driver.clone()),
            internal: Some(self.internal),
            enable_ipv6: Some(self.ipv6),
            config_only: Some(self.config_only),
            config_from: Some(ConfigReference { network: Some(self.config_from.clone()) }),
            labels: self.labels.clone(),
            options: Some(options.collect()),
            ipam: Some(Ipam { config: Some(configs.collect()), ..Ipam::default() }),
            ..NetworkCreateRequest::default()
        }
    }
}

impl Engine {
    /// The networks of this machine, by name, with those that every engine has.
    ///
    /// # Errors
    /// A file that is damaged.
    pub fn networks(&self) -> Result<Vec<Network>> {
        let path = self.root().join("network/files/local-kv.db");
        let entries = Database::read(&path)?.map_or(Ok(Vec::new()), |database| database.bucket("libnetwork"))?;
        let mut networks = Vec::new();
        for (key, value) in entries.iter().filter(|(key, _)| key.starts_with(PREFIX.as_bytes())) {
            let value = value.get(INDEX..).unwrap_or_default();
            let network: Network = serde_json::from_slice(value)
                .map_err(|error| Error::damaged(&path, format!("{}: {error}", String::from_utf8_lossy(key))))?;
            if network.scope != "global" && network.scope != "swarm" {
                networks.push(network);
            }
        }
        networks.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(networks)
    }
}
