//! Host names of services, requested with `curl` from outside of the cluster.

mod acme;
mod floating;
mod long;
mod names;
mod releases;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Result, anyhow, bail, ensure};
use skep_lab::Lab;
use skep_lab::layout::OUTSIDE;
use skep_tests::Cluster;

/// The requests of one connection under load.
const BATCH: usize = 200;

/// A client outside of the cluster, with the files of its test.
pub(crate) struct HttpClient<'a> {
    lab: &'a Lab,
    files: tempfile::TempDir,
}

impl<'a> HttpClient<'a> {
    pub(crate) fn new(cluster: &'a Cluster) -> Result<Self> {
        let http_client = Self { lab: &cluster.lab, files: tempfile::tempdir()? };
        http_client.write("roots.pem", "")?;
        Ok(http_client)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    /// Writes a file, and returns its path.
    pub(crate) fn write(&self, name: &str, content: &str) -> Result<String> {
        std::fs::write(self.path(name), content)?;
        Ok(self.path(name).display().to_string())
    }

    fn read(&self, name: &str) -> Result<String> {
        Ok(std::fs::read_to_string(self.path(name))?)
    }

    /// Accepts the certificates of one more CA.
    pub(crate) fn trust(&self, pem: &str) -> Result<()> {
        self.write("roots.pem", &format!("{}\n{pem}", self.read("roots.pem")?)).map(drop)
    }

    /// Writes `NAME.crt` and `NAME.key`, and trusts the certificate.
    fn self_sign(&self, name: &str, alternative_name: &str, key_type: &str) -> Result<()> {
        let words = format!(
            "req -config /dev/null -x509 -nodes -days 30 -newkey {key_type} -subj /CN={name} -addext subjectAltName={alternative_name} \
             -keyout {name}.key -out {name}.crt"
        );
        let made = std::process::Command::new("openssl").args(words.split(' ')).current_dir(&self.files).output()?;
        ensure!(made.status.success(), "{made:?}");
        self.trust(&self.read(&format!("{name}.crt"))?)
    }

    /// Runs `curl` with all connections going to one machine. Returns its output and its errors.
    pub(crate) fn curl(&self, machine: &str, words: &str) -> Result<String> {
        let mut command = self.lab.exec(OUTSIDE, "curl")?;
        command.args(["-sS", "--noproxy", "*", "--max-time", "60", "--cacert"]).arg(self.path("roots.pem"));
        let output = command
            .arg("--connect-to")
            .arg(format!("::{}:", self.lab.address(machine)?))
            .args(words.split(' '))
            .output()?;
        Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }

    /// Fails unless the response has this status and, in lower case, this text.
    fn expect(&self, node: &str, words: &str, status: u16, text: &str) -> Result<()> {
        let said = self.curl(node, &format!("-i {words}"))?.to_lowercase();
        ensure!(
            said.split(' ').nth(1) == Some(&status.to_string()) && said.contains(text),
            "{words} on {node}: {said}"
        );
        Ok(())
    }

    /// Sends POST requests through all nodes during `work`, and until there were `minimum`. Fails if one does.
    pub(crate) fn under_load(&self, host: &str, minimum: usize, work: impl FnOnce() -> Result<()>) -> Result<usize> {
        let (is_done, sent) = (AtomicBool::new(false), AtomicUsize::new(0));
        let send = |node: String, version: &str| {
            while !is_done.load(Ordering::Relaxed) || sent.load(Ordering::Relaxed) < minimum {
                let said = self.curl(&node, &format!("{version} -d x https://{host}/health?[1-{BATCH}]"))?;
                ensure!(said == "ok\n".repeat(BATCH), "{version} through {node}: {}", said.replace("ok\n", ""));
                sent.fetch_add(BATCH, Ordering::Relaxed);
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let nodes = self.lab.nodes().into_iter().zip(["--http1.1", "--http2"].into_iter().cycle());
            let clients: Vec<_> = nodes.map(|(node, version)| scope.spawn(|| send(node, version))).collect();
            let worked = work();
            is_done.store(true, Ordering::Relaxed);
            worked.and(
                clients
                    .into_iter()
                    .try_for_each(|client| client.join().map_err(|_| anyhow!("a client has panicked"))?),
            )
        })?;
        Ok(sent.into_inner())
    }
}

/// Runs `skep` with the words of a line.
pub(crate) fn skep(cluster: &Cluster, node: &str, line: &str) -> Result<String> {
    cluster.skep(node, &line.split(' ').collect::<Vec<_>>())
}

/// Fails unless a command fails with this text.
pub(crate) fn refused(cluster: &Cluster, node: &str, line: &str, text: &str) -> Result<()> {
    match skep(cluster, node, line) {
        Err(error) if format!("{error:#}").contains(text) => Ok(()),
        other => bail!("{line}: expected \"{text}\", got {other:?}"),
    }
}
