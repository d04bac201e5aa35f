//! A build gets the files of a repository that Git's own server offers.

#![allow(clippy::unwrap_used, clippy::print_stdout)]
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use super::*;

#[test]
fn packets_are_read_when_they_are_complete() {
    let mut buffer = &b"0009hello00000006a"[..];
    assert_eq!(packet(&mut buffer), Ok(Some(Packet::Data(b"hello"))));
    assert_eq!(packet(&mut buffer), Ok(Some(Packet::End)));
    assert_eq!(packet(&mut buffer), Ok(None));
    assert_eq!(buffer, b"0006a", "the rest of the packet comes later");
    for invalid in [&b"0003"[..], b"<!do"] {
        assert!(packet(&mut &*invalid).is_err());
    }
    assert_eq!(command("x", &["y".to_owned()]), b"000ecommand=x\n00010006y\n0000");
}

#[test]
fn tags_come_before_branches() {
    let line = |text: &str| format!("{:04x}{text}\n", text.len() + 5);
    let listed = line("1 refs/heads/v1") + &line("2 refs/tags/v1 peeled:3") + &line("4 refs/heads/main") + "0000";
    for (reference, id) in [("v1", Some("3")), ("refs/heads/v1", Some("1")), ("main", Some("4")), ("other", None)] {
        assert_eq!(find(listed.as_bytes(), &candidates(reference)).unwrap().as_deref(), id, "{reference}");
    }
}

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

/// Answers a request with Git's own server.
fn answer(root: &Path, stream: TcpStream) -> io::Result<()> {
    let (mut reader, mut stream) = (BufReader::new(stream.try_clone()?), stream);
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        if line.trim().is_empty() {
            break;
        }
        lines.push(line.trim().to_owned());
    }
    let mut words = lines[0].split(' ');
    let (method, target) = (words.next().unwrap(), words.next().unwrap());
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let header = |name: &str| {
        let headers = lines.iter().filter_map(|line| line.split_once(": "));
        headers.into_iter().find(|(other, _)| other.eq_ignore_ascii_case(name)).map_or("", |(_, value)| value)
    };
    let mut body = vec![0; header("content-length").parse().unwrap_or(0)];
    reader.read_exact(&mut body)?;
    let mut backend = Command::new("git")
        .arg("http-backend")
        .env("GIT_PROJECT_ROOT", root)
        .env("GIT_HTTP_EXPORT_ALL", "1")
        .env("GIT_CONFIG_COUNT", "1")
        .env("GIT_CONFIG_KEY_0", "safe.directory")
        .env("GIT_CONFIG_VALUE_0", "*")
        .env("GIT_PROTOCOL", header("git-protocol"))
        .env("REQUEST_METHOD", method)
        .env("PATH_INFO", path)
        .env("QUERY_STRING", query)
        .env("CONTENT_TYPE", header("content-type"))
        .env("CONTENT_LENGTH", body.len().to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    backend.stdin.take().unwrap().write_all(&body)?;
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
    git(&repository, &["add", "."]);
    git(&repository, &["commit", "-qm", "2"]);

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

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let served = root.path().to_owned();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let _ = answer(&served, stream);
        }
    });
    let fetch_from = async |path: &str| {
        let to = tempfile::tempdir().unwrap();
        let scratch = tempfile::tempdir().unwrap();
        let repository = Repository::parse(&format!("http://{address}/{path}")).unwrap();
        checkout(&repository, None, scratch.path(), to.path()).await.map(|id| (id, to))
    };
    let fetch = async |fragment: &str| fetch_from(&format!("app.git{fragment}")).await;
    for (fragment, file, content) in [
        ("", "Dockerfile", "second"),
        ("#main", "Dockerfile", "second"),
        ("#v1", "Dockerfile", "first"),
        (&format!("#{first}"), "Dockerfile", "first"),
        ("#main:sub/deep", "run", &"x".repeat(100_000)),
    ] {
        let (_, files) = fetch(fragment).await.unwrap();
        assert_eq!(fs::read_to_string(files.path().join(file)).unwrap(), content, "{fragment}");
    }
    let (_, files) = fetch("#:sub").await.unwrap();
    assert_eq!(fs::read_link(files.path().join("link")).unwrap(), Path::new("../../outside"));
    assert_eq!(fs::metadata(files.path().join("deep/run")).unwrap().permissions().mode() & 0o777, 0o755);
    for (fragment, why) in [("#nosuch", "no branch or tag"), ("#:nosuch", "no directory")] {
        let error = fetch(fragment).await.err().unwrap();
        assert!(error.contains(why), "{error}");
    }
    for (path, file) in [
        ("outermost.git", "libs/inner/libs/inner/Dockerfile"),
        ("outermost.git#:libs", "inner/libs/inner/Dockerfile"),
        ("outer.git", "libs/inner/Dockerfile"),
    ] {
        let (_, files) = fetch_from(path).await.unwrap();
        assert_eq!(fs::read_to_string(files.path().join(file)).unwrap(), "second", "{path}");
    }
}
