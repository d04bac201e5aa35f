//! The types of the final document: one field for each key that Skep honours. [`other_keys`] lists the rest of the
//! specification.
//!
//! The names of the fields are the keys. An empty text, list or mapping means the same as a missing key.

/// Declares mappings of the document. The text in brackets names the section in [`other_keys`].
macro_rules! mappings {
    ($(
        $(#[$attribute:meta])*
        struct $name:ident [$section:literal] { $($(#[$of_field:meta])* $field:ident: $type:ty,)* }
    )*) => {$(
        $(#[$attribute])*
        #[derive(Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(default, rename = $section)]
        pub(crate) struct $name {$(
            $(#[$of_field])*
            #[serde(skip_serializing_if = "crate::model::is_default")]
            pub(crate) $field: $type,
        )*}
    )*};
}

/// Declares the words that a key can have.
macro_rules! keywords {
    ($($(#[$attribute:meta])* enum $name:ident [$case:literal] { $($variant:ident),* })*) => {$(
        $(#[$attribute])*
        #[derive(Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        #[serde(rename_all = $case)]
        pub(crate) enum $name { $($variant),* }
    )*};
}

mod deploy;
pub(crate) mod other_keys;
mod read;
mod service;
mod units;

use std::collections::BTreeMap;

pub(crate) use deploy::*;
pub(crate) use read::read;
pub use service::is_remote;
pub(crate) use service::*;
pub(crate) use units::*;

/// The network of a service that names none.
pub(crate) const DEFAULT_NETWORK: &str = "default";
/// Maximum length of the name of an object or host in bytes. Each reference to it repeats the name.
pub(crate) const MAX_NAME: usize = 255;
/// The keys of [`ServiceMount::is_relative`] and [`ComposeData::value`], which the loader adds.
pub(crate) const RELATIVE_KEY: &str = "x-skep-relative";
pub(crate) const VALUE_KEY: &str = "x-skep-value";

/// Labels and options.
pub(crate) type TextMap = BTreeMap<String, String>;

mappings! {
    /// A whole project.
    struct ComposeFile ["the top level"] {
        /// The name of the stack replaces it, as `--project-name` does for Compose.
        name: String,
        services: BTreeMap<String, ComposeService>,
        networks: BTreeMap<String, ComposeNetwork>,
        volumes: BTreeMap<String, ComposeVolume>,
        secrets: BTreeMap<String, ComposeData>,
        configs: BTreeMap<String, ComposeData>,
        #[serde(rename = "x-skep")]
        extension: SkepExtension,
    }

    /// Settings of a stack for which Compose has no key.
    struct SkepExtension ["x-skep"] {
        on_failure: Option<skep_model::stack::OnFailure>,
        on_late_failure: Option<skep_model::stack::OnFailure>,
    }

    struct ComposeNetwork ["a network"] {
        name: String,
        external: bool,
        labels: TextMap,
        driver: String,
        driver_opts: TextMap,
        ipam: NetworkIpam,
        internal: bool,
        attachable: bool,
        enable_ipv4: Option<bool>,
        enable_ipv6: Option<bool>,
    }

    struct NetworkIpam ["ipam"] {
        driver: String,
        config: Vec<NetworkSubnet>,
        options: TextMap,
    }

    struct NetworkSubnet ["ipam.config"] {
        subnet: String,
        gateway: String,
        ip_range: String,
        aux_addresses: TextMap,
    }

    struct ComposeVolume ["a volume"] {
        name: String,
        external: bool,
        labels: TextMap,
        driver: String,
        driver_opts: TextMap,
    }

    /// A secret or config.
    struct ComposeData ["a secret or config"] {
        name: String,
        external: bool,
        labels: TextMap,
        file: String,
        content: Option<String>,
        environment: String,
        /// The value of the variable that `environment` names.
        #[serde(rename = "x-skep-value", skip_serializing)]
        value: Option<String>,
        template_driver: String,
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
