//! Connects a WebSocket to a shell in a task. Binary messages are the terminal's bytes. A text from the browser is a
//! new size, and one to the browser says why the shell has ended.

use std::time::Duration;

use axum::Extension;
use axum::extract::Path;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::response::Response;
use bytes::BytesMut;
use skep_client::Client;
use skep_client::containers::TerminalSize;
use skep_model::docker::ExecConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::error::{Error, Result, required};

const SCRIPT: &str = "command -v bash >/dev/null && exec bash; exec sh";
/// Ctrl-C and Ctrl-D, for a program, the shell around it, and one more level.
const HANG_UP: [u8; 6] = [3, 4, 3, 4, 3, 4];
/// Ctrl-C discards the input that is not read yet.
const KEY_PAUSE: Duration = Duration::from_millis(200);
/// The browser divides a longer paste.
const MAX_MESSAGE: usize = 64 << 10;
/// Keeps proxies from closing a quiet connection, and finds a browser that is gone.
const PING_INTERVAL: Duration = Duration::from_secs(20);

pub(crate) async fn connect(
    Extension(client): Extension<Client>,
    Path(task): Path<String>,
    upgrade: WebSocketUpgrade,
) -> Response {
    upgrade.max_message_size(MAX_MESSAGE).max_frame_size(MAX_MESSAGE).on_upgrade(async move |mut socket| {
        let reason = Box::pin(relay(&client, &task, &mut socket)).await.unwrap_or_else(|error| error.text());
        // Ignored: the browser may be gone.
        let _ = socket.send(Message::text(reason)).await;
        let _ = socket.send(Message::Close(None)).await;
    })
}

/// Returns a sentence about the end of the shell.
async fn relay(client: &Client, task: &str, socket: &mut WebSocket) -> Result<String> {
    let process = required(create(client, task)).await?;
    let (mut output, mut input) = tokio::io::split(required(client.execs().start(&process, true)).await?);
    let (mut buffer, mut pings) = (BytesMut::new(), tokio::time::interval(PING_INTERVAL));
    let mut has_input = false;
    loop {
        buffer.reserve(MAX_MESSAGE);
        let is_open = tokio::select! {
            read = output.read_buf(&mut buffer) => {
                matches!(read, Ok(1..)) && socket.send(Message::Binary(buffer.split().freeze())).await.is_ok()
            }
            message = socket.recv() => match message {
                Some(Ok(Message::Binary(bytes))) => {
                    has_input = true;
                    required(async { Ok::<_, Error>(input.write_all(&bytes).await.is_ok()) }).await?
                }
                Some(Ok(Message::Text(size))) => {
                    if let Ok((columns, rows)) = serde_json::from_str(&size) {
                        // Ignored: the process may have ended, which its output shows.
                        let _ = required(client.execs().resize(&process, TerminalSize { rows, columns })).await;
                    }
                    true
                }
                Some(Ok(Message::Ping(_) | Message::Pong(_))) => true,
                Some(Ok(Message::Close(_)) | Err(_)) | None => false,
            },
            _ = pings.tick() => socket.send(Message::Ping(Vec::new().into())).await.is_ok(),
        };
        if !is_open {
            break;
        }
    }
    let mut state = required(client.execs().get(&process)).await?;
    // The API can't signal a process, and a terminal has no end of input. So a shell that has lost its browser gets
    // these keys.
    for key in HANG_UP {
        if state.running != Some(true) {
            break;
        }
        required(async { Ok::<_, Error>(input.write_all(&[key]).await.is_ok()) }).await?;
        tokio::time::sleep(KEY_PAUSE).await;
        state = required(client.execs().get(&process)).await?;
    }
    Ok(match state.exit_code.filter(|_| state.running != Some(true)) {
        Some(126 | 127) if !has_input => "This task has no shell: its image lacks the program sh.".to_owned(),
        Some(code) => format!("The shell has ended with exit code {code}. Reload the page for a new one."),
        None => "The connection to the shell has ended. Reload the page for a new one.".to_owned(),
    })
}

async fn create(client: &Client, task: &str) -> Result<String> {
    let container = client.tasks().get(task).await?.status.container_status.and_then(|status| status.container_id);
    let container = container.ok_or_else(|| Error::Refused("the task has no container".to_owned()))?;
    let config = ExecConfig {
        attach_stdin: Some(true),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        tty: Some(true),
        env: Some(vec!["TERM=xterm-256color".to_owned()]),
        cmd: Some(["sh", "-c", SCRIPT].map(str::to_owned).into()),
        ..ExecConfig::default()
    };
    Ok(client.execs().create(&container, &config).await?)
}
