//! The image of a service, and how it is built.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use super::{Converter, given};
use crate::error::{Problem, Result};
use crate::model::{ComposeService, ServiceBuild, is_remote};

/// How the image of a service is built.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Build {
    /// The name of the service in the cluster.
    pub service: String,
    /// The name of the image in the service's specification.
    pub image: String,
    /// Further names of the image.
    pub tags: Vec<String>,
    /// The directory with the files, or the URL of a repository or an archive.
    pub context: String,
    /// The Dockerfile, if it does not have the default name.
    pub dockerfile: Option<PathBuf>,
    /// The text of the Dockerfile, if the Compose file contains it.
    pub dockerfile_text: Option<String>,
    /// The stage to build. Empty: the last one.
    pub target: String,
    /// Build arguments, `NAME=value`.
    pub args: Vec<String>,
    /// Labels of the image, `name=value`.
    pub labels: Vec<String>,
    /// The platform of the image. Empty: that of the node.
    pub platform: String,
    /// The network mode of the commands. Empty: the default.
    pub network: String,
    /// Entries of the commands' hosts file, `name:address`.
    pub hosts: Vec<String>,
    /// Additional rights of the commands, such as `network.host`.
    pub entitlements: Vec<String>,
    /// The contents of secrets, by their ids.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// SSH agents, `ID` or `ID=SOCKET`.
    pub ssh: Vec<String>,
    /// Whether all steps run again.
    pub no_cache: bool,
    /// Whether the base images are pulled again.
    pub pull: bool,
}

impl fmt::Debug for Build {
    /// Omits the secrets and the arguments.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Build").field("image", &self.image).field("context", &self.context).finish_non_exhaustive()
    }
}

impl Converter<'_> {
    /// The name of a service's image. Adds its build.
    pub(super) fn image(&mut self, key: &str, service: &ComposeService) -> Result<String> {
        match (service.pull_policy.as_str(), &service.build) {
            ("" | "always" | "never", None) | ("" | "build" | "never", Some(_)) => {}
            (_, None) => {
                self.ignore("pull_policy", "each deployment resolves the name of the image; see --resolve-image")
            }
            (_, Some(_)) => self.ignore("pull_policy", "each deployment builds the image"),
        }
        let Some(build) = &service.build else {
            return given(service.image.clone()).ok_or_else(|| Problem::Expected("an image, or a build").at("image"));
        };
        let image =
            given(service.image.clone()).unwrap_or_else(|| format!("{}-{key}:latest", self.stack).to_lowercase());
        let build = self.build(build, &service.platform)?;
        self.builds
            .insert(key.to_owned(), Build { service: self.name(key, "", false)?, image: image.clone(), ..build });
        Ok(image)
    }

    fn build(&mut self, build: &ServiceBuild, platform: &str) -> Result<Build> {
        let is_remote = is_remote(&build.context);
        if !is_remote {
            self.note_missing_modes();
        }
        if is_remote && !build.dockerfile_inline.is_empty() {
            return Err(Problem::Contradicts("a context with a URL").at("build.dockerfile_inline"));
        }
        // The path of a Dockerfile in a repository stays relative.
        let directory = Path::new(if is_remote { "" } else { build.context.as_str() });
        if !build.dockerfile.is_empty() && !build.dockerfile_inline.is_empty() {
            return Err(Problem::Contradicts("dockerfile").at("build.dockerfile_inline"));
        }
        let platform = match (platform, &build.platforms[..]) {
            ("", [only]) => only.as_str(),
            ("", [_, _, ..]) => {
                self.ignore(
                    "build.platforms",
                    "the image is built for the manager's platform, or for that in `platform`",
                );
                ""
            }
            (platform, _) => platform,
        };
        let mut secrets = BTreeMap::new();
        for secret in &build.secrets {
            let undefined = || Problem::Undefined { kind: "secret", name: secret.source.clone() }.at("build.secrets");
            let data = self.file.secrets.get(&secret.source).ok_or_else(undefined)?;
            if data.external {
                return Err(Problem::Unsupported("the managers do not reveal a secret; use a file or a variable")
                    .at("build.secrets"));
            }
            let content =
                self.content(data).map_err(|error| error.problem.at(format!("build.secrets.{}", secret.source)))?;
            self.files.budget.spend(content.len())?;
            secrets.insert(given(secret.target.clone()).unwrap_or_else(|| secret.source.clone()), content);
        }
        let agent =
            |(id, socket): (&String, &String)| if socket.is_empty() { id.clone() } else { format!("{id}={socket}") };
        Ok(Build {
            service: String::new(),
            image: String::new(),
            tags: build.tags.clone(),
            context: build.context.clone(),
            dockerfile: given(build.dockerfile.as_str()).map(|name| directory.join(name)),
            dockerfile_text: given(build.dockerfile_inline.clone()),
            target: build.target.clone(),
            args: build.args.iter().filter_map(|(name, value)| Some(format!("{name}={}", value.as_ref()?))).collect(),
            labels: build.labels.iter().map(|(name, value)| format!("{name}={value}")).collect(),
            platform: platform.to_owned(),
            network: build.network.clone(),
            hosts: build.extra_hosts.iter().map(|entry| entry.replacen('=', ":", 1)).collect(),
            entitlements: build.entitlements.clone(),
            secrets,
            ssh: build.ssh.iter().map(agent).collect(),
            no_cache: build.no_cache,
            pull: build.pull,
        })
    }
}
