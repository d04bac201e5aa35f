//! Compares the router with Debian's web servers: no generated path gets a protected file through an open route.
#![allow(clippy::print_stdout)]

mod caddy;

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use proptest::prelude::{Just, Strategy, prop_oneof};
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use proptest::{collection, sample};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};

use super::rig::{Rig, Wire, config, get, site};
use crate::Site;

const SECRET: &str = "protected-content";
const OPEN: &str = "open-content";
const FILES: [(&str, &str); 5] =
    [("admin/x", SECRET), ("a/inner/x", SECRET), ("x", OPEN), ("a/x", OPEN), ("admin/public/x", OPEN)];
/// What is inserted into paths.
const PIECES: &str =
    r"/ /a a . .. /.. ; ;a ;jsessionid=1 \ %2f %5c %252f %2e %252e %3b %3f %23 %20 %09 %0a %2500 + : %c0%af";
/// Paths that lead to a protected file, or nearly. Pieces are inserted at the bars.
const TEMPLATES: [&str; 6] =
    ["|admin|/|x|", "||/admin/x", "a|/|inner|/x", "a/|..|/admin/x", "admin/public/|..|/x", "a|..|%61d|min%2fx"];
const RANDOM_PATHS: usize = 6000;
/// A JVM starts slowly on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(300);

/// Each insertion of up to three pieces at the start, and random insertions elsewhere.
fn paths() -> BTreeSet<String> {
    let pieces: Vec<&str> = PIECES.split(' ').chain([""]).collect();
    let prepend = |ends: BTreeSet<String>, _| {
        pieces.iter().flat_map(|piece| ends.iter().map(move |end| format!("{piece}{end}"))).collect()
    };
    let mut paths = (0..3).fold(BTreeSet::from(["/admin/x".to_owned()]), prepend);
    let insertion = prop_oneof![Just(Vec::new()), collection::vec(sample::select(pieces.clone()), 1..4)];
    let random = (sample::select(TEMPLATES.to_vec()), collection::vec(insertion, 4)).prop_map(|(template, all)| {
        all.iter().fold(template.to_owned(), |path, insertion| path.replacen('|', &insertion.concat(), 1))
    });
    let mut runner = TestRunner::deterministic();
    paths.extend((0..RANDOM_PATHS).filter_map(|_| Some(random.new_tree(&mut runner).ok()?.current())));
    paths
}

/// Ends a server with its workers.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

async fn fetch(server: SocketAddr, address: &str, header: &str) -> Result<String> {
    Wire::open(1, server, get(address, &format!("Connection: close\r\n{header}"))).await?.rest().await
}

/// `script` serves the directory `ROOT`.
async fn compare(name: &str, script: &str) -> Result<()> {
    let directory = tempfile::tempdir()?;
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o755))?;
    for (path, content) in FILES {
        let path = directory.path().join("ROOT").join(path);
        fs::create_dir_all(path.parent().context("no directory")?)?;
        fs::write(path, content)?;
    }
    let Some((server, _group)) = start(name, script, directory.path()).await? else { return Ok(()) };
    attack(name, server).await
}

/// Runs a `script` that listens at `$PORT`, with the unpacked package in `$PACKAGE`, and waits until it answers
/// `a/admin/x` with [`SECRET`]. `None`: the package is missing.
async fn start(name: &str, script: &str, directory: &Path) -> Result<Option<(SocketAddr, ProcessGroup)>> {
    let own = std::env::current_exe()?;
    let Some(package) = own.ancestors().map(|above| above.join("test-clients").join(name)).find(|path| path.exists())
    else {
        println!("UNTESTED: {name} is not in test-clients of the build directory: `make setup-long` installs it");
        return Ok(None);
    };
    let server = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let mut command = Command::new("sh");
    command.args(["-c", &format!("exec > log 2>&1\n{script}")]).current_dir(directory).process_group(0);
    let mut group = ProcessGroup(command.env("PACKAGE", package).env("PORT", server.port().to_string()).spawn()?);
    let (began, mut attempts) = (std::time::Instant::now(), tokio::time::interval(Duration::from_millis(200)));
    // From another address. Otherwise the socket may get the free port of the server, and connect to itself.
    let ask = async || Wire::open(2, server, get("a/admin/x", "Connection: close\r\n")).await?.rest().await;
    while !ask().await.is_ok_and(|answer| answer.contains(SECRET)) {
        let is_starting = group.0.try_wait()?.is_none() && began.elapsed() < START_TIMEOUT;
        ensure!(is_starting, "{name} does not serve: {}", fs::read_to_string(directory.join("log"))?);
        attempts.tick().await;
    }
    Ok(Some((server, group)))
}

async fn attack(name: &str, server: SocketAddr) -> Result<()> {
    let bases = ["plain", "stripped/app"];
    let rig = Rig::new(config(bases.into_iter().flat_map(|base| {
        let route = |path| site(&format!("{base}{path}"), &[server]);
        [
            Site { strip_prefix: true, ..route("") },
            Site { allow_from: Some(Vec::new()), ..route("/admin") },
            Site { basic_auth: Some([].into()), ..route("/a/inner") },
            route("/admin/public"),
        ]
    })))?;
    for address in ["plain/x", "plain/admin/public/x", "stripped/app/a/x"] {
        ensure!(fetch(rig.http, address, "").await?.contains(OPEN), "{address} is not served");
    }
    let headers = ["SCRIPT_NAME: /a\r\n", "PATH_INFO: /admin/x\r\n", "X-Original-URL: /admin/x\r\n"];
    let with_headers = headers.map(|header| ("a/admin/x".to_owned(), header));
    let requests: Vec<_> = paths().into_iter().map(|path| (path, "")).chain(with_headers).collect();
    let (mut dangerous, mut leaks) = (0, Vec::new());
    for (path, header) in &requests {
        dangerous += usize::from(fetch(server, &format!("a/{path}"), header).await?.contains(SECRET));
        for address in bases.map(|base| format!("{base}/{path}")) {
            if fetch(rig.http, &address, header).await?.contains(SECRET) {
                leaks.push(format!("{address} {header}"));
            }
        }
    }
    println!("{name}: {dangerous} of {} requests get a protected file without the router", requests.len());
    ensure!(dangerous > 50, "the paths do not attack {name}");
    ensure!(leaks.is_empty(), "{} pass the router: {:?}", leaks.len(), &leaks[..leaks.len().min(20)]);
    Ok(())
}

#[tokio::test]
#[ignore = "long: make test-full"]
async fn tomcat_serves_no_protected_file() -> Result<()> {
    let script = r#"mkdir conf
        echo "<Server port='-1'><Service name='s'>
            <Connector address='127.0.0.1' port='$PORT' encodedSolidusHandling='decode' allowBackslash='true'/>
            <Engine name='e' defaultHost='h'><Host name='h' appBase='none'>
            <Context path='' docBase='$PWD/ROOT'><JarScanner scanClassPath='false'/></Context>
            </Host></Engine></Service></Server>" > conf/server.xml
        echo "<web-app><servlet><servlet-name>files</servlet-name>
            <servlet-class>org.apache.catalina.servlets.DefaultServlet</servlet-class></servlet>
            <servlet-mapping><servlet-name>files</servlet-name><url-pattern>/</url-pattern></servlet-mapping>
            </web-app>" > conf/web.xml
        exec java -XX:TieredStopAtLevel=1 -XX:-UsePerfData -cp "$PACKAGE/usr/share/java/*" -Dcatalina.home="$PWD" \
            org.apache.catalina.startup.Bootstrap start"#;
    compare("tomcat", script).await
}

#[tokio::test]
#[ignore = "long: make test-full"]
async fn nginx_serves_no_protected_file() -> Result<()> {
    let script = r#"echo "daemon off; pid pid; events {} http { access_log off; log_not_found off;
            $(printf '%s_temp_path temp; ' client_body proxy fastcgi uwsgi scgi)
            server { listen 127.0.0.1:$PORT; root ROOT; } }" > conf
        exec "$PACKAGE/root/usr/sbin/nginx" -p "$PWD" -c conf -e stderr"#;
    compare("nginx", script).await
}

#[tokio::test]
#[ignore = "long: make test-full"]
async fn apache_serves_no_protected_file() -> Result<()> {
    let script = r#"echo "LoadModule mpm_event_module $PACKAGE/usr/lib/apache2/modules/mod_mpm_event.so
            LoadModule authz_core_module $PACKAGE/usr/lib/apache2/modules/mod_authz_core.so
            Listen 127.0.0.1:$PORT
            ServerName a
            User nobody
            Group nogroup
            PidFile pid
            ErrorLog log
            DocumentRoot ROOT
            AllowEncodedSlashes On" > conf
        exec "$PACKAGE/usr/sbin/apache2" -X -d "$PWD" -f conf"#;
    compare("apache", script).await
}

#[tokio::test]
#[ignore = "long: make test-full"]
async fn gunicorn_serves_no_protected_file() -> Result<()> {
    // The application is careless: it parses the decoded path as a URL, and decodes it again.
    let script = r#"cat > files.py <<'END'
import os, urllib.parse as url
def application(request, respond):
    try:
        path = url.unquote(url.urlsplit(request["PATH_INFO"]).path).replace("\\", "/").lower()
        body = open("ROOT" + os.path.normpath("/" + path), "rb").read()
    except (OSError, ValueError):
        body = b""
    respond("200 OK", [("Content-Length", str(len(body)))])
    return [body]
END
        PYTHONPATH="$PACKAGE/usr/lib/python3/dist-packages" exec /usr/bin/python3 -m gunicorn -b "127.0.0.1:$PORT" files"#;
    compare("gunicorn", script).await
}
