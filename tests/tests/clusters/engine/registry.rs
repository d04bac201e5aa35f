//! Pushes and pulls images with a real registry, and shares images between the nodes of a swarm.

mod tags;

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use skep_lab::layout::OUTSIDE;
use skep_lab::{Lab, Stage};
use skep_tests::{Cluster, artifact, client, eventually};
use tempfile::TempDir;

/// The user `ann` with the password `secret`, in the format of htpasswd.
const USER: &str = "ann:$2b$05$L/oPpWO8E6x8Ww0kdobBnuJ1iZkE2wbPZJ8TpkAfrUXmI/cIhMpli\n";
const PORT: u16 = 5000;

/// A registry that runs outside the nodes. It is stopped when this value is dropped.
struct Registry<'a> {
    lab: &'a Lab,
    dir: TempDir,
    /// `ADDRESS:PORT`.
    address: String,
}

impl<'a> Registry<'a> {
    /// `secure`: with TLS, a certificate of its own authority, and a login for `ann`.
    fn start(lab: &'a Lab, secure: bool) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let own = lab.address(OUTSIDE)?;
        let registry = Self { lab, address: format!("{own}:{PORT}"), dir };
        let path = registry.dir.path().display();
        let mut settings = format!(
            "version: 0.1\nlog: {{accesslog: {{disabled: false}}}}\nstorage: {{filesystem: {{rootdirectory: {path}/data}}}}\n"
        );
        if secure {
            registry.certify(&own)?;
            fs::write(registry.dir.path().join("users"), USER)?;
            settings += &format!("auth: {{htpasswd: {{realm: test, path: {path}/users}}}}\n");
            settings += &format!(
                "http: {{addr: 0.0.0.0:{PORT}, tls: {{certificate: {path}/server.pem, key: {path}/server.key}}}}\n"
            );
        } else {
            settings += &format!("http: {{addr: 0.0.0.0:{PORT}}}\n");
        }
        fs::write(registry.dir.path().join("config.yml"), settings)?;
        registry.run()?;
        Ok(registry)
    }

    /// Creates a certificate authority, and a certificate for the address.
    fn certify(&self, address: &str) -> Result<()> {
        let openssl = |args: &str| -> Result<()> {
            let output = Command::new("openssl").current_dir(self.dir.path()).args(args.split_whitespace()).output()?;
            ensure!(output.status.success(), "openssl {args}: {}", String::from_utf8_lossy(&output.stderr));
            Ok(())
        };
        fs::create_dir_all(self.certificates().join(&self.address))?;
        openssl("req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.crt -days 2 -subj /CN=test-authority")?;
        openssl("req -newkey rsa:2048 -nodes -keyout server.key -out server.csr -subj /CN=registry")?;
        fs::write(self.dir.path().join("names"), format!("subjectAltName=IP:{address}\n"))?;
        openssl(
            "x509 -req -in server.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 2 -extfile names -out server.pem",
        )?;
        fs::copy(self.dir.path().join("ca.crt"), self.certificates().join(&self.address).join("ca.crt"))?;
        Ok(())
    }

    fn certificates(&self) -> PathBuf {
        self.dir.path().join("certs.d")
    }

    fn run(&self) -> Result<()> {
        let path = self.dir.path().display();
        let script = format!(
            "echo $$ > {path}/pid; exec docker-registry serve {path}/config.yml >> {path}/log 2>&1 < /dev/null"
        );
        self.lab.exec(OUTSIDE, "sh")?.args(["-c", &script]).stdin(Stdio::null()).spawn()?;
        eventually("the registry listens", || {
            let listens = self.lab.exec(OUTSIDE, "sh")?.args(["-c", &format!("ss -tln | grep -q :{PORT}")]).status()?;
            ensure!(listens.success(), "the registry doesn't listen yet");
            Ok(())
        })
    }

    fn stop(&self) -> Result<()> {
        let pid = fs::read_to_string(self.dir.path().join("pid"))?;
        self.lab.exec(OUTSIDE, "kill")?.args(["-KILL", pid.trim()]).status()?;
        Ok(())
    }

    fn log(&self) -> Result<String> {
        Ok(fs::read_to_string(self.dir.path().join("log"))?)
    }
}

impl Drop for Registry<'_> {
    fn drop(&mut self) {
        let _ = self.stop();
    }
}

fn docker(lab: &Lab, node: &str, config: &Path, args: &[&str]) -> Result<String> {
    skep_tests::docker(lab, node, Some(config), args)
}

fn assert_refused(done: Result<String>, reason: &str) -> Result<()> {
    match done {
        Err(error) if error.to_string().contains(reason) => Ok(()),
        other => bail!("{reason:?} expected: {other:?}"),
    }
}

fn tools() -> bool {
    let there = ["docker", "docker-registry"]
        .iter()
        .all(|tool| Command::new(tool).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok());
    if !there {
        println!("UNTESTED: registries (docker or docker-registry is not installed)");
    }
    there
}

/// Creates an image with one layer of random bytes.
fn image_of(lab: &Lab, node: &str, name: &str, megabytes: usize) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut file = fs::File::create(dir.path().join("noise"))?;
    let mut random = std::io::Read::take(fs::File::open("/dev/urandom")?, (megabytes << 20) as u64);
    std::io::copy(&mut random, &mut file)?;
    file.flush()?;
    let archive = dir.path().join("root.tar.gz");
    let packed = Command::new("tar").arg("-czf").arg(&archive).arg("-C").arg(dir.path()).arg("noise").status()?;
    ensure!(packed.success(), "no archive was made");
    lab.skep_ok(node, &["image", "import", &archive.to_string_lossy(), name]).map(drop)
}

#[test]
fn images_are_pushed_to_a_registry_and_pulled() -> Result<()> {
    if !tools() {
        return Ok(());
    }
    let cluster = Cluster::staged("registry", 2, 1, Stage::Daemons)?;
    let lab = &cluster.lab;
    let registry = Registry::start(lab, true)?;
    let settings = format!("registry-certificates = [\"{}\"]\n", registry.certificates().display());
    for node in ["n1", "n2"] {
        fs::write(lab.settings(node), &settings)?;
        lab.kill_daemon(node)?;
        lab.restart(node)?;
    }
    let logins = tempfile::tempdir()?;
    let config = logins.path();
    let name = format!("{}/shop/web", registry.address);
    cluster.skep("n1", &["image", "load", "--input", &artifact("whoami.tar")?.to_string_lossy()])?;
    docker(lab, "n1", config, &["tag", "whoami", &format!("{name}:v1")])?;

    assert_refused(docker(lab, "n1", config, &["push", &format!("{name}:v1")]), "no basic auth credentials")?;
    assert_refused(
        docker(lab, "n1", config, &["login", "-u", "ann", "-p", "wrong", &registry.address]),
        "unauthorized",
    )?;
    let said = docker(lab, "n1", config, &["login", "-u", "ann", "-p", "secret", &registry.address])?;
    ensure!(said.contains("Login Succeeded"), "{said}");
    let pushed = docker(lab, "n1", config, &["push", &format!("{name}:v1")])?;
    let digest = pushed.split_whitespace().find(|word| word.starts_with("sha256:")).context("no digest")?.to_owned();

    let id = |node: &str, name: &str| docker(lab, node, config, &["inspect", "-f", "{{.Id}}", name]);
    let pulled = docker(lab, "n2", config, &["pull", &format!("{name}:v1")])?;
    ensure!(pulled.contains(&digest) && pulled.contains("Downloaded newer image"), "{pulled}");
    ensure!(id("n1", "whoami")? == id("n2", &format!("{name}:v1"))?);
    docker(lab, "n2", config, &["rmi", &format!("{name}:v1")])?;
    docker(lab, "n2", config, &["pull", &format!("{name}@{digest}")])?;
    docker(lab, "n2", config, &["pull", &format!("{name}:v1")])?;
    ensure!(docker(lab, "n2", config, &["pull", &format!("{name}:v1")])?.contains("up to date"));
    assert_refused(docker(lab, "n2", config, &["pull", &format!("{name}:v2")]), "manifest unknown")?;

    // The commands of `skep` use the same login.
    let skep = |args: &[&str]| -> Result<String> {
        let output = Command::new(artifact("skep")?)
            .args(args)
            .env("SKEP_HOST", format!("unix://{}", lab.socket("n2").display()))
            .env("DOCKER_CONFIG", config)
            .output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    };
    skep(&["image", "tag", &format!("{name}:v1"), &format!("{name}:v3")])?;
    ensure!(skep(&["push", &format!("{name}:v3")])?.contains(&digest));
    ensure!(skep(&["pull", &format!("{name}:v3")])?.contains("up to date"));

    // `docker build` and `docker buildx build` send the client's logins in different ways.
    let context = tempfile::tempdir()?;
    fs::write(context.path().join("Dockerfile"), format!("FROM {name}:v3\nENV BUILT=1\n"))?;
    let context = context.path().to_str().context("the path is not UTF-8")?;
    let build = |args: &[&str]| -> Result<String> {
        docker(lab, "n2", config, &["rmi", "-f", &id("n2", &format!("{name}:v3"))?])?;
        docker(lab, "n2", config, &[args, &["-t", "built", context]].concat())
    };
    build(&["build"])?;
    if let Some(buildx) = client("buildx") {
        std::os::unix::fs::symlink(buildx.join("usr/libexec/docker/cli-plugins"), config.join("cli-plugins"))?;
        docker(lab, "n2", config, &["pull", &format!("{name}:v3")])?;
        build(&["buildx", "build"])?;
        fs::remove_file(config.join("cli-plugins"))?;
    }

    // When the registry restarts during a pull, the download is resumed.
    let large = format!("{}/large:latest", registry.address);
    image_of(lab, "n1", &large, 64)?;
    docker(lab, "n1", config, &["push", &large])?;
    let blobs = registry.dir.path().join("data/docker/registry/v2/blobs/sha256");
    let layer = largest(&blobs)?;
    std::thread::scope(|scope| -> Result<()> {
        let pull = scope.spawn(|| docker(lab, "n2", config, &["pull", &large]));
        eventually("a part has arrived", || {
            let arrived = fs::read_dir(downloads(lab, "n2")?)?.flatten().any(|entry| {
                entry.path().extension().is_some() && entry.metadata().is_ok_and(|part| part.len() > 1 << 20)
            });
            ensure!(arrived || pull.is_finished(), "no data has arrived yet");
            Ok(())
        })?;
        registry.stop()?;
        registry.run()?;
        pull.join().unwrap().map(drop)
    })?;

    // A layer with a wrong digest is refused and removed.
    docker(lab, "n2", config, &["rmi", &large])?;
    let content = fs::read(&layer)?;
    let mut damaged = content.clone();
    damaged[1000] ^= 1;
    fs::write(&layer, &damaged)?;
    assert_refused(docker(lab, "n2", config, &["pull", &large]), "corrupt")?;
    assert_refused(id("n2", &large), "No such")?;
    ensure!(fs::read_dir(downloads(lab, "n2")?)?.next().is_none(), "the corrupt layer was not removed");
    fs::write(&layer, content)?;
    // A power loss can damage a download that was verified. It is fetched again.
    let source = skep_image::Digest::of(large.trim_end_matches(":latest").as_bytes());
    let hex = layer.parent().and_then(Path::file_name).context("the layer has no directory")?;
    fs::write(downloads(lab, "n2")?.join(format!("{}-{}", hex.display(), source.hex())), damaged)?;
    docker(lab, "n2", config, &["pull", &large])?;
    drop(registry);
    cluster.down()
}

fn downloads(lab: &Lab, node: &str) -> Result<PathBuf> {
    Ok(lab.data_dir(node).join("images/downloads"))
}

fn largest(dir: &Path) -> Result<PathBuf> {
    let output = Command::new("find").arg(dir).args(["-name", "data", "-printf", "%s %p\n"]).output()?;
    let text = String::from_utf8(output.stdout)?;
    let files = text.lines().filter_map(|line| line.split_once(' '));
    let largest = files.max_by_key(|(size, _)| size.parse::<u64>().unwrap_or_default());
    Ok(largest.context("no blobs")?.1.into())
}

#[test]
fn nodes_share_images_and_download_each_layer_once() -> Result<()> {
    if !tools() {
        return Ok(());
    }
    let cluster = Cluster::staged("sharing", 3, 1, Stage::Swarm)?;
    let lab = &cluster.lab;
    let config = tempfile::tempdir()?;
    let n1 = |args: &[&str]| docker(lab, "n1", config.path(), args);

    // Without a registry, nodes get the image from each other.
    cluster.skep("n1", &["image", "load", "--input", &artifact("whoami.tar")?.to_string_lossy()])?;
    n1(&["service", "create", "-d", "--name", "own", "--replicas", "6", "--restart-delay", "100ms", "whoami"])?;
    let nodes: std::collections::BTreeSet<String> = cluster.wait_for_tasks("n1", "own", 6)?.into_values().collect();
    ensure!(nodes.len() == 3, "only on {nodes:?}");
    n1(&["service", "rm", "own"])?;

    // Another manager can pull the image by name. A worker can't.
    n1(&["node", "promote", "n2"])?;
    eventually("a manager gets the image by its name", || {
        docker(lab, "n2", config.path(), &["pull", "whoami"])?;
        docker(lab, "n2", config.path(), &["service", "create", "-d", "--name", "named", "whoami"])
    })?;
    let digest = "{{.Spec.TaskTemplate.ContainerSpec.Image}}";
    let image = docker(lab, "n2", config.path(), &["service", "inspect", "--format", digest, "named"])?;
    ensure!(image.contains("whoami:latest@sha256:"), "{image}");
    assert_refused(docker(lab, "n3", config.path(), &["pull", "whoami"]), "registry")?;
    n1(&["service", "rm", "named"])?;

    // With a registry, and an image that no node has: it must be downloaded only once.
    let registry = Registry::start(lab, false)?;
    let name = format!("{}/web:v1", registry.address);
    n1(&["tag", "whoami", &name])?;
    n1(&["push", &name])?;
    eventually("no node has the image", || {
        for node in lab.nodes() {
            let images = docker(lab, &node, config.path(), &["images", "-q"])?;
            for image in images.lines() {
                docker(lab, &node, config.path(), &["rmi", "-f", image])?;
            }
        }
        Ok(())
    })?;
    n1(&["service", "create", "-d", "--name", "web", "--replicas", "30", "--restart-delay", "100ms", &name])?;
    cluster.wait_for_tasks("n1", "web", 30)?;
    let log = registry.log()?;
    let layers: Vec<&str> = log.lines().filter(|line| line.contains("\"GET /v2/web/blobs/")).collect();
    // The image consists of a config and one layer.
    let names: std::collections::BTreeSet<&str> =
        layers.iter().filter_map(|line| line.split("/blobs/").nth(1)?.split(' ').next()).collect();
    ensure!(names.len() == 2, "{layers:?}");
    let layer = names.iter().map(|name| layers.iter().filter(|line| line.contains(name)).count()).min();
    ensure!(layer == Some(1), "the layer was downloaded more than once: {layers:?}");

    // An update to a digest that doesn't exist is refused before a task is stopped.
    let unknown = format!("{}/web@sha256:{:064}", registry.address, 0);
    let before = cluster.wait_for_tasks("n1", "web", 30)?;
    assert_refused(n1(&["service", "update", "-d", "--image", &unknown, "web"]), "does not exist")?;
    ensure!(cluster.wait_for_tasks("n1", "web", 30)? == before);

    // Without the registry, the nodes use their copy of the image.
    drop(registry);
    n1(&["service", "update", "-d", "--force", "--replicas", "6", "--update-parallelism", "0", "web"])?;
    cluster.wait_for_tasks("n1", "web", 6)?;
    cluster.down()
}

/// The repository `thief` has the documents of an image of n1, but not its layer.
#[test]
fn the_registry_of_a_token_gets_nothing_from_the_nodes() -> Result<()> {
    if !tools() {
        return Ok(());
    }
    let cluster = Cluster::staged("thief", 2, 1, Stage::Swarm)?;
    let (registry, files) = (Registry::start(&cluster.lab, false)?, tempfile::tempdir()?);
    let run = |token: Option<&str>, line: &str| -> Result<String> {
        let mut command = Command::new(artifact("skep")?);
        command.args(line.replace("HOST", &registry.address).split(' ')).current_dir(&files);
        command.env("SKEP_HOST", format!("unix://{}", cluster.lab.socket("n1").display()));
        let output = command.envs(token.map(|token| ("SKEP_TOKEN", token))).output()?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    };
    cluster.load_shell("n1")?;
    run(None, "image tag busybox HOST/bank")?;
    run(None, "push HOST/bank:latest")?;
    let data = registry.dir.path().join("data/docker/registry/v2");
    fs::rename(data.join("repositories/bank"), data.join("repositories/thief"))?;
    let (layer, hidden) = (largest(&data.join("blobs"))?, registry.dir.path().join("hidden"));
    fs::rename(&layer, &hidden)?;

    let token = run(None, "token create ci --role deploy --stack shop")?;
    let thief = |line: &str| run(Some(token.trim()), line);
    let tasks_say = |text: &str| {
        eventually("the tasks get no image", || {
            let tasks = run(None, "service ps --no-trunc shop_web")?;
            ensure!(
                [" n1 ", " n2 "]
                    .iter()
                    .all(|node| tasks.lines().any(|line| line.contains(node) && line.contains(text))),
                "{tasks}"
            );
            Ok(())
        })
    };
    fs::write(files.path().join("Dockerfile"), format!("FROM scratch\nCOPY --from={}/thief / /", registry.address))?;
    assert_refused(thief("build -t shop-x ."), "blob unknown")?;
    thief(
        "service create -d --name shop_web --mode global --restart-delay 100ms --stop-signal KILL HOST/thief sleep 999",
    )?;
    tasks_say("blob unknown")?;

    let settings = registry.dir.path().join("config.yml");
    let plain = fs::read_to_string(&settings)?;
    let restart = |more: &str| {
        registry.stop()?;
        fs::write(&settings, format!("{plain}{more}"))?;
        registry.run()
    };
    restart(&format!("auth: {{silly: {{service: x, realm: 'http://{}:9/'}}}}", cluster.lab.address("n2")?))?;
    for line in ["build -t shop-x .", "service create -d --name shop_other HOST/other"] {
        assert_refused(thief(line), "which is a node")?;
    }
    tasks_say("which is a node")?;

    fs::rename(hidden, layer)?;
    restart("")?;
    thief("build -t shop-x .")?;
    cluster.wait_for_tasks("n1", "shop_web", 2)?;

    // An administrator's digest needs no proof.
    let digests = run(None, "image inspect --format {{.RepoDigests}} HOST/thief")?;
    let (_, digest) = digests.split_once("/thief@").context("no digest")?;
    run(
        None,
        &format!("service create -d --name any --mode global --stop-signal KILL HOST/any@{digest:.71} sleep 999"),
    )?;
    cluster.wait_for_tasks("n1", "any", 2)?;
    drop(registry);
    cluster.down()
}

/// The links are so slow that all receivers begin before the first one has the image.
#[test]
fn nodes_pass_on_an_image_that_they_are_receiving() -> Result<()> {
    const MEGABYTES: u64 = 12;
    let cluster = Cluster::up("chain", 4, 1)?;
    let lab = &cluster.lab;
    image_of(lab, "n1", "noise", MEGABYTES as usize)?;
    for node in lab.nodes() {
        let limit = "qdisc add dev eth0 root tbf rate 16mbit burst 128k latency 100ms";
        if !lab.exec(&node, "tc")?.args(limit.split(' ')).status()?.success() {
            println!("UNTESTED: chains of image transfers: the kernel has no tbf");
            return cluster.down();
        }
    }
    let create = "service create --detach --mode global --restart-condition none noise /noise";
    cluster.skep("n1", &create.split(' ').collect::<Vec<_>>())?;
    let id = cluster.skep("n1", &["image", "inspect", "--format", "{{.Id}}", "noise"])?;
    for node in lab.nodes() {
        eventually(&format!("the image on {node}"), || cluster.skep(&node, &["image", "inspect", id.trim()]))?;
    }
    let copies_sent = |node: &String| {
        let devices = fs::read_to_string(format!("/proc/{}/net/dev", lab.init(node)?.pid))?;
        let sent = devices.split_once(" eth0:").and_then(|(_, counters)| counters.split_whitespace().nth(8));
        Ok(sent.context("no eth0")?.parse::<u64>()? / (MEGABYTES << 20))
    };
    let copies = lab.nodes().iter().map(copies_sent).collect::<Result<Vec<_>>>()?;
    ensure!(copies.iter().all(|sent| *sent <= 1) && copies.iter().sum::<u64>() == 3, "{copies:?}");
    cluster.down()
}

#[test]
fn the_login_of_a_token_serves_only_its_client_and_reaches_no_node() -> Result<()> {
    if !tools() {
        return Ok(());
    }
    let cluster = Cluster::staged("ci-login", 1, 1, Stage::Swarm)?;
    let (lab, homes) = (&cluster.lab, tempfile::tempdir()?);
    let registry = Registry::start(lab, true)?;
    fs::write(lab.settings("n1"), format!("registry-certificates = [\"{}\"]\n", registry.certificates().display()))?;
    lab.restart_daemon("n1")?;
    // Each user has a directory for credentials, and all but `root` have a token.
    let run = |(user, token): (&str, Option<&str>), line: &str| -> Result<String> {
        let mut command = Command::new(artifact("skep")?);
        command.args(line.replace("HOST", &registry.address).split(' ')).env("DOCKER_CONFIG", homes.path().join(user));
        command.env("SKEP_HOST", format!("unix://{}", lab.socket("n1").display()));
        let output = command.envs(token.map(|token| ("SKEP_TOKEN", token))).output()?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    };
    let (root, login) = (("root", None), "login -u ann -p secret");
    let token = |flags: &str| run(root, &format!("token create {flags}"));
    let shop = eventually("the manager is back", || token("shop --role deploy --stack shop"))?;
    let (bank, view) = (token("bank --role deploy --stack bank")?, token("view --role view")?);
    let (shop, bank) = (("shop", Some(&*shop)), ("bank", Some(&*bank)));
    cluster.load_shell("n1")?;
    for line in ["image tag busybox HOST/private", &format!("{login} HOST"), "push HOST/private", "rmi HOST/private"] {
        run(root, line)?;
    }

    assert_refused(run(("view", Some(&view)), &format!("{login} HOST")), "deploy")?;
    ensure!(run(shop, "login -u ann -p wrong HOST").is_err());
    run(shop, &format!("{login} HOST"))?;
    let create = "service create -d --with-registry-auth --stop-signal KILL --name";
    run(shop, &format!("{create} shop_web HOST/private sleep 999"))?;
    cluster.wait_for_tasks("n1", "shop_web", 1)?;
    assert_refused(run(bank, &format!("{create} bank_web HOST/private sleep 999")), "log in")?;

    // A client without credentials names other images of the repository, and the stored login finds them.
    for (tag, is_pinned) in [("2", false), ("3", true)] {
        image_of(lab, "n1", &format!("{}/private:{tag}", registry.address), 1)?;
        let pushed = run(root, &format!("push HOST/private:{tag}"))?;
        let (_, digest) = pushed.split_once("digest: ").context("no digest")?;
        run(root, &format!("rmi HOST/private:{tag}"))?;
        let suffix = if is_pinned { format!("@{digest:.71}") } else { format!(":{tag}") };
        run(("pipeline", shop.1), &format!("service update -d --image HOST/private{suffix} shop_web"))?;
    }

    for server in ["localhost:9", "0x7f.1:9", "x@127.0.0.1:9", "169.254.169.254", &format!("{}:9", lab.address("n1")?)]
    {
        assert_refused(run(shop, &format!("{login} {server}")), "a grant for image").context(server.to_owned())?;
    }
    run(root, "grant add shop --image localhost:9/web")?;
    let refusal = run(shop, &format!("{login} localhost:9")).err().context("nothing listens there")?.to_string();
    ensure!(!refusal.contains("grant"), "{refusal}");
    assert_refused(run(bank, &format!("{login} localhost:9")), "a grant for image")?;
    drop(registry);
    cluster.down()
}

/// The worker's daemon restarts while it waits for the registry, so it needs the credentials from a manager again.
#[test]
fn a_worker_does_not_store_credentials_and_pulls_after_a_restart() -> Result<()> {
    /// `{"username":"ann","password":"secret"}`
    const LOGIN: &str = "eyJ1c2VybmFtZSI6ImFubiIsInBhc3N3b3JkIjoic2VjcmV0In0=";
    if !tools() {
        return Ok(());
    }
    let cluster = Cluster::up("logins", 2, 1)?;
    let lab = &cluster.lab;
    let registry = Registry::start(lab, true)?;
    for node in ["n1", "n2"] {
        fs::write(
            lab.settings(node),
            format!("registry-certificates = [\"{}\"]\n", registry.certificates().display()),
        )?;
        lab.restart_daemon(node)?;
    }
    let (logins, name) = (tempfile::tempdir()?, format!("{}/private:1", registry.address));
    cluster.skep("n1", &["image", "import", &skep_tests::shell_archive()?.path().to_string_lossy(), &name])?;
    docker(lab, "n1", logins.path(), &["login", "-u", "ann", "-p", "secret", &registry.address])?;
    docker(lab, "n1", logins.path(), &["push", &name])?;
    cluster.skep("n1", &["rmi", &name])?;
    let service = serde_json::json!({
        "Name": "private", "Mode": { "Replicated": { "Replicas": 0 } },
        "TaskTemplate": {
            "ContainerSpec": { "Image": name, "Args": ["sleep", "600"] },
            "Placement": { "Constraints": ["node.hostname==n2"] }, "RestartPolicy": { "Condition": "none" },
        },
    });
    eventually("the service is created", || {
        let mut curl = Command::new("curl");
        curl.args(["-sSf", "-H", &format!("X-Registry-Auth: {LOGIN}"), "-H", "Content-Type: application/json"]);
        curl.args(["-d", &service.to_string(), "--unix-socket"])
            .arg(lab.socket("n1"))
            .arg("http://skep/services/create");
        let output = curl.output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    })?;
    let pid = fs::read_to_string(registry.dir.path().join("pid"))?;
    lab.exec(OUTSIDE, "kill")?.args(["-STOP", pid.trim()]).status()?;
    cluster.skep("n1", &["service", "scale", "--detach", "private=1"])?;
    let run_dir = lab.socket("n2").parent().context("no directory")?.to_owned();
    let files_with = |text: &str| -> Result<String> {
        let mut grep = Command::new("grep");
        grep.args(["-rlsF", "-D", "skip", text]).args([&run_dir, &lab.data_dir("n2"), &lab.log("n2")]);
        Ok(String::from_utf8(grep.output()?.stdout)?)
    };
    eventually("the worker has stored the task", || {
        ensure!(files_with(&name)?.contains("assignments"));
        Ok(())
    })?;
    let task = cluster.tasks("n1", "private")?.pop().context("no task")?.id;
    lab.kill_daemon("n2")?;
    lab.exec(OUTSIDE, "kill")?.args(["-CONT", pid.trim()]).status()?;
    lab.restart("n2")?;
    ensure!(cluster.wait_for_tasks("n1", "private", 1)?.contains_key(&task), "the task was replaced");
    let found = files_with(LOGIN.trim_end_matches('='))?;
    ensure!(found.is_empty(), "the credentials are in {found}");
    drop(registry);
    cluster.down()
}
