//! Starts the compared proxies with the same work: TLS on port 443, the client's address in headers, kept connections
//! to one server, and no access log.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Map, json};
use skep_tests::{client, eventually};
use tempfile::TempDir;

/// The address of the server behind the proxies.
const ORIGIN: &str = "127.0.0.1:8000";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Proxy {
    /// With this number of names, each with a service and a certificate.
    Skep(usize),
    Nginx,
    Traefik,
    Caddy,
}

/// The files and the cores of a run. The proxy has one half of the cores; clients and server share the other.
pub(super) struct Testbed {
    directory: TempDir,
    pub(super) half: usize,
}

/// A program that is stopped when this value is dropped.
pub(super) struct Started(Child);

impl Testbed {
    pub(super) fn new() -> Result<Self> {
        let testbed = Self { directory: tempfile::tempdir()?, half: std::thread::available_parallelism()?.get() / 2 };
        ensure!(testbed.half > 0, "the benchmark of the router needs two cores");
        testbed.run("ip link set lo up")?;
        testbed.run(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem \
             -subj /CN=localhost -addext subjectAltName=DNS:localhost",
        )?;
        Ok(testbed)
    }

    /// A command on the cores from `first_core`. `line` has its words, separated by spaces.
    fn command(&self, first_core: usize, program: impl Into<PathBuf>, line: &str) -> Command {
        let mut command = Command::new("prlimit");
        command.args(["--nofile=20000", "taskset", "-c", &format!("{first_core}-{}", first_core + self.half - 1)]);
        command.arg(program.into()).args(line.split_whitespace());
        command.current_dir(&self.directory).env("HOME", self.directory.path()).stdin(Stdio::null());
        command
    }

    /// Runs a client, and returns its output.
    pub(super) fn run(&self, line: &str) -> Result<String> {
        let output = self.command(self.half, "timeout", &format!("120 {line}")).output()?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(super) fn get(&self, host: &str) -> Result<String> {
        self.run(&format!("curl -sSfk --noproxy * --resolve {host}:443:127.0.0.1 https://{host}/"))
    }

    /// Starts the server, which answers each request with 1 kB. For `/slow`, it needs 20 s.
    pub(super) fn origin(&self) -> Result<Started> {
        let answer = format!("return 200 {};", "x".repeat(1000));
        let server = format!(
            "server {{ listen {ORIGIN} backlog=8192; location / {{ {answer} }} location /slow {{ limit_rate 56; {answer} }} }}"
        );
        Ok(Started(self.nginx(self.half, "origin", &server)?.spawn()?))
    }

    fn nginx(&self, first_core: usize, name: &str, server: &str) -> Result<Command> {
        let temporary =
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path tmp;"));
        let settings = format!(
            "daemon off; pid {name}.pid; worker_processes {}; events {{ worker_connections 16000; }}
             http {{ access_log off; keepalive_requests 100000000; {} {server} }}",
            self.half,
            temporary.concat()
        );
        fs::write(self.file(name), settings)?;
        Ok(self.command(first_core, installed("nginx", "root/usr/sbin")?, &format!("-p . -e stderr -c {name}")))
    }

    /// Starts a proxy, and waits for its first response.
    pub(super) fn start(&self, proxy: Proxy) -> Result<Started> {
        let mut command = match proxy {
            Proxy::Skep(_) => {
                let mut command =
                    self.command(0, std::env::current_exe()?.with_file_name("../release/examples/standalone"), ".");
                command.stdin(Stdio::piped());
                command
            }
            Proxy::Nginx => self.nginx(0, "proxy", &NGINX.replace("ORIGIN", ORIGIN))?,
            Proxy::Traefik => {
                fs::write(self.file("routes.yml"), TRAEFIK.replace("ORIGIN", ORIGIN))?;
                let flags = "--entrypoints.https.address=:443 --providers.file.filename=routes.yml \
                             --serverstransport.maxidleconnsperhost=1024 --global.checknewversion=false";
                self.command(0, installed("traefik", "bin")?, flags)
            }
            Proxy::Caddy => {
                fs::write(self.file("Caddyfile"), CADDY.replace("ORIGIN", ORIGIN))?;
                self.command(0, installed("caddy", "bin")?, "run")
            }
        };
        let mut started =
            Started(command.stdout(Stdio::null()).stderr(fs::File::create(self.file("errors"))?).spawn()?);
        if let Proxy::Skep(names) = proxy {
            started.configure(&self.router_config(names)?)?;
        }
        let errors = || fs::read_to_string(self.file("errors")).unwrap_or_default();
        eventually("the first response", || self.get("localhost")).with_context(errors)?;
        Ok(started)
    }

    /// The names are `localhost`, `name1.test`, `name2.test` and so on.
    pub(super) fn router_config(&self, names: usize) -> Result<String> {
        let pem = fs::read_to_string(self.file("cert.pem"))? + &fs::read_to_string(self.file("key.pem"))?;
        let (mut sites, mut certificates) = (Map::new(), Map::new());
        for host in (1..names).map(|number| format!("name{number}.test")).chain(["localhost".to_owned()]) {
            sites.insert(host.clone(), json!({"routes": [{"host": host, "prefix": ""}], "tasks": {&host: ORIGIN}}));
            certificates.insert(host, json!({"pem": pem}));
        }
        Ok(json!({"sites": sites, "certificates": certificates}).to_string())
    }
}

const NGINX: &str = "upstream origin { server ORIGIN; keepalive 1024; keepalive_requests 100000000; }
server {
    listen 443 ssl http2 backlog=4096;
    ssl_protocols TLSv1.2 TLSv1.3; ssl_certificate cert.pem; ssl_certificate_key key.pem;
    location / {
        proxy_pass http://origin; proxy_http_version 1.1; proxy_set_header Connection ''; proxy_set_header Host $host;
        proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Real-IP $remote_addr;
        proxy_set_header X-Forwarded-Proto $scheme; proxy_set_header X-Forwarded-Host $host;
        proxy_set_header X-Forwarded-Port 443;
    }
}";

const TRAEFIK: &str = "http:
  routers: {origin: {rule: 'Host(`localhost`)', service: origin, tls: {}}}
  services: {origin: {loadBalancer: {servers: [{url: 'http://ORIGIN'}]}}}
tls: {certificates: [{certFile: cert.pem, keyFile: key.pem}]}
";

const CADDY: &str = "{
    admin off
    auto_https off
    grace_period 1s
}
localhost:443 {
    tls cert.pem key.pem
    reverse_proxy ORIGIN {
        transport http {
            keepalive_idle_conns_per_host 1024
        }
    }
}
";

fn installed(name: &str, directory: &str) -> Result<PathBuf> {
    Ok(client(name).with_context(|| format!("{name} is missing; run: make bench"))?.join(directory).join(name))
}

impl Started {
    pub(super) fn configure(&mut self, config: &str) -> Result<()> {
        Ok(writeln!(self.0.stdin.as_ref().context("only Skep reads configurations")?, "{config}")?)
    }

    /// A file in `/proc` for each process that serves: the children of the program if it has any, and else itself.
    fn read(&self, file: &str) -> Result<Vec<String>> {
        let own = self.0.id().to_string();
        let children = String::from_utf8(Command::new("pgrep").args(["-P", &own]).output()?.stdout)?;
        let serving = if children.is_empty() { own } else { children };
        serving.lines().map(|pid| Ok(fs::read_to_string(format!("/proc/{pid}/{file}"))?)).collect()
    }

    /// The highest resident memory so far, in MB.
    pub(super) fn peak_memory(&self) -> Result<f64> {
        let kibibytes = |status: &String| status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse::<f64>().ok();
        Ok(self.read("status")?.iter().map(kibibytes).sum::<Option<f64>>().context("no VmHWM")? * 1024.0 / 1e6)
    }

    /// The CPU time so far, in seconds.
    pub(super) fn cpu_time(&self) -> Result<f64> {
        let ticks = |stat: &String| stat.split(' ').skip(13).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>();
        Ok(self.read("stat")?.iter().map(ticks).sum::<Result<f64, _>>()? / 100.0)
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        // Skep stops at the end of its input. SIGKILL would leave the workers of nginx.
        if self.0.stdin.take().is_none() {
            let _ = Command::new("kill").arg(self.0.id().to_string()).status();
        }
        let _ = self.0.wait();
    }
}
