//! Tests of the `skep` binary with an in-memory node: command lines, output and exit codes. The commands for networks
//! and images need a container engine, and are tested in `tests/tests/clusters/engine/api.rs`.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

#[path = "../../../daemon/api/tests/api/api_fake/mod.rs"]
mod api_fake;
mod examples;

use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use api_fake::Mount;
use skep_api::serve;
use tokio::net::UnixListener;

/// Creating a service waits five seconds until its tasks count as stable.
const DEADLINE: Duration = Duration::from_secs(60);

struct Node {
    dir: tempfile::TempDir,
    host: String,
    fake: Arc<api_fake::Fake>,
}

struct CommandOutput {
    code: i32,
    out: String,
    err: String,
}

impl Node {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let listener = UnixListener::bind(&path).unwrap();
        let (api, fake) = api_fake::api(&[Mount::Node, Mount::Swarm, Mount::Events]);
        tokio::spawn(serve(api, listener, |_, _| skep_api::ClientOrigin::User(String::new())));
        Self { host: format!("unix://{}", path.display()), dir, fake }
    }

    fn file(&self, name: &str, content: &str) -> String {
        let path: PathBuf = self.dir.path().join(name);
        std::fs::write(&path, content).unwrap();
        path.display().to_string()
    }

    async fn skep(&self, line: &str) -> CommandOutput {
        self.args(&line.split_whitespace().collect::<Vec<_>>()).await
    }

    /// What bash offers for the last word of a line.
    async fn complete(&self, line: &str) -> Vec<String> {
        let words: Vec<&str> = ["--", "skep"].into_iter().chain(line.split(' ')).collect();
        let index = (words.len() - 2).to_string();
        let seen = self.run(&words, &[("SKEP_COMPLETE", "bash"), ("_CLAP_COMPLETE_INDEX", &index)]).await;
        assert_eq!((seen.code, seen.err.as_str()), (0, ""), "{line}");
        seen.out.lines().map(str::to_owned).collect()
    }

    async fn args(&self, args: &[&str]) -> CommandOutput {
        self.run(args, &[]).await
    }

    async fn run(&self, args: &[&str], variables: &[(&str, &str)]) -> CommandOutput {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_skep"));
        command.envs(variables.iter().copied());
        command.args(args).env_remove("SKEP_HOST").env("DOCKER_HOST", &self.host);
        command.stdin(Stdio::null()).kill_on_drop(true);
        let output = tokio::time::timeout(DEADLINE, command.output()).await;
        let Output { status, stdout, stderr } = output.unwrap_or_else(|_| panic!("{args:?} does not end")).unwrap();
        CommandOutput {
            code: status.code().unwrap_or(-1),
            out: String::from_utf8_lossy(&stdout).into_owned(),
            err: String::from_utf8_lossy(&stderr).into_owned(),
        }
    }

    async fn ok(&self, line: &str) -> String {
        let seen = self.skep(line).await;
        assert_eq!(seen.code, 0, "{line}: {}{}", seen.out, seen.err);
        seen.out
    }

    async fn fails(&self, line: &str, part: &str) {
        let seen = self.skep(line).await;
        assert_eq!(seen.code, 1, "{line}: {}{}", seen.out, seen.err);
        assert!(seen.err.starts_with("Error: ") && seen.err.contains(part), "{line}: {}", seen.err);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_swarm_and_its_services_are_managed() {
    let node = Node::start();
    node.fails("node ls", "This node is not a swarm manager. Use \"skep swarm init\" or \"skep swarm join\"").await;
    assert!(node.ok("swarm init").await.contains("skep swarm join --token SWMTKN-1-a-w 10.9.8.7:2377"));
    node.fails("swarm init", "already part of a swarm").await;
    let nodes = node.ok("node ls").await;
    assert!(
        nodes.starts_with("ID                            HOSTNAME   STATUS    AVAILABILITY   MANAGER STATUS"),
        "{nodes}"
    );
    assert!(nodes.contains(" *   fake       Ready     Active         Leader"), "{nodes}");

    let created = node.ok("service create --name web --replicas 3 -p 8080:80 busybox sleep 100").await;
    for part in ["overall progress: 3 out of 3 tasks\n", "verify: Service converged\n"] {
        assert!(created.contains(part), "{created}");
    }
    let listed = node.ok("service ls").await;
    assert!(listed.contains("web       replicated   3/3        busybox:latest   *:8080->80/tcp"), "{listed}");
    assert_eq!(node.ok("service ls -q").await.trim().len(), 25);
    assert_eq!(node.args(&["service", "ls", "--format", "{{.Name}} {{.Mode}}"]).await.out, "web replicated\n");
    assert_eq!(node.ok("service ps web").await.matches("Running").count(), 6);
    assert!(node.ok("service inspect --pretty web").await.contains(" Replicas:\t3"));
    assert_eq!(node.ok("service scale -d web=5").await, "web scaled to 5\n");
    node.fails("service scale web=x", "invalid replicas value").await;
    node.fails("service scale nope=1", "nope").await;

    // Managers change services too: a conflicting update is repeated a limited number of times.
    for change in ["service scale -d web=4", "service update -d --label-add again=1 web", "service scale -d web=5"] {
        node.fake.conflict_updates(3);
        node.ok(change).await;
    }
    node.fake.conflict_updates(u32::MAX);
    node.fails("service scale -d web=6", "update out of sequence").await;
    node.fake.conflict_updates(0);

    node.ok("service update -d --env-add A=1 --env-add B=2 --label-add x=y --limit-memory 64M web").await;
    node.ok("service update -d --env-rm A --publish-rm 80 web").await;
    let spec = node.args(&["service", "inspect", "web", "--format", "{{json .Spec}}"]).await.out;
    assert!(spec.contains(r#""Env":["B=2"]"#) && spec.contains("67108864") && !spec.contains("8080"), "{spec}");
    node.ok("service rollback -d web").await;
    assert!(node.ok("service inspect web").await.contains("A=1"));
    node.fails("service create -d --name web busybox", "name conflicts").await;

    node.ok("service create -d --name api --replicas 2 busybox").await;
    let listed = node.args(&["service", "ps", "--format", "{{.Name}}", "web", "api"]).await.out;
    let services: Vec<&str> = listed.lines().filter_map(|name| name.split('.').next()).collect();
    assert!(services.is_sorted() && services.first() == Some(&"api") && services.last() == Some(&"web"), "{listed}");
    node.ok("service rm api").await;

    let logs = node.ok("service logs --no-task-ids web").await;
    assert!(logs.contains("web.1@fake    | hello\n"), "{logs}");
    assert_eq!(node.skep("service rm web nope").await.out, "web\n");
    node.fails("service rm web", "service web not found").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_secrets_and_events() {
    let node = Node::start();
    node.ok("swarm init").await;
    assert!(node.ok("swarm join-token -q manager").await.starts_with("SWMTKN-1-"));
    assert_ne!(node.ok("swarm join-token -q worker").await, node.ok("swarm join-token --rotate -q worker").await);
    for verb in ["service ls", "task ls", "node ls", "secret ls"] {
        let words: Vec<&str> = verb.split(' ').chain(["--format", "{{.Bogus}}"]).collect();
        let seen = node.args(&words).await;
        assert!(seen.code == 1 && seen.err.contains("no field \"Bogus\"") && seen.err.contains("ID"), "{}", seen.err);
    }
    let seen = node.args(&["info", "--format", "{{.Bogus}}"]).await;
    assert!(seen.code == 1 && seen.err.contains("there are") && seen.err.contains("Swarm"), "{}", seen.err);
    let content = node.file("content", "secret words");
    for kind in ["secret", "config"] {
        node.ok(&format!("{kind} create thing {content}")).await;
        assert!(node.ok(&format!("{kind} ls")).await.contains("thing"));
    }
    node.ok("service create -d --name s --secret thing --config source=thing,target=/etc/x busybox").await;
    assert!(node.ok("service inspect s").await.contains("/etc/x"));
    node.fails("service create -d --secret absent busybox", "absent").await;
    node.ok("node update --label-add a=b --availability drain fake").await;
    node.fails("node update --label-rm nolabel fake", "key nolabel doesn't exist in node's labels").await;
    let shown = node.ok("node inspect --pretty self").await;
    for part in
        [" - a=b", "Plugins:\n Log:\t\tjson-file\n Network:\t\toverlay, bridge\n", "TLS Info:\n TrustRoot:\nPEM\n"]
    {
        assert!(shown.contains(part), "{shown}");
    }
    node.ok("node update --label-rm a fake").await;
    assert_eq!(node.ok("node ls --format {{.Self}}").await, "true\n");
    for verb in [
        "service rm",
        "service inspect",
        "task inspect",
        "task logs",
        "network rm",
        "secret rm",
        "image rm",
        "image inspect",
        "node rm",
    ] {
        let words: Vec<&str> = verb.split(' ').chain([""]).collect();
        let seen = node.args(&words).await;
        assert!(seen.code == 1 && seen.err.contains("is empty"), "{verb} '': {}", seen.err);
    }
    assert!(node.ok("info").await.contains("Is Manager: true"));
    assert!(node.ok("version").await.contains("API version"));
    let heard = async {
        for number in 0.. {
            // The event subscription may not be open yet, so create services until one is reported.
            node.ok(&format!("service create -d --name e{number} busybox")).await;
            if node.ok("events --since 10m --until 0s --filter type=service").await.contains("service create") {
                return;
            }
        }
    };
    tokio::time::timeout(DEADLINE, heard).await.expect("no event is remembered");
    node.fails("swarm leave", "participating as a manager").await;
    assert_eq!(node.ok("swarm leave --force").await, "Node left the swarm.\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_of_the_swarm_are_listed_inspected_and_logged() {
    let node = Node::start();
    node.fails("task ls", "This node is not a swarm manager").await;
    node.ok("swarm init").await;
    node.ok("service create -d --name api busybox").await;
    node.ok("service create --name web --replicas 2 busybox").await;

    let (all, web) = (node.ok("task ls").await, node.ok("service ps web").await);
    assert!(web.starts_with("ID             NAME"), "{web}");
    // Their widths depend on the age of the tasks.
    let columns = |table: &str| table.lines().next().map(|header| header.replace(' ', ""));
    assert_eq!(columns(&all), columns(&web), "the columns are those of service ps");
    assert_eq!(node.args(&["task", "list", "--format", "{{.Name}} {{.Node}}"]).await.out, {
        "api.1 fake\nweb.1 fake\nweb.2 fake\n"
    });
    let ids = node.ok("task ls -q --filter service=web").await;
    assert_eq!(ids, node.ok("service ps -q web").await);
    let ids: Vec<&str> = ids.lines().collect();
    assert!(ids.len() == 2 && ids.iter().all(|id| id.len() == 25), "{ids:?}");
    assert!(!all.contains(ids[0]) && all.contains(&ids[0][..12]), "{all}");
    assert!(node.ok("task ls --no-trunc").await.contains(ids[0]));
    let unresolved = node.args(&["task", "ls", "--no-resolve", "--format", "{{.Node}}"]).await.out;
    assert_eq!(unresolved.lines().map(str::len).collect::<Vec<_>>(), [25, 25, 25], "{unresolved}");
    assert_eq!(node.ok(&format!("task ls -q --filter id={}", ids[1])).await.trim(), ids[1]);
    assert_eq!(node.ok("task ls -q --filter name=api. --filter node=self").await.lines().count(), 1);
    assert_eq!(node.ok("task ls -q --filter desired-state=shutdown").await, "");
    node.fails("task ls --filter bogus=1", "bogus").await;

    let whole = node.ok(&format!("task inspect {}", ids[0])).await;
    assert!(whole.starts_with("[\n    {\n") && whole.contains(&format!("\"ID\": \"{}\"", ids[0])), "{whole}");
    let both = node.args(&["task", "inspect", "--format", "{{.ID}} {{.Slot}}", &ids[0][..12], ids[1]]).await;
    assert_eq!(both.out, format!("{} 1\n{} 2\n", ids[0], ids[1]), "{}", both.err);
    let some = node.args(&["task", "inspect", "-f", "{{.Slot}}", "nope", ids[1]]).await;
    assert_eq!((some.code, some.out.as_str(), some.err.as_str()), (1, "2\n", "Error: no such task: nope\n"));
    node.fails("task inspect web", "no such task: web").await;

    let short = &ids[1][..12];
    let logs = node.skep(&format!("task logs {short}")).await;
    let origin = format!("web.2.{short}@fake    | ");
    assert_eq!((logs.code, logs.out, logs.err), (0, format!("{origin}hello\n"), format!("{origin}trouble\n")));
    for (flags, line) in [
        ("--raw", "hello\n".to_owned()),
        ("--no-task-ids --tail 5", "web.2@fake    | hello\n".to_owned()),
        ("--no-trunc -t", format!("2023-11-14T22:13:20.000000000Z web.2.{}@fake    | hello\n", ids[1])),
    ] {
        assert_eq!(node.ok(&format!("task logs {flags} {short}")).await, line, "{flags}");
        assert_eq!(node.ok(&format!("service logs {flags} {short}")).await, line, "{flags}");
    }
    node.fails("task logs web", "no such task: web").await;
    node.fails("service logs nope", "no such task or service: nope").await;

    // Create so many tasks that two ids start with the same character.
    node.ok("service scale -d web=40").await;
    let ids = node.ok("task ls -q").await;
    let first = |id: &str| id[..1].to_owned();
    let shared = ids.lines().find(|id| ids.lines().filter(|other| first(other) == first(id)).count() > 1);
    let prefix = first(shared.expect("two ids with one first character"));
    node.fails(&format!("task inspect {prefix}"), &format!("task {prefix} is ambiguous")).await;
    node.fails(&format!("task logs {prefix}"), &format!("task {prefix} is ambiguous")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_reports_a_node_that_is_empty_already() {
    let node = Node::start();
    node.ok("swarm init").await;
    assert_eq!(node.ok("node drain --wait fake").await, "fake\nfake: no tasks left\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_the_swarm_would_replace_are_refused() {
    let node = Node::start();
    node.ok("swarm init").await;
    for flag in
        ["--task-history-limit 5000", "--task-history-limit -7", "--dispatcher-heartbeat 0s", "--cert-expiry 0s"]
    {
        node.fails(&format!("swarm update {flag}"), &format!("invalid {flag}: use")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shell_completes_commands_and_names() {
    let node = Node::start();
    assert!(node.ok("completion bash").await.contains("SKEP_COMPLETE=\"bash\""));
    assert_eq!(node.complete("task lo").await, ["logs"]);
    assert_eq!(node.complete("service rm w").await, [""; 0], "an error of the node is not shown");
    node.ok("swarm init").await;
    node.ok("service create -d --name web busybox").await;
    node.ok("service create -d --name shop_db --label com.docker.stack.namespace=shop busybox").await;
    for (line, names) in [
        ("service rm shop_db w", &["web"][..]),
        ("service logs w", &["web"]),
        ("service scale w", &["web="]),
        ("node drain f", &["fake"]),
        ("stack ps s", &["shop"]),
        ("status s", &["shop", "shop_db"]),
        ("-H unix:///nowhere/at/all.sock service rm w", &[]),
    ] {
        assert_eq!(node.complete(line).await, names, "{line}");
    }
    assert_eq!(node.complete("backup create data -r /proc").await, ["/proc/"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipe_has_colours_only_on_request() {
    let node = Node::start();
    assert!(node.skep("node ls --color always").await.err.starts_with("\x1b[1m\x1b[31mError:\x1b[0m This node"));
    node.ok("swarm init").await;
    assert!(node.ok("--color always node ls").await.contains("\x1b[32mReady\x1b[0m"));
    for command in ["node ls", "node inspect self"] {
        assert_eq!(node.ok(&format!("{command} --format \x1b[31m")).await, "\x1b[31m\n", "{command}");
    }
    for line in ["node ls", "node ls --color always --format table", "node ls --color always -q", "--help"] {
        assert!(!node.ok(line).await.contains('\x1b'), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_with_an_oci_layout_is_checked_before_it_is_sent() {
    let node = Node::start();
    let path = node.dir.path().join("layout");
    std::fs::create_dir_all(path.join("blobs/sha256")).unwrap();
    let dir = path.display().to_string();
    // This node does not exist, so the error must occur before a connection is opened.
    let nowhere = "-H unix:///nowhere/at/all.sock";
    node.fails(&format!("{nowhere} image load -i {dir}"), "layout holds no image").await;
    for name in ["oci-layout", "index.json", "blobs/sha256/a"] {
        std::fs::write(path.join(name), "{}").unwrap();
    }
    node.fails(&format!("{nowhere} image load -i {dir}"), "Is the skep daemon running?").await;
    std::os::unix::fs::symlink("a", path.join("blobs/sha256/b")).unwrap();
    let refused = "blobs/sha256/b is neither a regular file nor a directory";
    node.fails(&format!("{nowhere} image load -i {dir}"), refused).await;
    node.fails(&format!("image load -i {dir}/absent"), "absent can't be read").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_code_is_125_for_usage_errors_and_1_without_a_daemon() {
    let node = Node::start();
    for line in ["frobnicate", "service create", "service create --bogus x", "task inspect", "task logs a b", "service"]
    {
        let seen = node.skep(line).await;
        assert!(matches!(seen.code, 125) || line == "service", "{line}: {}", seen.code);
    }
    assert_eq!(node.skep("--help").await.code, 0);
    let help = node.ok("service create --help").await;
    for example in [
        "8080:80,",
        "published=8080,target=80,protocol=tcp,mode=host",
        "type=bind,source=/srv,target=/data,readonly",
        "source=name,target=file,uid=0,gid=0,mode=0400",
        "node.labels.zone==a",
        "spread=node.labels.zone",
        "nofile=1024:2048",
    ] {
        assert!(help.contains(example), "no {example} in {help}");
    }
    assert!(node.ok("service ls --help").await.contains("name=web"));
    for line in [
        "-H unix:///nowhere/at/all.sock info",
        "-H npipe://x info",
        "service create -d -p 0:80 busybox",
        "service create -d --limit-memory much busybox",
        "service ls --filter x",
    ] {
        node.fails(line, "").await;
    }
    let down = node.skep("-H unix:///nowhere/at/all.sock info").await;
    assert!(down.err.contains("Is the skep daemon running?"), "{}", down.err);
}
