//! Connections to a node: over a unix socket, TCP, mutual TLS or ssh.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::task::{self, Poll};
use std::time::Duration;

use http::Uri;
use skep_common::token::{SERVER_NAME, TokenText};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{ChildStdin, Command};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_util::task::AbortOnDropHandle;

use crate::error::ConnectError;
use crate::{Error, Result};

/// Default address of the node.
pub const DEFAULT_HOST: &str = "unix:///run/skep/skep.sock";

/// Time limit for connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a text is not the address of a node.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// The scheme is missing or unknown.
    #[error("host {0:?} is not valid: give unix:///path/to/socket, tcp://host:port or ssh://user@host")]
    Scheme(String),
    /// An ssh address is not a URI.
    #[error("invalid host {0:?}")]
    Uri(String, #[source] http::uri::InvalidUri),
    /// An ssh address has no host.
    #[error("the host name is missing")]
    NoHost,
    /// The port of an ssh address is not a number.
    #[error("the port in {0:?} is not valid: give a number up to 65535")]
    Port(String),
    /// An ssh address has a password.
    #[error("ssh:// does not support passwords: use a key")]
    Password,
    /// The remote shell would interpret characters of the path.
    #[error("the socket path {0:?} may only have letters, digits and / . _ -")]
    SocketPath(String),
}

/// A byte stream to a node.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for T {}

/// Certificate files for mutual TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificates {
    /// CA certificate that has signed the node's certificate.
    pub authority: PathBuf,
    /// Client certificate in PEM, followed by its intermediate certificates.
    pub certificate: PathBuf,
    /// Private key of the client certificate.
    pub key: PathBuf,
}

impl Certificates {
    /// The files in a directory, with the names that the `docker` command uses.
    pub fn in_directory(directory: &Path) -> Self {
        let [authority, certificate, key] = ["ca.pem", "cert.pem", "key.pem"].map(|name| directory.join(name));
        Self { authority, certificate, key }
    }

    /// `has_token`: the client needs no certificate of its own.
    fn connector(&self, has_token: bool) -> Result<TlsConnector, ConnectError> {
        let mut roots = RootCertStore::empty();
        for certificate in read_certificates(&self.authority)? {
            roots.add(certificate).map_err(|error| ConnectError::Authority(self.authority.clone(), error))?;
        }
        let builder = ClientConfig::builder_with_provider(Arc::new(crate::tls_provider::ring()));
        let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
        if has_token && !self.certificate.exists() {
            return Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()).into());
        }
        let chain = read_certificates(&self.certificate)?;
        let key =
            PrivateKeyDer::from_pem_file(&self.key).map_err(|error| ConnectError::Key(self.key.clone(), error))?;
        let config = builder.with_root_certificates(roots).with_client_auth_cert(chain, key);
        Ok(TlsConnector::from(Arc::new(config.map_err(ConnectError::KeyMismatch)?)))
    }
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ConnectError> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    read.map_err(|error| ConnectError::Certificate(path.to_owned(), error))
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Transport {
    Unix(PathBuf),
    Tcp(String),
    Tls(String, Certificates),
    /// TLS with the root certificate that the token names.
    Pinned(String, TokenText),
    /// The arguments of `ssh`, and the text that the remote command reads first from its standard input.
    Ssh(Vec<String>, Secret),
}

/// Text that is sent to a node, and never shown.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}

/// Address of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddress {
    transport: Transport,
    /// Sent with each request.
    pub(crate) token: Option<TokenText>,
    /// The address as the user wrote it.
    host: String,
}

impl NodeAddress {
    /// Parses `unix:///path`, `tcp://host:port` or `ssh://user@host`.
    pub fn parse(host: &str, certificates: Option<Certificates>) -> Result<Self, AddressError> {
        let transport = match host.split_once("://") {
            Some(("unix", path)) => Transport::Unix(PathBuf::from(path)),
            Some(("tcp" | "http" | "https", authority)) => {
                let authority = authority.trim_end_matches('/');
                let has_port = authority.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
                let default = if certificates.is_some() { 2376 } else { 2375 };
                let authority = if has_port { authority.to_owned() } else { format!("{authority}:{default}") };
                match certificates {
                    Some(certificates) => Transport::Tls(authority, certificates),
                    None => Transport::Tcp(authority),
                }
            }
            Some(("ssh", _)) => Transport::Ssh(SshAddress::parse(host)?.arguments(), Secret::default()),
            _ => return Err(AddressError::Scheme(host.to_owned())),
        };
        Ok(Self { transport, token: None, host: host.to_owned() })
    }

    /// The same node, to which requests are sent with a token. TCP then always has TLS.
    #[must_use]
    pub fn with_token(self, token: TokenText) -> Self {
        let transport = match self.transport {
            Transport::Tcp(authority) if self.host.contains(&authority) => Transport::Pinned(authority, token.clone()),
            // The user has given no port.
            Transport::Tcp(authority) => {
                Transport::Pinned(format!("{}:2376", authority.trim_end_matches(":2375")), token.clone())
            }
            other => other,
        };
        Self { transport, token: Some(token), host: self.host }
    }

    /// The address of a node that `ssh` reaches with these arguments. The command there reads `first` before the
    /// connection starts. `host` is for messages.
    pub fn through_ssh(arguments: Vec<String>, first: Secret, host: String) -> Self {
        Self { transport: Transport::Ssh(arguments, first), token: None, host }
    }

    /// The address as the user wrote it.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Connects to the node.
    pub async fn connect(&self) -> Result<Box<dyn Stream>> {
        if self.host == DEFAULT_HOST && !cfg!(target_os = "linux") {
            return Err(Error::NoNode);
        }
        let opened = tokio::time::timeout(CONNECT_TIMEOUT, self.open()).await;
        let opened = opened.unwrap_or_else(|elapsed| Err(elapsed.into()));
        opened.map_err(|source| Error::Connect { host: self.host.clone(), source })
    }

    async fn open(&self) -> Result<Box<dyn Stream>, ConnectError> {
        Ok(match &self.transport {
            #[cfg(unix)]
            Transport::Unix(path) => Box::new(tokio::net::UnixStream::connect(path).await?),
            #[cfg(not(unix))]
            Transport::Unix(_) => return Err(io::Error::other("Windows can use only ssh:// and tcp://").into()),
            Transport::Tcp(authority) => Box::new(TcpStream::connect(authority).await?),
            Transport::Tls(authority, certificates) => {
                let name = authority.rsplit_once(':').map_or(authority.as_str(), |(name, _)| name);
                let name = ServerName::try_from(name.trim_matches(['[', ']']).to_owned())?;
                let stream = TcpStream::connect(authority).await?;
                Box::new(certificates.connector(self.token.is_some())?.connect(name, stream).await?)
            }
            Transport::Pinned(authority, token) => {
                let (connector, stream) = (
                    crate::pinned_root::connector(token).map_err(io::Error::other)?,
                    TcpStream::connect(authority).await?,
                );
                let refused = |error: io::Error| {
                    if error.kind() == io::ErrorKind::InvalidData {
                        ConnectError::OtherSwarm(error)
                    } else {
                        error.into()
                    }
                };
                Box::new(connector.connect(ServerName::try_from(SERVER_NAME)?, stream).await.map_err(refused)?)
            }
            Transport::Ssh(arguments, first) => {
                let mut command = Command::new("ssh");
                command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
                let mut child = command.kill_on_drop(cfg!(windows)).spawn().map_err(ConnectError::Ssh)?;
                let (mut input, output) = (child.stdin.take(), child.stdout.take());
                if let Some(input) = &mut input {
                    input.write_all(first.0.as_bytes()).await?;
                }
                // ssh exits when its standard input is closed.
                let waiting = tokio::spawn(async move { child.wait().await });
                let _process = cfg!(windows).then(|| AbortOnDropHandle::new(waiting));
                Box::new(tokio::io::join(
                    output.ok_or_else(|| io::Error::other("the standard output of ssh can't be read"))?,
                    ChildInput { pipe: input, _process },
                ))
            }
        })
    }
}

/// Standard input of a child process. A shutdown closes it.
struct ChildInput {
    pipe: Option<ChildStdin>,
    /// Kills the process on Windows. A thread reads its output there, and the process can't end before that thread.
    _process: Option<AbortOnDropHandle<io::Result<ExitStatus>>>,
}

impl AsyncWrite for ChildInput {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &mut self.pipe {
            Some(input) => Pin::new(input).poll_write(cx, bytes),
            None => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        self.pipe.as_mut().map_or(Poll::Ready(Ok(())), |input| Pin::new(input).poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        self.pipe = None;
        Poll::Ready(Ok(()))
    }
}

/// The parts of `ssh://[USER@]HOST[:PORT][/SOCKET]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SshAddress {
    /// `None`: the settings of ssh decide.
    pub user: Option<String>,
    /// A name or an address, without the brackets of IPv6.
    pub host: String,
    /// `None`: the settings of ssh decide.
    pub port: Option<u16>,
    /// The path of the daemon's socket on that machine. `None`: the default one.
    pub socket: Option<String>,
}

impl SshAddress {
    /// Parses an address that begins with `ssh://`.
    pub fn parse(text: &str) -> Result<Self, AddressError> {
        let uri: Uri = text.parse().map_err(|error| AddressError::Uri(text.to_owned(), error))?;
        if uri.scheme_str() != Some("ssh") {
            return Err(AddressError::Scheme(text.to_owned()));
        }
        let authority = uri.authority().filter(|authority| !authority.host().is_empty()).ok_or(AddressError::NoHost)?;
        let (user, place) = authority.as_str().rsplit_once('@').unwrap_or(("", authority.as_str()));
        if user.contains(':') {
            return Err(AddressError::Password);
        }
        if place != authority.host() && authority.port().is_none() {
            return Err(AddressError::Port(place.to_owned()));
        }
        let socket = uri.path().trim_end_matches('/');
        if !socket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte)) {
            return Err(AddressError::SocketPath(socket.to_owned()));
        }
        let given = |part: &str| (!part.is_empty()).then(|| part.to_owned());
        let host = authority.host().trim_matches(['[', ']']).to_owned();
        Ok(Self { user: given(user), host, port: authority.port_u16(), socket: given(socket) })
    }

    /// Arguments for `ssh`: runs `skep system dial-stdio` on the host, which forwards the connection to its socket.
    fn arguments(self) -> Vec<String> {
        let option = |flag: &str, value: Option<String>| value.map_or(Vec::new(), |value| vec![flag.to_owned(), value]);
        let mut arguments = vec!["-T".to_owned()];
        arguments.extend(option("-l", self.user));
        arguments.extend(option("-p", self.port.map(|port| port.to_string())));
        arguments.extend(["--".to_owned(), self.host, "skep".to_owned()]);
        arguments.extend(option("--host", self.socket.map(|socket| format!("unix://{socket}"))));
        arguments.extend(["system", "dial-stdio"].map(str::to_owned));
        arguments
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_parsed_or_refused() -> Result<(), AddressError> {
        let certificates = Certificates::in_directory(Path::new("/c"));
        let ssh = |words: &str| Transport::Ssh(words.split(' ').map(str::to_owned).collect(), Secret::default());
        for (host, tls, transport) in [
            ("unix:///run/x.sock", true, Transport::Unix("/run/x.sock".into())),
            ("tcp://10.0.0.1:1", false, Transport::Tcp("10.0.0.1:1".to_owned())),
            ("tcp://h", false, Transport::Tcp("h:2375".to_owned())),
            ("tcp://h", true, Transport::Tls("h:2376".to_owned(), certificates.clone())),
            ("http://[::1]:1/", false, Transport::Tcp("[::1]:1".to_owned())),
            ("ssh://h", false, ssh("-T -- h skep system dial-stdio")),
            // A host name must not become an option of ssh.
            ("ssh://-x", false, ssh("-T -- -x skep system dial-stdio")),
            ("ssh://me@h:23/run/s", false, ssh("-T -l me -p 23 -- h skep --host unix:///run/s system dial-stdio")),
        ] {
            assert_eq!(NodeAddress::parse(host, tls.then(|| certificates.clone()))?.transport, transport, "{host}");
        }
        for host in ["", "ssh://", "ssh://a:b@h", "ssh://h:x", "ssh://h/$(reboot)", "/run/x.sock", "npipe://x"] {
            assert!(NodeAddress::parse(host, None).is_err(), "{host}");
        }
        Ok(())
    }
}
