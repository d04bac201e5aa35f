//! Parses the options of a build, which BuildKit clients send as attributes of the Dockerfile frontend. Pure.

use std::collections::{BTreeMap, HashMap};

use skep_build::{CacheOptions, Limits, Options, Ulimit};
use skep_image::Reference;

use crate::ApiError;
use crate::build::options::{hosts, network, platform};

#[derive(Clone, Debug, Default)]
pub(super) struct BuildRequest {
    pub(super) options: Options,
    /// Path of the Dockerfile.
    pub(super) file: String,
    /// The client's names for the directories of the Dockerfile and of the build context.
    pub(super) file_directory: String,
    pub(super) context_directory: String,
    /// URL of the build context, if it is not a directory of the client.
    pub(super) context_url: String,
    /// Additional named contexts: name and source.
    pub(super) contexts: Vec<(String, String)>,
}

/// Parses the attributes. `names`: references for the image, separated by commas.
///
/// # Errors
/// A malformed value, or an option that is not supported.
pub(super) fn read(attributes: &HashMap<String, String>, names: &str) -> Result<BuildRequest, ApiError> {
    let get = |name: &str| attributes.get(name).map(String::as_str).filter(|value| !value.is_empty());
    let with = |prefix: &str| -> BTreeMap<String, String> {
        let pairs =
            attributes.iter().filter_map(|(name, value)| Some((name.strip_prefix(prefix)?.to_owned(), value.clone())));
        pairs.collect()
    };
    let names = names.split(',').filter(|name| !name.is_empty()).map(|name| {
        Reference::parse(name).map_err(|error| ApiError::bad_request(format!("invalid tag {name:?}: {error}")))
    });
    let no_cache = attributes.get("no-cache");
    let stages = no_cache
        .map(|stages| stages.split(',').filter(|stage| !stage.is_empty()).map(str::to_owned).collect::<Vec<_>>());
    let platforms = get("platform").unwrap_or_default();
    if platforms.contains(',') {
        return Err(ApiError::bad_request(format!("one build makes an image for one platform, not for {platforms}")));
    }
    Ok(BuildRequest {
        options: Options {
            target: get("target").unwrap_or_default().to_owned(),
            args: with("build-arg:"),
            labels: with("label:"),
            names: names.collect::<Result<_, _>>()?,
            cache: CacheOptions {
                partition: String::new(),
                off: stages.as_ref().is_some_and(Vec::is_empty),
                off_for: stages.unwrap_or_default(),
                from: cache_from(attributes),
                inline: get("build-arg:BUILDKIT_INLINE_CACHE") == Some("1"),
                from_swarm: false,
            },
            pull: get("image-resolve-mode") == Some("pull"),
            network: network(get("force-network-mode").unwrap_or_default())?,
            // The client sends this setting with the build request, not as an option of the frontend.
            allow_host_network: false,
            hosts: hosts(&get("add-hosts").unwrap_or_default().replace('=', ":"))?,
            platform: platform(platforms)?,
            contexts: BTreeMap::new(),
            limits: limits(get("shm-size").unwrap_or_default(), get("ulimit").unwrap_or_default())?,
        },
        file: get("filename").unwrap_or("Dockerfile").to_owned(),
        file_directory: get("dockerfilekey").unwrap_or("dockerfile").to_owned(),
        context_directory: get("contextkey").unwrap_or("context").to_owned(),
        context_url: get("context").unwrap_or_default().to_owned(),
        contexts: with("context:").into_iter().collect(),
    })
}

/// Parses limits such as `67108864` and `nofile=1024:2048,core=0`.
fn limits(shm_size: &str, ulimits: &str) -> Result<Limits, ApiError> {
    let invalid = |what: &str, text: &str| ApiError::bad_request(format!("invalid {what} {text:?}"));
    let ulimit = |text: &str| {
        let (name, values) = text.split_once('=')?;
        let (soft, hard) = values.split_once(':').unwrap_or((values, values));
        Some(Ulimit { name: name.to_owned(), soft: soft.parse().ok()?, hard: hard.parse().ok()? })
    };
    let ulimits = ulimits.split(',').filter(|text| !text.is_empty());
    Ok(Limits {
        shm_size: match shm_size {
            "" | "0" => None,
            text => Some(text.parse().map_err(|_| invalid("shm-size", text))?),
        },
        ulimits: ulimits.map(|text| ulimit(text).ok_or_else(|| invalid("ulimit", text))).collect::<Result<_, _>>()?,
        ..Limits::default()
    })
}

/// Images that serve as cache sources: `type=registry,ref=IMAGE`, or only their names from old clients.
fn cache_from(attributes: &HashMap<String, String>) -> Vec<String> {
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Import {
        r#type: String,
        attrs: HashMap<String, String>,
    }
    let imports = attributes.get("cache-imports").and_then(|text| serde_json::from_str::<Vec<Import>>(text).ok());
    let registries = imports.unwrap_or_default().into_iter().filter(|import| import.r#type == "registry");
    let names = attributes.get("cache-from").into_iter().flat_map(|names| names.split(',')).map(str::to_owned);
    registries
        .filter_map(|mut import| import.attrs.remove("ref"))
        .chain(names)
        .filter(|name| !name.is_empty())
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn attributes_become_options() {
        let attributes = [
            ("build-arg:A", "1"),
            ("label:l", "v"),
            ("target", "one"),
            ("no-cache", ""),
            ("filename", "x/Dockerfile"),
            ("add-hosts", "a=10.0.0.1"),
            ("force-network-mode", "host"),
            ("context:other", "local:other"),
            ("shm-size", "1048576"),
            ("ulimit", "nofile=1:2,core=-1"),
        ];
        let attributes = attributes.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let build_request = read(&attributes, "a:1,b").unwrap();
        assert_eq!((build_request.options.args["A"].as_str(), build_request.options.labels["l"].as_str()), ("1", "v"));
        assert_eq!((build_request.options.names.len(), build_request.options.cache.off), (2, true));
        assert_eq!(build_request.options.hosts, [("10.0.0.1".to_owned(), vec!["a".to_owned()])]);
        assert_eq!(build_request.contexts, [("other".to_owned(), "local:other".to_owned())]);
        assert_eq!(build_request.file, "x/Dockerfile");
        let limit = |name: &str, soft, hard| Ulimit { name: name.to_owned(), soft, hard };
        assert_eq!(build_request.options.limits.ulimits, [limit("nofile", 1, 2), limit("core", -1, -1)]);
        assert_eq!(build_request.options.limits.shm_size, Some(1 << 20));
        let attributes = [("no-cache".to_owned(), "one,two".to_owned())].into();
        let build_request = read(&attributes, "").unwrap();
        assert_eq!((build_request.options.cache.off, build_request.options.cache.off_for.len()), (false, 2));
    }
}
