//! Measures import, push and pull of an image with one large layer. Docker's client sends the requests to both engines,
//! and the registry runs on the node's loopback address.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Result, ensure};
use skep_tests::cost::Cost;
use skep_tests::retry;

use crate::report::{Summary, publish};
use crate::stage::{Contestant, Fresh, command, costs_in_turns};
use crate::{POLL_INTERVAL, WAIT_TIMEOUT};

/// The size of the layer's files in bytes.
const LAYER_SIZE: u64 = 308_000_000;
/// The number of rounds for each engine.
const ROUNDS: usize = 3;
const REGISTRY_PORT: u16 = 5000;

/// Measures both engines in turns, and writes the results into the document.
pub(crate) fn compare() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let layer = dir.path().join("layer.tar");
    let files = pack_installed_files(&layer)?;
    let rows = ["`docker import` (s)", "`docker push` (s)", "`docker pull` (s)"];
    let comparison = costs_in_turns(ROUNDS, &rows, |contestant| contestant.transfers(&layer))?;
    let compress =
        |_| Cost::of(|| command(&["sh", "-c", r#"pigz -1 <"$1" >/dev/null"#, "sh", &layer.to_string_lossy()]));
    let compressions = (0..ROUNDS).map(|round| Ok(compress(round)?.0.elapsed)).collect::<Result<Vec<_>>>()?;
    command(&["pigz", "--keep", &layer.to_string_lossy()])?;
    let limits = (0..ROUNDS).map(|_| extract(r#"pigz -dc "$1.gz""#, &layer)).collect::<Result<Vec<_>>>()?;
    let copies = (0..ROUNDS).map(|_| extract(r#"cat "$1""#, &layer)).collect::<Result<Vec<_>>>()?;
    let text = format!(
        "one layer of {} MB with {files} files of the machine's /usr, and `docker-registry` on loopback. Medians of {ROUNDS} rounds in \
         turns, with minimum and maximum.\n\n{comparison}\n`pigz -d | tar x` and `sync` of the same layer take {} s; they compute no \
         SHA-256, of which a pull needs two. With `cat` and the uncompressed layer, as in an import, they take {} s. \
         `pigz -1` alone compresses it in {} s.\n",
        LAYER_SIZE / 1_000_000,
        Summary::of(&limits),
        Summary::of(&copies),
        Summary::of(&compressions)
    );
    publish("images", "Import, push and pull", &text, &(comparison, limits, compressions, copies))
}

/// The seconds in which the usual programs put the files of a layer on a new disk. `source` prints the archive, and
/// gets `layer` as `$1`.
fn extract(source: &str, layer: &Path) -> Result<f64> {
    let disk = Fresh::disk(4 << 30)?;
    let (begun, line) = (Instant::now(), format!(r#"{source} | tar -xC "$2" && sync -f "$2""#));
    command(&["sh", "-c", &line, "sh", &layer.to_string_lossy(), disk.at])?;
    Ok(begun.elapsed().as_secs_f64())
}

/// Writes an archive of programs, libraries and texts, which compress like those of real images. Returns the number of
/// files.
fn pack_installed_files(archive: &Path) -> Result<usize> {
    let found = Command::new("find").args(["/usr", "-type", "f", "-size", "-20M", "-printf", "%s %p\\n"]).output()?;
    let found = String::from_utf8_lossy(&found.stdout);
    let mut files: Vec<(&str, &str)> = found.lines().filter_map(|line| line.split_once(' ')).collect();
    files.sort_by_key(|(_, path)| *path);
    let (mut size, mut paths) = (0, Vec::new());
    // Every fourth file, so that the layer has more than the programs of /usr/bin.
    for (bytes, path) in (0..4).flat_map(|first| files.iter().skip(first).step_by(4)) {
        if size < LAYER_SIZE {
            size += bytes.parse::<u64>()?;
            paths.push(*path);
        }
    }
    ensure!(size >= LAYER_SIZE, "/usr has only {size} bytes of files");
    paths.sort_unstable();
    let list = archive.with_extension("list");
    fs::write(&list, paths.join("\n"))?;
    command(&["tar", "-cf", &archive.to_string_lossy(), "--verbatim-files-from", "-T", &list.to_string_lossy()])?;
    Ok(paths.len())
}

impl Contestant {
    /// The costs of import, push and pull.
    fn transfers(&self, layer: &Path) -> Result<Vec<Cost>> {
        let address = format!("{}:{REGISTRY_PORT}", Ipv4Addr::LOCALHOST);
        let storage = tempfile::tempdir()?;
        let config = storage.path().join("config.yml");
        let root = storage.path().display();
        fs::write(
            &config,
            format!("version: 0.1\nstorage: {{filesystem: {{rootdirectory: {root}}}}}\nhttp: {{addr: {address}}}\n"),
        )?;
        // It ends with the node.
        let mut registry = self.lab.exec("n1", "docker-registry")?;
        registry.arg("serve").arg(&config).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        retry(WAIT_TIMEOUT, POLL_INTERVAL, "the registry", || {
            let sockets = self.lab.exec("n1", "ss")?.arg("-tln").output()?;
            ensure!(String::from_utf8_lossy(&sockets.stdout).contains(&address), "it does not listen");
            Ok(())
        })?;

        let image = format!("{address}/layer");
        let (import, _) = self.timed(&["import", &layer.to_string_lossy(), &image])?;
        let (push, _) = self.timed(&["push", &image])?;
        self.timed(&["rmi", &image])?;
        let (pull, output) = self.timed(&["pull", &image])?;
        ensure!(output.contains("Pull complete"), "the layer was not transferred: {output}");
        Ok(vec![import, push, pull])
    }

    /// Runs Docker's client with n1. Returns its cost and its output.
    fn timed(&self, args: &[&str]) -> Result<(Cost, String)> {
        // Otherwise this command would wait for the writes of the one before it.
        command(&["sync"])?;
        let (limit, host) = (WAIT_TIMEOUT.as_secs().to_string(), format!("unix://{}", self.socket("n1").display()));
        let mut client = Command::new("timeout");
        client.args([&limit, "/usr/bin/docker", "-H", &host]).args(args);
        let (cost, output) = Cost::of(|| Ok(client.output()?))?;
        ensure!(output.status.success(), "docker {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr));
        Ok((cost, String::from_utf8(output.stdout)?))
    }
}
