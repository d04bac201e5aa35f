//! Image builds with all supported clients: `docker build` without BuildKit, `docker buildx build`, `docker compose
//! build` and `skep build`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use skep_lab::{Lab, Stage};
use skep_tests::{Cluster, eventually};

/// Runs `docker` on node n1. Returns its standard output and standard error.
fn docker(lab: &Lab, plugins: Option<&Path>, args: &[&str], stdin: Stdio) -> Result<String> {
    let mut command = Command::new("timeout");
    command.args(["120", "docker"]).args(args).stdin(stdin).env_remove("DOCKER_CONTEXT");
    command.env("DOCKER_HOST", format!("unix://{}", lab.socket("n1").display()));
    match plugins {
        Some(config) => command.env("DOCKER_CONFIG", config).env_remove("DOCKER_BUILDKIT"),
        None => command.env("DOCKER_BUILDKIT", "0"),
    };
    let output = command.output()?;
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if output.status.success() { Ok(text.trim().to_owned()) } else { bail!("docker {}: {text}", args.join(" ")) }
}

/// Creates a configuration directory of the docker command with the BuildKit plugins; `None` if they are not installed.
fn plugins(directory: &Path) -> Result<Option<PathBuf>> {
    let own = std::env::current_exe()?;
    let place = "test-clients/buildx/usr/libexec/docker/cli-plugins";
    let Some(found) = own.ancestors().map(|above| above.join(place)).find(|place| place.exists()) else {
        println!("UNTESTED: buildx is not in test-clients of the build directory: `make setup-test` installs it");
        return Ok(None);
    };
    let config = directory.join("config");
    fs::create_dir_all(&config)?;
    std::os::unix::fs::symlink(found, config.join("cli-plugins"))?;
    Ok(Some(config))
}

const DOCKERFILE: &str = r#"# syntax=docker/dockerfile:1
ARG BASE=busybox
FROM ${BASE} AS tools
RUN mkdir -p /out && echo tools > /out/tool && chmod 750 /out/tool

FROM ${BASE} AS data
ARG WHO=nobody
RUN <<EOF
echo "for $WHO" > /data
EOF

FROM data AS heir
RUN test "$(cat /data)" = "for $WHO" && rm -f /etc/hostname

FROM ${BASE} AS unused
RUN false

FROM ${BASE}
ENV GREETING=hello
WORKDIR /app
COPY --from=tools /out/ ./tools/
COPY --from=heir /data .
COPY --chown=1000:1000 --chmod=640 *.txt sub texts/
ADD archive.tar unpacked/
ADD archive.tar.xz archive.tar.bz2 packed/
RUN --mount=type=cache,target=/cache echo x >> /cache/runs && cp /cache/runs .
RUN --mount=type=bind,source=sub,target=/mnt cp /mnt/inner.txt from-mount
RUN --network=none ! ip route | grep default
LABEL tier=front
HEALTHCHECK --interval=5s CMD true
CMD cat data tools/tool && echo $GREETING
"#;

/// Creates a directory next to the context, with a file of the same name.
fn directory_of(context: &Path, name: &str) -> Result<PathBuf> {
    let directory = context.with_file_name(name);
    fs::create_dir(&directory)?;
    fs::write(directory.join(name), name)?;
    Ok(directory)
}

/// Creates a build context.
fn context(directory: &Path) -> Result<PathBuf> {
    let context = directory.join("context");
    fs::create_dir_all(context.join("sub"))?;
    fs::write(context.join("Dockerfile"), DOCKERFILE)?;
    fs::write(context.join(".dockerignore"), "/secret*\n")?;
    for (name, text) in [("a.txt", "a"), ("b.txt", "b"), ("secret.txt", "s"), ("sub/inner.txt", "inner")] {
        fs::write(context.join(name), text)?;
    }
    let (sub, archive) = (context.join("sub"), context.join("archive.tar"));
    let packed = Command::new("tar").arg("-C").arg(sub).arg("-cf").arg(archive).arg(".").status()?;
    ensure!(packed.success(), "tar failed");
    for (kind, directory) in [("J", "xz"), ("j", "bz2")] {
        let inner = directory_of(&context, directory)?;
        let archive = context.join(format!("archive.tar.{directory}"));
        let packed =
            Command::new("tar").arg("-C").arg(&inner).arg(format!("-c{kind}f")).arg(archive).arg(".").status()?;
        ensure!(packed.success(), "tar failed");
        fs::remove_dir_all(inner)?;
    }
    fs::set_permissions(context.join("sub"), fs::Permissions::from_mode(0o755))?;
    Ok(context)
}

/// Checks the content and configuration of the image of [`DOCKERFILE`].
fn check(lab: &Lab, image: &str, who: &str) -> Result<()> {
    let run = |args: &[&str]| docker(lab, None, &[&["run", "--rm"], args].concat(), Stdio::null());
    ensure!(run(&[image])? == format!("for {who}\ntools\nhello"), "{}", run(&[image])?);
    let list = run(&[image, "busybox", "find", "/app", "-exec", "busybox", "stat", "-c", "%n %a %u", "{}", ";"])?;
    for line in [
        "/app/tools/tool 750 0",
        "/app/texts/a.txt 640 1000",
        "/app/texts/inner.txt 640 1000",
        "/app/unpacked/inner.txt 644 0",
        "/app/from-mount 644 0",
        "/app/packed/xz 644 0",
        "/app/packed/bz2 644 0",
    ] {
        ensure!(list.lines().any(|found| found == line), "{line} is missing in\n{list}");
    }
    ensure!(!list.contains("secret"), "an ignored file was copied:\n{list}");
    let inspected = docker(
        lab,
        None,
        &["image", "inspect", "-f", "{{.Config.WorkingDir}} {{.Config.Labels.tier}}", image],
        Stdio::null(),
    )?;
    ensure!(inspected == "/app front", "{inspected}");
    Ok(())
}

fn image_id(lab: &Lab, image: &str) -> Result<String> {
    docker(lab, None, &["image", "inspect", "-f", "{{.Id}}", image], Stdio::null())
}

#[test]
fn images_are_built_by_every_client() -> Result<()> {
    if Command::new("docker").arg("--version").output().is_err() {
        println!("UNTESTED: docker build (there is no docker command)");
        return Ok(());
    }
    let cluster = Cluster::staged("build", 1, 1, Stage::Daemons)?;
    let lab = &cluster.lab;
    cluster.load_shell("n1")?;
    let directory = tempfile::tempdir()?;
    let context = context(directory.path())?;
    let path = context.to_str().context("the path is not UTF-8")?;

    without_buildkit(lab, path)?;
    without_session(lab, &context)?;
    if let Some(config) = plugins(directory.path())? {
        with_buildkit(lab, &config, &context)?;
    }
    with_buildkit_in_the_engine(lab, path)?;
    unusual_dockerfiles(lab, directory.path())?;
    with_skep(&cluster, directory.path(), path)?;

    // `docker commit` creates an image from a container.
    docker(lab, None, &["run", "--name", "changed", "own", "sh", "-c", "echo new > /app/data"], Stdio::null())?;
    docker(
        lab,
        None,
        &["commit", "-c", "CMD [\"busybox\", \"cat\", \"/app/data\"]", "-m", "by hand", "changed", "committed"],
        Stdio::null(),
    )?;
    ensure!(docker(lab, None, &["run", "--rm", "committed"], Stdio::null())? == "new");

    // Pruning removes the build cache, but no images.
    docker(lab, None, &["builder", "prune", "-af"], Stdio::null())?;
    let left = docker(lab, None, &["system", "df", "--format", "{{.Type}} {{.TotalCount}}"], Stdio::null())?;
    ensure!(left.lines().any(|line| line == "Build Cache 0"), "{left}");
    check(lab, "own", "skep")?;
    cluster.down()
}

fn with_skep(cluster: &Cluster, directory: &Path, path: &str) -> Result<()> {
    let lab = &cluster.lab;
    let said = cluster.skep("n1", &["build", "--quiet", "--build-arg", "WHO=skep", "--tag", "own", path])?;
    ensure!(said.trim() == image_id(lab, "own")?, "{said}");
    check(lab, "own", "skep")?;

    // `skep build` gives secrets and the SSH agent to build steps.
    let (key, agent) = (directory.join("key"), directory.join("agent"));
    fs::write(&key, "hidden")?;
    let _listener = UnixListener::bind(&agent)?;
    let file = directory.join("offered");
    let text = "FROM busybox\n\
        RUN --mount=type=secret,id=key,required test $(cat /run/secrets/key) = hidden\n\
        RUN --mount=type=ssh,required test -S $SSH_AUTH_SOCK\n";
    fs::write(&file, text)?;
    let (secret, ssh) = (format!("id=key,src={}", key.display()), format!("default={}", agent.display()));
    let file = file.to_str().context("the path is not UTF-8")?;
    cluster.skep("n1", &["build", "--no-cache", "--secret", &secret, "--ssh", &ssh, "-f", file, path])?;
    Ok(())
}

/// Libraries ask for BuildKit without a session, and send the build context in the body.
fn without_session(lab: &Lab, context: &Path) -> Result<()> {
    let archive = context.with_file_name("body.tar");
    let packed = Command::new("tar").arg("-C").arg(context).arg("-cf").arg(&archive).arg(".").status()?;
    ensure!(packed.success(), "tar failed");
    let body = format!("@{}", archive.display());
    let request =
        ["--silent", "--max-time", "60", "--data-binary", &body, "--header", "Content-Type: application/x-tar"];
    let socket = lab.socket("n1");
    let output = Command::new("curl")
        .args(request)
        .arg("--unix-socket")
        .arg(socket)
        .arg("http://localhost/v1.41/build?version=2&t=bodied&buildargs=%7B%22WHO%22%3A%22body%22%7D")
        .output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    ensure!(text.contains("Successfully tagged bodied:latest"), "{text}");
    check(lab, "bodied", "body")
}

fn without_buildkit(lab: &Lab, path: &str) -> Result<()> {
    let build = |args: &[&str]| docker(lab, None, &[&["build"], args, &[path]].concat(), Stdio::null());
    let first = build(&["-t", "classic", "--build-arg", "WHO=me"])?;
    ensure!(first.contains("Step 1/") && first.contains("Successfully tagged classic:latest"), "{first}");
    ensure!(!first.contains("RUN false"), "an unused stage was built: {first}");
    check(lab, "classic", "me")?;

    // The same files with other modification times: every step is cached, and the image is the same.
    let id = image_id(lab, "classic")?;
    let touched = Command::new("touch").arg(Path::new(path).join("a.txt")).status()?;
    ensure!(touched.success());
    let second = build(&["-t", "classic", "--build-arg", "WHO=me"])?;
    ensure!(second.matches("Using cache").count() == 11, "{second}");
    ensure!(image_id(lab, "classic")? == id, "the same build gave another image");
    // With changed files or another build argument, only the dependent steps run again.
    let other = build(&["-t", "classic", "--build-arg", "WHO=you"])?;
    ensure!((1..10).contains(&other.matches("Using cache").count()), "{other}");
    check(lab, "classic", "you")?;

    // With `--cache-from`, a node without a build cache uses the steps of an image.
    let inline = ["--build-arg", "WHO=me", "--build-arg", "BUILDKIT_INLINE_CACHE=1"];
    build(&[&["-t", "told"], &inline[..]].concat())?;
    docker(lab, None, &["builder", "prune", "-af"], Stdio::null())?;
    let third = build(&["-t", "classic", "--build-arg", "WHO=me", "--cache-from", "nowhere", "--cache-from", "told"])?;
    ensure!(third.matches("Using cache").count() >= 5, "{third}");
    check(lab, "classic", "me")?;

    // A build for another architecture. It only copies files, because commands would need an emulator.
    let foreign = Path::new(path).join("foreign");
    fs::write(&foreign, "FROM scratch\nCOPY a.txt /\n")?;
    let foreign_file = foreign.to_str().context("the path is not UTF-8")?;
    build(&["-t", "foreign", "--platform", "linux/s390x", "-f", foreign_file])?;
    fs::remove_file(&foreign)?;
    let architecture = docker(lab, None, &["image", "inspect", "-f", "{{.Architecture}}", "foreign"], Stdio::null())?;
    ensure!(architecture == "s390x", "{architecture}");

    // Errors name the command that failed.
    let failed = build(&["--target", "unused"]).err().map(|error| error.to_string()).unwrap_or_default();
    ensure!(failed.contains("The command '/bin/sh -c false' returned a non-zero code: 1"), "{failed}");
    let missing =
        build(&["--build-arg", "BASE=127.0.0.1:9/nowhere"]).err().map(|error| error.to_string()).unwrap_or_default();
    ensure!(missing.contains("127.0.0.1:9"), "{missing}");

    // A Dockerfile from standard input.
    let file = Path::new(path).join("stdin");
    fs::write(&file, "FROM busybox\nRUN echo piped > /x\nCMD [\"busybox\", \"cat\", \"/x\"]\n")?;
    docker(lab, None, &["build", "-t", "piped", "-"], Stdio::from(fs::File::open(&file)?))?;
    fs::remove_file(file)?;
    ensure!(docker(lab, None, &["run", "--rm", "piped"], Stdio::null())? == "piped");
    Ok(())
}

/// BuildKit in the engine (`DOCKER_BUILDKIT=1`), with a client without buildx, such as that of Debian 12.
fn with_buildkit_in_the_engine(lab: &Lab, path: &str) -> Result<()> {
    let client = "/usr/bin/docker";
    let version = Command::new(client).arg("--version").output().map(|output| output.stdout).unwrap_or_default();
    if !String::from_utf8_lossy(&version).contains("version 20.") {
        println!("UNTESTED: BuildKit without buildx ({client} is not version 20)");
        return Ok(());
    }
    let build = |args: &[&str], stdin: Stdio| -> Result<(bool, String)> {
        let mut command = Command::new("timeout");
        command.args(["120", client, "build", "--progress", "plain"]).args(args).stdin(stdin);
        command.env("DOCKER_HOST", format!("unix://{}", lab.socket("n1").display())).env("DOCKER_BUILDKIT", "1");
        let output = command.env_remove("DOCKER_CONTEXT").output()?;
        let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        Ok((output.status.success(), text))
    };
    let (built, said) = build(&["-t", "engine", "--build-arg", "WHO=engine", path], Stdio::null())?;
    ensure!(built && said.contains("COPY --from=tools") && said.contains("exporting to image"), "{said}");
    check(lab, "engine", "engine")?;
    let mut quiet = Command::new(client);
    quiet.args(["build", "-q", path]).env("DOCKER_BUILDKIT", "1");
    let output = quiet.env("DOCKER_HOST", format!("unix://{}", lab.socket("n1").display())).output()?;
    ensure!(output.stdout.starts_with(b"sha256:"), "{output:?}");

    let mut archive = Command::new("tar").args(["-cC", path, "."]).stdout(Stdio::piped()).spawn()?;
    let context = archive.stdout.take().context("no archive")?;
    let (built, said) = build(&["-t", "engine", "--build-arg", "WHO=tar", "-"], context.into())?;
    archive.wait()?;
    ensure!(built, "{said}");
    check(lab, "engine", "tar")?;

    let (built, said) = build(&["--target", "unused", path], Stdio::null())?;
    ensure!(!built && said.contains("false"), "{said}");
    Ok(())
}

/// Dockerfiles that previously crashed the daemon, or built forever.
fn unusual_dockerfiles(lab: &Lab, directory: &Path) -> Result<()> {
    let place = directory.join("unusual");
    fs::create_dir(&place)?;
    let path = place.to_str().context("the path is not UTF-8")?;
    let build = |file: &str| -> Result<String> {
        fs::write(place.join("Dockerfile"), file)?;
        docker(lab, None, &["build", path], Stdio::null())
    };
    // A long chain of stages, each based on the previous one.
    let stages: String =
        (1..300).map(|number| format!("FROM s{} AS s{number}\nENV N={number}\n", number - 1)).collect();
    build(&format!("FROM busybox AS s0\n{stages}"))?;
    // Arguments whose expanded values would fill the memory, or take hours to compare.
    let doubled: String = (1..40).map(|number| format!("ARG A{number}=$A{0}$A{0}\n", number - 1)).collect();
    let replaced: String = (1..9).map(|number| format!("ARG A{number}=${{A{0}//x/$A{0}}}\n", number - 1)).collect();
    for args in [doubled, replaced] {
        let refused = build(&format!("FROM busybox\nARG A0=xxxx\n{args}")).err().context("it was built")?.to_string();
        let reasons = ["grows beyond", "takes too long", "bytes together"];
        ensure!(reasons.iter().any(|reason| refused.contains(reason)), "{refused}");
    }
    build(
        "FROM busybox\nRUN mkdir -p /opt /data && ln -s /opt/../data /opt/app\nCOPY Dockerfile /opt/app/\nRUN test -s /data/Dockerfile",
    )?;
    let twice = "--mount=type=cache,id=one,sharing=locked,target=";
    build(&format!("FROM busybox\nRUN {twice}/a {twice}/b touch /a/x && test -e /b/x"))?;

    // Two stages lock the same two cache mounts, in opposite order.
    let steps = ["/a", "/b"].map(|first| {
        let second = if first == "/a" { "/b" } else { "/a" };
        let lock = |id| format!("--mount=type=cache,id={id},sharing=locked,target={id}");
        let step = format!("RUN {} {} sleep 0.1\n", lock(first), lock(second));
        format!("FROM busybox AS s{}\n{}RUN touch /x\n", &first[1..], step.repeat(5))
    });
    build(&format!("{}FROM busybox\nCOPY --from=sa /x /a\nCOPY --from=sb /x /b\n", steps.concat()))?;
    fs::write(place.join("Dockerfile"), "FROM busybox\nRUN test $(ulimit -n) = 77 && df -k /dev/shm | grep -w 2048\n")?;
    docker(lab, None, &["build", "--ulimit", "nofile=77", "--shm-size", "2m", path], Stdio::null())?;

    // When a client disconnects, its running command is killed, and the cache mount is unlocked.
    fs::write(place.join("Dockerfile"), format!("FROM busybox\nRUN {twice}/a sleep 4242"))?;
    let mut client = Command::new("docker");
    client.args(["build", path]).env("DOCKER_BUILDKIT", "0").stdout(Stdio::null()).stderr(Stdio::null());
    let mut client = client.env("DOCKER_HOST", format!("unix://{}", lab.socket("n1").display())).spawn()?;
    let runs = || Ok::<_, anyhow::Error>(Command::new("pgrep").args(["-fx", "sleep 4242"]).output()?.status.success());
    eventually("the command runs", || if runs()? { Ok(()) } else { bail!("the command doesn't run") })?;
    client.kill()?;
    client.wait()?;
    eventually("the command has ended", || if runs()? { bail!("the command still runs") } else { Ok(()) })?;
    build(&format!("FROM busybox\nRUN {twice}/a true")).map(drop)
}

fn with_buildkit(lab: &Lab, config: &Path, context: &Path) -> Result<()> {
    let path = context.to_str().context("the path is not UTF-8")?;
    let docker = |args: &[&str]| docker(lab, Some(config), args, Stdio::null());
    let ids = context.with_file_name("id");
    let id_file = ids.to_str().context("the path is not UTF-8")?;
    let arg = ["--build-arg", "WHO=buildx"];
    let said = docker(
        &[&["buildx", "build", "--progress", "plain", "-t", "modern", "--iidfile", id_file], &arg[..], &[path]]
            .concat(),
    )?;
    ensure!(said.contains("COPY --from=tools") && said.contains("exporting to image"), "{said}");
    check(lab, "modern", "buildx")?;
    ensure!(fs::read_to_string(&ids)? == image_id(lab, "modern")?);

    // A secret is available while a command runs, but is not stored in the image.
    let inner = context.with_file_name("secrets");
    fs::create_dir_all(&inner)?;
    fs::write(inner.join("key"), "hidden")?;
    let file = "FROM busybox\nRUN --mount=type=secret,id=key,required test $(cat /run/secrets/key) = hidden\nRUN test ! -e /run\n";
    fs::write(inner.join("Dockerfile"), file)?;
    let source = format!("id=key,src={}", inner.join("key").display());
    let inner = inner.to_str().context("the path is not UTF-8")?;
    docker(&["buildx", "build", "-t", "secret", "--secret", &source, inner])?;
    let refused =
        docker(&["buildx", "build", "--no-cache", inner]).err().map(|error| error.to_string()).unwrap_or_default();
    ensure!(refused.contains("secret key: not found"), "{refused}");

    // The result of one target is a context of another one.
    let bake = context.with_file_name("bake.json");
    let base = serde_json::json!({ "context": path, "args": { "WHO": "bake" } });
    let app = serde_json::json!({
        "context": path, "contexts": { "other": "target:base" }, "dockerfile-inline": "FROM other", "tags": ["baked"],
    });
    fs::write(&bake, serde_json::json!({ "target": { "base": base, "app": app } }).to_string())?;
    docker(&["buildx", "bake", "-f", &bake.to_string_lossy(), "app"])?;
    check(lab, "baked", "bake")?;

    let compose = context.with_file_name("compose.yml");
    let services = format!(
        "services:\n  web:\n    image: composed\n    build:\n      context: {path}\n      args:\n        WHO: compose\n"
    );
    fs::write(&compose, services)?;
    docker(&["compose", "-f", compose.to_str().context("the path is not UTF-8")?, "build"])?;
    check(lab, "composed", "compose")
}
