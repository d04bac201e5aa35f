//! Builds well-known kinds of Dockerfiles with every client and with Docker's own engine, and compares the images.
//!
//! This downloads hundreds of packages, so it is not part of `make test`, but of `make test-dockerfiles`.

use std::collections::BTreeMap;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use skep_lab::layout::OUTSIDE;
use skep_lab::{Lab, Stage};
use skep_net_kernel::ns::Namespace;
use skep_tests::peer::Peer;
use skep_tests::{Cluster, client};

const KINDS: [&str; 6] = ["go", "nginx", "node", "postgresql", "python", "rust"];
/// Files that an engine creates in each container.
const ENGINE_FILES: [&str; 8] =
    [".dockerenv", "dev/", "etc/hostname", "etc/hosts", "etc/mtab", "etc/resolv.conf", "proc/", "sys/"];
/// Files that contain a time or a random number, so they differ between builds.
const VARYING_FILES: [&str; 6] =
    ["var/log/", "var/cache/apt/", "var/cache/ldconfig/", "etc/ssl/certs/ssl-cert", "etc/ssl/private/", ".pyc"];
/// Generated in each build. The names of links to it depend on its content.
const RANDOM_CERTIFICATE: &str = "ssl-cert-snakeoil.pem";

struct Client {
    socket: PathBuf,
    config: PathBuf,
}

impl Client {
    fn run(&self, args: &[&str]) -> Result<String> {
        let mut command = Command::new("timeout");
        command.args(["900", "docker"]).args(args).stdin(Stdio::null()).env_remove("DOCKER_CONTEXT");
        command.env("DOCKER_HOST", format!("unix://{}", self.socket.display())).env("DOCKER_CONFIG", &self.config);
        command.env("DOCKER_BUILDKIT", "0");
        let output = command.output()?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
        }
        let text = [output.stdout, output.stderr].concat();
        bail!("docker {}: {}", args.join(" "), String::from_utf8_lossy(&text))
    }

    /// The part of an image's configuration that is defined by its Dockerfile.
    fn configuration(&self, image: &str) -> Result<BTreeMap<String, Value>> {
        let mut all: Value =
            serde_json::from_str(&self.run(&["image", "inspect", "-f", "{{json .Config}}", image])?)?;
        if let Some(labels) = all["Labels"].as_object_mut() {
            labels.retain(|name, _| !name.starts_with("com.docker.compose."));
        }
        let own = [
            "ArgsEscaped",
            "Cmd",
            "Entrypoint",
            "Env",
            "ExposedPorts",
            "Healthcheck",
            "Labels",
            "OnBuild",
            "Shell",
            "StopSignal",
            "User",
            "Volumes",
            "WorkingDir",
        ];
        let is_set = |value: &Value| ![Value::Null, json!(""), json!({}), json!([])].contains(value);
        let found = own.into_iter().map(|name| (name.to_owned(), all[name].clone()));
        Ok(found.filter(|(_, value)| is_set(value)).collect())
    }

    /// All files of an image with type, owner, mode and content.
    fn files(&self, image: &str, volumes: &[String]) -> Result<BTreeMap<String, String>> {
        let archive = tempfile::NamedTempFile::new()?;
        let path = archive.path().to_str().context("the path is not UTF-8")?;
        let container = self.run(&["create", image, "none"])?;
        self.run(&["export", "-o", path, &container])?;
        self.run(&["rm", "-v", &container])?;
        let mut files = BTreeMap::new();
        for entry in tar::Archive::new(fs::File::open(path)?).entries()? {
            let mut entry = entry?;
            let name = entry.path()?.to_string_lossy().trim_start_matches("./").to_owned();
            let link = entry.link_name()?.map(|link| link.to_string_lossy().into_owned()).unwrap_or_default();
            let is_volume = volumes.iter().any(|volume| name.trim_end_matches('/') == volume.trim_matches('/'));
            let is_ours = ENGINE_FILES.iter().any(|own| name.starts_with(own));
            if name.is_empty() || is_ours || is_volume || link.ends_with(RANDOM_CERTIFICATE) {
                continue;
            }
            let mut text = DefaultHasher::new();
            if !VARYING_FILES.iter().any(|varying| name.starts_with(varying) || name.ends_with(varying)) {
                let mut bytes = Vec::new();
                entry.read_to_end(&mut bytes)?;
                bytes.hash(&mut text);
            }
            let header = entry.header();
            let (kind, mode, uid, gid) = (header.entry_type(), header.mode()? & 0o7777, header.uid()?, header.gid()?);
            files.insert(name, format!("{kind:?} {mode:o} {uid}:{gid} {link} {:x}", text.finish()));
        }
        Ok(files)
    }
}

/// Starts an HTTP proxy for programs in the lab, because the lab has no connection to the internet.
fn proxy(lab: &Lab) -> Result<String> {
    let address: SocketAddr = format!("{}:3128", lab.address(OUTSIDE)?).parse()?;
    let namespace = Namespace::open(Path::new(&format!("/proc/{}/ns/net", lab.init(OUTSIDE)?.pid)))?;
    let listener: TcpListener = namespace.tcp_listener(address)?;
    listener.set_nonblocking(false)?;
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            thread::spawn(move || drop(forward(client)));
        }
    });
    Ok(format!("http://{address}"))
}

/// Connects a client to the server that its first request names, and forwards data in both directions.
fn forward(mut client: TcpStream) -> Result<()> {
    let (mut head, mut byte) = (Vec::new(), [0]);
    while !head.ends_with(b"\r\n\r\n") && head.len() < 65536 {
        client.read_exact(&mut byte)?;
        head.push(byte[0]);
    }
    let text = String::from_utf8_lossy(&head).into_owned();
    let (method, target) = text.split_once(' ').context("no request")?;
    let target = target.split(' ').next().unwrap_or_default();
    let host = target.trim_start_matches("http://").split('/').next().unwrap_or_default();
    let address = if host.contains(':') { host.to_owned() } else { format!("{host}:80") };
    let mut server = TcpStream::connect(address)?;
    if method == "CONNECT" {
        client.write_all(b"HTTP/1.1 200 Connected\r\n\r\n")?;
    } else {
        // Servers accept absolute URLs in requests.
        server.write_all(&head)?;
    }
    let (mut from, mut to) = (client.try_clone()?, server.try_clone()?);
    let sent = thread::spawn(move || {
        let _ = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Write);
    });
    let _ = io::copy(&mut server, &mut client);
    let _ = client.shutdown(Shutdown::Both);
    let _ = sent.join();
    Ok(())
}

/// Creates an image of a minimal Debian system, with the certificate authorities of this machine.
fn base_image(directory: &Path) -> Result<PathBuf> {
    let (root, archive) = (directory.join("root"), directory.join("base.tar"));
    let script = format!(
        "set -e; debootstrap --variant=minbase --include=ca-certificates bookworm {root} >&2; \
         cp -r /usr/local/share/ca-certificates {root}/usr/local/share/ 2>/dev/null || true; \
         chroot {root} update-ca-certificates >&2; rm -rf {root}/var/cache/apt/archives/*.deb {root}/var/lib/apt/lists/*; \
         tar --numeric-owner -C {root} -cf {archive} .",
        root = root.display(),
        archive = archive.display()
    );
    let made = Command::new("unshare").args(["--mount", "sh", "-c", &script]).output()?;
    ensure!(made.status.success(), "debootstrap: {}", String::from_utf8_lossy(&made.stderr));
    Ok(archive)
}

#[test]
#[ignore = "fetches hundreds of packages: make test-dockerfiles"]
fn images_are_the_same_as_those_of_dockers_own_engine() -> Result<()> {
    let plugins = client("buildx").context("no buildx")?.join("usr/libexec/docker/cli-plugins");
    let cluster = Cluster::staged("dockerfiles", 1, 1, Stage::Daemons)?;
    let peer = Peer::start(&cluster.lab, cluster.name())?;
    let proxy = proxy(&cluster.lab)?;
    let directory = tempfile::tempdir()?;
    let config = directory.path().join("config");
    fs::create_dir(&config)?;
    std::os::unix::fs::symlink(plugins, config.join("cli-plugins"))?;
    let ours = Client { socket: cluster.lab.socket("n1"), config: config.clone() };
    let theirs = Client { socket: peer.socket(), config };
    let base = base_image(directory.path())?;
    let base = base.to_str().context("the path is not UTF-8")?;
    // Node.js doesn't use the system's certificate authorities.
    let authorities = "ENV NODE_EXTRA_CA_CERTS=/etc/ssl/certs/ca-certificates.crt";
    for client in [&ours, &theirs] {
        client.run(&["import", "-c", authorities, base, "debian:bookworm"])?;
    }
    let args = ["http_proxy", "https_proxy"].map(|name| format!("{name}={proxy}"));
    let common = ["--network", "host", "--build-arg", &args[0], "--build-arg", &args[1], "-t"];
    let wanted = std::env::var("KINDS").unwrap_or_else(|_| KINDS.join(" "));
    let mut differences = Vec::new();
    for kind in wanted.split_whitespace() {
        let context = Path::new(env!("CARGO_MANIFEST_DIR")).join("dockerfiles").join(kind);
        let context = context.to_str().context("the path is not UTF-8")?;
        let with = |first: &[&str], name: &str| {
            let all = [first, &common, &[name, context]].concat();
            all.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        let build = |client: &Client, args: Vec<String>| {
            let started = std::time::Instant::now();
            client.run(&args.iter().map(String::as_str).collect::<Vec<_>>())?;
            anyhow::Ok(started.elapsed().as_secs_f32())
        };
        let seconds = build(&ours, with(&["build"], kind))?;
        let modern = build(&ours, with(&["buildx", "build"], &format!("{kind}-buildx")))?;
        let peers = build(&theirs, with(&["buildx", "build"], kind))?;
        println!("{kind}: Skep {seconds:.1} s, again with buildx {modern:.1} s, Docker {peers:.1} s");
        let composed = format!("{kind}-compose");
        let file = directory.path().join("compose.yml");
        let service = json!({ "services": { "built": { "image": composed, "build": {
            "context": context, "network": "host", "args": { "http_proxy": proxy, "https_proxy": proxy } } } } });
        fs::write(&file, service.to_string())?;
        ours.run(&["compose", "-f", file.to_str().context("the path is not UTF-8")?, "build"])?;

        let layers = |name: &str| ours.run(&["image", "inspect", "-f", "{{.RootFS.Layers}}", name]);
        for name in [format!("{kind}-buildx"), composed] {
            ensure!(layers(&name)? == layers(kind)?, "{name} has other layers than {kind}");
            ensure!(ours.configuration(&name)? == ours.configuration(kind)?, "{name} has another configuration");
        }
        let (own, others) = (ours.configuration(kind)?, theirs.configuration(kind)?);
        if own != others {
            differences.push(format!("{kind}: {own:?}\n  Docker: {others:?}"));
        }
        let volumes: Vec<String> =
            own.get("Volumes").and_then(Value::as_object).map(|all| all.keys().cloned().collect()).unwrap_or_default();
        let (own, others) = (ours.files(kind, &volumes)?, theirs.files(kind, &volumes)?);
        ensure!(own.len() > 1, "{kind} is empty");
        let names: std::collections::BTreeSet<&String> = own.keys().chain(others.keys()).collect();
        let differ = names.into_iter().filter(|name| own.get(*name) != others.get(*name));
        differences
            .extend(differ.map(|name| format!("{kind} {name}: {:?}, Docker: {:?}", own.get(name), others.get(name))));
        println!("{kind}: {} files", own.len());
    }
    drop(peer);
    ensure!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
    cluster.down()
}
