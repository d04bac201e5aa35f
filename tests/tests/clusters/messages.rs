//! Snapshot tests of the output of `skep`. Each topic is a session at a terminal; its transcript is kept in
//! `messages/`, so that a changed text is seen in review.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use regex_lite::Regex;
use skep_lab::Stage;
use skep_tests::{Cluster, artifact, eventually};
use tempfile::TempDir;

/// Patterns for text that differs between runs or machines, with their replacements.
const FILTERS: [(&str, &str); 14] = [
    (r"/run/skep-lab/[^/]+/n\d/", "/run/skep/"),
    (r"SWMTKN-1-[0-9a-z]{50}-[0-9a-z]{25}", "<token>"),
    (r"\b[0-9a-f]{64}\b", "<long id>"),
    (r"\b[0-9a-z]{25}\b", "<id>"),
    (r"\b[0-9a-f]{12}\b", "<short id>"),
    (concat!(r"\b", env!("CARGO_PKG_VERSION"), r"\b"), "<version>"),
    (r"\b(amd64|arm64)\b", "<arch>"),
    (r"([Ll]ess than a second|[Aa]bout an? \w+|\d+ \w+) ago", "<age> ago"),
    (r"<age> ago +\d+[sm].*\n", "<age> ago   <duration>\n"),
    (r"\bUp ([Ll]ess than a second|[Aa]bout an? \w+|\d+ \w+)", "Up <age>"),
    // How many steps are seen depends on the machine's speed.
    (r"(verify: Waiting|rollback: manually|\w+_\w+: \d+ out of|\d+/\d+: ).*\n", ""),
    (r"(overall progress: .*\n)+(overall progress: )", "$2"),
    (r"\bskepn[0-9a-f]{10}\b", "<bridge>"),
    (r"[ \t]+\n", "\n"),
];

/// A user's terminal: keeps the commands of one topic with their output.
struct Terminal<'a> {
    cluster: &'a Cluster,
    /// Where commands run.
    directory: TempDir,
    filters: Vec<(Regex, &'static str)>,
    variables: Vec<(&'static str, String)>,
    transcript: String,
    /// Topics whose transcript differs from the snapshot.
    changed: Vec<&'static str>,
}

impl<'a> Terminal<'a> {
    fn new(cluster: &'a Cluster) -> Result<Self> {
        let filters = FILTERS.iter().map(|(pattern, instead)| Ok((Regex::new(pattern)?, *instead)));
        Ok(Self {
            cluster,
            directory: tempfile::tempdir()?,
            filters: filters.collect::<Result<_>>()?,
            variables: Vec::new(),
            transcript: String::new(),
            changed: Vec::new(),
        })
    }

    /// Runs lines of a shell on the first node.
    fn run(&mut self, lines: &str) -> Result<()> {
        self.run_on("n1", lines)
    }

    fn run_on(&mut self, node: &str, lines: &str) -> Result<()> {
        for line in lines.lines().map(str::trim) {
            let answer = self.answer(node, line)?;
            self.transcript.push_str(&answer);
        }
        Ok(())
    }

    /// Repeats a line until its output has a text, and keeps that output.
    fn run_until(&mut self, line: &str, text: &str) -> Result<()> {
        let answer = eventually(text, || {
            let answer = self.answer("n1", line)?;
            ensure!(answer.contains(text), "{answer}");
            Ok(answer)
        })?;
        self.transcript.push_str(&answer);
        Ok(())
    }

    /// A line with its output and exit code.
    fn answer(&self, node: &str, line: &str) -> Result<String> {
        let mut command = self.cluster.lab.exec(node, "timeout")?;
        command.args(["100", "sh", "-c", line]).current_dir(&self.directory).stdin(Stdio::null());
        command.env("HOME", self.directory.path()).envs(self.variables.iter().map(|(name, value)| (name, value)));
        for name in ["COLUMNS", "DOCKER_CONTEXT", "DOCKER_CONFIG", "DOCKER_TLS_VERIFY"] {
            command.env_remove(name);
        }
        let output = command.output()?;
        let mut answer = format!("{node}$ {line}\n{}", self.filter(&output.stdout));
        for line in self.filter(&output.stderr).lines() {
            answer.push_str(format!("2> {line}").trim_end());
            answer.push('\n');
        }
        match output.status.code().context("killed")? {
            0 => {}
            code => answer.push_str(&format!("exit code {code}\n")),
        }
        answer.push('\n');
        Ok(answer)
    }

    fn filter(&self, output: &[u8]) -> String {
        let text = String::from_utf8_lossy(output).into_owned();
        let replace = |text: &str| {
            self.filters.iter().fold(text.to_owned(), |text, (from, to)| from.replace_all(&text, *to).into_owned())
        };
        replace(&align(&text, replace).unwrap_or(text))
    }

    /// Compares the transcript with its snapshot.
    fn end(&mut self, topic: &'static str) {
        let transcript = std::mem::take(&mut self.transcript);
        let mut settings = insta::Settings::clone_current();
        settings.set_snapshot_path("messages");
        settings.set_prepend_module_to_snapshot(false);
        settings.set_omit_expression(true);
        let compare = || settings.bind(|| insta::assert_snapshot!(topic, transcript));
        if catch_unwind(AssertUnwindSafe(compare)).is_err() {
            self.changed.push(topic);
        }
    }
}

/// Applies the filters to each cell of a table, and aligns the columns again. `None`: the text is not a table.
fn align(text: &str, replace: impl Fn(&str) -> String) -> Option<String> {
    let header = text.lines().next()?;
    let label = Regex::new("[A-Z]+( [A-Z]+)*").ok()?;
    let starts: Vec<usize> = label.find_iter(header).map(|label| label.start()).collect();
    if starts.len() < 2 || header.chars().any(|character| character.is_lowercase()) {
        return None;
    }
    let id = Regex::new(r"^[0-9a-z]{12}$").ok()?;
    let cells = |line: &str| -> Vec<String> {
        let ends = starts.iter().skip(1).copied().chain([usize::MAX]);
        let cell = |(start, end): (&usize, usize)| -> String {
            let cell: String = line.chars().skip(*start).take(end - start).collect();
            id.replace(&replace(cell.trim_end()), "<short id>").into_owned()
        };
        starts.iter().zip(ends).map(cell).collect()
    };
    let rows: Vec<Vec<String>> = text.lines().map(cells).collect();
    let width = |column: usize| rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
    let widths: Vec<usize> = (0..starts.len()).map(|column| width(column).unwrap_or(0) + 3).collect();
    let line = |row: &Vec<String>| row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
    Some(rows.iter().map(line).map(|line: String| format!("{}\n", line.trim_end())).collect())
}

#[test]
fn what_commands_print_is_reviewed() -> Result<()> {
    let cluster = Cluster::staged("messages", 2, 2, Stage::Daemons)?;
    for node in ["n1", "n2"] {
        cluster.skep(node, &["image", "load", "--input", &artifact("whoami.tar")?.to_string_lossy()])?;
    }
    cluster.load_shell("n1")?;
    let mut terminal = Terminal::new(&cluster)?;
    for (topic, session) in [
        ("command_line", command_line as fn(&mut Terminal<'_>) -> Result<()>),
        ("containers", containers),
        ("swarm", swarm),
        ("services", services),
        ("stacks", stacks),
        ("secrets", secrets),
        ("networks", networks),
        ("nodes", nodes),
    ] {
        session(&mut terminal)?;
        terminal.end(topic);
    }
    let changed = &terminal.changed;
    ensure!(changed.is_empty(), "texts changed: {changed:?}; CONTRIBUTING.md says how to accept them");
    drop(terminal);
    cluster.down()
}

fn command_line(terminal: &mut Terminal<'_>) -> Result<()> {
    terminal.run(
        "skep --help
        skep version
        skep sevrice ls
        skep service
        skep service create
        skep service ls --nothing
        skep service create --replicas many whoami
        skep stack deploy --compose-file app.yml app
        skep compose up
        skep --host unix:///run/nothing.sock service ls
        skep --host nowhere service ls
        skep --context nowhere service ls
        skep service ls
        skep service create --name web whoami
        skep swarm leave",
    )
}

fn containers(terminal: &mut Terminal<'_>) -> Result<()> {
    terminal.run(
        "skep run --name once busybox echo hello
        skep run --name once busybox echo hello
        skep run busybox nosuch
        skep run localhost:5/none
        skep run --detach --name web --publish 8090:80 --volume data:/data whoami
        skep run --detach --publish 8090:80 whoami
        skep run --memory 1k whoami
        skep run --network front whoami
        skep ps
        skep exec web nosuch
        skep exec once ls
        skep exec nosuch ls
        skep logs nosuch
        skep logs once
        skep cp web:/nosuch .
        skep cp nosuch.txt web:/
        skep start nosuch
        skep rm web
        skep volume rm data
        skep volume rm nosuch
        skep image rm whoami
        skep image rm nosuch
        skep pull localhost:5/none
        skep build .
        printf 'FROM busybox\\nRUM ls\\n' > Dockerfile; skep build .
        skep inspect nosuch
        skep rm --force web once
        skep volume rm data",
    )
}

fn swarm(terminal: &mut Terminal<'_>) -> Result<()> {
    terminal.run(
        "skep swarm init --advertise-addr eth7
        skep swarm init --availability away
        skep swarm init
        skep swarm init
        skep swarm join-token manager
        skep swarm join-token boss",
    )?;
    let token = terminal.cluster.skep("n1", &["swarm", "join-token", "--quiet", "worker"])?;
    terminal.variables.push(("TOKEN", token.trim().to_owned()));
    terminal.variables.push(("N1", terminal.cluster.lab.address("n1")?));
    terminal.run_on(
        "n2",
        "skep swarm join $N1:2377
        skep swarm join --token x $N1:2377
        skep swarm join --token ${TOKEN%?????}aaaaa $N1:2377
        skep swarm join --token $TOKEN $N1:2377
        skep swarm join --token $TOKEN $N1:2377
        skep node ls",
    )?;
    terminal.run_until("skep node ls --filter name=n2", "Ready")?;
    terminal.run(
        "skep swarm update --cert-expiry soon
        skep swarm update --cert-expiry 1m
        skep swarm unlock-key
        skep swarm leave",
    )?;
    // From here on tasks run on the first node.
    terminal.run("skep node update --availability pause n2")
}

fn services(terminal: &mut Terminal<'_>) -> Result<()> {
    terminal.run(
        "skep service create --name web --replicas 2 --publish 8080:80 whoami
        skep service ls
        skep service ps web
        skep service create --name web whoami
        skep service create --name 'my web' whoami
        skep service create --name other --publish 8080:80 whoami
        skep service create --name other --publish 80800:80 whoami
        skep service create --name other --network front whoami
        skep service create --name other --network none whoami
        skep service create --name other --secret password whoami
        skep service create --name other --constraint node.color=red whoami
        skep service create --name other --constraint 'node color == red' whoami
        skep service create --name other --mount type=bind,target=/data whoami
        skep service create --name other --limit-memory 1k whoami
        skep service create --name other --limit-memory much whoami
        skep service create --name other Whoami
        skep service create --name red --detach --constraint 'node.labels.color == red' whoami",
    )?;
    terminal.run_until("skep service ps --no-trunc red", "no suitable node")?;
    terminal.run(
        "skep service rollback red
        skep service update nosuch
        skep service scale web=many
        skep service scale web=1
        skep service update --image localhost:5/none web
        skep service rollback web
        skep service logs nosuch
        skep service ps nosuch
        skep service inspect nosuch
        skep service rm nosuch red web",
    )
}

/// A Compose file, its changes, and what the cluster says about them.
fn stacks(terminal: &mut Terminal<'_>) -> Result<()> {
    let file = "services:\n  web:\n    image: whoami\n    expose: [80]\n    environment: { MODE: \"${MODE}\" }\n    configs: \
                [settings]\n    deploy: { update_config: { monitor: 100ms } }\n\
                configs: { settings: { content: \"${MODE}\" } }\n";
    std::fs::write(terminal.directory.path().join("compose.yaml"), file)?;
    terminal.run(
        "skep stack diff shop
        MODE=one skep stack deploy --strict shop
        MODE=one skep stack deploy shop
        MODE=one skep stack diff shop
        MODE=two skep stack diff shop
        MODE=two skep stack deploy --note 'second mode' shop
        MODE=two skep stack deploy shop
        MODE=one skep stack deploy --expect-revision 1 shop
        skep stack wait shop
        skep stack rollback --plan shop
        skep stack history shop
        skep stack set shop
        skep stack set --env NOTHING=1 shop
        skep stack ls
        skep stack services shop
        skep stack rollback nosuch
        skep stack deploy --compose-file nosuch.yaml shop
        echo 'services: { web: { ports: [x] } }' | skep stack config --compose-file -
        skep service history shop_web
        skep service rollback --to 7 shop_web
        skep status
        skep status shop
        skep status n1
        skep status nosuch
        echo three | skep config update shop_settings -
        skep service port-forward shop_web 0
        skep service port-forward nosuch 80
        skep exec nosuch.1 ls
        skep stack rm shop
        skep stack rm shop",
    )
}

fn secrets(terminal: &mut Terminal<'_>) -> Result<()> {
    terminal.run(
        "echo hunter2 | skep secret create password -
        echo hunter3 | skep secret create password -
        skep secret create other nosuch.txt
        skep secret ls
        skep secret inspect nosuch
        skep service create --detach --name db --secret password whoami
        skep secret rm password
        skep secret rm nosuch
        skep service rm db",
    )
}

fn networks(terminal: &mut Terminal<'_>) -> Result<()> {
    terminal.run(
        "skep network create --driver overlay front
        skep network create --driver overlay front
        skep network create --driver magic other
        skep network create --driver overlay --subnet 10.0.0.0/33 other
        skep network create --driver overlay --subnet 10.0.0.0/24 other
        skep service create --detach --name web --network front whoami
        skep network rm front
        skep run --network front whoami
        skep run --network nosuch whoami
        skep network rm nosuch
        skep network rm bridge
        skep network inspect nosuch
        skep service rm web",
    )
}

fn nodes(terminal: &mut Terminal<'_>) -> Result<()> {
    terminal.run(
        "skep node inspect nosuch
        skep node rm n2
        skep node demote n1
        skep node promote n2
        skep node promote n2
        skep node demote n2
        skep node update --availability away n2
        skep node rm nosuch",
    )?;
    terminal.run_on("n2", "skep swarm leave")?;
    terminal.run_until("skep node rm n2", "n2\n\n")?;
    terminal.run("skep swarm leave --force")
}
