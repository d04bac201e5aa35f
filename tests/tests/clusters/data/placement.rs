//! Tasks follow their volumes: through the removal of a stack, prunes, the loss of the data and its restore on another
//! node.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use skep_tests::{Cluster, eventually};

/// Two services with one volume. `LABELS` are those of the volume.
const STACK: &str = "
services:
  app: &service
    image: busybox
    command: sleep 1000
    stop_signal: KILL
    volumes: [html:/html]
  cron:
    <<: *service
    deploy: { placement: { constraints: [CONSTRAINT] } }
volumes:
  html: { labels: LABELS }
";

#[test]
fn data_is_never_split_or_left_behind() -> Result<()> {
    let cluster = Cluster::up("follow", 3, 1)?;
    cluster.load_shell("n1")?;
    let temp = tempfile::tempdir()?;
    let path = |name: &str| temp.path().join(name).display().to_string();
    let (file, target, env) = (path("compose.yaml"), path("repository"), path("backup.env"));
    fs::write(&env, "RESTIC_PASSWORD=password\n")?;
    let on = |node: &str, line: &str| cluster.skep(node, &line.split(' ').collect::<Vec<_>>());
    let skep = |line: &str| on("n1", line);
    let refused =
        |line: &str| Ok::<_, anyhow::Error>(format!("{:#}", skep(line).err().with_context(|| line.to_owned())?));
    let deploy = |constraint: &str, labels: &str| {
        fs::write(&file, STACK.replace("CONSTRAINT", constraint).replace("LABELS", labels))?;
        skep(&format!("stack deploy --yes --compose-file {file} site"))
    };
    let shows = |line: &str, part: &str| {
        eventually(&format!("{part:?} in `{line}`"), || {
            let text = skep(line)?.split_whitespace().collect::<Vec<_>>().join(" ");
            ensure!(text.contains(part), "{text}");
            Ok(())
        })
    };
    let scale = |replicas: usize| skep(&format!("service scale --detach site_app={replicas} site_cron={replicas}"));
    let schedule = |node: &str| format!("volume inspect {node}/site_html");

    // The constraint of one service counts for both.
    deploy("node.hostname==n3", "{}")?;
    skep("exec site_app touch /html/page")?;
    shows("exec site_cron ls /html", "page")?;
    shows("volume ls --all", "n3/site_html n3 ready 0B site_app, site_cron")?;
    ensure!(skep("volume ls --quiet")?.is_empty(), "a script gets the volumes of other nodes");

    skep("stack rm site")?;
    ensure!(refused("volume rm --force site_html")?.contains("site_html"));
    let nightly =
        format!("{{ skep.backup.target: {target}, skep.backup.env-file: {env}, skep.backup.schedule: '0 3 * * *' }}");
    deploy("node.role==worker", &nightly)?;
    shows("exec site_app ls /html", "page")?;
    shows(&schedule("n3"), "0 3 * * *")?;
    skep("backup create site_html")?;

    // No container has the volume, but the services need it.
    scale(0)?;
    eventually("no container", || {
        ensure!(on("n3", "ps --all --quiet")?.is_empty());
        Ok(())
    })?;
    on("n3", "volume prune --all --force")?;
    let content = on("n3", "volume inspect --format {{.Mountpoint}} site_html")?;

    fs::remove_dir_all(content.trim())?;
    scale(1)?;
    shows("service ps --no-trunc site_app", "volume site_html is missing")?;
    shows("volume ls --all", "site_html n3 missing")?;
    let restored = skep(&format!("backup restore site_html -r {target} --env-file {env} --node n2"))?;
    ensure!(restored.contains(" copied from "), "no service sees this data yet: {restored}");
    skep("volume move --adopt site_html n2")?;
    shows("exec site_cron ls /html", "page")?;
    shows(&schedule("n2"), "0 3 * * *")?;
    shows("volume inspect site_html", "n2")?;
    // Both reach the volume's new node.
    let refusal = refused("backup restore site_html --force")?;
    ensure!(refusal.contains("is in use"), "{refusal}");
    skep("backup create site_html")?;

    // The user ends the volume on its node.
    skep("stack rm site")?;
    eventually("an unused volume", || on("n2", "volume rm site_html"))?;
    deploy("node.hostname==n1", "{}")?;
    ensure!(skep("exec site_app ls /html")?.is_empty());

    // A directory that a task has used is not replaced by an empty one, until the user frees the service from it.
    let directory = path("files");
    let mount = format!("type=bind,src={directory},dst=/files,bind-create-src");
    skep(&format!("service create --detach --name files --stop-signal KILL --mount {mount} busybox sleep 1000"))?;
    eventually("the task", || skep("exec files true"))?;
    skep("service scale files=0")?;
    fs::remove_dir(&directory)?;
    skep("service scale --detach files=1")?;
    shows("service ps --no-trunc files", "bind source path does not exist")?;
    skep("service scale files=0")?;
    eventually("an unused directory", || skep(&format!("volume rm files:{directory}")))?;
    skep("service scale --detach files=1")?;
    eventually("a new directory", || Ok(fs::metadata(&directory)?))?;
    cluster.down()
}
