//! Provides secrets, the SSH agent and registry credentials to a build.
//!
//! The node requests them in BuildKit's protocol, on a separate connection that the CLI opens.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::Pin;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bollard_buildkit_proto::moby::buildkit::secrets::v1::secrets_server::{Secrets, SecretsServer};
use bollard_buildkit_proto::moby::buildkit::secrets::v1::{GetSecretRequest, GetSecretResponse};
use bollard_buildkit_proto::moby::filesync::v1::auth_server::{Auth, AuthServer};
use bollard_buildkit_proto::moby::filesync::v1::{
    CredentialsRequest, CredentialsResponse, FetchTokenRequest, FetchTokenResponse, GetTokenAuthorityRequest,
    GetTokenAuthorityResponse, VerifyTokenAuthorityRequest, VerifyTokenAuthorityResponse,
};
use bollard_buildkit_proto::moby::sshforward::v1::ssh_server::{Ssh, SshServer};
use bollard_buildkit_proto::moby::sshforward::v1::{BytesMessage, CheckAgentRequest, CheckAgentResponse};
use futures::StreamExt;
use hyper_util::rt::TokioExecutor;
use hyper_util::service::TowerToHyperService;
use skep_client::Client;
use skep_common::Hinted;
use tokio::io::AsyncWriteExt;
use tokio_util::io::ReaderStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status, Streaming};

use crate::credentials::{CredentialStore, Login, server_of};
use crate::flags::parse;
use crate::platform;

/// Maximum size of one secret in bytes.
const MAX_SECRET: u64 = 500 << 10;

/// Flags for secrets and SSH agents.
#[derive(Debug, clap::Args)]
pub(super) struct SessionArgs {
    /// Secret to expose to the build (format: "id=mysecret[,src=/local/secret]" or "id=mysecret,env=NAME")
    #[arg(long = "secret")]
    secrets: Vec<String>,
    /// SSH agent socket to expose to the build (format: "default|<id>[=<socket>]")
    #[arg(long = "ssh")]
    agents: Vec<String>,
    /// The secrets of a Compose file, which may come from its `.env`.
    #[arg(skip)]
    given: GivenSecrets,
}

impl SessionArgs {
    /// `secrets`: their contents by their ids.
    pub(super) fn of_service(secrets: BTreeMap<String, Vec<u8>>, agents: Vec<String>) -> Self {
        Self { secrets: Vec::new(), agents, given: GivenSecrets(secrets) }
    }
}

#[derive(Default)]
struct GivenSecrets(BTreeMap<String, Vec<u8>>);

impl std::fmt::Debug for GivenSecrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

/// The secrets and SSH agents that the node may request.
#[derive(Debug, Clone, Default)]
pub(super) struct SessionServices {
    secrets: BTreeMap<String, Vec<u8>>,
    agents: BTreeMap<String, PathBuf>,
}

/// An open session. It ends when this value is dropped.
pub(super) struct BuildSession {
    /// Id of the session, which the build request refers to.
    pub(super) id: String,
    _served: AbortOnDropHandle<()>,
}

impl SessionServices {
    /// Reads the secrets and checks the agents, so that errors appear before the build starts.
    pub(super) fn read(args: &SessionArgs) -> Result<Self> {
        let given = args.given.0.clone().into_iter().map(Ok);
        let secrets = args.secrets.iter().map(|text| secret(text)).chain(given).collect::<Result<_>>()?;
        let agents = args.agents.iter().map(|text| agent(text)).collect::<Result<_>>()?;
        Ok(Self { secrets, agents })
    }

    /// Opens a session with the node.
    pub(super) async fn open(self, client: &Client) -> Result<BuildSession> {
        let id = BASE64_URL_SAFE_NO_PAD.encode(rand::random::<[u8; 16]>());
        let connection = client.builds().session(&id).await?.into_inner();
        let routes = tonic::service::Routes::new(SecretsServer::new(self.clone()))
            .add_service(SshServer::new(self))
            .add_service(AuthServer::new(StoredCredentials))
            .into_axum_router();
        let http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        let served = async move {
            // Ignored: if the connection fails, the build fails with the reason.
            let _ = http.serve_connection(connection, TowerToHyperService::new(routes)).await;
        };
        Ok(BuildSession { id, _served: AbortOnDropHandle::new(tokio::spawn(served)) })
    }
}

/// Parses `id=NAME[,src=FILE|env=VARIABLE]`. By default, the variable with that name is used, or else the file.
fn secret(text: &str) -> Result<(String, Vec<u8>)> {
    let (mut id, mut file, mut variable, mut kind) = (None, None, None, None);
    for parse::Setting { name, value, .. } in parse::options(text) {
        let value = value.filter(|value| !value.is_empty()).map(str::to_owned);
        let value = value.with_context(|| format!("{name} in --secret {text:?} needs a value"))?;
        match name.as_str() {
            "id" => id = Some(value),
            "src" | "source" => file = Some(value),
            "env" => variable = Some(value),
            "type" if matches!(value.as_str(), "file" | "env") => kind = Some(value),
            _ => bail!("invalid option {name}={value} in --secret {text:?}: use id, src, env or type"),
        }
    }
    if kind.as_deref() == Some("env") && variable.is_none() {
        variable = file.take();
    }
    let id = id.or_else(|| file.clone()).or_else(|| variable.clone());
    let id = id.with_context(|| format!("--secret {text:?} has no id"))?;
    if variable.is_none() && file.is_none() && kind.as_deref() != Some("file") && std::env::var_os(&id).is_some() {
        variable = Some(id.clone());
    }
    let content = match variable {
        Some(name) => std::env::var(&name).with_context(|| format!("secret {id}: variable {name}"))?.into_bytes(),
        None => read(Path::new(file.as_ref().unwrap_or(&id))).with_context(|| format!("secret {id}"))?,
    };
    Ok((id, content))
}

fn read(path: &Path) -> Result<Vec<u8>> {
    let content = crate::flags::input::read(path).with_context(|| path.display().to_string())?;
    let length = content.len() as u64;
    ensure!(length <= MAX_SECRET, "{} has {length} bytes; the maximum is {MAX_SECRET}", path.display());
    Ok(content)
}

/// Parses `ID[=SOCKET]`. The default is the socket of the user's agent.
fn agent(text: &str) -> Result<(String, PathBuf)> {
    let (id, socket) = text.split_once('=').unwrap_or((text, ""));
    let socket = if socket.is_empty() {
        platform::default_agent().ok_or_else(|| {
            Hinted::new(format!("--ssh {text}: SSH_AUTH_SOCK is not set"), "start an agent with \"ssh-agent\"")
        })?
    } else {
        PathBuf::from(socket)
    };
    let is_socket = platform::is_agent(&socket).with_context(|| format!("--ssh {text}: {}", socket.display()))?;
    ensure!(is_socket, "--ssh {text}: {} is not a socket; add keys to an agent with \"ssh-add\"", socket.display());
    Ok((if id.is_empty() { "default" } else { id }.to_owned(), socket))
}

#[async_trait::async_trait]
impl Secrets for SessionServices {
    async fn get_secret(&self, request: Request<GetSecretRequest>) -> Result<Response<GetSecretResponse>, Status> {
        let id = request.into_inner().id;
        let data = self.secrets.get(&id).cloned().ok_or_else(|| Status::not_found(format!("secret {id} not found")))?;
        Ok(Response::new(GetSecretResponse { data }))
    }
}

impl SessionServices {
    fn agent(&self, id: &str) -> Result<&PathBuf, Status> {
        let id = if id.is_empty() { "default" } else { id };
        self.agents.get(id).ok_or_else(|| Status::not_found(format!("SSH agent {id} not found")))
    }
}

#[async_trait::async_trait]
impl Ssh for SessionServices {
    type ForwardAgentStream = Pin<Box<dyn futures::Stream<Item = Result<BytesMessage, Status>> + Send>>;

    async fn check_agent(&self, request: Request<CheckAgentRequest>) -> Result<Response<CheckAgentResponse>, Status> {
        self.agent(&request.into_inner().id)?;
        Ok(Response::new(CheckAgentResponse {}))
    }

    async fn forward_agent(
        &self,
        request: Request<Streaming<BytesMessage>>,
    ) -> Result<Response<Self::ForwardAgentStream>, Status> {
        let id = request.metadata().get("buildkit.ssh.id").and_then(|id| id.to_str().ok()).unwrap_or_default();
        let agent = platform::connect_agent(self.agent(id)?).await?;
        let (reader, mut writer) = tokio::io::split(agent);
        let mut incoming = request.into_inner();
        let written = AbortOnDropHandle::new(tokio::spawn(async move {
            while let Ok(Some(message)) = incoming.message().await {
                if writer.write_all(&message.data).await.is_err() {
                    break;
                }
            }
            // Ignored: the agent may have closed the connection first.
            let _ = writer.shutdown().await;
        }));
        let pieces = ReaderStream::new(reader).map(move |piece| {
            let _ = &written;
            Ok(BytesMessage { data: piece?.to_vec() })
        });
        Ok(Response::new(Box::pin(pieces)))
    }
}

/// Provides the user's registry credentials.
struct StoredCredentials;

/// The error for token requests: the node authenticates to registries itself.
fn tokens_not_supported() -> Status {
    Status::unimplemented("this client supports registry login by password only, not by token")
}

#[async_trait::async_trait]
impl Auth for StoredCredentials {
    async fn credentials(&self, request: Request<CredentialsRequest>) -> Result<Response<CredentialsResponse>, Status> {
        let host = request.into_inner().host;
        let account = tokio::task::spawn_blocking(move || CredentialStore::read()?.get(server_of(&host))).await;
        let account = account.map_err(|error| Status::internal(error.to_string()))?;
        let account = account.map_err(|error| Status::unknown(format!("{error:#}")))?;
        let Login { username, secret, .. } = account.unwrap_or_default();
        Ok(Response::new(CredentialsResponse { username, secret }))
    }

    async fn fetch_token(&self, _: Request<FetchTokenRequest>) -> Result<Response<FetchTokenResponse>, Status> {
        Err(tokens_not_supported())
    }

    async fn get_token_authority(
        &self,
        _: Request<GetTokenAuthorityRequest>,
    ) -> Result<Response<GetTokenAuthorityResponse>, Status> {
        Err(tokens_not_supported())
    }

    async fn verify_token_authority(
        &self,
        _: Request<VerifyTokenAuthorityRequest>,
    ) -> Result<Response<VerifyTokenAuthorityResponse>, Status> {
        Err(tokens_not_supported())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn secrets_come_from_files_or_variables() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("key");
        std::fs::write(&file, "k").unwrap();
        let home = std::env::var("PATH").unwrap().into_bytes();
        let path = file.display();
        for (text, id, content) in [
            (format!("id=a,src={path}"), "a", b"k".to_vec()),
            (format!("type=file,id=a,source={path}"), "a", b"k".to_vec()),
            ("id=a,env=PATH".to_owned(), "a", home.clone()),
            ("id=a,type=env,src=PATH".to_owned(), "a", home.clone()),
            ("id=PATH".to_owned(), "PATH", home),
        ] {
            assert_eq!(secret(&text).unwrap(), (id.to_owned(), content), "{text}");
        }
        for text in ["", "id=a,src=/no/such/file", "id=a,env=NO_SUCH_VARIABLE", "id=", "id=a,x=y", "id=a,type=dir"] {
            assert!(secret(text).is_err(), "{text}");
        }
    }
}
