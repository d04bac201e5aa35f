//! The daemon's side: connects to the tunnel's process, starts it if necessary, and sends it the configuration.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use futures::{SinkExt, StreamExt};
use tokio::net::UnixStream;
use tokio::time::timeout;
use tokio_util::codec::{Framed, LinesCodec};

use crate::process::{MAX_LINE, SOCKET};
use crate::settings::{ControlMessage, Settings, TunnelResponse};

/// How long the process may take to start, and to answer: it may get little CPU time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between two tries to reach a process that starts.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// Why the tunnel can't be configured.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The process does not start.
    #[error("the process for encrypted networks can't be started: {0}")]
    Start(#[source] io::Error),
    /// The process does not answer.
    #[error("the process for encrypted networks is not responding")]
    Silent,
    /// The process can't apply the configuration.
    #[error("this node can't encrypt networks: {0}")]
    Refused(String),
}

type Connection = Framed<UnixStream, LinesCodec>;

/// The connection to the process of one node.
#[derive(Debug)]
pub struct Client {
    /// This binary.
    exe: PathBuf,
    directory: PathBuf,
    connection: Option<Connection>,
    /// The configuration that the process has confirmed.
    confirmed: Option<Settings>,
}

impl Client {
    /// `directory` contains the socket of the process and the namespace `ns` for the tunnel's link.
    #[must_use]
    pub fn new(exe: PathBuf, directory: PathBuf) -> Self {
        Self { exe, directory, connection: None, confirmed: None }
    }

    /// Applies a configuration. Does nothing if the process already has it.
    ///
    /// # Errors
    /// The process does not start, does not answer, or can't apply the configuration.
    pub async fn set(&mut self, settings: &Settings) -> Result<(), Error> {
        if self.confirmed.as_ref() == Some(settings) && self.is_connected() {
            return Ok(());
        }
        self.confirmed = None;
        let mut connection = match self.connection.take() {
            Some(connection) if is_open(&connection) => connection,
            _ => self.connect().await?,
        };
        let request = ControlMessage::Set(settings.clone());
        let mut answer = ask(&mut connection, &request).await?;
        if matches!(answer, TunnelResponse::Differs) {
            self.connection = Some(connection);
            self.stop().await;
            connection = self.connect().await?;
            answer = ask(&mut connection, &request).await?;
        }
        match answer {
            TunnelResponse::Done => {
                self.connection = Some(connection);
                self.confirmed = Some(settings.clone());
                Ok(())
            }
            TunnelResponse::Failed(why) => Err(Error::Refused(why)),
            TunnelResponse::Differs => Err(Error::Silent),
        }
    }

    /// Ends the process, if there is one.
    pub async fn stop(&mut self) {
        let connection = match self.connection.take() {
            Some(connection) => Some(connection),
            None => connect(&self.directory).await.ok(),
        };
        self.confirmed = None;
        if let Some(mut connection) = connection
            && let Ok(TunnelResponse::Done) = ask(&mut connection, &ControlMessage::Stop).await
        {
            // The process closes the connection when it ends.
            let _ = timeout(RESPONSE_TIMEOUT, connection.next()).await;
        }
    }

    fn is_connected(&self) -> bool {
        self.connection.as_ref().is_some_and(is_open)
    }

    async fn connect(&self) -> Result<Connection, Error> {
        if let Ok(connection) = connect(&self.directory).await {
            return Ok(connection);
        }
        let process = tokio::process::Command::new(&self.exe)
            .arg("tunnel")
            .arg(&self.directory)
            .env_clear()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .process_group(0)
            .spawn();
        // The process outlives the daemon. It ends on request, or when its namespace is removed.
        drop(process.map_err(Error::Start)?);
        let connected = async {
            loop {
                match connect(&self.directory).await {
                    Ok(connection) => return connection,
                    Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                }
            }
        };
        timeout(RESPONSE_TIMEOUT, connected).await.map_err(|_| Error::Silent)
    }
}

/// The process sends only answers: if data can be read now, the connection is closed.
fn is_open(connection: &Connection) -> bool {
    matches!(connection.get_ref().try_read(&mut [0]), Err(error) if error.kind() == io::ErrorKind::WouldBlock)
}

async fn connect(directory: &Path) -> io::Result<Connection> {
    let stream = UnixStream::connect(directory.join(SOCKET)).await?;
    Ok(Framed::new(stream, LinesCodec::new_with_max_length(MAX_LINE)))
}

async fn ask(connection: &mut Connection, request: &ControlMessage) -> Result<TunnelResponse, Error> {
    let asked = async {
        let request = serde_json::to_string(request).ok()?;
        connection.send(request).await.ok()?;
        let answer = connection.next().await?.ok()?;
        serde_json::from_str(&answer).ok()
    };
    timeout(RESPONSE_TIMEOUT, asked).await.ok().flatten().ok_or(Error::Silent)
}
