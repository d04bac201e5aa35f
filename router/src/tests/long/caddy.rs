//! Puts the router and Caddy before the same server, and compares what the server and the client get.
//!
//! Each variation of a request or response is tried alone, and those without a difference also in random combinations.
//! One with a difference names its row in the reference, and has to differ.

use std::collections::BTreeSet;
use std::io::Read;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use proptest::prelude::Strategy;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use proptest::{collection, sample};
use skep_net_testkit::DEADLINE;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::{SECRET, start};
use crate::Site;
use crate::tests::http2::{self, GOAWAY, HEADERS, RESET, WHOLE};
use crate::tests::rig::{Rig, Wire, config, site};

const REFERENCE: &str = include_str!("../../../../docs/reference/router.md");
/// The rows are described there.
const VARIATIONS: &str = include_str!("variations.txt");
const COMBINATIONS: usize = 3000;
/// Without full duplex, Caddy closes the body of a request when it flushes the response. If it has not yet read
/// the end of that body, it aborts the exchange.
const CADDY: &str = r#"cat > Caddyfile <<END
    {
        admin off
        auto_https off
        persist_config off
        servers {
            protocols h1 h2c
            enable_full_duplex
        }
    }
    http://:$PORT {
        bind 127.0.0.1
        encode gzip
        reverse_proxy ORIGIN {
            transport http {
                compression off
            }
        }
    }
END
    HOME=$PWD XDG_DATA_HOME=$PWD XDG_CONFIG_HOME=$PWD exec "$PACKAGE/bin/caddy" run"#;
/// The headers of one connection, and those that a proxy adds.
const UNCOMPARED: [&str; 13] = [
    "connection",
    "content-length",
    "transfer-encoding",
    "date",
    "server",
    "via",
    "vary",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-port",
    "x-forwarded-proto",
    "x-real-ip",
    "trailer",
];

/// A change of one part of the exchange.
#[derive(Debug, Clone)]
struct Variation {
    part: &'static str,
    /// Each character stands for the byte with its number.
    text: String,
    /// Words of the reference; `None`: both proxies do the same.
    difference: Option<&'static str>,
}

fn variations() -> Result<Vec<Variation>> {
    let mut found = Vec::new();
    for line in VARIATIONS.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (line, difference) = line.split_once(" => ").map_or((line, None), |(line, words)| (line, Some(words)));
        let (part, text) = line.split_once(' ').context(line)?;
        let (count, text) = text.split_once(" x ").map_or((Ok(1), text), |(count, text)| (count.parse(), text));
        let text = percent_encoding::percent_decode_str(&text.replace('|', "\r\n")).map(char::from).collect::<String>();
        found.push(Variation { part, text: text.repeat(count?), difference });
    }
    for byte in (0..=0xffu8).filter(|byte| !b"\r\n%".contains(byte)).map(char::from) {
        let same = |part, text| Variation { part, text, difference: None };
        found.extend([same("path", format!("/a{byte}b")), same("query", format!("&a={byte}b"))]);
        found.extend([
            same("header", format!("X-Value: a{byte}b\r\n")),
            same("answer-header", format!("X-Value: a{byte}b\r\n")),
        ]);
        found.push(same("header", format!("X-A{byte}b: c\r\n")));
    }
    Ok(found)
}

/// The bytes of a request and of its response.
fn exchange(variations: &[Variation]) -> [Vec<u8>; 2] {
    let texts = |part: &'static str| {
        variations.iter().filter(move |variation| variation.part == part).map(|variation| variation.text.as_str())
    };
    let (all, last) = (|part| texts(part).collect::<String>(), |part, usual| texts(part).next_back().unwrap_or(usual));
    let target = format!("/p{}?q{}", all("path"), all("query"));
    let line = format!("{} {target} HTTP/1.1\r\nHost: a\r\n", last("method", "POST"));
    let request = [texts("start").next_back().unwrap_or(&line), &all("header"), last("body", "\r\n")].concat();
    let (status, body) = (last("status", "HTTP/1.1 200 OK\r\n"), last("answer-body", "Content-Length: 2\r\n\r\nok"));
    let response =
        [status, "Content-Type: text/plain\r\nX-Origin: 1\r\nConnection: close\r\n", &all("answer-header"), body];
    let long = response.concat().replace("LONG", &"text ".repeat(400));
    [request, long].map(|text| text.chars().map(|character| character as u8).collect())
}

/// A message without what depends on its connection.
#[derive(Debug, Clone, PartialEq)]
struct Message {
    /// The method and the decoded target, or the status.
    start: String,
    /// With the trailers. The names are in lower case.
    headers: Vec<String>,
    body: String,
}

async fn line(wire: &mut Wire) -> Result<String> {
    let mut bytes = Vec::new();
    ensure!(wire.0.read_until(b'\n', &mut bytes).await? > 0, "closed");
    Ok(bytes.trim_ascii_end().iter().copied().map(char::from).collect())
}

async fn headers(wire: &mut Wire) -> Result<Vec<(String, String)>> {
    let mut headers = Vec::new();
    while let Some((name, value)) = line(wire).await?.split_once(':') {
        headers.push((name.to_ascii_lowercase(), value.trim_ascii().to_owned()));
    }
    Ok(headers)
}

/// Reads what a proxy has written. `is_head`: it is the response to `HEAD`.
async fn read(wire: &mut Wire, is_head: bool) -> Result<Message> {
    let (first, mut fields, mut body) = (line(wire).await?, headers(wire).await?, Vec::new());
    let (word, rest) = first.split_once(' ').context("no space")?;
    let second =
        rest.split(' ').next().unwrap_or_default().chars().map(|character| character as u8).collect::<Vec<_>>();
    let second = percent_encoding::percent_decode(&second).collect::<Vec<_>>().escape_ascii().to_string();
    let is_response = word.starts_with("HTTP/");
    let value = |wanted: &str| fields.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.clone());
    let (length, is_gzip) = (value("content-length"), value("content-encoding").is_some_and(|coding| coding == "gzip"));
    match (value("transfer-encoding"), length) {
        _ if is_response && (is_head || second.starts_with('1') || second == "204" || second == "304") => {}
        (Some(_), _) => {
            while let size @ 1.. = usize::from_str_radix(&line(wire).await?, 16)? {
                body.extend(&wire.bytes(size + 2).await?[..size]);
            }
            fields.extend(headers(wire).await?);
        }
        (None, Some(length)) => body = wire.bytes(length.parse()?).await?,
        (None, None) if is_response => drop(wire.0.read_to_end(&mut body).await?),
        (None, None) => {}
    }
    if is_gzip && !body.is_empty() {
        flate2::read::GzDecoder::new(&std::mem::take(&mut body)[..]).read_to_end(&mut body)?;
    }
    fields.retain(|(name, _)| !UNCOMPARED.contains(&name.as_str()));
    fields.sort_by(|one, other| one.0.cmp(&other.0));
    Ok(Message {
        start: if is_response { second } else { format!("{word} {second}") },
        headers: fields.iter().map(|(name, value)| format!("{name}: {value}")).collect(),
        body: body.escape_ascii().to_string(),
    })
}

/// The response that the server gives, and the last request that it has got completely.
#[derive(Default)]
struct Origin {
    response: Vec<u8>,
    request: Option<Message>,
}

async fn serve(listener: TcpListener, origin: Arc<Mutex<Origin>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let (mut wire, origin) = (Wire(BufReader::new(stream)), origin.clone());
        tokio::spawn(async move {
            let request = read(&mut wire, false).await?;
            origin.lock().request = Some(request);
            let response = origin.lock().response.clone();
            wire.send(response).await
        });
    }
}

/// What the server has got, and the responses. `None`: the proxy has refused it, or has not passed all of it.
type Outcome = (Option<Message>, Option<Vec<Message>>);

async fn outcome(proxy: SocketAddr, origin: &Mutex<Origin>, variations: &[Variation]) -> Result<Outcome> {
    let [request, response] = exchange(variations);
    *origin.lock() = Origin { response, request: None };
    let ask = async {
        let (mut client, mut responses) = (Wire::open(1, proxy, &request).await?, Vec::new());
        loop {
            let response = read(&mut client, request.starts_with(b"HEAD")).await?;
            let is_last = !matches!(&*response.start, "100" | "102" | "103");
            // Each proxy sends this status by itself.
            responses.extend((response.start != "100").then_some(response));
            if is_last {
                return anyhow::Ok(responses);
            }
        }
    };
    let mut responses = timeout(DEADLINE, ask).await.with_context(|| format!("{proxy}: {variations:?}"))?.ok();
    let is_refusal =
        |message: &Message| message.start.as_str() >= "400" && !message.headers.contains(&"x-origin: 1".to_owned());
    responses.take_if(|responses| responses.iter().any(is_refusal));
    // Of a proxy's own answer, only the status counts.
    let request = origin.lock().request.take();
    responses.iter_mut().flatten().filter(|_| request.is_none()).for_each(|response| response.headers.clear());
    Ok((request, responses))
}

/// What the server gets for a target that is sent with HTTP/2.
async fn over_http2(proxy: SocketAddr, origin: &Mutex<Origin>, variation: &Variation) -> Result<Option<Message>> {
    let [request, response] = exchange(std::slice::from_ref(variation));
    *origin.lock() = Origin { response, request: None };
    let line = request.split(|byte| *byte == b'\r').next().context("no line")?;
    let mut path = Vec::new();
    httlib_huffman::encode(&line["POST ".len()..line.len() - " HTTP/1.1".len()], &mut path)?;
    let fields = [b"\x83\x86\x01\x01a\x04", &[0x80 | path.len() as u8][..], &path].concat();
    let mut client = Wire::open(1, proxy, http2::opening(&[http2::frame(HEADERS, WHOLE, 1, &fields)])).await?;
    http2::next(&mut client, &[HEADERS, RESET, GOAWAY]).await?;
    Ok(origin.lock().request.take())
}

#[tokio::test]
#[ignore = "long: make test-full"]
async fn the_router_differs_from_caddy_only_as_the_reference_says() -> Result<()> {
    let (listener, directory) = (TcpListener::bind("127.0.0.1:0").await?, tempfile::tempdir()?);
    let (server, response) = (listener.local_addr()?, format!("HTTP/1.0 200 OK\r\n\r\n{SECRET}").into());
    let origin = Arc::new(Mutex::new(Origin { response, request: None }));
    tokio::spawn(serve(listener, origin.clone()));
    let script = CADDY.replace("ORIGIN", &server.to_string());
    let Some((caddy, _group)) = start("caddy", &script, directory.path()).await? else { return Ok(()) };
    let rig = Rig::new(config([Site { compress: true, ..site("a", &[server]) }]))?;
    let (all, mut accepted, mut problems) = (variations()?, Vec::new(), Vec::new());
    for variation in &all {
        let one = std::slice::from_ref(variation);
        let (ours, theirs) = (outcome(rig.http, &origin, one).await?, outcome(caddy, &origin, one).await?);
        if (ours == theirs) == variation.difference.is_some() {
            problems.push(report(one, &ours, &theirs));
        } else if ours == theirs && ours.1.is_some() {
            accepted.push(variation.clone());
        }
        if matches!(variation.part, "path" | "query") && variation.difference.is_none() {
            let ours = over_http2(rig.http, &origin, variation).await?;
            // Caddy passes a space on, which ends the target for the server.
            let is_split = variation.text.contains(' ');
            let theirs = over_http2(caddy, &origin, variation).await?.filter(|_| !is_split);
            problems.extend((ours != theirs).then(|| format!("HTTP/2 {}", report(one, &ours, &theirs))));
        }
    }
    let count = accepted.len();
    ensure!(count > all.len() / 2, "only {count} of {} variations are accepted", all.len());
    // The many variations of single bytes must not displace the others.
    let parts: BTreeSet<_> = accepted.iter().map(|variation| variation.part).collect();
    let of_part = move |part| {
        sample::select(accepted.iter().filter(|variation| variation.part == part).cloned().collect::<Vec<_>>())
    };
    let random = collection::vec(sample::select(Vec::from_iter(parts)).prop_flat_map(of_part), 2..8);
    let mut runner = TestRunner::deterministic();
    let cases = std::iter::from_fn(|| Some(random.new_tree(&mut runner).ok()?.current()));
    for case in cases.filter(|case| !has_chunks_in_version_1_0(case)).take(COMBINATIONS) {
        let (ours, theirs) = (outcome(rig.http, &origin, &case).await?, outcome(caddy, &origin, &case).await?);
        problems.extend((ours != theirs).then(|| report(&case, &ours, &theirs)));
    }
    println!("both accept {count} of {} variations; {COMBINATIONS} combinations of them were compared", all.len());
    ensure!(problems.is_empty(), "{} problems:\n{}", problems.len(), problems[..problems.len().min(100)].join("\n"));
    Ok(())
}

/// The difference that two variations make together. `variations.txt` has it for requests and for responses.
fn has_chunks_in_version_1_0(case: &[Variation]) -> bool {
    let messages = exchange(case).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    messages.iter().any(|text| text.contains("HTTP/1.0") && text.contains("Transfer-Encoding"))
}

fn report(case: &[Variation], ours: &impl std::fmt::Debug, theirs: &impl std::fmt::Debug) -> String {
    let short = |text: String| text.chars().take(600).collect::<String>();
    let case: Vec<_> = case
        .iter()
        .map(|variation| format!("{} {:.70}", variation.part, variation.text.escape_debug().to_string()))
        .collect();
    format!("{case:?}\n  router: {}\n  Caddy:  {}", short(format!("{ours:?}")), short(format!("{theirs:?}")))
}

#[test]
fn the_reference_has_each_difference_from_caddy() -> Result<()> {
    let table = REFERENCE.split_once("## Differences from Caddy").context("no section")?.1;
    for words in variations()?.iter().filter_map(|variation| variation.difference) {
        ensure!(table.contains(words), "docs/reference/router.md lacks {words:?}");
    }
    Ok(())
}
