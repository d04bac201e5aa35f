//! Ansible, OpenTofu, testcontainers, `docker compose watch`, buildx and Traefik with a node, unmodified.
//! `make test-programs` fetches and runs those that are too large for `make test`.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use skep_lab::layout::OUTSIDE;
use skep_lab::{Lab, Stage};
use skep_tests::{Cluster, artifact, client, docker, eventually};

/// A node with the demo image, and a directory from which an image can be built.
fn node(what: &str, stage: Stage) -> Result<(Cluster, tempfile::TempDir)> {
    let cluster = Cluster::staged(what, 1, 1, stage)?;
    cluster.skep("n1", &["image", "load", "--input", &artifact("whoami.tar")?.to_string_lossy()])?;
    let directory = tempfile::tempdir()?;
    fs::write(directory.path().join("Dockerfile"), format!("FROM whoami\nLABEL built-for={what}\n"))?;
    Ok((cluster, directory))
}

/// Runs a program on the node, with its published ports at 127.0.0.1. Returns its output.
fn run(lab: &Lab, args: &[&str], variables: &[(&str, &Path)]) -> Result<String> {
    let mut command = lab.exec("n1", "timeout")?;
    // The reaper of testcontainers is an image of its own, which has to be pulled.
    command.arg("300").args(args).envs(variables.iter().copied()).env("TESTCONTAINERS_RYUK_DISABLED", "true");
    let output = command.stdin(Stdio::null()).output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{args:?}: {text}");
    Ok(text)
}

/// A configuration directory of the docker command with its plugin for compose.
fn with_compose(directory: &Path) -> Result<Option<std::path::PathBuf>> {
    let Some(plugins) = client("buildx") else { return Ok(None) };
    let config = directory.join("config");
    fs::create_dir(&config)?;
    std::os::unix::fs::symlink(plugins.join("usr/libexec/docker/cli-plugins"), config.join("cli-plugins"))?;
    Ok(Some(config))
}

#[test]
#[ignore = "large packages: make test-programs"]
fn a_second_run_of_an_ansible_playbook_changes_nothing() -> Result<()> {
    let Some(ansible) = client("ansible") else { return Ok(()) };
    let (cluster, directory) = node("ansible", Stage::Daemons)?;
    let Some(config) = with_compose(directory.path())? else { return Ok(()) };
    let playbook = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/playbook.yml");
    let context = directory.path().join("context");
    fs::create_dir(&context)?;
    fs::copy(directory.path().join("Dockerfile"), context.join("Dockerfile"))?;
    let values = json!({ "directory": context, "address": cluster.lab.address("n1")?, "node": "n1" }).to_string();
    let home = directory.path().join("ansible");
    let variables = [("PYTHONPATH", &*ansible), ("DOCKER_CONFIG", &config), ("ANSIBLE_HOME", &home)];
    let command = ansible.join("bin/ansible-playbook");
    let args = ["python3", &command.to_string_lossy(), &playbook.to_string_lossy(), "--diff", "--extra-vars", &values];
    run(&cluster.lab, &args, &variables)?;
    let second = run(&cluster.lab, &args, &variables)?;
    ensure!(second.contains(" changed=0 "), "{second}");
    cluster.down()
}

#[test]
#[ignore = "large packages: make test-programs"]
fn the_plan_of_opentofu_is_empty_after_each_apply_and_secrets_rotate() -> Result<()> {
    let Some(installed) = client("opentofu") else { return Ok(()) };
    let (cluster, directory) = node("opentofu", Stage::Swarm)?;
    let directory = directory.path();
    // The provider adds the digest to an image that lacks one, and then takes that for a change.
    let found = skep_tests::api(&cluster.lab.socket("n1"), "/distribution/whoami/json")?;
    let digest = found["Descriptor"]["digest"].as_str().context("no digest")?;
    fs::write(directory.join("terraform.tfvars"), format!("image = \"whoami:latest@{digest}\"\n"))?;
    fs::write(directory.join("main.tf"), include_str!("../../../clients/opentofu.tf"))?;
    // With this, OpenTofu needs no `init`, and asks no registry for the provider.
    let overrides = format!("dev_overrides {{ \"kreuzwerker/docker\" = {:?} }}", installed.join("providers"));
    let settings = directory.join("tofurc");
    fs::write(&settings, format!("provider_installation {{\n{overrides}\n}}\n"))?;
    let tofu = |command: &str, password: &str| {
        let line = format!(
            "cd {} && {}/tofu {command} -no-color -var password={password}",
            directory.display(),
            installed.display()
        );
        run(&cluster.lab, &["sh", "-c", &line], &[("TF_CLI_CONFIG_FILE", &settings)])
    };
    for password in ["first", "second"] {
        tofu("apply -auto-approve", password)?;
        // The exit code is 2 if the plan has changes.
        tofu("plan -detailed-exitcode", password)?;
        ensure!(cluster.skep("n1", &["secret", "ls", "--quiet"])?.lines().count() == 1);
        cluster.wait_for_tasks("n1", "web", 2)?;
    }
    tofu("destroy -auto-approve", "second")?;
    ensure!(cluster.skep("n1", &["service", "ls", "--quiet"])?.is_empty());
    cluster.down()
}

#[test]
#[ignore = "large packages: make test-programs"]
fn testcontainers_work_for_python_and_node() -> Result<()> {
    let (cluster, directory) = node("testcontainers", Stage::Daemons)?;
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
    let context = directory.path().to_string_lossy();
    if let Some(library) = client("testcontainers-python") {
        let script = scripts.join("with_testcontainers.py");
        run(&cluster.lab, &["python3", &script.to_string_lossy(), &context], &[("PYTHONPATH", &library)])?;
    }
    if let Some(library) = client("testcontainers-node") {
        let script = scripts.join("with_testcontainers.js");
        let modules = library.join("node_modules");
        run(&cluster.lab, &["node", &script.to_string_lossy(), &context], &[("NODE_PATH", &modules)])?;
    }
    cluster.down()
}

#[test]
#[ignore = "large packages: make test-programs"]
fn a_current_buildx_bakes_checks_and_lists_builds() -> Result<()> {
    let Some(installed) = client("current-buildx") else { return Ok(()) };
    let (cluster, directory) = node("buildx", Stage::Daemons)?;
    let directory = directory.path();
    let app = "FROM other\nCOPY Dockerfile /\n";
    let app = json!({ "contexts": { "other": "target:base" }, "dockerfile-inline": app, "tags": ["baked"] });
    fs::write(directory.join("docker-bake.json"), json!({ "target": { "base": {}, "app": app } }).to_string())?;
    fs::write(directory.join("lint"), "FROM whoami AS Upper\nARG WHO=me\n")?;
    for (arguments, expected) in [
        ("bake app && docker inspect baked", r#""built-for": "buildx""#),
        ("build --check -f lint .; test $? = 1", "StageNameCasing"),
        ("build --call outline -f lint .", "WHO"),
        ("history ls", "Completed"),
    ] {
        let line = format!("cd {} && {}/docker-buildx {arguments}", directory.display(), installed.display());
        let printed = run(&cluster.lab, &["sh", "-c", &line], &[("DOCKER_CONFIG", &directory.join("config"))])?;
        ensure!(printed.contains(expected) && !printed.contains("http2"), "{arguments}: {printed}");
    }
    cluster.down()
}

/// A program that ends with the test.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = Command::new("kill").arg(self.0.id().to_string()).status();
        let _ = self.0.wait();
    }
}

#[test]
fn compose_watch_copies_removes_restarts_and_rebuilds() -> Result<()> {
    let cluster = Cluster::staged("watch", 1, 1, Stage::Daemons)?;
    let directory = tempfile::tempdir()?;
    let Some(config) = with_compose(directory.path())? else { return cluster.down() };
    cluster.load_shell("n1")?;
    let project = directory.path().join("project");
    for (path, content) in [
        ("pages/index.html", "one"),
        ("settings/s", "first\n"),
        (
            "Dockerfile",
            "FROM busybox\nCOPY pages /pages\nCOPY settings /settings\nCMD cat /settings/s; exec sleep 1000\n",
        ),
        (
            "compose.yml",
            "services:\n  web:\n    build: .\n    init: true\n    develop:\n      watch:\n        - {action: sync, path: ./pages, \
             target: /pages}\n        - {action: sync+restart, path: ./settings, target: /settings}\n        - {action: rebuild, \
             path: ./Dockerfile}\n",
        ),
    ] {
        let path = project.join(path);
        fs::create_dir_all(path.parent().context("no directory")?)?;
        fs::write(path, content)?;
    }
    let file = project.join("compose.yml").to_string_lossy().into_owned();
    let compose =
        |args: &[&str]| docker(&cluster.lab, "n1", Some(&config), &[&["compose", "-f", &file], args].concat());
    compose(&["up", "--detach", "--build", "--wait"])?;
    let log = directory.path().join("log");
    let output = fs::File::create(&log)?;
    let mut watch = Command::new("docker");
    watch.args(["compose", "-f", &file, "watch", "--no-up"]).env("DOCKER_CONFIG", &config).env_remove("DOCKER_CONTEXT");
    watch.env("DOCKER_HOST", format!("unix://{}", cluster.lab.socket("n1").display())).stdin(Stdio::null());
    // Compose leaves a file with its pid there, and refuses to watch if a later process has the same one.
    watch.env("XDG_RUNTIME_DIR", directory.path());
    let watch = Running(watch.stdout(output.try_clone()?).stderr(output).spawn()?);
    let said = || fs::read_to_string(&log).unwrap_or_default();
    eventually("compose watches", || {
        ensure!(said().contains("Watch enabled"), "{}", said());
        Ok(())
    })?;

    let shell = |line: &str| compose(&["exec", "-T", "web", "sh", "-c", line]);
    fs::write(project.join("pages/index.html"), "two")?;
    eventually("a changed file", || shell("grep two /pages/index.html"))?;
    fs::write(project.join("pages/more"), "")?;
    eventually("a new file", || shell("test -e /pages/more"))?;
    fs::remove_file(project.join("pages/more"))?;
    eventually("a removed file", || shell("test ! -e /pages/more"))?;
    fs::write(project.join("settings/s"), "second\n")?;
    eventually("a restart", || {
        let printed = compose(&["logs", "web"])?;
        ensure!(printed.contains("second"), "{printed}");
        Ok(())
    })?;
    fs::write(project.join("Dockerfile"), "FROM busybox\nRUN touch /rebuilt\nCMD exec sleep 1000\n")?;
    eventually("another image", || shell("test -e /rebuilt"))?;
    ensure!(!said().contains("rror"), "{}", said());
    drop(watch);
    compose(&["down", "--timeout", "1"])?;
    cluster.down()
}

#[test]
#[ignore = "large packages: make test-programs"]
fn traefik_follows_services() -> Result<()> {
    let Some(traefik) = client("traefik") else { return Ok(()) };
    let (cluster, directory) = node("traefik", Stage::Swarm)?;
    let lab = &cluster.lab;
    let context = directory.path();
    fs::copy(traefik.join("bin/traefik"), context.join("traefik"))?;
    fs::copy("/lib64/ld-linux-x86-64.so.2", context.join("loader"))?;
    fs::write(
        context.join("Dockerfile"),
        "FROM scratch\nCOPY traefik /\nCOPY loader /lib64/ld-linux-x86-64.so.2\nENTRYPOINT [\"/traefik\"]\n",
    )?;
    let run = |args: &[&str]| docker(lab, "n1", None, args);
    run(&["build", "--tag", "traefik", &context.to_string_lossy()])?;
    run(&["network", "create", "--driver", "overlay", "proxy"])?;
    let socket = format!("type=bind,source={},target=/var/run/docker.sock", lab.socket("n1").display());
    let options = ["--name", "proxy", "--network", "proxy", "--publish", "80:80", "--mount", &socket, "traefik"];
    let settings = [
        "--providers.swarm.refreshSeconds=1",
        "--providers.swarm.exposedByDefault=false",
        "--entryPoints.web.address=:80",
    ];
    run(&[&["service", "create", "--detach"], &options[..], &settings].concat())?;
    let labels = [
        "traefik.enable=true",
        "traefik.http.routers.app.rule=Host(`app.example`)",
        "traefik.http.services.app.loadbalancer.server.port=80",
    ];
    let labels: Vec<&str> = labels.iter().flat_map(|label| ["--label", label]).collect();
    run(
        &[&["service", "create", "--detach", "--name", "app", "--network", "proxy"], &labels[..], &["whoami"]].concat()
    )?;
    let url = format!("http://{}/", lab.address("n1")?);
    let answers = |host: &str, tasks: usize| {
        eventually(host, || {
            let mut names = std::collections::BTreeSet::new();
            for _ in 0..2 * tasks {
                let header = format!("Host: {host}");
                let curl = lab.exec(OUTSIDE, "curl")?.args(["-sS", "-m", "5", "-H", &header, &url]).output()?;
                let text = String::from_utf8_lossy(&curl.stdout).into_owned();
                let name = text.lines().find(|line| line.starts_with("Hostname")).with_context(|| text.clone())?;
                names.insert(name.to_owned());
            }
            ensure!(names.len() == tasks, "{names:?}");
            Ok(())
        })
    };
    answers("app.example", 1)?;
    run(&["service", "scale", "--detach", "app=3"])?;
    answers("app.example", 3)?;
    run(&["service", "update", "--detach", "--label-add", "traefik.http.routers.app.rule=Host(`b.example`)", "app"])?;
    answers("b.example", 3)?;
    cluster.down()
}
