//! Input of a token that would take much time or memory.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use skep_tests::{Cluster, eventually};

use super::{admin, body, open, project, refused};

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
    let budget = "exceeded its limit";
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
        ensure!(tasks.contains("exceeded its limit"), "{tasks}");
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
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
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

/// `[ab]*a[ab]{200}(?:[ab]?){3000}[^ab]` in a query. It needs seconds for one long line of `a` and `b`.
const EXPENSIVE_PATTERN: &str = "%5Bab%5D*a%5Bab%5D%7B200%7D(%3F:%5Bab%5D%3F)%7B3000%7D%5B%5Eab%5D";

/// Writes 64 times `LONG_LINE`, and then `finished`.
const LONG_LOG: &str = r#"
services:
  web:
    image: busybox
    command: [sh, -c, 'n=0; while [ $$n -lt 64 ]; do echo $$LINE; n=$$((n+1)); done; echo finished; exec sleep 1000']
    environment: {LINE: LONG_LINE}
    stop_signal: SIGKILL
    deploy: {update_config: {monitor: 1ms}}
"#;

/// Fails unless `read` returns the last line of [`LONG_LOG`] in much less time than the expensive searches need.
fn promptly(what: &str, read: impl FnOnce() -> Result<String>) -> Result<()> {
    let (started, text) = (Instant::now(), read()?);
    ensure!(text.contains("finished"), "{what}: {text:.300}");
    ensure!(started.elapsed() < Duration::from_secs(20), "{what} took {:?}", started.elapsed());
    Ok(())
}

#[test]
fn expensive_log_searches_delay_no_administrator_and_end_with_their_token() -> Result<()> {
    let cluster = Cluster::up("search", 1, 1)?;
    cluster.load_shell("n1")?;
    let letter = |number: u64| if number.wrapping_pow(7).count_ones() & 1 == 0 { 'a' } else { 'b' };
    let files = project(&LONG_LOG.replace("LONG_LINE", &(0..16_000).map(letter).collect::<String>()))?;
    admin(&cluster, &format!("stack deploy -c {}/compose.yaml shop", files.path().display()))?;
    let last_line = || admin(&cluster, "service logs --tail 1 shop_web");
    eventually("the whole log", || promptly("the log", last_line))?;
    let search = |token: &str, query: &str| {
        let (status, stream) =
            open(&cluster, "n1", token, &format!("GET /services/shop_web/logs?stdout=1&{query}"), "")?;
        ensure!(status == 200, "{query}: {status}");
        Ok(stream)
    };
    let expensive_searches = |token: &str| -> Result<Vec<UnixStream>> {
        let variants = ["", "tail=1&", "follow=1&"].repeat(12);
        variants.iter().map(|variant| search(token, &format!("{variant}grep={EXPENSIVE_PATTERN}"))).collect()
    };

    let token = admin(&cluster, "token create ci --role deploy --logs --stack shop")?;
    let _searches = expensive_searches(&token)?;
    promptly("the log", last_line)?;
    promptly("the search of an administrator", || admin(&cluster, "service logs --grep ^fin shop_web"))?;
    admin(&cluster, "token revoke ci")?;
    // The next token of the stack has the same account, so it would wait for the searches of the first one.
    let next = admin(&cluster, "token create next --role deploy --logs --stack shop")?;
    promptly("a search after the revocation", || body(search(&next, "grep=finished")?))?;
    drop(expensive_searches(&next)?);
    promptly("a search after the clients have left", || body(search(&next, "grep=finished")?))?;
    cluster.down()
}
