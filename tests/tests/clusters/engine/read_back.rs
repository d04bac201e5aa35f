//! Gives every option of `docker create` and `service create` a value, with Skep and with Docker's own engine, and
//! compares what `inspect` shows before and after the start: programs read a container, change one value and create it
//! again.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Map, Value, json};
use skep_tests::{DEADLINE, api, request};

use crate::engine::compatibility::run;

/// Options of `docker create`, and the image with its command. `$DIR`: a directory.
const CONTAINERS: [(&str, &str); 10] = [
    ("plain", "busybox sleep 100"),
    ("image", "full"),
    ("over", "-e BOTH=own -l kind=own -w /own --expose 82 --stop-signal TERM -v /ownvol full sleep 100"),
    ("entry", "--entrypoint sleep full 100"),
    (
        "process",
        "-a stdout -i -t -e A=1 -h hosty --domainname dom.example -u 1000:1000 --group-add 7 -w /tmp -l a=b --init \
         --stop-signal INT --stop-timeout 3 --health-cmd true --health-interval 5s --health-retries 4 --health-timeout 3s \
         --health-start-period 2s busybox sleep 100",
    ),
    (
        "isolation",
        "--read-only --cap-add NET_ADMIN --cap-drop CHOWN --security-opt no-new-privileges --ulimit nofile=100:200 \
         --shm-size 5m --ipc shareable --device /dev/zero:/dev/nought:r --device-cgroup-rule 'c 1:3 rwm' --oom-score-adj 100 \
         busybox sleep 100",
    ),
    (
        "limits",
        "-m 64m --memory-reservation 32m --memory-swap 128m --cpus 0.5 --cpu-shares 512 --cpuset-cpus 0 --cpuset-mems 0 \
         --pids-limit 20 --restart on-failure:3 --log-opt max-size=1m --log-opt max-file=2 busybox sleep 100",
    ),
    (
        "mounts",
        "-v $DIR:/b:ro -v vol1:/v -v /anon --mount type=bind,source=$DIR,target=/m --mount \
         type=volume,source=vol2,target=/w,volume-nocopy --mount type=tmpfs,target=/tt,tmpfs-size=1m,tmpfs-mode=700 \
         --tmpfs /t:size=1m busybox sleep 100",
    ),
    (
        "others",
        "-p 127.0.0.1:8050:80 -p 81/udp -P --cpu-period 50000 --cpu-quota 20000 --sysctl kernel.shm_rmid_forced=1 \
         --log-driver local --volume-driver local --no-healthcheck --userns host --isolation default busybox sleep 100",
    ),
    (
        "resolver",
        "--dns 192.0.2.1 --dns-search s.example --dns-option ndots:2 --add-host h:192.0.2.3 --volumes-from plain:ro \
         busybox sleep 100",
    ),
];

/// Options of `docker service create`, and the image with its arguments.
const SERVICE: &str = "--cap-add NET_ADMIN --cap-drop CHOWN --config src=file,target=/c,uid=1,gid=2,mode=0440 --secret key \
    --constraint node.role==manager --container-label a=b --dns 192.0.2.1 --dns-option ndots:2 --dns-search s.example \
    --endpoint-mode dnsrr --entrypoint sleep -e A=1 --group 7 --health-cmd true --health-interval 5s --health-retries 4 \
    --health-start-period 2s --health-timeout 30s --host h:192.0.2.3 --hostname 'h{{.Task.Slot}}' --init -l c=d \
    --limit-cpu 0.5 --limit-memory 64m --limit-pids 50 --log-driver json-file --log-opt max-size=1m \
    --mount type=bind,src=/usr,dst=/b,ro --mount src=vol3,dst=/v,volume-nocopy,volume-label=x=y \
    --mount type=tmpfs,dst=/t,tmpfs-size=1m --network name=over,alias=other --placement-pref spread=node.labels.zone \
    -p mode=host,published=8020,target=80 --read-only --replicas 1 --replicas-max-per-node 2 --reserve-cpu 0.1 \
    --reserve-memory 32m --restart-condition on-failure --restart-delay 1s --restart-max-attempts 3 --restart-window 9s \
    --rollback-delay 1s --rollback-failure-action continue --rollback-max-failure-ratio 0.1 --rollback-monitor 2s \
    --rollback-order start-first --rollback-parallelism 2 --stop-grace-period 500ms --sysctl net.core.somaxconn=99 -t \
    --ulimit nofile=100:200 --update-delay 2s --update-failure-action rollback --update-max-failure-ratio 0.3 \
    --update-monitor 3s --update-order start-first --update-parallelism 3 -u 1000 -w /bin busybox 1000";

/// Members that differ: Docker 20.10 uses cgroup v1's host namespace, and the peer has no default network.
const OTHERS: [&str; 4] = ["HostConfig.CgroupnsMode", "HostConfig.KernelMemory", "Config.Image", "HostConfig.Runtime"];

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.iter().all(is_empty),
        Value::Object(members) => members.values().all(is_empty),
    }
}

/// The value without empty members, ids and the engines' own directories.
fn comparable(value: &Value) -> Value {
    let is_id = |text: &str| text.len() >= 12 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_swarm_id = |text: &str| text.len() == 25 && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    match value {
        Value::String(text) if is_id(text) => "ID".into(),
        // Ids of the swarm's objects, also at the end of a task's name.
        Value::String(text) if text.rsplit('.').next().is_some_and(is_swarm_id) => {
            format!("{}ID", &text[..text.len() - 25]).into()
        }
        Value::String(text) if text.contains("/volumes/") => "VOLUME".into(),
        Value::Array(items) => items.iter().map(comparable).collect(),
        Value::Object(members) => {
            let set = members.iter().filter(|(_, value)| !is_empty(value));
            set.map(|(name, value)| (name.clone(), comparable(value))).collect()
        }
        other => other.clone(),
    }
}

/// Adds the members that differ, by their paths.
pub(super) fn compare(path: &str, theirs: &Value, ours: &Value, differences: &mut Vec<String>) {
    if OTHERS.contains(&path) || theirs == ours {
        return;
    }
    let empty = Map::new();
    match (theirs, ours) {
        (Value::Object(_) | Value::Null, Value::Object(_) | Value::Null) => {
            let [theirs, ours] = [theirs, ours].map(|value| value.as_object().unwrap_or(&empty));
            let names: std::collections::BTreeSet<&String> = theirs.keys().chain(ours.keys()).collect();
            for name in names {
                let [theirs, ours] = [theirs, ours].map(|members| members.get(name).unwrap_or(&Value::Null));
                compare(&format!("{path}.{name}"), theirs, ours, differences);
            }
        }
        _ => differences.push(format!("{path}\n  docker: {theirs}\n  skep:   {ours}")),
    }
}

/// What programs read of a container.
fn shown(socket: &Path, name: &str) -> Result<Value> {
    let mut found = api(socket, &format!("/containers/{name}/json"))?;
    if let Some(binds) = found["HostConfig"]["Binds"].as_array_mut() {
        // The client sends them in random order.
        binds.sort_by_key(ToString::to_string);
    }
    ensure!(found["Id"].is_string(), "{name}: {found}");
    let mounts = found["Mounts"].as_array().into_iter().flatten();
    let mounts: Map<String, Value> =
        mounts.map(|mount| (mount["Destination"].as_str().unwrap_or_default().to_owned(), comparable(mount))).collect();
    let part = |name: &str| (name.to_owned(), comparable(&found[name]));
    let parts = ["Path", "Args", "Config", "HostConfig"].map(part);
    Ok(parts.into_iter().chain([("Mounts".to_owned(), Value::Object(mounts))]).collect())
}

/// The settings that differ from those of Docker's engine.
pub(crate) fn differences(ours: &Path, theirs: &Path, directory: &Path) -> Result<Vec<String>> {
    let mut all = Vec::new();
    let both = |line: &str| -> Result<()> {
        for socket in [ours, theirs] {
            let (text, code) = run(socket, line)?;
            ensure!(code == Some(0), "{line}: {text}");
        }
        Ok(())
    };
    both(
        "printf 'FROM busybox\\nLABEL from=image kind=base\\nENV IMG=1 BOTH=image\\nWORKDIR /srv\\nEXPOSE 81\\nVOLUME \
         /imgvol\\nSTOPSIGNAL INT\\nCMD [\"sleep\",\"1000\"]\\n' | DOCKER_BUILDKIT=0 docker build -q -t full -",
    )?;
    for (name, options) in CONTAINERS {
        let options = options.replace("$DIR", &directory.to_string_lossy());
        // Both clients send the same request.
        both(&format!("DOCKER_API_VERSION=1.41 docker create --network none --name {name} {options}"))?;
        for start in [false, true] {
            if start {
                both(&format!("docker start {name}"))?;
            }
            let mut found = Vec::new();
            let (theirs, ours) = (shown(theirs, name)?, shown(ours, name)?);
            for part in ["Path", "Args", "Config", "HostConfig", "Mounts"] {
                compare(part, &theirs[part], &ours[part], &mut found);
            }
            let when = if start { "after" } else { "before" };
            all.extend(found.into_iter().map(|found| format!("{name}, {when} the start: {found}")));
        }
        all.extend(copy_differences(ours, name)?.into_iter().map(|found| format!("a copy of {name}: {found}")));
    }
    let names: Vec<&str> = CONTAINERS.iter().map(|(name, _)| *name).collect();
    both(&format!("docker rm -fv {}; docker volume rm vol1 vol2; docker rmi full", names.join(" ")))?;
    Ok(all)
}

/// Creates a container from what `inspect` shows of another one. Returns the settings that differ between the two.
fn copy_differences(socket: &Path, name: &str) -> Result<Vec<String>> {
    let original = api(socket, &format!("/containers/{name}/json"))?;
    let mut body = original["Config"].clone();
    body["HostConfig"] = original["HostConfig"].clone();
    let (code, answer) =
        request(UnixStream::connect(socket)?, "POST", "/containers/create?name=copy", Some(&body), DEADLINE)?;
    ensure!(code == 201, "a copy of {name}: {answer}");
    let mut found = Vec::new();
    compare("", &shown(socket, name)?, &shown(socket, "copy")?, &mut found);
    let (text, code) = run(socket, "docker start copy && docker rm -fv copy")?;
    ensure!(code == Some(0), "a copy of {name}: {text}");
    Ok(found)
}

/// The settings of a service and of its container that differ from those of Docker's engine. Both swarms have the
/// network `over` and the secret `key`.
pub(crate) fn service_differences(ours: &Path, theirs: &Path) -> Result<Vec<String>> {
    let read = |socket: &Path| -> Result<Value> {
        let create = format!("set -e; echo a | docker config create file -; serve full {SERVICE}; task full");
        let (text, code) = run(socket, &format!("export DOCKER_API_VERSION=1.41; {create}"))?;
        ensure!(code == Some(0), "{text}");
        let mut found = shown(socket, &run(socket, "docker ps -f name=^full --format '{{.Names}}'")?.0)?;
        found["Spec"] = comparable(&api(socket, "/services/full")?["Spec"]);
        run(socket, "docker service rm full; await '^0$' sh -c 'docker ps -q | wc -l'")?;
        Ok(found)
    };
    let (mut theirs, mut ours) = (read(theirs)?, read(ours)?);
    // One engine names these defaults, and the other leaves them empty.
    for (member, default) in [("Isolation", json!("default")), ("RestartPolicy", json!({ "Name": "no" }))] {
        for config in [&mut theirs, &mut ours].into_iter().filter_map(|found| found["HostConfig"].as_object_mut()) {
            config.entry(member).or_insert_with(|| default.clone());
        }
    }
    let mut found = Vec::new();
    for part in ["Spec", "Path", "Args", "Config", "HostConfig", "Mounts"] {
        compare(part, &theirs[part], &ours[part], &mut found);
    }
    Ok(found)
}

/// Requests whose values are invalid or exclude each other, and others that clients depend on: method, path and body.
/// `running`, `paused` and `created` are containers.
const REQUESTS: [(&str, &str, &str); 35] = [
    ("POST", "/containers/create", r#"{"Image":"busybox","Cmd":["x"],"Env":[""]}"#),
    (
        "POST",
        "/containers/create",
        r#"{"Image":"busybox","Cmd":["x"],"Healthcheck":{"Test":["CMD","x"],"Interval":1}}"#,
    ),
    ("POST", "/containers/create", r#"{"Image":"busybox","Cmd":["x"],"HostConfig":{"Links":["nosuch:x"]}}"#),
    ("POST", "/containers/create", r#"{"Image":"busybox","Cmd":["x"],"HostConfig":{"Binds":["a:/d","b:/d"]}}"#),
    ("POST", "/containers/create", r#"{"Image":"busybox","Cmd":["x"],"HostConfig":{"CpusetCpus":"0-x"}}"#),
    (
        "POST",
        "/containers/create",
        r#"{"Image":"busybox","Cmd":["x"],"HostConfig":{"NanoCpus":500000000,"CpuQuota":5000}}"#,
    ),
    (
        "POST",
        "/containers/create",
        r#"{"Image":"busybox","Cmd":["x"],"HostConfig":{"VolumesFrom":["running:badmode"]}}"#,
    ),
    ("POST", "/containers/create", r#"{"Image":"busybox","Cmd":["x"],"HostConfig":{"VolumesFrom":["nosuch"]}}"#),
    (
        "POST",
        "/containers/create",
        r#"{"Image":"busybox","Cmd":["x"],"HostConfig":{"NetworkMode":"container:running","Dns":["192.0.2.1"]}}"#,
    ),
    (
        "POST",
        "/containers/create",
        r#"{"Image":"busybox","Cmd":["x"],"HostConfig":{"NetworkMode":"container:running","PublishAllPorts":true}}"#,
    ),
    ("POST", "/containers/create?platform=fake/amd64", r#"{"Image":"busybox","Cmd":["x"]}"#),
    ("POST", "/containers/running/attach?detachKeys=ctrl-zz", ""),
    ("POST", "/containers/running/rename?name=running", ""),
    ("POST", "/containers/running/rename?name=", ""),
    ("POST", "/containers/created/resize?h=10&w=10", ""),
    ("POST", "/containers/created/kill", ""),
    ("POST", "/containers/created/pause", ""),
    ("GET", "/containers/created/top", ""),
    ("POST", "/containers/created/exec", r#"{"Cmd":["x"]}"#),
    ("POST", "/containers/running/exec", "{}"),
    ("POST", "/containers/paused/start", ""),
    ("POST", "/containers/paused/attach?stream=1&stdout=1", ""),
    ("GET", "/containers/running/logs", ""),
    ("DELETE", "/containers/running", ""),
    ("POST", "/containers/prune?filters=%7B%22label%22%3A%5B%22none%22%5D%7D", ""),
    ("POST", "/images/busybox/tag?repo=sha256&tag=y", ""),
    ("DELETE", "/images/busybox", ""),
    ("GET", "/networks/", ""),
    ("POST", "/networks/create", r#"{"Name":"bridge"}"#),
    ("POST", "/networks/create", r#"{"Name":"host"}"#),
    ("POST", "/networks/create", r#"{"Name":"other","IPAM":{"Driver":"nosuch"}}"#),
    ("POST", "/networks/host/connect", r#"{"Container":"running"}"#),
    ("POST", "/networks/nosuch/connect", r#"{"Container":"running"}"#),
    ("GET", "/containers/json?filters=%7B%22bogus%22%3A%5B%22x%22%5D%7D", ""),
    ("POST", "/containers/running/update", r#"{"Memory":1000}"#),
];

/// The status of an answer. Its body need not be JSON.
fn status(socket: &Path, method: &str, path: &str, body: &str) -> Result<String> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    let head = format!("{method} {path} HTTP/1.0\r\nHost: node\r\nContent-Type: application/json");
    write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
    let mut answer = [0; 12];
    stream.read_exact(&mut answer)?;
    Ok(String::from_utf8_lossy(&answer[9..]).into_owned())
}

/// The requests whose status differs from that of Docker's engine.
pub(crate) fn other_statuses(ours: &Path, theirs: &Path) -> Result<Vec<String>> {
    let setup = "docker run -d --network none --name running busybox sleep 1000 && docker run -d --network none --name \
                 paused busybox sleep 1000 && docker pause paused && docker create --network none --name created busybox x";
    let mut all = Vec::new();
    for socket in [ours, theirs] {
        let (text, code) = run(socket, setup)?;
        ensure!(code == Some(0), "{text}");
    }
    for (method, path, body) in REQUESTS {
        let (theirs, ours) = (status(theirs, method, path, body)?, status(ours, method, path, body)?);
        if theirs != ours {
            all.push(format!("{method} {path} {body}\n  docker: {theirs}\n  skep:   {ours}"));
        }
    }
    for socket in [ours, theirs] {
        run(socket, "docker rm -f running paused created")?;
    }
    Ok(all)
}
