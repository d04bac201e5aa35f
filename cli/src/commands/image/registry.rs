//! Pulls, pushes and searches images, and manages registry credentials. The credentials are in `~/.docker/config.json` and
//! its credential helpers, shared with the `docker` command.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Read, Write};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE};
use futures::StreamExt;
use serde_json::{Value, json};

use crate::client::{Client, Untyped, escape, filters};
use crate::ui::output::{self, line};
use crate::user_config::UserConfig;
use crate::value::At;

/// Key of Docker Hub in `config.json`.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";
/// User name that marks the password as an identity token.
const TOKEN_USER: &str = "<token>";
/// Maximum number of lines that are updated on a terminal.
const MAX_LINES: usize = 200;

/// Flags of `pull`.
#[derive(Debug, clap::Args)]
pub(crate) struct PullArgs {
    /// Download all tagged images in the repository
    #[arg(short, long)]
    all_tags: bool,
    /// Choose the platform of a multi-platform image, for example linux/arm64
    #[arg(long, default_value = "")]
    platform: String,
    /// Suppress verbose output
    #[arg(short, long)]
    quiet: bool,
    /// Image, with a tag or digest; without one, latest
    image: String,
}

/// Flags of `push`.
#[derive(Debug, clap::Args)]
pub(crate) struct PushArgs {
    /// Push all tags of an image to the repository
    #[arg(short, long)]
    all_tags: bool,
    /// Suppress verbose output
    #[arg(short, long)]
    quiet: bool,
    /// Image; its name contains the registry
    image: String,
}

/// Flags of `login`.
#[derive(Debug, clap::Args)]
pub(crate) struct LoginArgs {
    /// User name
    #[arg(short, long, default_value = "")]
    username: String,
    /// Password; other users of this machine can read it while the command runs
    #[arg(short, long, conflicts_with = "password_stdin")]
    password: Option<String>,
    /// Take the password from STDIN
    #[arg(long)]
    password_stdin: bool,
    /// Registry; without one, Docker Hub
    #[arg(default_value = DOCKER_HUB)]
    server: String,
}

/// Flags of `search`.
#[derive(Debug, clap::Args)]
pub(crate) struct SearchArgs {
    /// Provide filter values: is-official=true, stars=3
    #[arg(short, long = "filter")]
    filters: Vec<String>,
    /// Max number of search results
    #[arg(long, default_value_t = 25)]
    limit: u8,
    /// Search term
    term: String,
}

/// Pulls an image.
pub(crate) async fn pull(client: &Client, args: PullArgs) -> Result<()> {
    let (name, tag) = split(&args.image);
    let tag = if args.all_tags { "" } else { tag.unwrap_or("latest") };
    let query = [("fromImage", name), ("tag", tag), ("platform", args.platform.as_str())];
    show_transfer(client, "/images/create", &query, &CredentialStore::read()?.header(registry_of(name))?, args.quiet)
        .await?;
    let separator = if tag.starts_with("sha256:") { "@" } else { ":" };
    if tag.is_empty() { line(name) } else { line(format!("{name}{separator}{tag}")) }
}

/// The `X-Registry-Auth` header for the registry of an image.
pub(crate) fn credentials(image: &str) -> Result<String> {
    CredentialStore::read()?.header(registry_of(split(image).0))
}

/// The user name and password for a registry. With an empty user name, the password is an identity token.
pub(crate) fn account(registry: &str) -> Result<Option<(String, String)>> {
    let account = CredentialStore::read()?.account(server_of(registry))?;
    Ok(account.map(|(user, password)| if user == TOKEN_USER { (String::new(), password) } else { (user, password) }))
}

/// Pulls the image for a new container.
pub(crate) async fn fetch(client: &Client, image: &str) -> Result<()> {
    let (name, tag) = split(image);
    let query = [("fromImage", name), ("tag", tag.unwrap_or("latest"))];
    show_transfer(client, "/images/create", &query, &CredentialStore::read()?.header(registry_of(name))?, true).await
}

/// Pushes an image.
pub(crate) async fn push(client: &Client, args: PushArgs) -> Result<()> {
    let (name, tag) = split(&args.image);
    let tag = if args.all_tags { "" } else { tag.unwrap_or("latest") };
    let path = format!("/images/{}/push", escape(name));
    show_transfer(client, &path, &[("tag", tag)], &CredentialStore::read()?.header(registry_of(name))?, args.quiet)
        .await
}

/// Checks credentials with the registry and stores them.
pub(crate) async fn login(client: &Client, args: LoginArgs) -> Result<()> {
    let mut logins = CredentialStore::read()?;
    let server = server_of(&args.server);
    let username = if args.username.is_empty() { ask("Username: ")? } else { args.username };
    let password = match args.password {
        Some(password) => password,
        None if args.password_stdin => {
            let mut password = String::new();
            std::io::stdin().take(1 << 16).read_to_string(&mut password)?;
            password.trim_end_matches(['\r', '\n']).to_owned()
        }
        None if std::io::stdin().is_terminal() => rpassword::prompt_password("Password: ")?,
        None => bail!("the password is missing: pass it on standard input with --password-stdin"),
    };
    let body = json!({ "username": username, "password": password, "serveraddress": server });
    client.post("/auth", &[], Some(&body)).await?;
    logins.store(server, &username, &password)?;
    line("Login Succeeded")
}

/// Deletes the credentials for a registry.
pub(crate) fn logout(server: &str) -> Result<()> {
    let server = server_of(server);
    CredentialStore::read()?.erase(server)?;
    line(format!("Removing login credentials for {server}"))
}

/// Searches Docker Hub, or the registry that the term starts with.
pub(crate) async fn search(client: &Client, args: SearchArgs) -> Result<()> {
    let (limit, wanted) = (args.limit.to_string(), filters(&args.filters)?);
    let query = [("term", args.term.as_str()), ("limit", limit.as_str()), ("filters", wanted.as_str())];
    let found = client.get("/images/search", &query).await?;
    line(format!("{:<40} {:>6}  {:<9} DESCRIPTION", "NAME", "STARS", "OFFICIAL"))?;
    for hit in found.as_array().into_iter().flatten() {
        let official = if hit["is_official"] == true { "[OK]" } else { "" };
        let description: String = hit.text("description").chars().filter(|c| !c.is_control()).take(60).collect();
        line(format!("{:<40} {:>6}  {official:<9} {description}", hit.text("name"), hit["star_count"]))?;
    }
    Ok(())
}

/// Splits an image name into the repository, and the tag or digest.
fn split(image: &str) -> (&str, Option<&str>) {
    if let Some((name, digest)) = image.split_once('@') {
        return (name, Some(digest));
    }
    match image.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
        _ => (image, None),
    }
}

/// The key of an image's registry in `config.json`.
fn registry_of(name: &str) -> &str {
    match name.split_once('/') {
        Some((first, _)) if first == "localhost" || first.contains(['.', ':']) => server_of(first),
        _ => DOCKER_HUB,
    }
}

fn server_of(text: &str) -> &str {
    let host = text.split_once("://").map_or(text, |(_, rest)| rest);
    let host = host.split('/').next().unwrap_or_default();
    if matches!(host, "docker.io" | "index.docker.io" | "registry-1.docker.io") { DOCKER_HUB } else { host }
}

/// Prompts for a line on the terminal.
fn ask(prompt: &str) -> Result<String> {
    ensure!(std::io::stdin().is_terminal(), "the user name is missing: give --username");
    output::raw(prompt.as_bytes())?;
    std::io::stdout().flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(answer.trim().to_owned())
}

/// Shows the progress of a transfer. On a terminal, each layer has one line that is updated.
async fn show_transfer(client: &Client, path: &str, query: &[(&str, &str)], auth: &str, quiet: bool) -> Result<()> {
    let mut messages = client.messages(path, query, auth).await?;
    let terminal = std::io::stdout().is_terminal();
    let mut lines: Vec<String> = Vec::new();
    while let Some(message) = messages.next().await {
        let message = message?;
        if let Some(error) = message["error"].as_str() {
            bail!("{error}");
        }
        // Messages without a status are not for display.
        if quiet || message["status"].is_null() {
            continue;
        }
        let (id, detail) = (message.text("id"), &message["progressDetail"]);
        let amount = match (detail["current"].as_f64(), detail["total"].as_f64()) {
            (Some(current), Some(total)) => {
                format!("  {}/{}", crate::ui::human::decimal_size(current), crate::ui::human::decimal_size(total))
            }
            _ => String::new(),
        };
        if !terminal && !amount.is_empty() {
            continue;
        }
        let text = format!("{}{amount}", message.text("status"));
        if id.is_empty() {
            line(text)?;
            lines.clear();
            continue;
        }
        match lines.iter().position(|known| known == id).filter(|_| terminal) {
            Some(at) => {
                let up = lines.len() - at;
                output::raw(format!("\x1b[{up}A\x1b[2K\r{id}: {text}\x1b[{up}B\r").as_bytes())?;
                std::io::stdout().flush()?;
            }
            None => {
                line(format!("{id}: {text}"))?;
                if lines.len() < MAX_LINES {
                    lines.push(id.to_owned());
                }
            }
        }
    }
    Ok(())
}

/// The stored registry credentials of the user.
struct CredentialStore(UserConfig);

impl CredentialStore {
    fn read() -> Result<Self> {
        UserConfig::read().map(Self)
    }

    /// The credential helper for a registry, if one is configured.
    fn helper(&self, server: &str) -> Option<String> {
        let chosen = self.0.config["credHelpers"][server].as_str().or(self.0.config["credsStore"].as_str());
        chosen.filter(|name| !name.is_empty()).map(|name| format!("docker-credential-{name}"))
    }

    /// User name and password for a registry.
    fn account(&self, server: &str) -> Result<Option<(String, String)>> {
        let found = match self.helper(server) {
            Some(helper) => run_helper(&helper, "get", server)?.map(|text| -> Result<_> {
                let answer: Value =
                    serde_json::from_str(&text).with_context(|| format!("invalid output of {helper}"))?;
                Ok((answer.text("Username").to_owned(), answer.text("Secret").to_owned()))
            }),
            None => self.0.config["auths"][server]["auth"].as_str().filter(|auth| !auth.is_empty()).map(|auth| {
                let text = String::from_utf8(BASE64_STANDARD.decode(auth)?)?;
                let (user, password) = text.split_once(':').context("no colon")?;
                Ok((user.to_owned(), password.trim_end_matches('\0').to_owned()))
            }),
        };
        found.transpose().with_context(|| format!("invalid credentials for {server} in {}", self.0.path.display()))
    }

    /// The `X-Registry-Auth` header for a registry.
    fn header(&self, server: &str) -> Result<String> {
        let body: BTreeMap<&str, String> = match self.account(server)? {
            None => BTreeMap::new(),
            Some((user, token)) if user == TOKEN_USER => {
                BTreeMap::from([("identitytoken", token), ("serveraddress", server.to_owned())])
            }
            Some((user, password)) => {
                BTreeMap::from([("username", user), ("password", password), ("serveraddress", server.to_owned())])
            }
        };
        Ok(BASE64_URL_SAFE.encode(serde_json::to_vec(&body)?))
    }

    fn store(&mut self, server: &str, user: &str, password: &str) -> Result<()> {
        if let Some(helper) = self.helper(server) {
            let entry = json!({ "ServerURL": server, "Username": user, "Secret": password });
            run_helper(&helper, "store", &entry.to_string())?;
            self.0.config["auths"][server] = json!({});
        } else {
            self.0.config["auths"][server] = json!({ "auth": BASE64_STANDARD.encode(format!("{user}:{password}")) });
        }
        self.0.write()
    }

    fn erase(&mut self, server: &str) -> Result<()> {
        if let Some(helper) = self.helper(server) {
            run_helper(&helper, "erase", server)?;
        }
        if let Some(logins) = self.0.config["auths"].as_object_mut() {
            logins.remove(server);
        }
        self.0.write()
    }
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
    fn image_names_are_split_like_docker_s() {
        for (image, name, tag, registry) in [
            ("web", "web", None, DOCKER_HUB),
            ("a/web:1", "a/web", Some("1"), DOCKER_HUB),
            ("localhost:5000/web", "localhost:5000/web", None, "localhost:5000"),
            ("r.example/a/web:1", "r.example/a/web", Some("1"), "r.example"),
            ("docker.io/a/web@sha256:12", "docker.io/a/web", Some("sha256:12"), DOCKER_HUB),
        ] {
            assert_eq!((split(image), registry_of(name)), ((name, tag), registry), "{image}");
        }
        assert_eq!(server_of("https://r.example:5000/v2/"), "r.example:5000");
    }
}
