//! `POST /swarm/import`: a new swarm with the objects of another one. The request has keys and secrets, so its types
//! lack `Debug`.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

/// The objects of a swarm, and the addresses of the first manager.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImportRequest {
    /// The address for connections of other nodes.
    pub listen_addr: String,
    /// The address at which other nodes reach this one.
    pub advertise_addr: String,
    /// The address for the traffic of overlay networks.
    pub data_path_addr: String,
    /// `active`, `pause` or `drain`.
    pub availability: String,
    /// Leaves out the objects that Skep does not support, instead of failing.
    pub skip_refused: bool,
    /// The id of this node in the other swarm.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The identity, the settings and the keys of the swarm.
    pub swarm: ImportedSwarm,
    /// The managers and workers, each with `Hostname` and `Address`.
    pub nodes: Vec<ImportedObject>,
    /// The networks. `Spec` is the body of `POST /networks/create`.
    pub networks: Vec<ImportedObject>,
    /// The secrets, with their data.
    pub secrets: Vec<ImportedObject>,
    /// The configs, with their data.
    pub configs: Vec<ImportedObject>,
    /// The services, each with `Ports`, `RegistryAuth` and `VolumeNodes`.
    pub services: Vec<ImportedObject>,
}

/// The properties of a swarm.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImportedSwarm {
    /// The id that the swarm had, as `ID` in `GET /swarm`.
    #[serde(rename = "ID")]
    pub id: String,
    /// The settings, as `Spec` in `GET /swarm`.
    #[schema(value_type = Object)]
    pub spec: Value,
    /// The UDP port of overlay networks.
    pub data_path_port: u32,
    /// The ranges from which networks get their subnets.
    pub default_addr_pool: Vec<String>,
    /// The prefix length of these subnets.
    pub subnet_size: u32,
    /// Empty: the managers are not locked.
    pub unlock_key: String,
    /// The CA that has signed the certificates of the nodes.
    #[serde(rename = "RootCA")]
    pub root_ca: RootCa,
    /// The tokens with which nodes join.
    pub join_tokens: JoinTokens,
}

/// The root CA of a swarm.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct RootCa {
    /// The certificate, in PEM.
    pub certificate: String,
    /// The private key, in PEM.
    pub key: String,
}

/// The join tokens of a swarm.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinTokens {
    /// The token for workers, `SWMTKN-1-…`.
    pub worker: String,
    /// The token for managers, `SWMTKN-1-…`.
    pub manager: String,
}

/// An object of a swarm. Each kind has only some of these fields.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImportedObject {
    /// The id, which the object keeps.
    #[serde(rename = "ID")]
    pub id: String,
    /// The spec in the format of the Engine API. An invalid spec refuses only this object.
    #[schema(value_type = Object)]
    pub spec: Value,
    /// The host name of a node.
    pub hostname: String,
    /// The address of a node.
    pub address: String,
    /// The ports that a service has now, as `Endpoint.Ports` of a service.
    #[schema(value_type = Vec<Object>)]
    pub ports: Vec<Value>,
    /// The credentials for the image of a service, as in the header `X-Registry-Auth`.
    pub registry_auth: String,
    /// The ids of the nodes that have the volumes of a service, by the names of the volumes.
    pub volume_nodes: BTreeMap<String, String>,
}

/// The result of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct Imported {
    /// The objects that were left out.
    pub refused: Vec<Refused>,
}

/// An object of another swarm that the new one does not get.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub struct Refused {
    /// Objects of different kinds may have the same name.
    pub kind: ObjectKind,
    /// The name that the object had in the other swarm.
    pub name: String,
    /// Why Skep refuses the object.
    pub reason: String,
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: {}", self.kind, self.name, self.reason)
    }
}

/// The kinds of objects that an import has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ObjectKind {
    /// A node.
    Node,
    /// A network of the swarm.
    Network,
    /// A secret.
    Secret,
    /// A config.
    Config,
    /// A service.
    Service,
}

impl fmt::Display for ObjectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
