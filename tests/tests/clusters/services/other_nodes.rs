//! A manager answers for the containers of all nodes, with the unchanged clients of Docker.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use skep_tests::{Cluster, DEADLINE, artifact, client, docker, eventually, request};

/// Commands of `docker` about a container of n3, and a part of their output.
const COMMANDS: [(&str, &str); 14] = [
    ("container inspect --format {{.Name}} db.1", "/db.1."),
    ("logs db.1", "ready"),
    ("stats --no-stream db.1 db.2", "db.2."),
    ("top db.1", "httpd"),
    ("exec db.1 echo hello", "hello"),
    ("cp /etc/passwd db.1:/copied", ""),
    ("cp db.1:/copied -", "root:"),
    ("diff db.1", "A /copied"),
    ("pause db.1", "db.1"),
    ("unpause db.1", "db.1"),
    ("update --cpu-shares 512 db.1", "db.1"),
    ("kill --signal WINCH db.1", "db.1"),
    ("ps --filter node=n3", "n3/db.1."),
    ("image prune --force --filter node=n3", "Total reclaimed"),
];

/// A client in the background, which ends with the test.
struct Background(Child);

impl Background {
    fn start(cluster: &Cluster, program: &Path, line: &str, output: impl Into<Stdio>) -> Result<Self> {
        let host = format!("--host=unix://{}", cluster.lab.socket("n1").display());
        Ok(Self(Command::new(program).arg(host).args(line.split(' ')).stdin(Stdio::piped()).stdout(output).spawn()?))
    }

    fn first_line(&mut self) -> Result<String> {
        Ok(BufReader::new(self.0.stdout.as_mut().context("no output")?).lines().next().context("no line")??)
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn run(cluster: &Cluster, line: &str) -> Result<String> {
    docker(&cluster.lab, "n1", None, &line.split(' ').collect::<Vec<_>>())
}

fn all_commands_work(cluster: &Cluster) -> Result<()> {
    for (line, expected) in COMMANDS {
        let output = run(cluster, line)?;
        ensure!(output.contains(expected), "{line}: {output}");
    }
    Ok(())
}

/// After a fault of n3, running commands fail, new commands name the node in their error, and lists warn that they are
/// incomplete.
fn all_commands_fail(cluster: &Cluster, fault: impl FnOnce() -> Result<()>) -> Result<()> {
    let mut running = Vec::new();
    for line in ["logs --follow db.1", "exec -i db.1 cat /etc/hostname -"] {
        let mut client = Background::start(cluster, Path::new("docker"), line, Stdio::piped())?;
        client.first_line()?;
        running.push((line, client));
    }
    fault()?;
    let more = ["attach db.1", "wait db.1", "restart db.1"];
    let lab = &cluster.lab;
    std::thread::scope(|scope| {
        for line in COMMANDS.map(|(line, _)| line).into_iter().chain(more) {
            scope.spawn(move || {
                let result = docker(lab, "n1", None, &line.split(' ').collect::<Vec<_>>());
                assert!(
                    result.as_ref().is_err_and(|error| error.to_string().contains("node n3 ")),
                    "{line}: {result:?}"
                );
            });
        }
    });
    use_sdk(cluster, "db.1", "away")?;
    ensure!(!run(cluster, "ps --filter scope=swarm")?.contains("n3/"));
    ensure!(run(cluster, "ps --filter scope=swram").is_err(), "an unknown scope was accepted");
    for line in ["ps --filter scope=swarm", "events --filter scope=cluster --since 1s --until 0s"] {
        let output = lab.skep("n1", &line.split(' ').collect::<Vec<_>>())?;
        ensure!(output.status.success() && String::from_utf8_lossy(&output.stderr).contains("node n3 "), "{output:?}");
    }
    for (line, mut client) in running {
        let status = eventually(line, || client.0.try_wait()?.context("it has not ended"))?;
        ensure!(!status.success(), "{line} hides that it was interrupted");
    }
    Ok(())
}

/// Tests the commands that only `skep` has. `host`: the host name of `db.1`.
fn use_skep(cluster: &Cluster, host: &str) -> Result<()> {
    let mut forward = Background::start(cluster, &artifact("skep")?, "service port-forward db 0:80", Stdio::piped())?;
    let mut connection = TcpStream::connect(forward.first_line()?.split(' ').nth(1).context("no address")?)?;
    connection.set_read_timeout(Some(DEADLINE))?;
    connection.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut page = String::new();
    connection.read_to_string(&mut page)?;
    ensure!(page.contains(host.trim()), "{page}");
    for (line, expected) in [
        ("system df --verbose --filter node=n3", "db.1."),
        ("stats --no-stream", "db.2."),
        ("stats --no-stream --by node", "n3"),
        ("status db.1", "running on node n3"),
    ] {
        eventually(line, || {
            let output = cluster.skep("n1", &line.split(' ').collect::<Vec<_>>())?;
            ensure!(output.contains(expected), "{output}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Runs the script of the Python SDK for a container that another node has.
fn use_sdk(cluster: &Cluster, container: &str, state: &str) -> Result<()> {
    let Some(sdk) = client("python-sdk") else { return Ok(()) };
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/other_nodes.py");
    let mut command = Command::new("timeout");
    command.args(["120", "python3"]).arg(script).arg(cluster.lab.socket("n1")).args([container, state]);
    let output = command.env("PYTHONPATH", sdk).output().context("python3 can't be run")?;
    print!("{}", String::from_utf8_lossy(&output.stdout));
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
fn ids_of_tasks_and_names_of_their_images_mean_what_they_mean_in_docker() -> Result<()> {
    let cluster = Cluster::up("task-names", 2, 1)?;
    cluster.load_shell("n1")?;
    let create = "service create --detach --constraint node.hostname==n2 --name";
    let skep = |node: &str, line: &str| cluster.skep(node, &line.split(' ').collect::<Vec<_>>());
    skep("n1", &format!("{create} far busybox sleep 1000"))?;
    let (task, _) = cluster.wait_for_tasks("n1", "far", 1)?.pop_first().context("no task")?;
    let container = run(&cluster, "inspect --format {{.Id}} far.1")?;
    for id in [task.as_str(), &task[..12]] {
        let line = format!("inspect --format {{{{.Status.ContainerStatus.ContainerID}}}} {id}");
        ensure!(run(&cluster, &line)? == container && skep("n1", &line)?.trim() == container);
    }
    // The client rounds `--until` down to whole seconds.
    eventually("the events of the swarm", || {
        let events = run(&cluster, "events --since 1h --until 0s --filter scope=swarm --format {{.Type}}")?;
        ensure!(events.contains("service") && !events.contains("container"), "{events}");
        Ok(())
    })?;

    // n2 has the image only because of the task.
    let on_n2 = |line: &str| docker(&cluster.lab, "n2", None, &line.split(' ').collect::<Vec<_>>());
    let pinned = on_n2("image inspect --format {{.RepoDigests}} busybox")?;
    let digest = pinned.trim_end_matches(']').rsplit('@').next().context("no digest")?;
    // A task uses the same content under another name.
    skep("n1", &format!("{create} second second@{digest} sleep 1000"))?;
    cluster.wait_for_tasks("n1", "second", 1)?;
    for name in ["busybox".to_owned(), format!("busybox@{digest}"), format!("second@{digest}")] {
        on_n2(&format!("run --rm --pull never --network none {name} true"))?;
    }
    let context = tempfile::tempdir()?;
    std::fs::write(context.path().join("Dockerfile"), "FROM busybox\nENV A=1\n")?;
    skep("n2", &format!("build --quiet {}", context.path().display()))?;
    for line in ["rmi --force @", "image inspect @", "tag @ other", "save @", "run --pull never @ true", "history @"] {
        let result = run(&cluster, &line.replace('@', &format!("nosuch@{digest}")));
        // With `--force`, the command hides this error.
        ensure!(
            result.as_ref().map_or_else(|error| error.to_string().contains("No such image"), String::is_empty),
            "{line}: {result:?}"
        );
    }
    run(&cluster, "image inspect busybox")?;
    cluster.down()
}

#[test]
fn network_connect_and_commit_find_tasks_and_the_containers_of_other_nodes() -> Result<()> {
    let cluster = Cluster::up("other-names", 2, 1)?;
    cluster.load_shell("n1")?;
    cluster.load_shell("n2")?;
    run(&cluster, "network create --driver overlay --attachable open")?;
    for (service, node) in [("near", "n1"), ("far", "n2")] {
        let create =
            format!("service create -d --name {service} --constraint node.hostname=={node} busybox sleep 1000");
        run(&cluster, &create)?;
        cluster.wait_for_tasks("n1", service, 1)?;
    }
    let id = cluster.skep("n2", &["run", "--detach", "--name", "mine", "busybox", "sleep", "1000"])?;
    for (name, is_local) in
        [("near.1", true), ("n1/near.1", true), ("far.1", false), ("n2/mine", false), (id.trim(), false)]
    {
        for (command, expected) in [("connect", true), ("disconnect", false)] {
            run(&cluster, &format!("network {command} open {name}"))?;
            let networks =
                run(&cluster, &format!("container inspect --format {{{{.NetworkSettings.Networks}}}} {name}"))?;
            ensure!(networks.contains("open:") == expected, "{command} {name}: {networks}");
        }
        match run(&cluster, &format!("commit {name} copy")) {
            Ok(_) => ensure!(is_local, "{name} was committed"),
            Err(error) => ensure!(!is_local && error.to_string().contains("is on node n2"), "{name}: {error}"),
        }
    }
    for line in ["network connect open nosuch", "commit nosuch", "run --network container:nosuch busybox true"] {
        let error = run(&cluster, line).err().context(line)?;
        ensure!(error.to_string().contains("No such container: nosuch"), "{line}: {error}");
    }
    cluster.down()
}

#[test]
fn the_tasks_of_a_node_that_is_down_do_not_count_as_running() -> Result<()> {
    let cluster = Cluster::up("other-down", 2, 1)?;
    cluster.load_shell("n1")?;
    run(&cluster, "service create -d --name each --mode global busybox sleep 1000")?;
    cluster.wait_for_tasks("n1", "each", 2)?;
    // A paused container must not keep the machine alive.
    cluster.skep("n2", &["pause", cluster.skep("n2", &["ps", "--quiet"])?.trim()])?;
    let others = ["images --quiet busybox", "network create local", "volume create"].map(|line| run(&cluster, line));
    cluster.lab.kill("n2")?;
    // The ids of other objects start no search for a container, which would wait for n2 and name it.
    for id in others {
        let socket = UnixStream::connect(cluster.lab.socket("n1"))?;
        let (status, answer) = request(socket, "GET", &format!("/containers/{}/json", id?), None, DEADLINE)?;
        ensure!(status == 404 && !answer.to_string().contains("n2"), "{answer}");
    }
    eventually("the outage in the list of services", || {
        let replicas = run(&cluster, "service ls --format {{.Replicas}}")?;
        ensure!(replicas == "1/2", "{replicas}");
        Ok(())
    })?;
    let status = String::from_utf8(cluster.lab.skep("n1", &["status"])?.stdout)?;
    ensure!(status.contains("1 running task") && status.contains("(1/2 running): node n2 is down"), "{status}");
    cluster.down()
}

/// The name of a service means its first running task. `db` has two.
fn exec_takes_the_name_of_a_service(cluster: &Cluster) -> Result<()> {
    let skep = |line: &str| cluster.skep("n1", &line.split(' ').collect::<Vec<_>>());
    let refused = |line: &str, expected: &str| {
        let error = skep(line).err().with_context(|| format!("{line} has succeeded"))?.to_string();
        ensure!(error.contains(expected), "{line}: {error}");
        Ok(())
    };
    ensure!(skep("exec db hostname")? == skep("exec db.1 hostname")?);
    skep(
        "service create --detach --name single --replicas 0 --constraint node.hostname==n3 --stop-grace-period 1ms busybox sleep 1000",
    )?;
    refused("exec single true", "service single has no running task")?;
    skep("service scale --detach single=1")?;
    cluster.wait_for_tasks("n1", "single", 1)?;
    ensure!(skep("exec single hostname")? == skep("exec single.1 hostname")?);
    refused("kill single", "No such container")?;
    skep("service rm single").map(drop)
}

/// Only the manager that carries the streams knows whether the client has got all output.
fn exec_succeeds_only_with_all_output(cluster: &Cluster) -> Result<()> {
    let ask = |node: &str, method: &str, path: &str, body: Option<serde_json::Value>| {
        request(UnixStream::connect(cluster.lab.socket(node))?, method, path, body.as_ref(), DEADLINE)
    };
    let start = |command: &str| -> Result<(String, UnixStream)> {
        let config = json!({ "Cmd": [command], "AttachStdin": true, "AttachStdout": true });
        let (_, created) = ask("n1", "POST", "/containers/n2/mine/exec", Some(config))?;
        let id = created["Id"].as_str().context("no id")?;
        let mut stream = UnixStream::connect(cluster.lab.socket("n1"))?;
        stream.set_read_timeout(Some(DEADLINE))?;
        write!(stream, "POST /exec/{id}/start HTTP/1.1\r\nHost: n1\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n")?;
        let mut status = [0; 12];
        stream.read_exact(&mut status)?;
        ensure!(status.ends_with(b"101"), "{}", String::from_utf8_lossy(&status));
        Ok((format!("/exec/{id}/json"), stream))
    };
    let ends = |node: &str, path: &str, code: i32| {
        eventually("the exit code", || {
            let (_, answer) = ask(node, "GET", path, None)?;
            ensure!(answer["Running"] == false && answer["ExitCode"] == code, "{answer}");
            Ok(())
        })
    };
    let (complete, mut stream) = start("hostname")?;
    stream.read_to_end(&mut Vec::new())?;
    ends("n2", &complete, 0)?;

    // The client dies while both directions are blocked.
    let (blocked, mut stream) = start("cat")?;
    stream.set_write_timeout(Some(std::time::Duration::from_secs(1)))?;
    ensure!(std::io::copy(&mut std::io::repeat(0), &mut stream).is_err());
    drop(stream);
    ends("n1", &blocked, 0)?;

    // After its restart, n1 knows as little as any other manager.
    let (cut, _stream) = start("cat")?;
    cluster.lab.restart_daemon("n1")?;
    ends("n1", &complete, 0)?;
    ends("n1", &cut, 255)
}

#[test]
fn a_manager_reaches_the_containers_of_all_nodes() -> Result<()> {
    let cluster = Cluster::up("other-nodes", 4, 1)?;
    cluster.load_shell("n1")?;
    let server = "echo ready; mkdir /www; hostname > /www/index.html; httpd -p 80 -h /www; sleep 100000 & \
                  while read -r line; do eval \"$line\"; done";
    // Only the API can give a service an open standard input.
    let container = json!({ "Image": "busybox", "Args": ["sh", "-c", server], "TTY": true, "OpenStdin": true });
    let service = json!({
        "Name": "db", "Mode": { "Replicated": { "Replicas": 2 } },
        "TaskTemplate": {
            "ContainerSpec": container, "Placement": { "Constraints": ["node.hostname==n3"] }, "RestartPolicy": { "Delay": 1 },
        },
    });
    request(UnixStream::connect(cluster.lab.socket("n1"))?, "POST", "/services/create", Some(&service), DEADLINE)?;
    for (id, _) in cluster.wait_for_tasks("n1", "db", 2)? {
        let names = run(&cluster, &format!("container inspect --format {{{{.Id}}}}{{{{.Name}}}} n3/{id}"))?;
        for name in names.split('/') {
            eventually("the server", || run(&cluster, &format!("exec {name} pidof httpd sleep")))?;
        }
    }
    let host = cluster.skep("n1", &["exec", "db.1", "hostname"])?;
    ensure!(cluster.skep("n1", &["exec", "n3/db.1", "hostname"])? == host);
    all_commands_work(&cluster)?;
    use_skep(&cluster, &host)?;
    exec_takes_the_name_of_a_service(&cluster)?;
    use_sdk(&cluster, "db.2", "up")?;

    // A client that goes away ends the input of its command.
    let mut gone =
        Background::start(&cluster, Path::new("docker"), "exec -i db.1 cat /etc/hostname -", Stdio::piped())?;
    gone.first_line()?;
    drop(gone);
    eventually("the end of the command", || {
        ensure!(!run(&cluster, "top db.1")?.contains("cat /etc/hostname"));
        Ok(())
    })?;

    // The images of other nodes have names, although those nodes got them by their digests.
    let images = |args: &[&str]| docker(&cluster.lab, "n1", None, args);
    let used = images(&["ps", "--filter", "scope=swarm", "--format", "{{.Image}}"])?;
    ensure!(used.lines().all(|name| name.starts_with("busybox")), "{used}");
    let of_n3 = images(&["image", "ls", "--filter", "node=n3", "--format", "{{.Repository}}:{{.Tag}}"])?;
    ensure!(of_n3.lines().any(|name| name == "busybox:latest"), "{of_n3}");

    // Volumes of other nodes have the node's name before their own.
    cluster.skep("n2", &["volume", "create", "data"])?;
    for args in [
        &["volume", "ls", "--filter", "scope=swarm", "--format", "{{.Name}}"][..],
        &["volume", "ls", "--filter", "node=n2", "--format", "{{.Name}}"],
        &["volume", "inspect", "--format", "{{.Name}}", "n2/data"],
    ] {
        let listed = docker(&cluster.lab, "n1", None, args)?;
        ensure!(listed.lines().any(|name| name == "n2/data"), "{args:?}: {listed}");
    }
    docker(&cluster.lab, "n1", None, &["volume", "rm", "n2/data"])?;
    ensure!(cluster.skep("n2", &["volume", "ls", "--quiet"])?.is_empty());

    // The API of a worker serves only the worker's own containers.
    let refused = cluster.skep("n2", &["exec", "db.1", "hostname"]).err().context("n2 reached n3")?;
    ensure!(refused.to_string().contains("No such container"), "{refused}");

    // A container that a user created on another node, by its id or with the node's name.
    cluster.load_shell("n2")?;
    let id = cluster.skep("n2", &["run", "--detach", "--name", "mine", "busybox", "sleep", "100000"])?;
    ensure!(
        cluster.skep("n1", &["exec", id.trim(), "hostname"])?
            == cluster.skep("n1", &["exec", "n2/mine", "hostname"])?
    );
    ensure!(cluster.skep("n1", &["exec", "mine", "hostname"]).is_err(), "a name of another node's user was found");
    exec_succeeds_only_with_all_output(&cluster)?;
    let started = || run(&cluster, "inspect --format {{.State.StartedAt}} n2/mine");
    let before = started()?;
    run(&cluster, "restart -t 0 n2/mine")?;
    ensure!(started()? != before);
    run(&cluster, "kill n2/mine")?;
    ensure!(run(&cluster, "wait n2/mine")? == "137");
    cluster.skep("n1", &["rm", "n2/mine"])?;
    for command in ["rm", "rmi"] {
        ensure!(cluster.skep("n1", &[command, "mine"]).is_err());
        ensure!(cluster.skep("n1", &[command, "--force", "mine"])?.is_empty());
    }

    // The containers run on while the daemon of their node starts again, and a client of the manager still gets their
    // events.
    let events = tempfile::NamedTempFile::new()?;
    let line = "events --filter scope=cluster --filter event=exec_create";
    let follower = Background::start(&cluster, Path::new("docker"), line, events.reopen()?)?;
    let received = || Ok::<_, anyhow::Error>(std::fs::read_to_string(events.path())?.lines().count());
    let one_more = || {
        let before = received()?;
        eventually("an event of a container on n3", || {
            cluster.skep("n1", &["exec", "db.1", "hostname"])?;
            ensure!(received()? > before);
            Ok(())
        })
    };
    one_more()?;
    eventually("the next task of the second slot", || run(&cluster, "exec db.2 true"))?;
    all_commands_fail(&cluster, || cluster.lab.kill_daemon("n3"))?;
    cluster.lab.restart_daemon("n3")?;
    one_more()?;
    ensure!(run(&cluster, "inspect --format {{.HostConfig.CpuShares}} db.1")? == "512", "the limit was forgotten");
    all_commands_work(&cluster)?;
    // The events of a node that leaves and joins again are in the stream, each of them once.
    cluster.load_shell("n4")?;
    cluster.skep("n4", &["run", "--detach", "--name", "late", "busybox", "sleep", "100000"])?;
    let exec_on_n4 = |word: &str| {
        cluster.skep("n4", &["exec", "late", "echo", word])?;
        eventually("an event of a container on n4", || {
            let text = std::fs::read_to_string(events.path())?;
            ensure!(text.lines().any(|line| line.contains(word) && line.contains("skep.node=n4")), "{text}");
            Ok(text)
        })
    };
    exec_on_n4("before-leaving")?;
    cluster.skep("n4", &["swarm", "leave", "--force"])?;
    let token = cluster.skep("n1", &["swarm", "join-token", "--quiet", "worker"])?;
    let manager = format!("{}:2377", cluster.lab.address("n1")?);
    cluster.skep("n4", &["swarm", "join", "--token", token.trim(), &manager])?;
    let text = exec_on_n4("after-joining")?;
    ensure!(text.matches("before-leaving").count() == 1, "{text}");
    drop(follower);
    eventually("the same container answers", || {
        ensure!(cluster.skep("n1", &["exec", "db.1", "hostname"])? == host);
        Ok(())
    })?;
    all_commands_fail(&cluster, || cluster.lab.partition(&["n3".to_owned()]).map(drop))?;
    cluster.lab.heal()?;
    cluster.down()
}
