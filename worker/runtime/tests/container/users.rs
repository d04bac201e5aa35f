//! Containers with a user namespace.

use std::fs;
use std::os::unix::fs::MetadataExt;

use anyhow::Result;
use skep_runtime::{ExecSpec, Ids, Mount};

use crate::fixture::{Fixture, init_pid};

const IDS: Ids = Ids { uid: 700_000, gid: 800_000, count: 65_536 };

#[tokio::test]
async fn container_root_is_unprivileged_on_the_host() -> Result<()> {
    let fixture = Fixture::new()?;
    let (volume, foreign) = (fixture.layer.with_file_name("volume"), fixture.layer.with_file_name("foreign"));
    for directory in [&volume, &foreign] {
        fs::create_dir(directory)?;
    }
    fs::write(foreign.join("secret"), "of the node")?;
    fs::set_permissions(foreign.join("secret"), std::os::unix::fs::PermissionsExt::from_mode(0o600))?;

    let script = "id -u; id -g; touch /made /volume/made && mkdir /tmp/made; stat -c %u:%g /made /volume/made /etc/hosts \
                  /proc/1 /bin /foreign; cat /foreign/secret || echo refused; echo x > /dev/null && echo written; \
                  head -c 1 /dev/zero | wc -c; echo > /dev/shm/x; stat -c %a /dev/shm/x; echo done; sleep 1000";
    let mut spec = fixture.shell("users", script);
    spec.namespaces.users = Some(IDS);
    spec.filesystem.mounts = vec![Mount::bind(&volume, "/volume", false), Mount::bind(&foreign, "/foreign", false)];
    if let Mount::Bind { of_the_node, .. } = &mut spec.filesystem.mounts[1] {
        *of_the_node = true;
    }
    fixture.start(&spec).await?;
    fixture.printed("users", "done").await?;
    let lines = fixture.lines("users").await?;
    let expected =
        ["0", "0", "0:0", "0:0", "0:0", "0:0", "0:0", "65534:65534", "refused", "written", "1", "644", "done"];
    let shown: Vec<&str> = lines.iter().map(String::as_str).filter(|line| !line.starts_with("cat:")).collect();
    assert_eq!(shown, expected, "{lines:#?}");

    // On the host, the process has no privileges, and its files have the same owners as those of every other image.
    let pid = init_pid(&fixture.config, "users")?;
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    assert!(status.contains("Uid:\t700000\t700000\t700000\t700000"), "{status}");
    let made = fs::metadata(volume.join("made"))?;
    assert_eq!((made.uid(), made.gid()), (0, 0));
    let made = fs::metadata(fixture.runtime.writable_layer("users")?.join("made"))?;
    assert_eq!((made.uid(), made.gid()), (0, 0));

    // The same applies to exec, also with a terminal.
    for tty in [false, true] {
        let args = ["/bin/sh", "-c", "id -u; touch /exec; stat -c %u /exec /proc/self/fd/0; kill -9 1; exit 7"];
        let wanted = ExecSpec { args: args.map(str::to_owned).to_vec(), tty, ..ExecSpec::default() };
        let mut exec = fixture.runtime.exec("users", &wanted).await?;
        assert_eq!(exec.wait().await?, 7);
    }
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    assert!(status.contains("CapEff:\t"), "it lives");
    fixture.runtime.remove("users").await?;

    // A user of the image, and a program that needs privileges over the container's files.
    let mut spec = fixture.shell("app", "id");
    spec.namespaces.users = Some(IDS);
    spec.process.user = "app".into();
    let (exit, lines) = fixture.run(&spec).await?;
    assert_eq!((exit.code, lines[0].as_str()), (0, "uid=1001(app) gid=1002(app) groups=29(extra),1002(app)"));
    spec.security.privileged = true;
    assert!(fixture.runtime.create(&spec).await.is_err(), "every right of the node, without being one of its users");
    Ok(())
}
