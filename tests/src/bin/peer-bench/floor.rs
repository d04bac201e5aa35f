//! The least time that `docker run --rm` and `docker exec` can take on this machine: Docker's client, with an engine
//! that only starts a process and copies one stream. It has no image, network, cgroup or filter of system calls, and
//! stores nothing.

use std::io::{BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::stage::command;
use crate::writes::read_message;

const OK: &str = "HTTP/1.1 200 OK\r\nApi-Version: 1.41\r\nConnection: close\r\n\r\n";
const UPGRADED: &[u8] = b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n";
/// The size of pipes and buffers.
const CHUNK: usize = 256 << 10;

/// Answers on a new socket until this process ends.
pub(crate) fn serve(socket: &Path) -> Result<()> {
    let (listener, mut engine) = (UnixListener::bind(socket)?, MinimalEngine::default());
    // After an error, the client fails.
    std::thread::spawn(move || listener.incoming().try_for_each(|client| engine.answer(client?)));
    Ok(())
}

#[derive(Default)]
struct MinimalEngine {
    /// The connections that end with the container, each with the rest of its answer.
    waiting: Vec<(UnixStream, &'static str)>,
    /// The last request to create an exec instance.
    exec: Value,
}

impl MinimalEngine {
    /// Answers one request.
    fn answer(&mut self, mut client: UnixStream) -> Result<()> {
        let (head, body) = read_message(&mut BufReader::new(&client))?;
        let path = head.split([' ', '?']).nth(1).unwrap_or_default();
        match path.rsplit('/').next() {
            Some("create" | "json") => write!(client, r#"{OK}{{"Id":"c"}}"#)?,
            Some("exec") => {
                self.exec = serde_json::from_slice(body.as_ref())?;
                write!(client, r#"{OK}{{"Id":"e"}}"#)?;
            }
            Some("attach") => {
                client.write_all(UPGRADED)?;
                self.waiting.push((client, ""));
            }
            Some("wait") => {
                client.write_all(OK.as_bytes())?;
                self.waiting.push((client, r#"{"StatusCode":0}"#));
            }
            Some("start") if path.contains("/exec/") => self.exec(client)?,
            Some("start") => {
                command(&["unshare", "--net", "--pid", "--ipc", "--uts", "--fork", "--mount-proc", "true"])?;
                client.write_all(OK.as_bytes())?;
                self.waiting.drain(..).try_for_each(|(mut client, rest)| client.write_all(rest.as_bytes()))?;
            }
            _ => client.write_all(OK.as_bytes())?,
        }
        Ok(())
    }

    /// Copies all input, and then all output, with one blocking read and write for each chunk.
    fn exec(&self, mut client: UnixStream) -> Result<()> {
        client.write_all(UPGRADED)?;
        let mut program = Command::new("busybox");
        program.args(self.exec["Cmd"].as_array().into_iter().flatten().filter_map(Value::as_str));
        let mut program = program.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let (mut input, mut output) = program.stdin.take().zip(program.stdout.take()).context("no pipes")?;
        rustix::pipe::fcntl_setpipe_size(&input, CHUNK)?;
        rustix::pipe::fcntl_setpipe_size(&output, CHUNK)?;
        let mut buffer = vec![0; 8 + CHUNK];
        while let count @ 1.. = client.read(&mut buffer)? {
            input.write_all(&buffer[..count])?;
        }
        drop(input);
        while let count @ 1.. = output.read(&mut buffer[8..])? {
            // The header of a frame of standard output.
            buffer[..8].copy_from_slice(&((1 << 56) | count as u64).to_be_bytes());
            client.write_all(&buffer[..8 + count])?;
        }
        ensure!(program.wait()?.success(), "{} has failed", self.exec["Cmd"]);
        Ok(())
    }
}
