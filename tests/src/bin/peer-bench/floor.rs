//! The least time that `docker run --rm` can take on this machine: Docker's client, with an engine that only starts a process in new
//! namespaces. It has no image, network, cgroup or filter of system calls, and stores nothing.

use std::io::{BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use anyhow::Result;

use crate::stage::command;
use crate::writes::read_message;

/// Answers on a new socket until this program ends.
pub(crate) fn serve(socket: &Path) -> Result<()> {
    let (listener, mut waiting) = (UnixListener::bind(socket)?, Vec::new());
    // After an error, the client fails.
    std::thread::spawn(move || listener.incoming().try_for_each(|client| answer(client?, &mut waiting)));
    Ok(())
}

/// Answers one request. `waiting`: the connections that end with the container, each with the rest of its answer.
fn answer(mut client: UnixStream, waiting: &mut Vec<(UnixStream, &'static str)>) -> Result<()> {
    const OK: &str = "HTTP/1.1 200 OK\r\nApi-Version: 1.41\r\nConnection: close\r\n\r\n";
    let (head, _) = read_message(&mut BufReader::new(&client))?;
    let path = head.split([' ', '?']).nth(1).unwrap_or_default();
    match path.rsplit('/').next() {
        Some("create") => write!(client, r#"{OK}{{"Id":"c"}}"#)?,
        Some("attach") => {
            client.write_all(b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n")?;
            waiting.push((client, ""));
        }
        Some("wait") => {
            client.write_all(OK.as_bytes())?;
            waiting.push((client, r#"{"StatusCode":0}"#));
        }
        Some("start") => {
            command(&["unshare", "--net", "--pid", "--ipc", "--uts", "--fork", "--mount-proc", "true"])?;
            client.write_all(OK.as_bytes())?;
            waiting.drain(..).try_for_each(|(mut client, rest)| client.write_all(rest.as_bytes()))?;
        }
        _ => client.write_all(OK.as_bytes())?,
    }
    Ok(())
}
