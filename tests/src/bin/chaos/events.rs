//! Follows the events of a manager on one connection, and repeatedly requests recent events with `since`. Both must
//! return the same events, without gaps or duplicates, including one for every acknowledged config.

use std::collections::{BTreeMap, VecDeque};
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// Only events of the swarm's objects: `{"scope":["swarm"]}`.
const FILTER: &str = "filters=%7B%22scope%22%3A%5B%22swarm%22%5D%7D";
/// The number of recent events to request. A daemon stores more than this.
const RECENT_EVENTS: usize = 100;
/// The number of events that are stored. More than are requested: on a busy machine, many events arrive while the
/// request takes place, and events may arrive in another order than their times.
const STORED_EVENTS: usize = 100 * RECENT_EVENTS;
/// The interval between two requests for recent events.
const RECENT_EVENTS_INTERVAL: Duration = Duration::from_secs(2);
/// After this time without an event, all pending events were read.
const IDLE_TIME: Duration = Duration::from_millis(100);
/// The timeout of a request for recent events.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an event may take after its change was acknowledged. The manager may have been disconnected or starved.
const MAX_EVENT_DELAY: Duration = Duration::from_secs(40);

/// Time, type, action and id of an event.
type Key = (i64, String, String, String);

/// A connection: the first and last time at which it was open.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Stream {
    pub(crate) manager: String,
    from: Duration,
    to: Duration,
    /// The number of "create" events for each config.
    created: BTreeMap<String, usize>,
}

/// The events of one manager.
#[derive(Debug, Default)]
pub(crate) struct EventResults {
    pub(crate) events: usize,
    pub(crate) streams: Vec<Stream>,
    pub(crate) violations: Vec<String>,
}

/// A config that a writer created: when the request was sent, and when it was acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CreatedConfig {
    pub(crate) name: String,
    pub(crate) asked: Duration,
    pub(crate) acknowledged: Duration,
}

/// The time in which a fault may have taken a node out of the managers' group. Only managers have the swarm's events.
#[derive(Debug)]
pub(crate) struct Absence {
    pub(crate) node: String,
    pub(crate) from: Duration,
    pub(crate) to: Duration,
}

/// Follows a manager until `stop` is set. Connects again after its daemon has ended.
pub(crate) fn follow(manager: &str, socket: &Path, begun: Instant, stop: &AtomicBool) -> Result<EventResults> {
    let mut followed = EventResults::default();
    while !stop.load(Ordering::Relaxed) {
        // An error means that the daemon has ended or can't answer.
        let _ = follow_one(manager, socket, begun, stop, &mut followed);
        std::thread::sleep(IDLE_TIME);
    }
    Ok(followed)
}

fn open(socket: &Path, query: &str, timeout: Duration) -> Result<BufReader<UnixStream>> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    write!(stream, "GET /events?{FILTER}{query} HTTP/1.0\r\nHost: skep\r\n\r\n")?;
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    reader.read_line(&mut line)?;
    ensure!(line.contains(" 200 "), "{line}");
    while line.trim() != "" {
        line.clear();
        reader.read_line(&mut line)?;
    }
    reader.get_ref().set_read_timeout(Some(timeout))?;
    Ok(reader)
}

fn parse(line: &[u8]) -> Result<(Key, Option<String>)> {
    let event: Value = serde_json::from_slice(line)?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let (kind, action) = (text(&event["Type"]), text(&event["Action"]));
    let created = (kind == "config" && action == "create").then(|| text(&event["Actor"]["Attributes"]["name"]));
    Ok(((event["timeNano"].as_i64().context("no time")?, kind, action, text(&event["Actor"]["ID"])), created))
}

fn follow_one(
    manager: &str,
    socket: &Path,
    begun: Instant,
    stop: &AtomicBool,
    followed: &mut EventResults,
) -> Result<()> {
    let mut reader = open(socket, "", IDLE_TIME)?;
    followed.streams.push(Stream { manager: manager.to_owned(), from: begun.elapsed(), ..Stream::default() });
    let (mut latest, mut partial, mut asked) = (VecDeque::new(), Vec::new(), Instant::now());
    while !stop.load(Ordering::Relaxed) {
        read_available(&mut reader, &mut partial, &mut latest, followed, begun)?;
        if asked.elapsed() < RECENT_EVENTS_INTERVAL || latest.len() < RECENT_EVENTS {
            continue;
        }
        asked = Instant::now();
        let recent: Vec<&Key> = latest.iter().rev().take(RECENT_EVENTS).collect();
        let (Some(since), Some(until)) =
            (recent.iter().map(|event| event.0).min(), recent.iter().map(|event| event.0).max())
        else {
            continue;
        };
        let within = |latest: &VecDeque<Key>| -> Vec<Key> {
            latest.iter().filter(|event| (since..=until).contains(&event.0)).cloned().collect()
        };
        let before = within(&latest);
        let time = |ns: i64| format!("{}.{:09}", ns / 1_000_000_000, ns % 1_000_000_000);
        let query = format!("&since={}&until={}", time(since), time(until));
        let mut past = String::new();
        open(socket, &query, ANSWER_TIMEOUT)?.read_to_string(&mut past)?;
        let past: Vec<Key> = past.lines().map(|line| Ok(parse(line.as_bytes())?.0)).collect::<Result<_>>()?;
        read_available(&mut reader, &mut partial, &mut latest, followed, begun)?;
        let after = within(&latest);
        if !past.starts_with(&before) || !after.starts_with(&past) {
            let counts = (before.len(), past.len(), after.len());
            let only = |one: &[Key], other: &[Key]| one.iter().find(|event| !other.contains(event)).cloned();
            let example = only(&past, &after).or_else(|| only(&before, &past));
            followed.violations.push(format!(
                "{manager} at {:.1} s: `since={}` told other events than the open stream: {counts:?}, for example {example:?}",
                begun.elapsed().as_secs_f64(),
                time(since)
            ));
        }
    }
    Ok(())
}

/// Reads events until none arrives for a short time.
fn read_available(
    reader: &mut BufReader<UnixStream>,
    partial: &mut Vec<u8>,
    latest: &mut VecDeque<Key>,
    followed: &mut EventResults,
    begun: Instant,
) -> Result<()> {
    loop {
        match reader.read_until(b'\n', partial) {
            Ok(0) => anyhow::bail!("the stream has ended"),
            Ok(_) if partial.ends_with(b"\n") => {}
            Ok(_) => continue,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                if let Some(stream) = followed.streams.last_mut() {
                    stream.to = begun.elapsed();
                }
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        }
        let (key, created) = parse(partial)?;
        partial.clear();
        followed.events += 1;
        if let (Some(name), Some(stream)) = (created, followed.streams.last_mut()) {
            *stream.created.entry(name).or_default() += 1;
        }
        if latest.len() == STORED_EVENTS {
            latest.pop_front();
        }
        latest.push_back(key);
    }
}

/// Config creations for which an open connection didn't receive exactly one event. An absent manager may have none.
pub(crate) fn missing(streams: &[Stream], created: &[CreatedConfig], absences: &[Absence]) -> Vec<String> {
    let mut wrong = Vec::new();
    for stream in streams {
        let lasted =
            |config: &&CreatedConfig| config.asked > stream.from && config.acknowledged + MAX_EVENT_DELAY < stream.to;
        for config in created.iter().filter(lasted) {
            let times = stream.created.get(&config.name).copied().unwrap_or(0);
            let explains = |absence: &Absence| {
                absence.node == stream.manager
                    && config.asked < absence.to
                    && absence.from < config.acknowledged + MAX_EVENT_DELAY
            };
            if times > 1 || (times == 0 && !absences.iter().any(explains)) {
                wrong.push(format!(
                    "{} told {times} times that config {} was created at {:.1} s, on a connection that was open all the time",
                    stream.manager,
                    config.name,
                    config.acknowledged.as_secs_f64()
                ));
            }
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_stream_receives_each_creation_once() {
        let seconds = Duration::from_secs;
        let created =
            |at: u64| CreatedConfig { name: format!("c{at}"), asked: seconds(at), acknowledged: seconds(at + 1) };
        let stream = Stream {
            manager: "n1".into(),
            from: seconds(10),
            to: seconds(100),
            created: BTreeMap::from([("c20".to_owned(), 1), ("c21".to_owned(), 2)]),
        };
        for (at, right) in [(5, true), (20, true), (21, false), (22, false), (90, true)] {
            assert_eq!(missing(std::slice::from_ref(&stream), &[created(at)], &[]).is_empty(), right, "{at}");
        }
        for (at, node, from, right) in [
            (22, "n1", 20, true),
            (21, "n1", 20, false),
            (22, "n2", 20, false),
            (22, "n1", 15, false),
            (22, "n1", 70, false),
        ] {
            let absence = Absence { node: node.into(), from: seconds(from), to: seconds(from + 5) };
            let wrong = missing(std::slice::from_ref(&stream), &[created(at)], &[absence]);
            assert_eq!(wrong.is_empty(), right, "{at}, and {node} is absent from {from}");
        }
    }
}
