//! Services follow a tag in a real registry.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use anyhow::{Context, Result, ensure};
use skep_lab::layout::OUTSIDE;
use skep_lab::{Lab, Stage};
use skep_net_kernel::ns::Namespace;
use skep_tests::{Cluster, REQUEST_TIMEOUT, api, eventually};

use super::{PORT, Registry, tools};

/// The first byte of a TLS connection. A node tries that before plain HTTP.
const HANDSHAKE: u8 = 0x16;

/// Stands before the registry, and can answer 429 in its place.
#[derive(Default)]
struct RateLimiter {
    is_closed: AtomicBool,
    refused: AtomicUsize,
}

impl RateLimiter {
    /// Returns its address.
    fn start(self: &Arc<Self>, lab: &Lab) -> Result<SocketAddr> {
        let namespace = Namespace::open(Path::new(&format!("/proc/{}/ns/net", lab.init(OUTSIDE)?.pid)))?;
        let registry: SocketAddr = format!("{}:{PORT}", lab.address(OUTSIDE)?).parse()?;
        let address = SocketAddr::new(registry.ip(), PORT + 1);
        let (listener, this) = (namespace.tcp_listener(address)?, Arc::clone(self));
        listener.set_nonblocking(false)?;
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if this.is_closed.load(Ordering::SeqCst) {
                    let _ = this.refuse(&client);
                } else if let Ok(server) = namespace.tcp_connect(registry, REQUEST_TIMEOUT) {
                    let _ = forward(&client, &server).and_then(|()| forward(&server, &client));
                }
            }
        });
        Ok(address)
    }

    fn refuse(&self, mut client: &TcpStream) -> io::Result<()> {
        let mut request = BufReader::new(client);
        if request.fill_buf()?.first().is_none_or(|first| *first == HANDSHAKE) {
            return Ok(());
        }
        request.lines().map_while(io::Result::ok).take_while(|line| !line.is_empty()).for_each(drop);
        self.refused.fetch_add(1, Ordering::SeqCst);
        client.write_all(b"HTTP/1.1 429 Too Many Requests\r\nRetry-After: 3600\r\nContent-Length: 0\r\n\r\n")
    }
}

fn forward(from: &TcpStream, to: &TcpStream) -> io::Result<()> {
    let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
    thread::spawn(move || {
        let _ = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Write);
    });
    Ok(())
}

#[test]
fn services_follow_their_tag_skip_a_bad_image_and_obey_the_registry() -> Result<()> {
    if !tools() {
        return Ok(());
    }
    let cluster = Cluster::staged("tags", 1, 1, Stage::Swarm)?;
    let (lab, files, limiter) = (&cluster.lab, tempfile::tempdir()?, Arc::new(RateLimiter::default()));
    let registry = Registry::start(lab, false)?;
    let (direct, limited) = (format!("{}/web:1", registry.address), format!("{}/web:1", limiter.start(lab)?));
    let skep = |line: &str| cluster.skep("n1", &line.split(' ').collect::<Vec<_>>());
    let publish = |command: &str| -> Result<String> {
        fs::write(files.path().join("Dockerfile"), format!("FROM busybox\nSTOPSIGNAL KILL\nCMD {command}\n"))?;
        skep(&format!("build -t {direct} {}", files.path().display()))?;
        let pushed = skep(&format!("push {direct}"))?;
        Ok(format!("{:.71}", pushed.split_once("digest: ").context("no digest")?.1))
    };
    // The digests of a service's revisions, the oldest first.
    let history = |service: &str| -> Result<Vec<String>> {
        let revisions = api(&lab.socket("n1"), &format!("/services/{service}/history"))?;
        let revisions = revisions.as_array().context("no history")?.iter().rev();
        Ok(revisions.map(|revision| revision["ImageDigest"].as_str().unwrap_or_default().to_owned()).collect())
    };
    let have = |expected: &[&str]| {
        eventually("the services have had their images", || {
            for service in ["shop_web", "solo"] {
                let had = history(service)?;
                ensure!(had == expected, "{service} has had {had:?}, and not {expected:?}");
            }
            Ok(())
        })
    };
    let status_says = |text: &str| {
        eventually(text, || {
            let conditions = api(&lab.socket("n1"), "/conditions")?.to_string();
            ensure!(conditions.contains(text), "{conditions}");
            Ok(())
        })
    };
    let more_polls = || {
        let polls = || Ok::<_, anyhow::Error>(registry.log()?.matches("\"HEAD /v2/web/manifests/1 ").count());
        let before = polls()?;
        eventually("the leader asks the registry", || {
            ensure!(polls()? >= before + 3);
            Ok(())
        })
    };

    cluster.load_shell("n1")?;
    let first = publish("sleep 901")?;
    let file = files.path().join("compose.yaml");
    let service = |delay: &str| format!("{{image: '{limited}', deploy: {{labels: {{skep.image.follow: {delay}}}}}}}");
    fs::write(&file, format!("services:\n  web: {}\n  slow: {}\n", service("1s"), service("3d")))?;
    let deploy = format!("stack deploy -c {} shop", file.display());
    skep(&deploy)?;
    skep(&format!("service create -d --name solo --label skep.image.follow=1s {limited}"))?;

    let second = publish("sleep 902")?;
    have(&[&first, &second])?;
    status_says(&format!("shop_slow will be updated to image {second:.19}"))?;
    skep("stack wait shop")?;
    ensure!(skep("stack history shop")?.contains("new image"));

    let bad = publish("false")?;
    have(&[&first, &second, &bad, &second])?;
    status_says("stack shop was rolled back")?;
    status_says("solo was rolled back")?;
    // Neither the leader nor a deployment of the file tries the image again, or shortens the delay.
    skep(&deploy)?;
    more_polls()?;
    have(&[&first, &second, &bad, &second])?;
    ensure!(history("shop_slow")? == [first]);

    // Under its other address, the registry counts as another one. Its polls show that time passes.
    skep(&format!("service create -d --name other --replicas 0 --label skep.image.follow=1s {direct}"))?;
    limiter.is_closed.store(true, Ordering::SeqCst);
    status_says("returned 429")?;
    lab.restart_daemon("n1")?;
    more_polls()?;
    ensure!(limiter.refused.load(Ordering::SeqCst) == 1, "a request has followed the 429");
    drop(registry);
    cluster.down()
}
