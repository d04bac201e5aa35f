//! The user's credentials for registries. They are in `~/.docker/config.json` and its credential helpers, shared with
//! the `docker` command. Types that contain them have no `Debug`.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE};
use serde::{Deserialize, Serialize};
use skep_common::image_name::Parts;

use crate::user_config::UserConfig;

/// Key of Docker Hub in `config.json`.
pub(crate) const DOCKER_HUB: &str = "https://index.docker.io/v1/";
/// User name that marks the secret as an identity token.
const TOKEN_USER: &str = "<token>";

/// A login at a registry, as credential helpers read and write it.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Login {
    #[serde(rename = "ServerURL")]
    pub(crate) server: String,
    /// Empty if the secret is an identity token.
    pub(crate) username: String,
    pub(crate) secret: String,
}

/// The members of `config.json` that are about credentials.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LoginSettings {
    auths: Option<BTreeMap<String, StoredLogin>>,
    cred_helpers: Option<BTreeMap<String, String>>,
    creds_store: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct StoredLogin {
    /// `user:password` in base64. `None` if a helper has them.
    #[serde(skip_serializing_if = "Option::is_none")]
    auth: Option<String>,
}

/// The stored logins of the user.
pub(crate) struct CredentialStore {
    file: UserConfig,
    settings: LoginSettings,
}

impl CredentialStore {
    pub(crate) fn read() -> Result<Self> {
        let file = UserConfig::read()?;
        // The reason is left out, because it would quote the value.
        let settings = LoginSettings::deserialize(&file.config).ok();
        let settings = settings.with_context(|| format!("invalid credentials in {}", file.path.display()))?;
        Ok(Self { file, settings })
    }

    /// The login for a registry. `server` is a result of [`server_of`].
    pub(crate) fn get(&self, server: &str) -> Result<Option<Login>> {
        let found = match self.helper(server) {
            Some(helper) => run_helper(&helper, "get", server)?
                .map(|text| serde_json::from_str(&text).with_context(|| format!("invalid output of {helper}"))),
            None => {
                let auth = self.settings.auths.as_ref().and_then(|auths| auths.get(server)?.auth.as_deref());
                auth.filter(|auth| !auth.is_empty()).map(decode)
            }
        };
        let invalid = || format!("invalid credentials for {server} in {}", self.file.path.display());
        Ok(found.transpose().with_context(invalid)?.map(|Login { username, secret, .. }| {
            let username = if username == TOKEN_USER { String::new() } else { username };
            Login { server: server.to_owned(), username, secret }
        }))
    }

    pub(crate) fn store(mut self, login: &Login) -> Result<()> {
        let auth = match self.helper(&login.server) {
            Some(helper) => run_helper(&helper, "store", &serde_json::to_string(login)?).map(|_| None)?,
            None => Some(BASE64_STANDARD.encode(format!("{}:{}", login.username, login.secret))),
        };
        // Only this entry is replaced: the others may have members that Skep does not know.
        self.file.config["auths"][&login.server] = serde_json::to_value(StoredLogin { auth })?;
        self.file.write()
    }

    pub(crate) fn erase(mut self, server: &str) -> Result<()> {
        if let Some(helper) = self.helper(server) {
            run_helper(&helper, "erase", server)?;
        }
        if let Some(logins) = self.file.config.get_mut("auths").and_then(|auths| auths.as_object_mut()) {
            logins.remove(server);
        }
        self.file.write()
    }

    /// The credential helper for a registry, if one is configured.
    fn helper(&self, server: &str) -> Option<String> {
        let own = self.settings.cred_helpers.as_ref().and_then(|helpers| helpers.get(server));
        let chosen = own.or(self.settings.creds_store.as_ref());
        chosen.filter(|name| !name.is_empty()).map(|name| format!("docker-credential-{name}"))
    }
}

/// The credentials for the registry of an image, for [`skep_client::Client::with_credentials`].
pub(crate) fn for_image(image: &str) -> Result<String> {
    let members = match CredentialStore::read()?.get(server_of(Parts::of(image).domain()))? {
        None => BTreeMap::new(),
        Some(Login { server, username, secret }) if username.is_empty() => {
            BTreeMap::from([("identitytoken", secret), ("serveraddress", server)])
        }
        Some(Login { server, username, secret }) => {
            BTreeMap::from([("username", username), ("password", secret), ("serveraddress", server)])
        }
    };
    Ok(BASE64_URL_SAFE.encode(serde_json::to_vec(&members)?))
}

/// The key of a registry in `config.json`, from its host or URL.
pub(crate) fn server_of(text: &str) -> &str {
    let host = text.split_once("://").map_or(text, |(_, rest)| rest);
    let host = host.split('/').next().unwrap_or_default();
    if matches!(host, "docker.io" | "index.docker.io" | "registry-1.docker.io") { DOCKER_HUB } else { host }
}

fn decode(auth: &str) -> Result<Login> {
    let text = String::from_utf8(BASE64_STANDARD.decode(auth)?)?;
    let (user, password) = text.split_once(':').context("no colon")?;
    Ok(Login { username: user.to_owned(), secret: password.trim_end_matches('\0').to_owned(), ..Login::default() })
}

/// Runs a credential helper. Returns `None` if it has no credentials.
fn run_helper(program: &str, action: &str, input: &str) -> Result<Option<String>> {
    let mut child = Command::new(program)
        .arg(action)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run the credential helper {program} from the docker configuration"))?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes())?;
    }
    let output = child.wait_with_output()?;
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    if output.status.success() {
        return Ok(Some(text));
    }
    if text.contains("credentials not found") {
        return Ok(None);
    }
    bail!("{program} {action}: {text}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registries_have_the_same_keys_as_in_docker() {
        for (image, registry) in [
            ("web", DOCKER_HUB),
            ("a/web:1", DOCKER_HUB),
            ("localhost:5000/web", "localhost:5000"),
            ("r.example/a/web:1", "r.example"),
            ("docker.io/a/web@sha256:12", DOCKER_HUB),
        ] {
            assert_eq!(server_of(Parts::of(image).domain()), registry, "{image}");
        }
        assert_eq!(server_of("https://r.example:5000/v2/"), "r.example:5000");
    }
}
