//! Access to devices, and devices of the Container Device Interface (CDI).

use std::fs;

use anyhow::Result;
use skep_runtime::Device;

use crate::fixture::Fixture;

const VENDOR: &str = r#"
cdiVersion: 0.6.0
kind: vendor.com/gpu
containerEdits:
  env: [VENDOR=known]
devices:
- name: "0"
  containerEdits:
    deviceNodes: [{path: /dev/gpu0, hostPath: /dev/null}]
    mounts: [{hostPath: /etc/hostname, containerPath: /usr/lib/driver, options: [ro, nosuid, bind]}]
    hooks:
    - hookName: createContainer
      path: /bin/sh
      args: [tool, -c, 'root=$(sed "s/.*\"path\":\"\([^\"]*\)\".*/\1/" config.json); grep -q creating && echo "$WORD" > "$root/etc/prepared"']
      env: [WORD=prepared, PATH=/bin:/usr/bin]
- name: broken
  containerEdits:
    hooks: [{hookName: createContainer, path: /bin/sh, args: [sh, -c, 'echo no driver >&2; exit 3']}]
"#;

#[tokio::test]
async fn rules_limit_the_access_to_devices() -> Result<()> {
    let fixture = Fixture::new()?;
    // No driver has the major numbers 60 to 63, so an allowed access fails with another error than a denied access.
    let (allowed, denied) = ("No such device", "not permitted");
    let rows = [
        ("c 60 1", "<", allowed),
        ("c 60 1", ">", denied),
        ("c 60 1", "<>", denied),
        ("b 60 1", "<", denied),
        ("c 60 2", "<", denied),
        ("c 60 3", "<>", allowed),
        ("c 61 70000", ">", allowed),
        ("c 62 1", "<", denied),
        ("b 63 1", "<>", allowed),
    ];
    let open = |(index, (device, redirection, _))| {
        format!("mknod /{index} {device} || exit; true 2>&1 3{redirection}/{index}")
    };
    let mut spec = fixture.shell("rules", &rows.into_iter().enumerate().map(open).collect::<Vec<_>>().join("\n"));
    spec.security.device_rules = ["c 60:1 r", "c 60:3 r", "c 60:3 w", "c 61:* w", "b 63:1 rw"].map(Into::into).into();
    let (_, lines) = fixture.run(&spec).await?;
    assert_eq!(lines.len(), rows.len(), "{lines:#?}");
    for ((device, redirection, expected), line) in rows.into_iter().zip(lines) {
        assert!(line.contains(expected), "{redirection} {device}: {line}");
    }
    Ok(())
}

#[tokio::test]
async fn cdi_devices_are_added() -> Result<()> {
    let fixture = Fixture::new()?;
    let directory = &fixture.config.device_descriptions[0];
    fs::create_dir_all(directory)?;
    fs::write(directory.join("vendor.yaml"), VENDOR)?;
    let with = |id: &str, name: &str| {
        let mut spec = fixture
            .shell(id, "echo $VENDOR; cat /etc/prepared; test -c /dev/gpu0 && test -s /usr/lib/driver && echo there");
        spec.security.devices = vec![Device { source: name.into(), ..Device::default() }];
        spec
    };
    for (id, name) in [("named", "vendor.com/gpu=0"), ("any-vendor", "gpu=0")] {
        assert_eq!(fixture.run(&with(id, name)).await?.1, ["known", "prepared", "there"], "{name}");
    }
    for (name, reason) in [("gpu=1", "gpu=1 is not described"), ("gpu=broken", "exit status: 3: no driver")] {
        let error = fixture.runtime.create(&with("refused", name)).await.expect_err(name).to_string();
        assert!(error.contains(reason), "{error}");
    }
    Ok(())
}
