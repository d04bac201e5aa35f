//! `/containers/{id}/top`: lists processes in the format of ps(1). Pure, except for reading user names and the clock.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use procfs::{Current as _, Meminfo, Uptime};
use serde_json::{Value, json};
use skep_engine::{Engine, Process};

use crate::ApiError;
use crate::protocol::params::{Params, Path};

/// Properties of the host that the columns need.
#[derive(Debug, Default)]
struct HostFacts {
    /// User names by uid.
    users: BTreeMap<u32, String>,
    /// Time since boot.
    uptime: Duration,
    /// Current time, Unix seconds.
    now: i64,
    /// Memory in KiB.
    memory_kib: u64,
}

/// A column of ps: keyword, title, and its value for a process.
type Column = (&'static str, &'static str, fn(&Process, &HostFacts) -> String);

const COLUMNS: &[Column] = &[
    ("user", "USER", |process, machine| user(process, machine)),
    ("uname", "UID", |process, machine| user(process, machine)),
    ("uid", "UID", |process, _| process.uid.to_string()),
    ("pid", "PID", |process, _| process.pid.to_string()),
    ("ppid", "PPID", |process, _| process.parent.to_string()),
    ("c", "C", |process, machine| format!("{:.0}", share(process, machine))),
    ("pcpu", "%CPU", |process, machine| format!("{:.1}", share(process, machine))),
    ("pmem", "%MEM", |process, machine| {
        let tenths = process.memory.resident_kib.saturating_mul(1000) / machine.memory_kib.max(1);
        format!("{}.{}", tenths / 10, tenths % 10)
    }),
    ("vsz", "VSZ", |process, _| process.memory.virtual_kib.to_string()),
    ("rss", "RSS", |process, _| process.memory.resident_kib.to_string()),
    ("tty", "TT", |process, _| terminal(process)),
    ("gid", "GID", |process, _| process.gid.to_string()),
    ("pgid", "PGID", |process, _| process.process_group.to_string()),
    ("sid", "SID", |process, _| process.session.to_string()),
    ("tpgid", "TPGID", |process, _| process.foreground.to_string()),
    ("f", "F", |process, _| (process.flags >> 6 & 7).to_string()),
    ("s", "S", |process, _| process.state.to_string()),
    ("priority", "PRI", |process, _| process.priority.to_string()),
    ("pri", "PRI", |process, _| (39 - process.priority).to_string()),
    ("opri", "PRI", |process, _| (60 + process.priority).to_string()),
    ("psr", "PSR", |process, _| process.last_cpu.to_string()),
    ("sz", "SZ", |process, _| (process.memory.virtual_kib / 4).to_string()),
    // Unknown values are shown as a dash, as in ps.
    ("addr", "ADDR", |_, _| "-".to_owned()),
    ("wchan", "WCHAN", |_, _| "-".to_owned()),
    ("etimes", "ELAPSED", |process, machine| machine.uptime.saturating_sub(process.started).as_secs().to_string()),
    ("cmd", "CMD", |process, _| process.command.clone()),
    ("stat", "STAT", |process, _| process.state.to_string()),
    ("stime", "STIME", |process, machine| started(process, machine)),
    ("start", "START", |process, machine| started(process, machine)),
    ("etime", "ELAPSED", |process, machine| time(machine.uptime.saturating_sub(process.started), false)),
    ("time", "TIME", |process, _| time(process.cpu, true)),
    ("ni", "NI", |process, _| process.nice.to_string()),
    ("nlwp", "NLWP", |process, _| process.threads.to_string()),
    ("comm", "COMMAND", |process, _| process.name.clone()),
    ("args", "COMMAND", |process, _| process.command.clone()),
];

/// Alternative keywords of columns.
const ALIASES: [(&str, &str); 10] = [
    ("cputime", "time"),
    ("command", "args"),
    ("ucmd", "comm"),
    ("%cpu", "pcpu"),
    ("%mem", "pmem"),
    ("euser", "user"),
    ("pgrp", "pgid"),
    ("state", "s"),
    ("tt", "tty"),
    ("nice", "ni"),
];

/// The formats of ps: whether the options have no dash, the letters that select a format, and its columns. The first
/// match counts.
const FORMATS: [(bool, &str, &str); 11] = [
    (true, "u", "user,pid,pcpu,pmem,vsz,rss,tty=TTY,stat,start,time,args"),
    (true, "j", "ppid,pid,pgid,sid,tty=TTY,tpgid,stat,uid,time,args"),
    (true, "l", "f,uid,pid,ppid,priority,ni,vsz,rss,wchan,stat,tty=TTY,time,args"),
    (true, "", "pid,tty=TTY,stat,time,args"),
    (false, "ly", "s,uid,pid,ppid,c,opri,ni,rss,sz,wchan,tty=TTY,time,comm=CMD"),
    (false, "lf", "f,s,uname,pid,ppid,c,opri,ni,addr,sz,wchan,stime,tty=TTY,time,cmd"),
    (false, "l", "f,s,uid,pid,ppid,c,opri,ni,addr,sz,wchan,tty=TTY,time,comm=CMD"),
    (false, "F", "uname,pid,ppid,c,sz,rss,psr,stime,tty=TTY,time,cmd"),
    (false, "f", "uname,pid,ppid,c,stime,tty=TTY,time,cmd"),
    (false, "j", "pid,pgid,sid,tty=TTY,time,comm=CMD"),
    (false, "", "pid,tty=TTY,time,comm=CMD"),
];

fn user(process: &Process, machine: &HostFacts) -> String {
    machine.users.get(&process.uid).cloned().unwrap_or_else(|| process.uid.to_string())
}

/// CPU usage since the process started, in percent of one CPU.
fn share(process: &Process, machine: &HostFacts) -> f64 {
    let ran = machine.uptime.saturating_sub(process.started).as_secs_f64();
    if ran > 0.0 { process.cpu.as_secs_f64() * 100.0 / ran } else { 0.0 }
}

fn terminal(process: &Process) -> String {
    // Pseudo-terminals have the major numbers 136 to 143.
    match (process.terminal >> 8 & 0xfff, process.terminal & 0xff) {
        (0, 0) => "?".to_owned(),
        (major @ 136..=143, minor) => format!("pts/{}", (major - 136) * 256 + minor),
        (_, minor) => format!("tty{minor}"),
    }
}

fn started(process: &Process, machine: &HostFacts) -> String {
    let age = machine.uptime.saturating_sub(process.started);
    let second = machine.now.saturating_sub(i64::try_from(age.as_secs()).unwrap_or(0));
    let time = jiff::Timestamp::from_second(second).unwrap_or_default().to_zoned_datetime(jiff::tz::TimeZone::system());
    let format = if age < Duration::from_secs(86_400) { "%H:%M" } else { "%b%d" };
    time.strftime(format).to_string()
}

/// Formats as `[days-]hh:mm:ss`. Without `hours`, leading zero parts are left out.
fn time(time: Duration, hours: bool) -> String {
    let seconds = time.as_secs();
    let (days, rest) = (seconds / 86_400, seconds % 86_400);
    let (hour, minute, second) = (rest / 3600, rest / 60 % 60, rest % 60);
    match (days, hour) {
        (0, 0) if !hours => format!("{minute:02}:{second:02}"),
        (0, _) => format!("{hour:02}:{minute:02}:{second:02}"),
        _ => format!("{days}-{hour:02}:{minute:02}:{second:02}"),
    }
}

/// Parses arguments of ps into columns: keyword and title.
fn columns(arguments: &str) -> Result<Vec<(String, String)>, ApiError> {
    let mut words = if arguments.trim().is_empty() { "-ef" } else { arguments }.split_whitespace();
    let (mut lists, mut letters, mut is_bsd) = (Vec::new(), String::new(), false);
    while let Some(word) = words.next() {
        let word = if word == "--format" { "-o" } else { word };
        let flags = word.strip_prefix('-').unwrap_or(word);
        let (flags, list) = flags.split_once('o').map_or((flags, None), |(flags, list)| (flags, Some(list)));
        // ps reads `-aux` as `aux`.
        let without_dash = !word.starts_with('-') || flags.contains('x');
        let known = if without_dash { "axwefujl" } else { "AaewHfFjly" };
        if !flags.chars().all(|flag| known.contains(flag)) {
            let text = format!("ps: unsupported option {word:?}; use a format such as -ef, -l or aux, or -o COLUMNS");
            return Err(ApiError::bad_request(text));
        }
        is_bsd |= without_dash;
        letters.push_str(flags);
        match list {
            Some("") => lists.push(words.next().ok_or_else(|| ApiError::bad_request("-o needs a list of columns"))?),
            list => lists.extend(list),
        }
    }
    if lists.is_empty() {
        let format =
            FORMATS.iter().find(|(bsd, needed, _)| *bsd == is_bsd && needed.chars().all(|flag| letters.contains(flag)));
        lists.extend(format.map(|(.., list)| *list));
    }
    let names: Vec<_> = lists.iter().flat_map(|list| list.split(',')).filter(|name| !name.is_empty()).collect();
    if names.len() > COLUMNS.len() {
        return Err(ApiError::bad_request(format!("ps: too many columns; name at most {}", COLUMNS.len())));
    }
    names.into_iter().map(column).collect()
}

/// Parses `KEYWORD[:WIDTH][=TITLE]`.
fn column(text: &str) -> Result<(String, String), ApiError> {
    let (name, title) = text.split_once('=').map_or((text, None), |(name, title)| (name, Some(title)));
    let name = name.split(':').next().unwrap_or(name);
    let name = ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, name)| name);
    let found = COLUMNS.iter().find(|(keyword, ..)| *keyword == name);
    let (_, own, _) = found.ok_or_else(|| ApiError::bad_request(format!("ps: unknown column {name:?}")))?;
    Ok((name.to_owned(), title.unwrap_or(own).to_owned()))
}

fn row(process: &Process, machine: &HostFacts, columns: &[(String, String)]) -> Vec<String> {
    let value = |name: &str| COLUMNS.iter().find(|(keyword, ..)| *keyword == name).map(|(.., value)| value);
    columns.iter().filter_map(|(name, _)| value(name)).map(|value| value(process, machine)).collect()
}

fn machine() -> HostFacts {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let user = |line: &str| {
        let mut parts = line.split(':');
        let name = parts.next()?.to_owned();
        Some((parts.nth(1)?.parse().ok()?, name))
    };
    // If a uid has several names, the first one is used.
    let users = read("/etc/passwd").lines().rev().filter_map(user).collect();
    HostFacts {
        users,
        uptime: Uptime::current().map(|uptime| uptime.uptime_duration()).unwrap_or_default(),
        now: jiff::Timestamp::now().as_second(),
        memory_kib: Meminfo::current().map_or(0, |memory| memory.mem_total / 1024),
    }
}

pub(crate) async fn top(
    State(engine): State<Engine>,
    Path(name): Path,
    params: Params,
) -> Result<Json<Value>, ApiError> {
    let columns = columns(params.text("ps_args"))?;
    let processes = engine.containers().processes(&name).await?;
    let machine = machine();
    let rows: Vec<_> = processes.iter().map(|process| row(process, &machine, &columns)).collect();
    let titles: Vec<_> = columns.iter().map(|(_, title)| title).collect();
    Ok(Json(json!({ "Titles": titles, "Processes": rows })))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn titles(arguments: &str) -> Result<String, ApiError> {
        Ok(columns(arguments)?.into_iter().map(|(_, title)| title).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn ps_arguments_select_the_columns() {
        for (arguments, expected) in [
            ("", "UID PID PPID C STIME TTY TIME CMD"),
            ("-ef", "UID PID PPID C STIME TTY TIME CMD"),
            ("aux", "USER PID %CPU %MEM VSZ RSS TTY STAT START TIME COMMAND"),
            ("-e", "PID TTY TIME CMD"),
            ("-o pid,cmd", "PID CMD"),
            ("-eo pid=ID,user", "ID USER"),
            ("axo comm", "COMMAND"),
            ("bad", ""),
            ("-o pid=ID,%cpu", "ID %CPU"),
        ] {
            match titles(arguments) {
                Ok(titles) => assert_eq!(titles, expected, "{arguments}"),
                Err(error) => assert!(expected.is_empty(), "{arguments}: {error}"),
            }
        }
        assert!(titles("-o size").is_err_and(|error| error.message.contains("\"size\"")));
    }

    #[test]
    fn a_process_is_formatted_like_ps() {
        let machine = HostFacts {
            users: [(0, "root".to_owned())].into(),
            uptime: Duration::from_secs(90_100),
            now: 1_000_000,
            memory_kib: 1000,
        };
        let process = Process {
            pid: 7,
            cpu: Duration::from_secs(3700),
            started: Duration::from_secs(100),
            terminal: 136 << 8 | 3,
            memory: skep_engine::ProcessMemory { resident_kib: 25, ..Default::default() },
            command: "sh -c x".into(),
            ..Process::default()
        };
        let row = |arguments| columns(arguments).map(|columns| row(&process, &machine, &columns).join(" "));
        assert_eq!(
            row("-o user,pid,tty,time,etime,%mem,c,args"),
            Ok("root 7 pts/3 01:01:40 1-01:00:00 2.5 4 sh -c x".into())
        );
    }
}
