//! Keys and frames for a small cluster.

use std::collections::HashMap;
use std::time::Duration;

use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::buffer::Buffer;
use ratatui::style::Color;
use serde_json::{Value, from_value, json};
use skep_model::usage::{ContainerUsage, Reading};
use tokio::time::Instant;

use crate::app::{App, Effect};
use crate::logs::{LogEvent, LogOrigin};
use crate::observed::{FetchError, LiveUsage, NodeRole, Trends, Update};
use crate::shell::ShellTarget;
use crate::{SortKey, draw, keys, observed};
use skep_client::lines::LineDecoder;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const HOSTILE: &str = "\x1b[2J\u{9b}\u{202e}日本";

fn refusal(text: &str) -> FetchError {
    FetchError::Client(skep_client::Error::Stream(text.to_owned()))
}

fn service(name: &str, running: u64, desired: u64) -> Value {
    let spec = json!({"Name": name, "TaskTemplate": {"ContainerSpec": {"Image": format!("{name}:1@sha256:0")}}});
    json!({"ID": format!("id-{name}"), "Spec": spec, "ServiceStatus": {"RunningTasks": running, "DesiredTasks": desired}})
}

/// The id of a task is also its time of creation.
fn task((id, service, slot, node, state, desired): (&str, &str, u64, &str, &str, &str)) -> Value {
    json!({
        "ID": id, "Version": {}, "CreatedAt": id, "UpdatedAt": id, "ServiceID": format!("id-{service}"), "Slot": slot,
        "NodeID": format!("id-{node}"), "DesiredState": desired, "Spec": {"ContainerSpec": {"Image": service}},
        "Status": {"Timestamp": id, "State": state, "ContainerStatus": {"ContainerID": format!("c-{id}")}},
    })
}

fn node((name, state): (&str, &str)) -> Value {
    let description = json!({"Hostname": name, "Resources": {"NanoCPUs": 2_000_000_000, "MemoryBytes": 1_u64 << 32}});
    json!({"ID": format!("id-{name}"), "Description": description, "Status": {"State": state, "Addr": "10.0.0.1"}})
}

fn wave(peak: f32) -> Vec<Option<f32>> {
    (0..60_u8).map(|at| (at > 8).then(|| peak * f32::from(at % 20) / 19.0)).collect()
}

fn containers(has_nodes: bool) -> Vec<ContainerUsage> {
    let all = [
        ("c-t2", "web.1.t2", Some("web"), "n1", 12.5, 30),
        ("c-t3", "web.10.t3", Some("web"), "n2", 3.0, 28),
        ("c-t4", "db.1.t4", Some("db"), "n2", 8.0, 700),
        ("c-x", HOSTILE, None, "n1", 0.0, 1),
    ];
    let used = |(id, name, service, node, cpu_percent, mebibytes): (&str, &str, Option<&str>, &str, f64, u64)| {
        ContainerUsage {
            id: id.to_owned(),
            name: name.to_owned(),
            image: "image".to_owned(),
            service: service.map(str::to_owned),
            node: has_nodes.then(|| node.to_owned()),
            cpu_percent,
            memory: mebibytes << 20,
            received: (cpu_percent * 1000.0) as u64,
            ..ContainerUsage::default()
        }
    };
    all.map(used).into()
}

/// A node without a history. Its containers are known.
fn app(role: NodeRole, now: Instant) -> App {
    let mut app = App::new(role, None, SortKey::Cpu);
    let reading = |number: u32| {
        let cpu_ns = u64::from(number * number) * 150_000_000;
        Reading { at: 30 * number, cpu_ns, memory: 1 << 20, received: cpu_ns / 9000, sent: 0 }
    };
    let trends = Trends::of_readings(&(0..12).map(reading).collect::<Vec<_>>());
    let containers = containers(role == NodeRole::Manager);
    app.update(Update::Usage(Ok(LiveUsage { containers, warning: None })), now);
    app.update(Update::Trends(Ok(HashMap::from([("c-t2".to_owned(), trends)]))), now);
    app.update(Update::History(Err(refusal("the daemon is too old to keep a history"))), now);
    app
}

/// A manager of three nodes, of which one is down.
fn manager(now: Instant) -> Result<App> {
    let mut app = app(NodeRole::Manager, now);
    let tasks = [
        ("t1", "web", 1, "n3", "running", "shutdown"),
        ("t2", "web", 1, "n1", "running", "running"),
        ("t3", "web", 10, "n2", "running", "running"),
        ("t4", "db", 1, "n2", "running", "running"),
        ("t5", "mail", 1, "n1", "failed", "shutdown"),
        ("t6", "mail", 1, "n1", "failed", "shutdown"),
    ];
    let inventory = observed::Inventory {
        services: from_value(json!([service("web", 2, 2), service("db", 1, 1), service("mail", 0, 1)]))?,
        tasks: from_value(json!(tasks.map(task)))?,
        nodes: from_value(json!([("n1", "ready"), ("n2", "ready"), ("n3", "down")].map(node)))?,
    };
    let condition = |object, id, kind, message| json!({"Object": {"Kind": object, "ID": id}, "Kind": kind, "Severity": "critical", "Message": message});
    let conditions = [
        condition("node", "id-n3", "down", "node n3 is down"),
        condition("service", "id-mail", "crash-loop", "service mail crashes at each start"),
    ];
    let machine = |name: &str, cpu: f32| {
        json!({
            "ID": format!("id-{name}"), "Name": name, "CPU": wave(cpu), "CPUs": 2, "Memory": vec![1.5e9; 60],
            "MemoryTotal": 4e9, "Disk": [3e9], "DiskTotal": 1e10, "Received": wave(2e6),
        })
    };
    let web = json!({"Name": "web", "CPU": wave(15.0), "Memory": wave(6e7), "Sent": wave(2e4), "Requests": wave(42.0)});
    let history = json!({
        "Nodes": [machine("n1", 60.0), machine("n2", 180.0)], "Services": [web], "Missing": ["node n3 is down"],
    });
    app.update(Update::Inventory(Ok(inventory)), now);
    app.update(Update::Health(Ok(from_value(json!({"Current": true, "Conditions": conditions}))?)), now);
    app.update(Update::History(Ok(from_value(history)?)), now);
    Ok(app)
}

/// Returns the effect of the last key.
fn type_keys(app: &mut App, input: &str) -> Option<Effect> {
    keys::parse(input).into_iter().fold(None, |_, key| app.press(key))
}

fn render(app: &mut App, (width, height): (u16, u16), now: Instant, has_colors: bool) -> Result<Buffer> {
    let mut terminal = Terminal::new(TestBackend::new(width, height))?;
    terminal.draw(|frame| draw::frame(frame, app, now, has_colors))?;
    Ok(terminal.backend().buffer().clone())
}

fn screen(app: &mut App, size: (u16, u16), now: Instant) -> Result<String> {
    let buffer = render(app, size, now, true)?;
    let lines =
        buffer.content.chunks(size.0.into()).map(|line| line.iter().map(|cell| cell.symbol()).collect::<String>());
    Ok(lines.map(|line| format!("|{}\n", line.trim_end())).collect())
}

fn add_log(app: &mut App) {
    let line = |second, task, text| format!("2026-12-24T03:00:0{second}.0Z com.docker.swarm.task.id={task} {text}\n");
    let text = line(2, "t2", "GET / 200") + &line(1, "t3", "listening") + &line(3, "removed-task", HOSTILE);
    app.extend_log(LogEvent::Lines(LineDecoder::new(true, false).decode(text.as_bytes())));
}

#[test]
fn keys_choose_the_rows() -> Result {
    for (input, expected) in [
        ("", "[mail] web db"),
        ("jjjk", "mail [web] db"),
        ("Gg", "[mail] web db"),
        ("o", "[mail] db web"),
        ("jooo", "db mail [web]"),
        ("j\r", "[web.1] web.10"),
        ("/DB\r\r", "[db.1]"),
        ("/DB\r\r\x1b", "[db]"),
        ("/DB\r\r\x1b\x1b", "mail web [db]"),
        ("/crash", "[mail]"),
        ("/qx\x7f\x7fw", "[web]"),
        ("/none\rj\rls", ""),
        ("\t/mail", "[mail.1]"),
        ("3", "[n3] n2 n1"),
        ("\x1b[Zj\r", "[db.1] web.10"),
        ("?j", "[mail] web db"),
        ("lj2\x1b", "[mail] web db"),
    ] {
        let mut app = manager(Instant::now())?;
        type_keys(&mut app, input);
        let name = |(at, row): (usize, &crate::rows::ListRow)| {
            if at == app.selected { format!("[{}]", row.name) } else { row.name.clone() }
        };
        assert_eq!(app.rows.iter().enumerate().map(name).collect::<Vec<_>>().join(" "), expected, "{input:?}");
    }
    Ok(())
}

#[test]
fn keys_have_effects() -> Result {
    let log = |origin: fn(String) -> LogOrigin, id: &str| Some(Effect::OpenLog(origin(id.to_owned())));
    let shell = |name: &str, id: &str| Some(Effect::Shell(ShellTarget { name: name.into(), container: id.into() }));
    for (input, expected) in [
        ("q", Some(Effect::Quit)),
        ("/q", None),
        ("/\x03", Some(Effect::Quit)),
        ("jl", log(LogOrigin::Service, "id-web")),
        ("l\x1b", Some(Effect::CloseLog)),
        ("l/x\r\x1b", None),
        ("\r\r", log(LogOrigin::Task, "t6")),
        ("2/2J\rl", log(LogOrigin::Container, "n1/c-x")),
        ("3l", None),
        ("js", shell("web.1", "c-t2")),
        ("j\rjs", shell("web.10", "c-t3")),
        ("2/2J\rs", shell("\u{fffd}[2J\u{fffd}\u{fffd}日本", "n1/c-x")),
        ("s", None),
    ] {
        assert_eq!(type_keys(&mut manager(Instant::now())?, input), expected, "{input:?}");
    }
    Ok(())
}

#[test]
fn screens_of_a_manager() -> Result {
    let (now, mut text) = (Instant::now(), String::new());
    for (input, size) in [
        ("", (80, 12)),
        ("2", (80, 13)),
        ("3", (80, 12)),
        ("", (200, 11)),
        ("2G", (50, 10)),
        ("l", (80, 9)),
        ("?", (80, 18)),
    ] {
        let mut app = manager(now)?;
        type_keys(&mut app, input);
        add_log(&mut app);
        text += &format!("keys {input:?}, {size:?}\n{}\n", screen(&mut app, size, now)?);
    }
    insta::assert_snapshot!(text);
    Ok(())
}

#[test]
fn screens_of_a_worker_without_history() -> Result {
    let (now, mut text) = (Instant::now(), String::new());
    for input in ["", "1", "3", "3\r/db"] {
        let mut app = app(NodeRole::Worker, now);
        type_keys(&mut app, input);
        text += &format!("keys {input:?}\n{}\n", screen(&mut app, (80, 11), now)?);
    }
    insta::assert_snapshot!(text);
    Ok(())
}

#[test]
fn only_a_current_report_is_called_healthy() -> Result {
    let report = |current| {
        let totals = json!({"Nodes": 3, "Services": 1, "RunningTasks": 2});
        from_value(json!({"Healthy": true, "Current": current, "Totals": totals}))
            .map(|report| Update::Health(Ok(report)))
    };
    let now = Instant::now();
    for (update, expected) in [
        (Update::Role(Ok(NodeRole::Manager)), "● healthy  3 nodes, 1 service, 2 tasks"),
        (report(false)?, "▲ health unknown  the managers did not confirm the state"),
        (Update::Health(Err(refusal("refused"))), "▲ health unknown  refused"),
        (Update::Role(Err(refusal("closed"))), "✗ no connection  the list is 42 seconds old  trying again"),
        (Update::Usage(Err(refusal("closed"))), "● healthy  the list is 42 seconds old  3 nodes, 1 service, 2 tasks"),
    ] {
        let mut app = manager(now)?;
        app.update(report(true)?, now);
        app.update(update, now);
        let text = screen(&mut app, (80, 24), now + Duration::from_secs(42))?;
        assert_eq!(text.lines().next(), Some(format!("| {expected}").as_str()));
    }
    Ok(())
}

#[test]
fn each_screen_fits_any_size_without_colours_and_control_characters() -> Result {
    let now = Instant::now();
    for input in ["", "2/2J\r", "3G\r", "l", "?", "/日本"] {
        for size in [(0, 0), (1, 1), (3, 2), (200, 1), (1, 50), (12, 7), (80, 24)] {
            let mut app = manager(now)?;
            type_keys(&mut app, input);
            add_log(&mut app);
            app.notice = Some(HOSTILE.to_owned());
            for cell in render(&mut app, size, now, false)?.content {
                assert!(cell.symbol().chars().all(skep_common::text::is_printable), "{input:?} {size:?}");
                assert_eq!((cell.fg, cell.bg), (Color::Reset, Color::Reset));
            }
        }
    }
    Ok(())
}
