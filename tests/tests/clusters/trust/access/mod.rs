//! Tokens and roles. The stack `shop` is that of the tokens, and `bank` is the foreign one.

mod budget;
mod one_off;
mod pipeline;
mod reach;
mod sockets;
mod walk;

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use skep_tests::Cluster;

/// A stack with one object of each kind. `NAME` stands for its name.
const STACK: &str = r#"
services:
  web:
    image: busybox
    command: [sh, -c, "echo NAME-output; exec sleep 1000"]
    environment: {PASSWORD: NAME-value}
    stop_signal: SIGKILL
    volumes: ["data:/data"]
    secrets: [key]
    configs: [file]
    deploy:
      placement: {constraints: [node.hostname == n2]}
      update_config: {monitor: 1ms}
volumes: {data: {}}
secrets: {key: {file: ./content}}
configs: {file: {file: ./content}}
"#;
/// The content of its secret and config, and the same in Base64.
const CONTENT: [&str; 2] = ["top-secret-1", "dG9wLXNlY3JldC0x"];

/// Runs a command with all rights on n1.
fn admin(cluster: &Cluster, line: &str) -> Result<String> {
    Ok(cluster.skep("n1", &line.split(' ').collect::<Vec<_>>())?.trim().to_owned())
}

fn project(compose: &str) -> Result<tempfile::TempDir> {
    let directory = tempfile::tempdir()?;
    std::fs::write(directory.path().join("compose.yaml"), compose)?;
    std::fs::write(directory.path().join("content"), CONTENT[0])?;
    Ok(directory)
}

fn deploy(cluster: &Cluster, name: &str) -> Result<()> {
    let files = project(&STACK.replace("NAME", name))?;
    admin(cluster, &format!("stack deploy -c {}/compose.yaml {name}", files.path().display())).map(drop)
}

fn output(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned();
    ensure!(output.status.success(), "{text}");
    Ok(text)
}

fn refused(result: Result<String>, reason: &str) -> Result<()> {
    match result {
        Err(error) if error.to_string().contains(reason) => Ok(()),
        other => bail!("expected a refusal with {reason:?}: {other:?}"),
    }
}

/// Sends a request, such as `GET /info`, to the socket of a node. With HTTP 1.0, the response ends with the connection.
fn open(cluster: &Cluster, node: &str, token: &str, request: &str, body: &str) -> Result<(u16, UnixStream)> {
    let mut stream = UnixStream::connect(cluster.lab.socket(node))?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    stream.write_all(
        format!("{request} HTTP/1.0\r\nAuthorization: Bearer {token}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
            .as_bytes(),
    )?;
    let mut start = [0; 12];
    stream.read_exact(&mut start).with_context(|| request.to_owned())?;
    Ok((std::str::from_utf8(&start[9..])?.parse()?, stream))
}

/// The body of a response.
fn body(mut stream: UnixStream) -> Result<String> {
    let mut rest = Vec::new();
    stream.read_to_end(&mut rest)?;
    Ok(String::from_utf8_lossy(&rest).split_once("\r\n\r\n").context("no end of the headers")?.1.to_owned())
}
