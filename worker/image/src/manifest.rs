//! Documents of images: OCI indexes and manifests, and the `manifest.json` of `docker save`. Selects the image for a
//! platform from an index. Pure.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::codec::Compression;
use crate::config::host_architecture;
use crate::digest::Digest;
use crate::error::{Error, Result};

const LINUX: &str = "linux";
pub(crate) const LAYOUT_FILE: &str = "oci-layout";
pub(crate) const INDEX_FILE: &str = "index.json";
pub(crate) const DOCKER_FILE: &str = "manifest.json";
pub(crate) const LAYOUT: &str = r#"{"imageLayoutVersion":"1.0.0"}"#;

pub(crate) const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
pub(crate) const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub(crate) const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";

/// Annotation with the full name of the image, written by containerd and Docker.
pub(crate) const NAME_ANNOTATION: &str = "io.containerd.image.name";
/// Annotation with the name or only the tag, from the OCI specification.
pub(crate) const REF_ANNOTATION: &str = "org.opencontainers.image.ref.name";
const REFERENCE_TYPE_ANNOTATION: &str = "vnd.docker.reference.type";

/// Refers to content by digest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    /// Media type of the content.
    #[serde(default)]
    pub media_type: String,
    /// Digest of the content.
    pub digest: Digest,
    /// Size of the content in bytes.
    pub size: u64,
    /// Platform of the content, in an index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    /// Further metadata.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub annotations: Option<BTreeMap<String, String>>,
}

/// The platform of an image, with the names in the OCI specification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    /// `amd64`, `arm64`, …
    #[serde(default)]
    pub architecture: String,
    /// `linux`, `windows`, …
    #[serde(default)]
    pub os: String,
    /// `v7`, …; empty = the default variant.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub variant: String,
}

/// A list of images for several platforms.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Index {
    /// 2.
    pub schema_version: u32,
    /// Its media type; empty in old indexes.
    #[serde(default)]
    pub media_type: String,
    /// One for each platform.
    #[serde(default)]
    pub manifests: Vec<Descriptor>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Manifest {
    pub(crate) schema_version: u32,
    #[serde(default)]
    pub(crate) media_type: String,
    pub(crate) config: Descriptor,
    #[serde(default)]
    pub(crate) layers: Vec<Descriptor>,
}

/// An image in the `manifest.json` of `docker save`. The values are names of files in the archive.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DockerManifest {
    pub(crate) config: String,
    #[serde(default)]
    pub(crate) repo_tags: Option<Vec<String>>,
    #[serde(default)]
    pub(crate) layers: Vec<String>,
}

impl Descriptor {
    pub(crate) fn new(media_type: &str, digest: Digest, size: u64) -> Self {
        Self { media_type: media_type.to_owned(), digest, size, platform: None, annotations: None }
    }

    /// Whether the content is an index.
    #[must_use]
    pub fn is_index(&self) -> bool {
        is_index(&self.media_type)
    }

    pub(crate) fn annotation(&self, name: &str) -> Option<&str> {
        self.annotations.as_ref()?.get(name).map(String::as_str)
    }

    /// Whether this can be an image for `architecture`. False for attestations and other architectures.
    pub(crate) fn runs_on(&self, architecture: &str) -> bool {
        if self.annotation(REFERENCE_TYPE_ANNOTATION).is_some() {
            return false;
        }
        self.platform.as_ref().is_none_or(|platform| {
            platform.architecture.is_empty() || (platform.architecture == architecture && platform.os == "linux")
        })
    }
}

impl Manifest {
    pub(crate) fn new(config: Descriptor, layers: Vec<Descriptor>) -> Self {
        Self { schema_version: 2, media_type: OCI_MANIFEST.to_owned(), config, layers }
    }
}

impl Index {
    pub(crate) fn new(manifests: Vec<Descriptor>) -> Self {
        Self { schema_version: 2, media_type: OCI_INDEX.to_owned(), manifests }
    }
}

pub(crate) fn layer_media_type(compression: Compression) -> String {
    match compression {
        Compression::None => OCI_LAYER.to_owned(),
        Compression::Gzip => format!("{OCI_LAYER}+gzip"),
        Compression::Zstd => format!("{OCI_LAYER}+zstd"),
    }
}

/// Path of a blob in an OCI layout.
pub(crate) fn blob_path(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

/// Whether a media type is that of an index.
#[must_use]
pub fn is_index(media_type: &str) -> bool {
    media_type == OCI_INDEX || media_type == DOCKER_LIST
}

/// Selects the best image for a platform: the first one with the same variant, otherwise the first one.
#[must_use]
pub fn choose<'a>(descriptors: &'a [Descriptor], wanted: &Platform) -> Option<&'a Descriptor> {
    let is_default = |variant: &str| variant.is_empty() || variant == "v8";
    let exact = |descriptor: &&Descriptor| {
        let variant = descriptor.platform.as_ref().map_or("", |platform| &platform.variant);
        variant == wanted.variant || (is_default(variant) && is_default(&wanted.variant))
    };
    let mut fitting = descriptors.iter().filter(|descriptor| descriptor.runs_on(&wanted.architecture));
    fitting.clone().find(exact).or_else(|| fitting.next())
}

impl Platform {
    /// The platform of this machine.
    #[must_use]
    pub fn host() -> Self {
        Self { architecture: host_architecture().to_owned(), os: LINUX.to_owned(), variant: String::new() }
    }

    /// Parses `linux/arm/v7`, `linux/amd64` or only an architecture.
    pub fn parse(text: &str) -> Result<Self> {
        let parts: Vec<&str> = text.split('/').collect();
        let (os, architecture, variant) = match parts[..] {
            [architecture] => (LINUX, architecture, ""),
            [os, architecture] => (os, architecture, ""),
            [os, architecture, variant] => (os, architecture, variant),
            _ => ("", "", ""),
        };
        let architecture = match architecture {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        if os != LINUX || architecture.is_empty() {
            let text = text.chars().take(100).collect::<String>();
            return Err(Error::Invalid(format!("platform {text:?}: use linux/ARCHITECTURE, for example linux/arm64")));
        }
        Ok(Self { architecture: architecture.to_owned(), os: os.to_owned(), variant: variant.to_owned() })
    }
}

impl std::fmt::Display for Platform {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let separator = if self.variant.is_empty() { "" } else { "/" };
        write!(f, "{}/{}{separator}{}", self.os, self.architecture, self.variant)
    }
}

/// The platforms in an index, for error messages.
#[must_use]
pub fn platforms(descriptors: &[Descriptor]) -> String {
    let names: Vec<String> = descriptors
        .iter()
        .filter_map(|descriptor| descriptor.platform.as_ref())
        .take(20)
        .map(|platform| format!("{}/{}", platform.os, platform.architecture))
        .collect();
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn descriptor(os: &str, architecture: &str, variant: &str) -> Descriptor {
        let platform = Platform { os: os.into(), architecture: architecture.into(), variant: variant.into() };
        Descriptor { platform: Some(platform), ..Descriptor::new(OCI_MANIFEST, Digest::of(variant.as_bytes()), 1) }
    }

    #[test]
    fn the_image_for_the_platform_is_selected() {
        let all = [
            descriptor("windows", "amd64", ""),
            descriptor("linux", "amd64", "v3"),
            descriptor("linux", "amd64", ""),
            descriptor("linux", "arm64", "v8"),
            descriptor("unknown", "unknown", ""),
        ];
        let wanted = |text| Platform::parse(text).unwrap();
        assert_eq!(choose(&all, &wanted("linux/amd64")), Some(&all[2]));
        assert_eq!(choose(&all, &wanted("linux/amd64/v3")), Some(&all[1]));
        assert_eq!(choose(&all, &wanted("aarch64")), Some(&all[3]));
        assert_eq!(choose(&all[..2], &wanted("linux/amd64")), Some(&all[1]));
        assert_eq!(choose(&all, &wanted("linux/s390x")), None);
        for bad in ["", "linux/", "windows/amd64", "a/b/c/d"] {
            Platform::parse(bad).unwrap_err();
        }
        let mut attestation = descriptor("linux", "amd64", "");
        attestation.annotations =
            Some([(REFERENCE_TYPE_ANNOTATION.to_owned(), "attestation-manifest".to_owned())].into());
        assert_eq!(choose(&[attestation], &wanted("linux/amd64")), None);
        assert_eq!(platforms(&all[..1]), "windows/amd64");
    }
}
