//! The networks, secrets and configs that a stack creates. Volumes are created by the mounts that name them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_model::docker::{ConfigSpec, Driver, SecretSpec};

use super::{Converter, given, no_effect};
use crate::Note;
use crate::error::{Error, Problem, Result};
use crate::model::{ComposeData, ComposeFile, ComposeService, DataReference, TextMap};

/// Secrets and configs differ only in who can read them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DataKind {
    Secret,
    Config,
}

impl DataKind {
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }

    pub(super) fn defined(self, file: &ComposeFile) -> &BTreeMap<String, ComposeData> {
        match self {
            Self::Secret => &file.secrets,
            Self::Config => &file.configs,
        }
    }

    pub(super) fn references(self, service: &ComposeService) -> &[DataReference] {
        match self {
            Self::Secret => &service.secrets,
            Self::Config => &service.configs,
        }
    }
}

impl Converter<'_> {
    /// Adds the objects that are not external.
    pub(super) fn objects(&mut self, errors: &mut Vec<Error>) {
        let file = self.file;
        errors.extend(settings_of_external_objects(file).map(|place| Problem::Contradicts("external").at(place)));
        let joined: BTreeSet<&String> = file.services.values().flat_map(|service| service.networks.keys()).collect();
        for (key, network) in file.networks.iter().filter(|(_, network)| !network.external) {
            let place = format!("networks.{key}");
            if joined.contains(key) {
                errors.extend(self.within(place, |converter| converter.network(key, network)).err());
            } else {
                self.notes.push(Note::new(place, no_effect("no service uses the network")));
            }
        }
        let builds = file.services.values().filter_map(|service| service.build.as_ref());
        let of_builds: BTreeSet<&String> =
            builds.flat_map(|build| &build.secrets).map(|secret| &secret.source).collect();
        for kind in [DataKind::Secret, DataKind::Config] {
            let references = file.services.values().flat_map(|service| kind.references(service));
            let mounted: BTreeSet<&String> = references.map(|reference| &reference.source).collect();
            for (key, data) in kind.defined(file).iter().filter(|(_, data)| !data.external) {
                // Other stacks may use what no service here does. But the secrets of builds stay on this machine, and
                // the sources for services with another profile may be missing.
                let is_for_build = kind == DataKind::Secret && of_builds.contains(key);
                if mounted.contains(key) || !(is_for_build || self.lacks_source(data)) {
                    let place = format!("{}s.{key}", kind.word());
                    errors.extend(self.within(place, |converter| converter.data(kind, key, data)).err());
                }
            }
        }
    }

    fn lacks_source(&self, data: &ComposeData) -> bool {
        let lacks_file = !data.file.is_empty() && self.files.is_missing(Path::new(&data.file));
        lacks_file || !data.environment.is_empty() && data.value.is_none()
    }

    fn data(&mut self, kind: DataKind, key: &str, data: &ComposeData) -> Result<()> {
        let (name, content) = (self.name(key, &data.name, false)?, self.content(data)?);
        let templating = given(data.template_driver.clone()).map(|name| Driver { name, options: None });
        self.add_data(kind, name, &data.labels, &content, templating);
        Ok(())
    }

    /// The content of a secret or config: from a file, from the document, or from a variable.
    pub(super) fn content(&self, data: &ComposeData) -> Result<Vec<u8>> {
        match (data.file.as_str(), &data.content, data.environment.as_str()) {
            ("", Some(content), "") => Ok(content.clone().into_bytes()),
            ("", None, name) if !name.is_empty() => {
                let unset = || Problem::VariableRequired { name: name.to_owned(), advice: String::new() };
                Ok(data.value.clone().ok_or_else(unset)?.into_bytes())
            }
            (file, None, "") if !file.is_empty() => self.files.bytes(Path::new(file)),
            _ => Err(Problem::Expected("exactly one of: file, content, environment, external").into()),
        }
    }

    pub(super) fn add_data(
        &mut self,
        kind: DataKind,
        name: String,
        labels: &TextMap,
        content: &[u8],
        templating: Option<Driver>,
    ) {
        let (name, labels, data) = (Some(name), Some(self.labels(labels)), Some(STANDARD.encode(content)));
        match kind {
            DataKind::Secret => self.document.secrets.push(SecretSpec { name, labels, data, driver: None, templating }),
            DataKind::Config => self.document.configs.push(ConfigSpec { name, labels, data, templating }),
        }
    }
}

/// The places of settings that would protect a network or a volume. A stack does not change external objects.
fn settings_of_external_objects(file: &ComposeFile) -> impl Iterator<Item = String> {
    let networks = file.networks.iter().filter(|(_, network)| network.external).map(|(key, network)| {
        ("networks", key, [("internal", network.internal), ("driver_opts", !network.driver_opts.is_empty())])
    });
    let volumes = file.volumes.iter().filter(|(_, volume)| volume.external).map(|(key, volume)| {
        ("volumes", key, [("labels", !volume.labels.is_empty()), ("driver_opts", !volume.driver_opts.is_empty())])
    });
    networks.chain(volumes).flat_map(|(kind, key, settings)| {
        settings.into_iter().filter(|(_, is_set)| *is_set).map(move |(setting, _)| format!("{kind}.{key}.{setting}"))
    })
}
