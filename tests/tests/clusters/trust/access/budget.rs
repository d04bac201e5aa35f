//! Input of a token that would take much time or memory.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use skep_tests::{Cluster, eventually};

use super::{admin, body, open, refused};

/// Sets `a` to 256 kB.
fn large_variable() -> String {
    format!("ARG a=x\n{}", "ARG a=$a$a\n".repeat(18))
}

/// A build context as a tar archive.
fn context(dockerfile: &str) -> Result<String> {
    let directory = tempfile::tempdir()?;
    std::fs::write(directory.path().join("Dockerfile"), dockerfile)?;
    Ok(String::from_utf8(Command::new("tar").args(["c", "Dockerfile"]).current_dir(&directory).output()?.stdout)?)
}

fn expensive_input(cluster: &Cluster, token: &str) -> Result<()> {
    let send = |request: &str, content: &str, reason: &str| {
        let text = body(open(cluster, "n1", token, request, content)?.1)?;
        let last = text.lines().last().unwrap_or_default();
        ensure!(last.contains(reason), "expected {reason:?}: {last:.500}");
        Ok(())
    };
    let outside = tempfile::tempdir()?;
    let (large, script) = (large_variable(), outside.path().join("script").display().to_string());
    let budget = "exceeds its budget";
    for (dockerfile, reason) in [
        (format!("{large}{}{}", "FROM x\n".repeat(20_000), "FROM $a\n".repeat(300)), budget),
        (format!("FROM scratch AS s\n{large}{}", "FROM s AS s\n".repeat(2000)), budget),
        (
            format!("FROM scratch\nCOPY {}/\n{}\n{}", "<<E ".repeat(2000), "x".repeat(1 << 18), "E\n".repeat(2000)),
            budget,
        ),
        (
            "FROM busybox\nRUN mknod /z c 1 5 || mkfifo /z\nFROM scratch\nCOPY --from=0 /z /\n".to_owned(),
            "not supported",
        ),
        (format!("FROM busybox\nRUN <<{script}\n#!/bin/sh\n{script}\n"), "has a slash"),
    ] {
        send("POST /build?t=shop-x", &context(&dockerfile)?, reason).with_context(|| format!("{dockerfile:.300}"))?;
    }
    send("POST /stacks/shop/deploy", &format!("[{}0]", r#"{"":0},"#.repeat(600_000)), budget)
}

fn templates(cluster: &Cluster) -> Result<()> {
    let create = format!("service create -d --name large --restart-condition none --label a={}", "x".repeat(100_000));
    refused(admin(cluster, &format!("{create} --hostname {} busybox", "{{.Service.Labels.a}}")), "with their labels")?;
    let variables: Vec<_> = (0..500).map(|number| format!("-e V{number}={}", "{{.Service.Labels.a}}")).collect();
    admin(cluster, &format!("{create} {} busybox", variables.join(" ")))?;
    eventually("the node rejects the task", || {
        let tasks = admin(cluster, "service ps --no-trunc large")?;
        ensure!(tasks.contains("exceeds its budget"), "{tasks}");
        Ok(())
    })
}

/// As many builds as a token may have, each of which would compute for hours.
fn revocation(cluster: &Cluster, token: &str) -> Result<()> {
    let endless = context(&format!("FROM scratch\n{}ARG b={}\n", large_variable(), "${a##*}".repeat(30_000)))?;
    let head = format!("Authorization: Bearer {token}\r\nContent-Length: {}", endless.len());
    // The server does not read from a connection that has the start of another request.
    let request = format!("POST /build?t=shop-x&q=1 HTTP/1.1\r\n{head}\r\n\r\n{endless}GET");
    let start = || {
        let mut stream = UnixStream::connect(cluster.lab.socket("n1"))?;
        stream.set_read_timeout(Some(std::time::Duration::from_secs(60)))?;
        stream.write_all(request.as_bytes())?;
        stream.read_exact(&mut [0; 12])?;
        anyhow::Ok(stream)
    };
    admin(cluster, "grant add shop --image tool")?;
    let mut granted = start()?;
    admin(cluster, "grant rm shop --image tool")?;
    if let Err(error) = granted.read_to_end(&mut Vec::new()) {
        ensure!(error.kind() == std::io::ErrorKind::ConnectionReset, "the build has outlived its grant: {error}");
    }
    let _builds = [start()?, start()?];
    ensure!(open(cluster, "n1", token, "GET /_ping", "")?.0 == 200);
    admin(cluster, "token revoke ci")?;
    // The next token of the stack gets a turn only when the work has ended.
    let next = admin(cluster, "token create next --role deploy --stack shop")?;
    let built = body(open(cluster, "n1", &next, "POST /build?t=shop-x", &context("FROM busybox\nRUN true\n")?)?.1)?;
    ensure!(built.contains("Successfully built"), "{built}");
    Ok(())
}

#[test]
fn the_work_for_a_token_has_a_budget_and_ends_with_the_token() -> Result<()> {
    let cluster = Cluster::up("budget", 1, 1)?;
    cluster.load_shell("n1")?;
    let token = admin(&cluster, "token create ci --role deploy --stack shop")?;
    expensive_input(&cluster, &token)?;
    templates(&cluster)?;
    revocation(&cluster, &token)?;
    cluster.down()
}
