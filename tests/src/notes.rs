//! A stack with a volume, a secret and a config, which an earlier version deploys and this one takes over.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::{Cluster, artifact, eventually, shell_archive};

/// The name of the stack.
pub const NAME: &str = "notes";

/// `FIRST` and `SECOND` stand for the mounts of `db`.
const FILE: &str = r#"
services:
  db:
    image: notes
    command: [sleep, "100000"]
    secrets: [line]
    volumes: [FIRST, SECOND]
    deploy: &policy
      update_config: {monitor: 100ms}
      restart_policy: {delay: 100ms}
  reader:
    image: notes
    command: [sleep, "100000"]
    configs: [line]
    deploy: *policy
volumes: {data: {}, logs: {}}
secrets: {line: {file: line.txt}}
configs: {line: {file: line.txt}}
"#;

/// The stack in a cluster whose manager is n1.
pub struct Notes<'a> {
    cluster: &'a Cluster,
}

impl<'a> Notes<'a> {
    /// The stack need not exist yet.
    pub fn of(cluster: &'a Cluster) -> Self {
        Self { cluster }
    }

    /// Gives the manager the image of the stack.
    pub fn load_image(&self) -> Result<()> {
        let archive = shell_archive()?;
        // As process 1, `sleep` ignores SIGTERM.
        let path = archive.path().to_string_lossy();
        let import = ["image", "import", "--change", "STOPSIGNAL SIGKILL", &path, NAME];
        self.cluster.skep("n1", &import).map(drop)
    }

    /// Deploys the stack with the binary `client`, so that its volumes are on the node `home`, and writes to one of
    /// them.
    pub fn create(&self, client: &Path, home: &str) -> Result<()> {
        self.load_image()?;
        let others: Vec<String> = self.cluster.lab.nodes().into_iter().filter(|node| node != home).collect();
        let set = |availability| others.iter().try_for_each(|node| self.set_availability(node, availability));
        set("pause")?;
        self.deploy(client, ["data:/data", "logs:/logs"])?;
        self.in_database(home, "echo kept > /data/note && sync /data/note")?;
        set("active")
    }

    /// The ids of the tasks that should run.
    pub fn tasks(&self) -> Result<String> {
        self.cluster.skep("n1", &["stack", "ps", "--quiet", "--filter", "desired-state=running", NAME])
    }

    /// Deploys the stack with this version, from a file with another order of the volumes.
    pub fn adopt(&self) -> Result<()> {
        eventually("a leader that answers", || self.run(&artifact("skep")?, "diff", ["data:/data", "logs:/logs"]))?;
        self.deploy(&artifact("skep")?, ["logs:/logs", "data:/data"])?;
        let results = self.cluster.skep("n1", &["stack", "history", "--format", "{{.Result}}", NAME])?;
        ensure!(results.lines().next() == Some("deployed"), "{results}");
        Ok(())
    }

    /// Removes the stack and deploys it again, while its node has more tasks than the others. Fails unless it finds its
    /// data.
    pub fn deploy_again(&self, home: &str) -> Result<()> {
        self.cluster.skep("n1", &["stack", "rm", NAME])?;
        let load =
            format!("service create -d --name load --replicas 3 --constraint node.hostname=={home} {NAME} sleep 1000");
        self.cluster.skep("n1", &load.split(' ').collect::<Vec<_>>())?;
        self.deploy(&artifact("skep")?, ["data:/data", "logs:/logs"])?;
        let note = self.in_database(home, "cat /data/note")?;
        ensure!(note.trim() == "kept", "the volume has {note:?}");
        Ok(())
    }

    fn set_availability(&self, node: &str, availability: &str) -> Result<()> {
        self.cluster.skep("n1", &["node", "update", "--availability", availability, node]).map(drop)
    }

    /// Runs a script in the container of `db`, which has to be on the node.
    fn in_database(&self, node: &str, script: &str) -> Result<String> {
        let tasks = self.cluster.wait_for_tasks("n1", "notes_db", 1)?;
        ensure!(tasks.values().all(|own| own == node), "the database is not on {node}: {tasks:?}");
        self.cluster.skep("n1", &["exec", "notes_db", "sh", "-c", script])
    }

    fn deploy(&self, client: &Path, mounts: [&str; 2]) -> Result<()> {
        self.run(client, "deploy", mounts)
    }

    /// Runs a command of `skep stack` in a directory with the files.
    fn run(&self, client: &Path, verb: &str, [first, second]: [&str; 2]) -> Result<()> {
        let directory = tempfile::tempdir()?;
        let file = FILE.replace("FIRST", &format!("{first:?}")).replace("SECOND", &format!("{second:?}"));
        std::fs::write(directory.path().join("compose.yaml"), file)?;
        std::fs::write(directory.path().join("line.txt"), "a line\n")?;
        let mut command = Command::new("timeout");
        command.arg("60").arg(client.canonicalize()?).args(["stack", verb, NAME]).current_dir(&directory);
        let output =
            command.env("SKEP_HOST", format!("unix://{}", self.cluster.lab.socket("n1").display())).output()?;
        let [said, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        ensure!(output.status.success(), "stack {verb}: {said}{errors}");
        Ok(())
    }
}
