//! Containers that users start with the `docker` command, on a node that is in no swarm, joins one and leaves it.

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use skep_lab::layout::OUTSIDE;
use skep_lab::{Lab, Stage};
use skep_tests::{Cluster, REQUEST_TIMEOUT, artifact, eventually};

fn docker(lab: &Lab, args: &[&str]) -> Result<String> {
    skep_tests::docker(lab, "n1", None, args)
}

fn assert_refused(lab: &Lab, args: &[&str], reason: &str) -> Result<()> {
    match docker(lab, args) {
        Err(error) if error.to_string().contains(reason) => Ok(()),
        other => bail!("{reason:?} expected: {other:?}"),
    }
}

/// Resources of containers that still exist in the node's kernel: links, nftables tables, namespaces, cgroups.
fn remaining_resources(lab: &Lab) -> Result<Vec<String>> {
    let run = |program: &str, args: &[&str]| -> Result<String> {
        let output = lab.exec("n1", program)?.args(args).output()?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let links = run("ip", &["-o", "link"])?;
    let links = links.lines().filter(|line| line.contains(": skep")).map(str::to_owned);
    let tables = run("nft", &["list", "tables"])?;
    Ok(links.chain(tables.lines().map(str::to_owned)).collect())
}

/// The process id of a container's shim, which is the parent of the container's first process.
fn shim(id: &str) -> Result<String> {
    let read = |pid: &str, file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    for entry in std::fs::read_dir("/proc")? {
        let pid = entry?.file_name().to_string_lossy().into_owned();
        if read(&pid, "cgroup").contains(id) {
            let stat = read(&pid, "stat");
            let parent = stat.rsplit(") ").next().and_then(|rest| rest.split(' ').nth(1)).unwrap_or_default();
            if read(parent, "comm").trim() == "skep-shim" {
                return Ok(parent.to_owned());
            }
        }
    }
    bail!("no process of container {id} has a shim")
}

#[test]
fn docker_containers_work_before_in_and_after_a_swarm() -> Result<()> {
    if Command::new("docker").arg("--version").output().is_err() {
        println!("UNTESTED: docker run (there is no docker command)");
        return Ok(());
    }
    let cluster = Cluster::staged("containers", 1, 1, Stage::Daemons)?;
    let lab = &cluster.lab;
    cluster.skep("n1", &["image", "load", "--input", &artifact("whoami.tar")?.to_string_lossy()])?;
    let address: SocketAddr = format!("{}:8080", lab.address("n1")?).parse()?;
    let answers = || lab.ask(OUTSIDE, address, REQUEST_TIMEOUT);
    // A server needs some time to start.
    let starts_to_answer = || eventually("an answer", answers);

    let id = docker(lab, &["run", "-d", "-p", "8080:80", "--name", "web", "--restart", "unless-stopped", "whoami"])?;
    starts_to_answer()?;
    assert_refused(lab, &["run", "-d", "-p", "8080:80", "whoami"], "port is already allocated")?;
    docker(lab, &["container", "prune", "-f"])?;
    ensure!(
        docker(lab, &["ps", "--format", "{{.Names}} {{.Ports}}"])? == "web 0.0.0.0:8080->80/tcp, [::]:8080->80/tcp"
    );
    ensure!(docker(lab, &["logs", "web"])?.contains("listening on"));

    // `run --rm` in the foreground: the output is complete, although the container is removed when it ends.
    let url = format!("http://{address}/");
    for _ in 0..5 {
        let printed = docker(lab, &["run", "--rm", "whoami", "get", &url])?;
        ensure!(printed.contains(&id[..12]), "the answer is not from web: {printed}");
    }

    // A port that is published only on one address of the node.
    docker(lab, &["run", "-d", "-p", "127.0.0.1:8090:80", "--name", "inner", "whoami"])?;
    ensure!(docker(lab, &["port", "inner"])? == "80/tcp -> 127.0.0.1:8090");
    lab.ask("n1", SocketAddr::from(([127, 0, 0, 1], 8090)), REQUEST_TIMEOUT)?;
    let elsewhere = SocketAddr::new(address.ip(), 8090);
    ensure!(lab.ask(OUTSIDE, elsewhere, REQUEST_TIMEOUT).is_err(), "the port is published on every address");
    assert_refused(lab, &["run", "-d", "-p", "203.0.113.9:8091:80", "whoami"], "does not have that address")?;
    docker(lab, &["rm", "-f", "inner"])?;
    docker(lab, &["container", "prune", "-f"])?;

    cgroup_parent_is_used(&cluster)?;
    removed_networks_can_be_left(lab)?;
    compose_features_work(&cluster)?;
    images_can_be_mounted(lab)?;
    dns_follows_the_machine(lab)?;

    // `--rm` removes a container that fails to start, and one that ends while the daemon is stopped.
    assert_refused(
        lab,
        &["run", "--rm", "--name", "never", "--entrypoint", "/no/such/program", "whoami"],
        "failed to",
    )?;
    docker(lab, &["run", "-d", "--rm", "--name", "brief", "whoami"])?;
    docker(lab, &["restart", "brief"])?;
    let pid = docker(lab, &["inspect", "-f", "{{.State.Pid}}", "brief"])?;
    lab.kill_daemon("n1")?;
    ensure!(lab.exec("n1", "kill")?.args(["-KILL", &pid]).status()?.success());
    lab.restart("n1")?;
    eventually("only the first container is left", || {
        let all = docker(lab, &["ps", "-a", "--format", "{{.Names}}"])?;
        ensure!(all == "web", "{all}");
        Ok(())
    })?;

    // The container and its connections survive a restart of the daemon. The new daemon finds two damaged records of
    // containers. It restores the first from its copy. The copy of the second is damaged too, so this container is
    // stopped, but its volume is not removed.
    let lost = docker(lab, &["run", "-d", "--name", "lost", "-v", "kept:/kept", "whoami"])?;
    lab.kill_daemon("n1")?;
    answers()?;
    for (records, container) in [("containers", &id), ("containers", &lost), ("containers.copies", &lost)] {
        std::fs::write(lab.data_dir("n1").join("engine").join(records).join(container), "")?;
    }
    lab.restart("n1")?;
    answers()?;
    ensure!(docker(lab, &["ps", "-q", "--no-trunc"])? == id);
    ensure!(docker(lab, &["inspect", "-f", "{{.State.Status}}", &lost])? == "exited");
    assert_refused(lab, &["volume", "rm", "kept"], "volume is in use")?;
    docker(lab, &["rm", &lost])?;
    docker(lab, &["volume", "rm", "kept"])?;

    // The same if the container's shim responds too late to the new daemon.
    let shim = shim(&id)?;
    let signal = |signal: &str| Command::new("kill").args([signal, &shim]).status();
    ensure!(signal("-STOP")?.success());
    lab.kill_daemon("n1")?;
    let restarted = lab.restart("n1");
    ensure!(signal("-CONT")?.success());
    restarted?;
    answers()?;
    ensure!(docker(lab, &["logs", "web"])?.contains("listening on"), "the container's log is lost");
    eventually("its process is known", || {
        let pid = docker(lab, &["inspect", "-f", "{{.State.Pid}}", "web"])?;
        ensure!(pid != "0", "{pid}");
        Ok(())
    })?;

    // The restart policy restarts a process that was killed, but not a container that a user stopped.
    let pid = docker(lab, &["inspect", "-f", "{{.State.Pid}}", "web"])?;
    ensure!(lab.exec("n1", "kill")?.args(["-KILL", &pid]).status()?.success());
    eventually("a new process", || {
        let now = docker(lab, &["inspect", "-f", "{{.State.Pid}} {{.RestartCount}}", "web"])?;
        ensure!(now != format!("{pid} 1") && now.ends_with(" 1") && !now.starts_with('0'), "{now}");
        Ok(())
    })?;
    starts_to_answer()?;
    docker(lab, &["stop", "web"])?;
    ensure!(docker(lab, &["wait", "web"])?.parse::<i32>().is_ok());
    ensure!(docker(lab, &["ps", "-a", "--format", "{{.State}}"])? == "exited");
    docker(lab, &["start", "web"])?;
    docker(lab, &["restart", "web"])?;
    starts_to_answer()?;

    // Names are resolved on a user-defined network. A running container can be connected to a network.
    docker(lab, &["network", "create", "app"])?;
    docker(lab, &["run", "-d", "--name", "db", "--hostname", "db.host", "--network", "app", "whoami"])?;
    docker(lab, &["rename", "db", "store"])?;
    let get = ["run", "--rm", "--network", "app", "whoami", "get", "http://store/"];
    eventually("the new name", || docker(lab, &get))?;
    docker(lab, &["rename", "store", "db"])?;
    docker(lab, &["run", "--rm", "--network", "app", "whoami", "get", "http://db.host/"])?;
    docker(lab, &["network", "connect", "app", "web"])?;
    let attached = docker(lab, &["network", "inspect", "-f", "{{range .Containers}}{{.Name}} {{end}}", "app"])?;
    ensure!(attached.contains("web") && attached.contains("db"), "{attached}");
    assert_refused(lab, &["network", "rm", "app"], "active endpoints")?;

    // When the node joins and leaves a swarm, containers keep running and keep their published ports.
    docker(lab, &["swarm", "init", "--advertise-addr", &lab.address("n1")?])?;
    answers()?;
    docker(lab, &["service", "create", "--detach", "--name", "api", "-p", "8081:80", "whoami"])?;
    let service: SocketAddr = format!("{}:8081", lab.address("n1")?).parse()?;
    eventually("the service answers", || lab.ask(OUTSIDE, service, REQUEST_TIMEOUT))?;
    assert_refused(lab, &["run", "-d", "-p", "8081:80", "whoami"], "service api")?;
    assert_refused(lab, &["service", "create", "--detach", "-p", "8080:80", "whoami"], "container web")?;
    answers()?;
    // After a power failure, containers start without waiting for the swarm, and the daemon becomes ready without
    // waiting for either.
    lab.kill("n1")?;
    lab.restart("n1")?;
    starts_to_answer()?;
    eventually("the service answers again", || lab.ask(OUTSIDE, service, REQUEST_TIMEOUT))?;
    // Users can inspect, pause and stop the container of a task, but can't change its configuration.
    let task = docker(lab, &["ps", "-q", "--filter", "name=api"])?;
    docker(lab, &["pause", &task])?;
    ensure!(docker(lab, &["ps", "-q", "--filter", "status=paused"])? == task);
    docker(lab, &["commit", &task, "copied"])?;
    docker(lab, &["unpause", &task])?;
    docker(lab, &["top", &task])?;
    assert_refused(lab, &["rename", &task, "mine"], "belongs to a task")?;
    // When a user removes the container, the swarm replaces the task.
    docker(lab, &["rm", "-f", &task])?;
    eventually("another task", || {
        let now = docker(lab, &["ps", "-q", "--filter", "name=api"])?;
        ensure!(!now.is_empty() && now != task, "{now}");
        Ok(())
    })?;
    service_of_parts_works(lab)?;
    docker(lab, &["swarm", "leave", "--force"])?;
    answers()?;

    docker(lab, &["rm", "-f", "web", "db"])?;
    docker(lab, &["container", "prune", "-f"])?;
    docker(lab, &["network", "rm", "app"])?;
    eventually("nothing left", || {
        let remaining_resources = remaining_resources(lab)?;
        ensure!(remaining_resources.is_empty(), "{remaining_resources:?}");
        Ok(())
    })?;
    ensure!(docker(lab, &["ps", "-aq"])?.is_empty());
    cluster.down()
}

/// Features that Compose files use: the host name of the node, port ranges, shared network namespaces, the health
/// status of a stopped container.
fn compose_features_work(cluster: &Cluster) -> Result<()> {
    let lab = &cluster.lab;
    cluster.load_shell("n1")?;
    docker(lab, &["network", "create", "--ipv6", "own"])?;
    let run = |name: &str, options: &[&str]| {
        let common = ["run", "-d", "--network", "own", "--expose", "77", "-p", "7020-7021:80", "--name", name];
        docker(lab, &[&common[..], options, &["busybox", "httpd", "-f", "-h", "/etc"]].concat())
    };
    run("first", &["--hostname", "front", "--health-cmd", "true", "--health-interval", "1s"])?;
    run("second", &["--add-host", "host.docker.internal:host-gateway"])?;
    let third = run("third", &[]).err().context("a third port from a range of two")?.to_string();
    ensure!(third.contains("no port from 7020 to 7021 is free"), "{third}");
    let ports = docker(lab, &["ps", "--filter", "name=second", "--format", "{{.Ports}}"])?;
    ensure!(ports == "77/tcp, 0.0.0.0:7021->80/tcp, [::]:7021->80/tcp", "{ports}");
    docker(lab, &["exec", "second", "ping", "-c1", "-W2", "host.docker.internal"])?;
    eventually("an answer at ::1", || {
        let answer =
            lab.ask("n1", "[::1]:7020".parse()?, REQUEST_TIMEOUT).err().context("the server has no first page")?;
        ensure!(format!("{answer:#}").contains("answered with status 404"), "{answer:#}");
        Ok(())
    })?;

    let names =
        docker(lab, &["run", "--rm", "--network", "container:first", "busybox", "sh", "-c", "hostname; hostname -i"])?;
    let address = docker(lab, &["inspect", "-f", "{{.NetworkSettings.Networks.own.IPAddress}}", "first"])?;
    ensure!(names.lines().next() == Some("front") && names.contains(&address), "{names}");
    docker(lab, &["stop", "-t", "0", "first"])?;
    ensure!(docker(lab, &["inspect", "-f", "{{.State.Health.Status}}", "first"])? == "unhealthy");
    docker(lab, &["rm", "-f", "first", "second", "third"])?;
    docker(lab, &["network", "rm", "own"]).map(drop)
}

/// A container can read the files of another image, which can't be removed then.
fn images_can_be_mounted(lab: &Lab) -> Result<()> {
    let mount = |options: &str| format!("type=image,source=whoami,target=/other{options}");
    let shell = ["busybox", "sh", "-c", "ls /other; touch /other/x || exit 7"];
    docker(lab, &[&["create", "--name", "reader", "--mount", &mount("")], &shell[..]].concat())?;
    assert_refused(lab, &["rmi", "whoami"], "uses it")?;
    for _ in 0..2 {
        let printed = docker(lab, &["start", "-a", "reader"]).err().context("a mounted image is writable")?.to_string();
        ensure!(printed.contains("whoami") && printed.contains("Read-only file system"), "{printed}");
    }
    let mounts = docker(lab, &["inspect", "-f", "{{range .Mounts}}{{.Type}} {{.Name}} {{.RW}}{{end}}", "reader"])?;
    ensure!(mounts == "image whoami false", "{mounts}");
    docker(lab, &["rm", "reader"])?;
    let file = ["run", "--rm", "--mount", &mount(",image-subpath=whoami"), "busybox", "test", "-x", "/other"];
    docker(lab, &file)?;
    let outside = mount(",image-subpath=../x");
    assert_refused(lab, &["run", "--rm", "--mount", &outside, "busybox", "true"], "invalid subpath")?;
    let unknown = "type=image,source=nosuch,target=/other";
    assert_refused(lab, &["run", "--rm", "--mount", unknown, "busybox", "true"], "No such image: nosuch")
}

/// The program of a service can be a config. Its tasks can read the files of another image, and have the volumes that
/// their own image declares.
fn service_of_parts_works(lab: &Lab) -> Result<()> {
    let mut script = tempfile::NamedTempFile::new()?;
    script.write_all(b"#!/bin/sh\nls /other\nexec sleep 1000\n")?;
    docker(lab, &["config", "create", "run", &script.path().to_string_lossy()])?;
    docker(lab, &["create", "--name", "changed", "busybox", "true"])?;
    docker(lab, &["commit", "--change", "VOLUME /declared", "changed", "declares"])?;
    docker(lab, &["rm", "changed"])?;
    docker(lab, &["tag", "whoami", "mounted"])?;
    let options =
        ["--config", "source=run,target=/run.sh,mode=0555", "--mount", "type=image,source=mounted,target=/other"];
    let command = ["--entrypoint", "/run.sh", "--name", "parts", "declares"];
    docker(lab, &[&["service", "create"], &options[..], &command].concat())?;
    eventually("the output of the script", || {
        let printed = docker(lab, &["service", "logs", "--raw", "parts"])?;
        ensure!(printed.contains("whoami"), "{printed}");
        Ok(())
    })?;
    let task = docker(lab, &["ps", "-q", "--filter", "name=parts"])?;
    let mounts = docker(lab, &["inspect", "-f", "{{range .Mounts}}{{.Type}} {{.Destination}};{{end}}", &task])?;
    ensure!(mounts.contains("volume /declared;") && mounts.contains("image /other;"), "{mounts}");
    // A new task finds the mounted image by its digest.
    docker(lab, &["rmi", "--force", "mounted"])?;
    docker(lab, &["service", "scale", "--detach", "parts=2"])?;
    eventually("the second task runs", || {
        let tasks = docker(lab, &["ps", "-q", "--filter", "name=parts"])?;
        ensure!(tasks.lines().count() == 2, "{tasks}");
        Ok(())
    })?;
    docker(lab, &["service", "rm", "parts"])?;
    docker(lab, &["config", "rm", "run"]).map(drop)
}

/// A container that does not run may be on a network that was removed meanwhile.
fn removed_networks_can_be_left(lab: &Lab) -> Result<()> {
    docker(lab, &["network", "create", "gone"])?;
    docker(lab, &["create", "--name", "left", "--network", "gone", "whoami"])?;
    docker(lab, &["network", "rm", "gone"])?;
    assert_refused(lab, &["start", "left"], "network gone not found")?;
    docker(lab, &["network", "disconnect", "--force", "gone", "left"])?;
    docker(lab, &["network", "connect", "bridge", "left"])?;
    docker(lab, &["start", "left"])?;
    docker(lab, &["rm", "-f", "left"]).map(drop)
}

/// Containers use the DNS servers of the machine, also after a change of its resolv.conf.
fn dns_follows_the_machine(lab: &Lab) -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(file.path(), "nameserver 127.0.0.1\noptions timeout:7\n")?;
    let path = file.path().to_string_lossy();
    docker(lab, &["run", "-d", "--name", "asks", "busybox", "sleep", "1000"])?;
    let mut seen = lab
        .exec("n1", "tcpdump")?
        .args(["-i", "lo", "-c", "1", "udp and dst host 127.0.0.1 and dst port 53"])
        .spawn()?;
    ensure!(lab.exec("n1", "mount")?.args(["--bind", &path, "/etc/resolv.conf"]).status()?.success());
    eventually("a question to the new server", || {
        // No server answers there.
        drop(docker(lab, &["exec", "asks", "timeout", "1", "nslookup", "follows.example"]));
        ensure!(seen.try_wait()?.is_some());
        Ok(())
    })?;
    let own = docker(lab, &["run", "--rm", "busybox", "cat", "/etc/resolv.conf"])?;
    ensure!(own.contains("options timeout:7"), "{own}");
    ensure!(lab.exec("n1", "umount")?.arg("/etc/resolv.conf").status()?.success());
    docker(lab, &["rm", "-f", "asks"]).map(drop)
}

/// Continuously replaces the directory `/w` with a link to a directory of the node, and back. Also replaces the
/// programs that could be called to unpack an archive.
const HOSTILE: &str = "for name in xz unxz gzip unpigz bzip2 zstd tar; do
        rm -f /bin/$name; printf '#!/bin/sh\\ntouch /started\\n' > /bin/$name; chmod 755 /bin/$name
    done
    while :; do mkdir /w; rm -r /w; ln -s $0 /w; rm /w; done";

/// Attaches to a container through a WebSocket, as a browser does.
fn attach_through_a_websocket(cluster: &Cluster) -> Result<()> {
    cluster.skep("n1", &["run", "--detach", "--interactive", "--name", "echo", "busybox", "cat"])?;
    let stream = UnixStream::connect(cluster.lab.socket("n1"))?;
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    let url = "ws://node/containers/echo/attach/ws?stream=1&stdin=1&stdout=1";
    let (mut socket, _) = tungstenite::client(url, stream).map_err(|error| anyhow::anyhow!("{error}"))?;
    socket.send(tungstenite::Message::binary("typed\n".as_bytes().to_vec()))?;
    let said = socket.read()?.into_data();
    ensure!(said.as_ref() == b"typed\n", "{said:?}");
    cluster.skep("n1", &["rm", "--force", "echo"]).map(drop)
}

/// The reader begins when the process has ended, and the client still sends.
fn unread_input_costs_no_output(cluster: &Cluster) -> Result<()> {
    let script = r#"set -eo pipefail
        ended() { until [ "$(docker inspect -f '{{.State.Status}}' counts 2>&1)" = exited ]; do :; done; }
        docker run -i --name counts busybox seq 100000 </dev/zero | (ended; wc -c)
        docker run -d --name idle busybox sleep 1000 >/dev/null
        for n in 1 2 3 4 5; do docker exec -i idle head -c 5 </dev/zero | wc -c; done
        docker rm -f counts idle >/dev/null"#;
    let mut shell = Command::new("timeout");
    shell.env("DOCKER_HOST", format!("unix://{}", cluster.lab.socket("n1").display()));
    let output = shell.args(["60", "bash", "-c", script]).output()?;
    ensure!(output.status.success() && output.stdout == b"588895\n5\n5\n5\n5\n5\n", "{output:?}");
    Ok(())
}

/// The cgroup of a container is created in the one that `--cgroup-parent` names.
fn cgroup_parent_is_used(cluster: &Cluster) -> Result<()> {
    let lab = &cluster.lab;
    let parent = format!("/skep-lab-{}/limits", cluster.name());
    let id = docker(lab, &["run", "-d", "--cgroup-parent", &parent, "--name", "limited", "whoami"])?;
    let pid = docker(lab, &["inspect", "-f", "{{.State.Pid}}", "limited"])?;
    let groups = lab.exec("n1", "cat")?.arg(format!("/proc/{pid}/cgroup")).output()?;
    let groups = String::from_utf8(groups.stdout)?;
    ensure!(groups.contains(&format!("{parent}/{id}")), "{groups}");
    ensure!(docker(lab, &["top", "limited"])?.contains("whoami"));
    docker(lab, &["pause", "limited"])?;
    ensure!(docker(lab, &["ps", "--filter", "name=limited", "--format", "{{.Status}}"])?.contains("Paused"));
    docker(lab, &["rm", "-f", "limited"])?;
    assert_refused(lab, &["run", "--rm", "--cgroup-parent", "../out", "whoami"], "invalid cgroup parent")
}

#[test]
fn copying_never_follows_links_out_of_a_container() -> Result<()> {
    let cluster = Cluster::staged("copies", 1, 1, Stage::Daemons)?;
    cluster.load_shell("n1")?;
    let place = tempfile::tempdir()?;
    let (outside, own) = (place.path().join("outside"), place.path().join("own"));
    fs::create_dir(&outside)?;
    fs::write(outside.join("secret"), "secret")?;
    fs::write(&own, "copied")?;
    let [outside_text, own_text] = [&outside, &own].map(|path| path.to_string_lossy().into_owned());
    cluster.skep("n1", &["run", "--detach", "--name", "hostile", "busybox", "sh", "-c", HOSTILE, &outside_text])?;
    let (mut into, mut seen) = (0, 0);
    for round in 0..150 {
        into += usize::from(cluster.skep("n1", &["cp", &own_text, "hostile:/w/new"]).is_ok());
        let target = place.path().join(format!("seen{round}"));
        let copied = cluster.skep("n1", &["cp", "hostile:/w/secret", &target.to_string_lossy()]);
        seen += usize::from(copied.is_ok() || target.exists());
        fs::metadata(outside.join("new")).expect_err("a file of the node was written");
    }
    assert_eq!(seen, 0, "a file of the node was read");
    println!("{into} of 150 copies found the directory");
    // Unpacking an archive must not run programs of the container.
    let packed = Command::new("tar").args(["-czf", "-", "-C"]).arg(place.path()).arg("own").output()?;
    ensure!(packed.status.success());
    let mut copy = cluster.lab.exec("n1", &artifact("skep")?.to_string_lossy())?;
    let mut copy = copy.args(["cp", "-", "hostile:/"]).stdin(std::process::Stdio::piped()).spawn()?;
    copy.stdin.take().context("no input")?.write_all(&packed.stdout)?;
    ensure!(copy.wait()?.success(), "a compressed archive was refused");
    assert_eq!(cluster.skep("n1", &["exec", "hostile", "cat", "/own"])?, "copied");
    assert!(cluster.skep("n1", &["exec", "hostile", "ls", "/started"]).is_err(), "a program of the container was run");
    cluster.skep("n1", &["rm", "--force", "hostile"])?;
    attach_through_a_websocket(&cluster)?;
    unread_input_costs_no_output(&cluster)?;
    cluster.down()
}
