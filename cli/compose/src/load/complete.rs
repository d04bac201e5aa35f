//! Completes the typed document: selects the services by their profiles, and adds what their keys imply.

use std::collections::BTreeMap;
use std::path::Path;

use super::ProjectLoader;
use crate::error::{Problem, Result};
use crate::model::{ComposeDependency, ComposeFile, ComposeService, DEFAULT_NETWORK, EnvFileFormat, split_link};
use crate::syntax::env_file;
use crate::syntax::variables::Environment;

/// Removes the services whose profiles are not active, and the optional dependencies on them.
pub(super) fn select(file: &mut ComposeFile, profiles: &[String]) -> Result<()> {
    let is_active = |service: &ComposeService| {
        service.profiles.is_empty()
            || profiles.iter().any(|profile| profile == "*" || service.profiles.contains(profile))
    };
    let active: BTreeMap<String, bool> =
        file.services.iter().map(|(name, service)| (name.clone(), is_active(service))).collect();
    file.services.retain(|_, service| is_active(service));
    for (name, service) in &mut file.services {
        for link in &service.links {
            service.depends_on.entry(split_link(link).0.to_owned()).or_insert_with(ComposeDependency::default);
        }
        for (other, dependency) in &service.depends_on {
            let problem = match active.get(other) {
                None => Problem::NoService(other.clone()),
                Some(false) if dependency.required != Some(false) => Problem::InactiveService(other.clone()),
                Some(_) => continue,
            };
            return Err(problem.at(format!("services.{name}.depends_on")));
        }
        service.depends_on.retain(|other, _| active.get(other) == Some(&true));
    }
    Ok(())
}

/// Reads the files with variables and labels of all services, and connects those without a network to the default one.
pub(super) fn services(file: &mut ComposeFile, variables: &Environment, loader: &ProjectLoader<'_>) -> Result<()> {
    for service in file.services.values_mut() {
        read_env_files(service, variables, loader)?;
        let mut labels = Environment::new();
        for path in std::mem::take(&mut service.label_file).iter().map(Path::new) {
            let parsed = env_file::parse(&loader.files.text(path)?, loader.interpolation(&[]), &mut labels);
            parsed.map_err(|problem| problem.in_file(path))?;
        }
        labels.append(&mut service.labels);
        service.labels = labels;
        if let Some(build) = &mut service.build {
            build.args.retain(|_, value| value.is_some());
        }
        if service.networks.is_empty() && service.network_mode.is_empty() {
            service.networks.entry(DEFAULT_NETWORK.to_owned()).or_default();
        }
        if service.networks.contains_key(DEFAULT_NETWORK) {
            file.networks.entry(DEFAULT_NETWORK.to_owned()).or_default();
        }
    }
    Ok(())
}

/// Variables in `environment` have precedence over those in files, which may refer to them.
fn read_env_files(service: &mut ComposeService, variables: &Environment, loader: &ProjectLoader<'_>) -> Result<()> {
    let own = service.environment.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?))).collect();
    let (scopes, mut found) = ([variables, &own], Environment::new());
    for file in std::mem::take(&mut service.env_file) {
        let path = Path::new(&file.path);
        if file.required == Some(false) && loader.files.is_missing(path) {
            continue;
        }
        let parse = if file.format == Some(EnvFileFormat::Raw) { env_file::parse_raw } else { env_file::parse };
        parse(&loader.files.text(path)?, loader.interpolation(&scopes), &mut found)
            .map_err(|problem| problem.in_file(path))?;
    }
    for (name, value) in found {
        service.environment.entry(name).or_insert(Some(value));
    }
    Ok(())
}
