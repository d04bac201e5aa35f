//! A Compose file that was written for one machine means the same on all nodes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Result, ensure};
use skep_tests::{Cluster, artifact, docker, eventually, shell_archive};

const COMPOSE: &str = r#"
services:
  app:
    image: shell
    pull_policy: never
    entrypoint: []
    environment: { PW: , COUNTRY: NO, T: "Hello {{name}} from {{.Node.Hostname}}" }
    volumes: [./app.conf:/etc/app.conf, ./site:/www:ro, ./app.conf:/www/hidden]
    links: ["db:database"]
    deploy: { placement: { constraints: [node.hostname==n2] } }
  db:
    build: { dockerfile_inline: "FROM shell\nVOLUME /data\nRUN --mount=type=secret,id=pw cp /run/secrets/pw /index.html", secrets: [pw] }
    container_name: mine
    entrypoint: [httpd, -f]
    image: built
    ports: ["8080:80"]
  later:
    build: { dockerfile_inline: "FROM shell\nENTRYPOINT []\nCMD sleep 100000" }
    image: built
networks: { default: { driver: bridge } }
secrets: { pw: { environment: PW } }
"#;

#[test]
fn variables_names_and_files_of_a_compose_file_reach_a_task_on_another_node() -> Result<()> {
    let (cluster, directory) = (Cluster::up("compose", 2, 1)?, tempfile::tempdir()?);
    let archive = shell_archive()?;
    let changes = ["ENTRYPOINT [\"false\"]", "CMD [\"sleep\", \"100000\"]", "STOPSIGNAL SIGKILL"];
    let changes = changes.map(|change| ["--change", change]).concat();
    cluster
        .skep("n1", &[&["image", "import"], &changes[..], &[&archive.path().to_string_lossy(), "shell"]].concat())?;
    let write = |name: &str, text: &str, mode: u32| -> Result<()> {
        let path = directory.path().join(name);
        fs::write(&path, text)?;
        Ok(fs::set_permissions(path, PermissionsExt::from_mode(mode))?)
    };
    fs::create_dir_all(directory.path().join("site/keys"))?;
    fs::create_dir_all(directory.path().join("site/empty"))?;
    write("site/hidden", "below", 0o644)?;
    write("compose.yaml", COMPOSE, 0o644)?;
    write(".env", "PW=s3cret", 0o600)?;
    write("app.conf", "first", 0o644)?;
    write("site/keys/key", "private", 0o600)?;
    let deploy = |succeeds: bool, parts: &[&str]| -> Result<()> {
        let mut command = Command::new(artifact("skep")?);
        command.args(["stack", "deploy", "--timeout", "60s", "shop"]).current_dir(&directory);
        let output = command.env("SKEP_HOST", format!("unix://{}", cluster.lab.socket("n1").display())).output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success() == succeeds && parts.iter().all(|part| text.contains(part)), "{text}");
        Ok(())
    };
    let prints = |script: &str, expected: &str| {
        eventually(script, || {
            let found = cluster.skep("n1", &["exec", "shop_app", "sh", "-c", script])?;
            ensure!(found.trim() == expected, "{found}");
            Ok(())
        })
    };

    let anonymous = "shop_db: each new task starts with an empty volume";
    deploy(true, &[anonymous, "the bridge becomes an overlay", "./app.conf travels with the stack"])?;
    prints("echo $PW $COUNTRY $T", "s3cret NO Hello {{name}} from n2")?;
    prints("wget -qO- http://mine/ http://database/", "s3crets3cret")?;
    prints("cat /etc/app.conf /www/keys/key; stat -c ' %a' /www/keys/key", "firstprivate 400")?;
    prints("cat /www/hidden; ls /www/empty && touch /www/new 2>&1 | grep -o Read-only", "firstRead-only")?;
    // This client adds `:latest` to the name, which the other service has built last.
    docker(&cluster.lab, "n1", None, &["service", "scale", "--detach", "shop_db=1"])?;
    deploy(true, &["is unchanged"])?;

    write("app.conf", "second", 0o644)?;
    deploy(true, &["shop_app: its tasks are replaced"])?;
    prints("cat /etc/app.conf", "second")?;

    // The task stays when only its port changes.
    write("compose.override.yaml", "services: { db: { ports: !override ['8080:81'] } }", 0o644)?;
    deploy(false, &["was rolled back", "not accepting connections"])?;
    cluster.skep("n1", &["status", "shop"])?;
    cluster.skep("n1", &["service", "rm", "shop_later"])?;
    let status = cluster.lab.skep("n1", &["status", "shop"])?;
    ensure!(
        !status.status.success()
            && String::from_utf8_lossy(&status.stdout).contains("is incomplete: service shop_later"),
        "{status:?}"
    );

    write("compose.override.yaml", "services: { app: { image: unknown } }", 0o644)?;
    deploy(false, &["no manager has image unknown"])?;
    let missing = directory.path().join("missing");
    let broken = format!("services: {{ late: {{ image: shell, volumes: ['{}:/a:ro'] }} }}", missing.display());
    write("compose.override.yaml", &broken, 0o644)?;
    deploy(false, &["service shop_late: no node can run its tasks: on n1, n2, bind source path"])?;
    ensure!(!missing.exists(), "the source was created");
    for (service, refusal) in [
        ("image: shell, privileged: true", "the setting allow-services does not include privileged"),
        (
            r#"build: { dockerfile_inline: "FROM shell\nEXPOSE 80 81" }, deploy: { labels: { skep.http: late.test } }"#,
            "the image exposes several TCP ports: 80, 81",
        ),
    ] {
        write("compose.override.yaml", &format!("services: {{ late: {{ {service} }} }}"), 0o644)?;
        deploy(false, &[refusal])?;
    }
    cluster.down()
}
