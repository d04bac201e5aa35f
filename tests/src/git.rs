//! A Git repository outside of a lab, served by `git http-backend`. For tests and benchmarks.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use skep_lab::Lab;
use skep_lab::layout::OUTSIDE;
use skep_net_kernel::ns::Namespace;

/// What the server wants as credentials.
pub const LOGIN: &str = "ada:sesame";
const AUTHORIZATION: &str = "Basic YWRhOnNlc2FtZQ==";

/// A server with one private repository, whose branch is `main`. Its thread ends with the process.
pub struct GitServer {
    /// The address of the repository.
    pub url: String,
    /// While this is set, the server closes all connections.
    pub is_down: Arc<AtomicBool>,
    root: tempfile::TempDir,
}

impl GitServer {
    /// Starts the server. The repository has no commit.
    pub fn start(lab: &Lab) -> Result<Self> {
        let address: SocketAddr = format!("{}:9418", lab.address(OUTSIDE)?).parse()?;
        let namespace = Namespace::open(Path::new(&format!("/proc/{}/ns/net", lab.init(OUTSIDE)?.pid)))?;
        let listener = namespace.tcp_listener(address)?;
        listener.set_nonblocking(false)?;
        let server =
            Self { url: format!("http://{address}/shop.git"), is_down: Arc::default(), root: tempfile::tempdir()? };
        fs::create_dir(server.work_tree())?;
        server.git("init --quiet --initial-branch main")?;
        let (root, is_down) = (server.root.path().to_owned(), Arc::clone(&server.is_down));
        std::thread::spawn(move || {
            for client in listener.incoming().flatten().filter(|_| !is_down.load(Ordering::Relaxed)) {
                let root = root.clone();
                std::thread::spawn(move || drop(answer(&root, &client)));
            }
        });
        Ok(server)
    }

    /// The directory with the files of the repository.
    pub fn work_tree(&self) -> PathBuf {
        self.root.path().join("shop.git")
    }

    /// Runs Git in the repository, with the words of a line. Returns its output.
    pub fn git(&self, line: &str) -> Result<String> {
        self.git_with_input(line, "")
    }

    fn git_with_input(&self, line: &str, input: &str) -> Result<String> {
        let mut git = Command::new("git");
        git.args(["-c", "user.name=Ada", "-c", "user.email=ada@example.com"]).args(line.split(' '));
        git.env("GIT_CONFIG_GLOBAL", "/dev/null").current_dir(self.work_tree());
        let mut git = git.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        git.stdin.take().context("no input")?.write_all(input.as_bytes())?;
        let output = git.wait_with_output()?;
        ensure!(output.status.success(), "git {line}: {output:?}");
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    /// Commits the directory `many` with 16 to the power of `levels` empty files, in one small object for each level.
    /// Returns the id of the commit.
    pub fn commit_empty_files(&self, levels: usize) -> Result<String> {
        let mut object = format!("100644 blob {}", self.git("hash-object -w --stdin")?);
        for _ in 0..levels {
            let entries: Vec<_> = (0..16).map(|name| format!("{object}\t{name}\n")).collect();
            object = format!("040000 tree {}", self.git_with_input("mktree", &entries.concat())?);
        }
        let others = self.git(&format!("ls-tree {}", self.git("write-tree")?))?;
        let root = self.git_with_input("mktree", &format!("{others}\n{object}\tmany\n"))?;
        let commit = self.git(&format!("commit-tree {root} -p HEAD -m many"))?;
        self.git(&format!("update-ref HEAD {commit}"))?;
        Ok(commit)
    }

    /// Commits files, by path and content. Returns the id of the commit.
    pub fn commit(&self, files: &[(&str, &str)]) -> Result<String> {
        for (path, content) in files {
            let path = self.work_tree().join(path);
            fs::create_dir_all(path.parent().context("no directory")?)?;
            fs::write(path, content)?;
        }
        self.git("add --all")?;
        self.git("commit --quiet --allow-empty --message change")?;
        self.git("rev-parse HEAD")
    }
}

/// Passes one request to Git's own server.
fn answer(root: &Path, mut client: &TcpStream) -> Result<()> {
    let mut reader = BufReader::new(client);
    let mut head = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let start = head.next().context("no request")?;
    let header = |line: String| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned()));
    let headers: BTreeMap<String, String> = head.filter_map(header).collect();
    let header = |name: &str| headers.get(name).map_or("", String::as_str);
    let mut body = vec![0; header("content-length").parse().unwrap_or(0)];
    reader.read_exact(&mut body)?;
    if header("authorization") != AUTHORIZATION {
        return Ok(client.write_all(b"HTTP/1.1 401 Unauthorized\r\nConnection: close\r\n\r\n")?);
    }
    let (method, target) = start.trim_end_matches(" HTTP/1.1").split_once(' ').context("no target")?;
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let mut backend = Command::new("git");
    backend.arg("http-backend").env("GIT_PROJECT_ROOT", root).env("GIT_HTTP_EXPORT_ALL", "1");
    backend.envs([("REQUEST_METHOD", method), ("PATH_INFO", path), ("QUERY_STRING", query)]);
    backend.envs([("GIT_PROTOCOL", header("git-protocol")), ("CONTENT_TYPE", header("content-type"))]);
    let mut backend = backend.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    backend.stdin.take().context("no input")?.write_all(&body)?;
    let output = backend.wait_with_output()?.stdout;
    let status = if output.starts_with(b"Status: 404") { "404 Not Found" } else { "200 OK" };
    client.write_all(format!("HTTP/1.1 {status}\r\nConnection: close\r\n").as_bytes())?;
    Ok(client.write_all(&output)?)
}

/// Sends the webhook of a stack on the host `hooks.test` through a node, signed as GitHub does. Returns the status.
pub fn send_webhook(lab: &Lab, node: &str, stack: &str, secret: &str) -> Result<String> {
    let script = r#"signature=$(printf '{}' | openssl dgst -sha256 -hmac "$2" -r | cut -d' ' -f1)
        curl -sSk --noproxy '*' --max-time 10 --connect-to "::$0:" -o /dev/null -w '%{http_code}' -d '{}' \
            -H "X-Hub-Signature-256: sha256=$signature" "https://hooks.test/$1""#;
    let output = lab.exec(OUTSIDE, "sh")?.args(["-c", script, &lab.address(node)?, stack, secret]).output()?;
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// The secret in the output of `skep stack follow`.
pub fn webhook_secret(output: &str) -> Result<String> {
    let line = output.lines().find_map(|line| line.strip_prefix("Secret:"));
    Ok(line.with_context(|| format!("no secret in {output}"))?.trim().to_owned())
}
