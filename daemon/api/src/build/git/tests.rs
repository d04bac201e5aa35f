//! A build gets the files of a repository that Git's own server offers.

#![allow(clippy::unwrap_used, clippy::print_stdout)]
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::sync::Arc;

use parking_lot::Mutex;

use super::*;

mod bombs;

fn git(directory: &Path, args: &[&str]) -> String {
    let own = ["-c", "user.name=n", "-c", "user.email=e@example", "-c", "init.defaultBranch=main"];
    let output = Command::new("git")
        .args(own)
        .args(args)
        .current_dir(directory)
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .output()
        .unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// A request that a server of these tests has received.
struct Request {
    /// The first line, and the headers.
    lines: Vec<String>,
    body: Vec<u8>,
}

impl Request {
    fn read(stream: &TcpStream) -> io::Result<Self> {
        let mut reader = BufReader::new(stream);
        let lines = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let mut request = Self { lines, body: Vec::new() };
        reader.take(request.header("content-length").parse().unwrap_or(0)).read_to_end(&mut request.body)?;
        Ok(request)
    }

    fn header(&self, name: &str) -> &str {
        let mut headers = self.lines.iter().filter_map(|line| line.split_once(": "));
        headers.find(|(other, _)| other.eq_ignore_ascii_case(name)).map_or("", |(_, value)| value)
    }

    fn target(&self) -> &str {
        self.lines[0].split(' ').nth(1).unwrap()
    }
}

/// Starts a server. Returns its address, and the heads of the requests that it has received.
fn serve(answer: impl Fn(&Request, &TcpStream) -> io::Result<()> + Send + 'static) -> (String, Arc<Mutex<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, heads) = (listener.local_addr().unwrap().to_string(), Arc::new(Mutex::new(String::new())));
    let received = Arc::clone(&heads);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let request = Request::read(&stream).unwrap();
            *received.lock() += &(request.lines.join("\n").to_lowercase() + "\n");
            let _ = answer(&request, &stream);
        }
    });
    (address, heads)
}

fn redirect(mut stream: &TcpStream, to: &str) -> io::Result<()> {
    write!(stream, "HTTP/1.1 307 Moved\r\nLocation: {to}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
}

async fn fetch_with(url: &str, token: Option<&str>) -> Result<tempfile::TempDir, String> {
    let (to, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let access = GitAccess::of_build(token);
    let done = checkout(&Repository::parse(url).unwrap(), access, scratch.path(), to.path()).await;
    done.map(|_| to).map_err(|error| error.to_string())
}

/// Unpacks the archive of a repository, and checks that making it has left no file.
async fn unpack_archive(url: &str, max_size: Size) -> Result<tempfile::TempDir, String> {
    let (to, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let access = GitAccess { max_size, ..GitAccess::of_build(None) };
    let made = archive(&Repository::parse(url).unwrap(), access, scratch.path()).await;
    assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 0);
    tar::Archive::new(made.map_err(|error| error.to_string())?.1).unpack(to.path()).unwrap();
    Ok(to)
}

/// Answers a request with Git's own server. Below `/old`, it does not have version 2 of the protocol.
fn answer(root: &Path, request: &Request, mut stream: &TcpStream) -> io::Result<()> {
    let (target, protocol) = request
        .target()
        .strip_prefix("/old")
        .map_or((request.target(), request.header("git-protocol")), |rest| (rest, ""));
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let (method, body) = (request.lines[0].split(' ').next().unwrap(), &request.body);
    let mut backend = Command::new("git")
        .arg("http-backend")
        .env("GIT_PROJECT_ROOT", root)
        .env("GIT_HTTP_EXPORT_ALL", "1")
        .env("GIT_CONFIG_COUNT", "1")
        .env("GIT_CONFIG_KEY_0", "safe.directory")
        .env("GIT_CONFIG_VALUE_0", "*")
        .env("GIT_PROTOCOL", protocol)
        .env("REQUEST_METHOD", method)
        .env("PATH_INFO", path)
        .env("QUERY_STRING", query)
        .env("CONTENT_TYPE", request.header("content-type"))
        .env("CONTENT_LENGTH", body.len().to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    backend.stdin.take().unwrap().write_all(body)?;
    let output = backend.wait_with_output()?.stdout;
    let status = if output.starts_with(b"Status: 404") { "404 Not Found" } else { "200 OK" };
    stream.write_all(format!("HTTP/1.1 {status}\r\nConnection: close\r\n").as_bytes())?;
    stream.write_all(&output)
}

#[tokio::test]
async fn a_build_gets_the_files_of_a_commit() {
    if Command::new("git").arg("--version").output().is_err() {
        return println!("UNTESTED: builds from Git repositories (there is no git)");
    }
    let root = tempfile::tempdir().unwrap();
    let repository = root.path().join("app.git");
    fs::create_dir_all(repository.join("sub/deep")).unwrap();
    git(&repository, &["init", "-q"]);
    fs::write(repository.join("Dockerfile"), "first").unwrap();
    git(&repository, &["add", "."]);
    git(&repository, &["commit", "-qm", "1"]);
    git(&repository, &["tag", "-a", "v1", "-m", "v1"]);
    let first = git(&repository, &["rev-parse", "HEAD"]);
    fs::write(repository.join("Dockerfile"), "second").unwrap();
    fs::write(repository.join("sub/deep/run"), "x".repeat(100_000)).unwrap();
    fs::set_permissions(repository.join("sub/deep/run"), fs::Permissions::from_mode(0o755)).unwrap();
    std::os::unix::fs::symlink("../../outside", repository.join("sub/link")).unwrap();
    // Git sends one of two similar files as a delta.
    let text: String = (0..5000).map(|line| format!("line {line}\n")).collect();
    fs::write(repository.join("text"), &text).unwrap();
    fs::write(repository.join("longer"), format!("{text}end")).unwrap();
    fs::write(repository.join("empty"), "").unwrap();
    git(&repository, &["add", "."]);
    git(&repository, &["commit", "-qm", "2"]);
    // Tags come before branches.
    git(&repository, &["branch", "v1"]);

    // A repository whose submodule has a submodule itself. Their addresses are relative.
    for (name, module) in [("outer.git", "app.git"), ("outermost.git", "outer.git")] {
        let outer = root.path().join(name);
        fs::create_dir_all(&outer).unwrap();
        git(&outer, &["init", "-q"]);
        let inner = root.path().join(module);
        git(
            &outer,
            &["-c", "protocol.file.allow=always", "submodule", "add", "-q", &inner.to_string_lossy(), "libs/inner"],
        );
        git(&outer, &["config", "-f", ".gitmodules", "submodule.libs/inner.url", &format!("../{module}")]);
        git(&outer, &["add", "."]);
        git(&outer, &["commit", "-qm", "1"]);
    }

    let served = root.path().to_owned();
    let (address, _) = serve(move |request, stream| answer(&served, request, stream));
    let fetch_from = async |path: &str| fetch_with(&format!("http://{address}/{path}"), None).await;
    let fetch = async |fragment: &str| fetch_from(&format!("app.git{fragment}")).await;
    for (fragment, file, content) in [
        ("", "Dockerfile", "second"),
        ("#main", "Dockerfile", "second"),
        ("#v1", "Dockerfile", "first"),
        ("#refs/heads/v1", "Dockerfile", "second"),
        ("", "text", &text),
        ("", "longer", &format!("{text}end")),
        ("", "empty", ""),
        (&format!("#{first}"), "Dockerfile", "first"),
        ("#main:sub/deep", "run", &"x".repeat(100_000)),
    ] {
        let files = fetch(fragment).await.unwrap();
        assert_eq!(fs::read_to_string(files.path().join(file)).unwrap(), content, "{fragment}");
    }
    let files = fetch("#:sub").await.unwrap();
    assert_eq!(fs::read_link(files.path().join("link")).unwrap(), Path::new("../../outside"));
    assert_eq!(fs::metadata(files.path().join("deep/run")).unwrap().permissions().mode() & 0o777, 0o755);
    for (fragment, why) in [
        ("#nosuch", "no branch or tag"),
        ("#:nosuch", "no directory"),
        (&format!("#{}", "1".repeat(40)), "has no commit"),
        ("/nosuch.git", "404 Not Found"),
    ] {
        let error = fetch(fragment).await.err().unwrap();
        assert!(error.matches(why).count() == 1 && !error.contains(['{', '\n']), "{error}");
    }
    for (path, file) in [
        ("outermost.git", "libs/inner/libs/inner/Dockerfile"),
        ("outermost.git#:libs", "inner/libs/inner/Dockerfile"),
        ("outer.git", "libs/inner/Dockerfile"),
        ("old/app.git#main", "Dockerfile"),
    ] {
        let files = fetch_from(path).await.unwrap();
        assert_eq!(fs::read_to_string(files.path().join(file)).unwrap(), "second", "{path}");
    }

    let url = format!("http://{address}/outermost.git");
    let files = unpack_archive(&url, MAX_BUILD_SIZE).await.unwrap();
    let app = files.path().join("libs/inner/libs/inner");
    for (file, content) in [("longer", format!("{text}end")), ("text", text), ("empty", String::new())] {
        assert_eq!(fs::read_to_string(app.join(file)).unwrap(), content, "{file}");
    }
    assert_eq!(fs::read_link(app.join("sub/link")).unwrap(), Path::new("../../outside"));
    assert_eq!(fs::metadata(app.join("sub/deep/run")).unwrap().permissions().mode() & 0o777, 0o755);
    // The three repositories have 3, 3 and 8 entries.
    let error = unpack_archive(&url, Size { entries: 10, ..MAX_BUILD_SIZE }).await.err().unwrap();
    assert!(error.contains("more than 10 files"), "{error}");
}

/// The first server redirects to the second one, which redirects to itself. The third one has a submodule.
#[tokio::test]
async fn credentials_stay_with_the_server_that_they_are_for() {
    if Command::new("git").arg("--version").output().is_err() {
        return println!("UNTESTED: builds from Git repositories (there is no git)");
    }
    let root = tempfile::tempdir().unwrap();
    let start = |answer_with: fn(&Path, &Request, &TcpStream) -> io::Result<()>| {
        let root = root.path().to_owned();
        serve(move |request, stream| answer_with(&root, request, stream))
    };
    let (third, at_third) = start(answer);
    let (second, at_second) = start(|root, request, stream| match request.target().strip_prefix("/again") {
        Some(rest) => redirect(stream, rest),
        None => answer(root, request, stream),
    });
    let (first, at_first) = serve(move |request, stream| match request.target().strip_prefix("/moved") {
        Some(rest) => redirect(stream, rest),
        None => redirect(stream, &format!("http://{second}/again{}", request.target())),
    });
    let (inner, outer) = (root.path().join("inner.git"), root.path().join("outer.git"));
    for repository in [&inner, &outer] {
        fs::create_dir(repository).unwrap();
        git(repository, &["init", "-q"]);
        fs::write(repository.join("file"), "content").unwrap();
        if repository == &outer {
            git(repository, &["submodule", "add", "-q", &format!("http://{third}/inner.git"), "inner"]);
        }
        git(repository, &["add", "."]);
        git(repository, &["commit", "-qm", "1"]);
    }
    for (login, token) in [("", Some("token")), ("ann:secret@", None)] {
        let files = fetch_with(&format!("http://{login}{first}/moved/outer.git"), token).await.unwrap();
        assert_eq!(fs::read_to_string(files.path().join("inner/file")).unwrap(), "content");
        assert_eq!(std::mem::take(&mut *at_first.lock()).matches("authorization: basic").count(), 2, "{login}");
    }
    let url = format!("http://ann:secret@{first}/moved/inner.git/info/refs?service=git-upload-pack");
    crate::build::download::download(&url, &root.path().join("downloaded"), None).await.unwrap();
    assert_eq!(at_first.lock().matches("authorization: basic").count(), 2);
    for received in [at_second, at_third] {
        let received = received.lock();
        assert!(!received.contains("authorization") && !received.contains("referer"), "{received}");
    }
}
