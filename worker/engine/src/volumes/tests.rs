//! Tests of the volumes of a node, in a temporary directory.
#![allow(clippy::unwrap_used)]
use super::*;

pub(super) fn volume(name: &str) -> NewVolume {
    NewVolume { name: name.into(), ..NewVolume::default() }
}

struct Unobserved;

impl Observer for Unobserved {
    fn event(&self, _: crate::events::Event) {}
}

pub(super) fn open(dir: &Path) -> Result<Volumes> {
    Volumes::open(dir, dir, Arc::new(Unobserved))
}

#[test]
fn a_volume_stays_while_a_container_has_it() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = open(dir.path()).unwrap();
    assert!(volumes.insert(volume("data")).unwrap().1);
    assert!(!volumes.insert(volume("data")).unwrap().1, "it exists already");
    std::fs::write(volumes.mountpoint("data").join("file"), "kept").unwrap();
    volumes.register_use("c1", ["data".to_owned()]);
    assert_eq!(volumes.open_for("c1", "data").unwrap(), volumes.mountpoint("data"));
    volumes.ended("c1");
    assert!(matches!(volumes.delete("data"), Err(Error::Conflict(text)) if text.contains("c1")));
    let again = open(dir.path()).unwrap();
    assert_eq!(std::fs::read_to_string(again.mountpoint("data").join("file")).unwrap(), "kept");
    for record in ["volume-records/data", "volume-records.copies/data"] {
        std::fs::write(dir.path().join(record), "").unwrap();
    }
    let restored = open(dir.path()).unwrap().find("data").unwrap();
    assert_eq!((restored.name.as_str(), restored.created_ns > 0), ("data", true), "its record was lost");
    assert_eq!(volumes.forget("c1").into_iter().collect::<Vec<_>>(), ["data"]);
    volumes.delete("data").unwrap();
    assert!(!volumes.mountpoint("data").exists());
    assert!(matches!(volumes.delete("data"), Err(Error::NoVolume(_))));
}

#[tokio::test]
async fn the_task_of_a_token_mounts_no_volume_with_options_or_of_another_stack() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = open(dir.path()).unwrap();
    let map =
        |pairs: &[(&str, &str)]| pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    volumes
        .insert(NewVolume { options: map(&[("type", "none"), ("o", "bind"), ("device", "/")]), ..volume("root") })
        .unwrap();
    volumes.insert(NewVolume { labels: map(&[(skep_proto::STACK_LABEL, "bank")]), ..volume("ledger") }).unwrap();
    for (name, stack, is_allowed) in
        [("root", "shop", false), ("ledger", "shop", false), ("new", "shop", true), ("root", "", true)]
    {
        let volume = Some(VolumeOptions { only_of_stack: stack.to_owned(), ..VolumeOptions::default() });
        let mount = v1::Mount { r#type: MountType::Volume.into(), source: name.into(), volume, ..v1::Mount::default() };
        assert_eq!(volumes.create_for("c1", vec![mount]).await.is_ok(), is_allowed, "{name}");
    }
}

#[tokio::test]
async fn lost_data_of_the_swarm_is_not_replaced_by_an_empty_directory() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = open(dir.path()).unwrap();
    let claim = v1::VolumeClaim { has_data: true, ..v1::VolumeClaim::default() };
    volumes.set_claims(Some([("data".to_owned(), claim)].into()));
    volumes.insert(volume("data")).unwrap();
    std::fs::remove_dir(volumes.mountpoint("data")).unwrap();
    let mount = v1::Mount { r#type: MountType::Volume.into(), source: "data".into(), ..v1::Mount::default() };
    assert!(volumes.create_for("c1", vec![mount.clone()]).await.is_err() && volumes.open_for("c1", "data").is_err());
    let inventory = volumes.inventory().await.unwrap();
    assert!(inventory.present.is_empty() && inventory.removed.is_empty(), "{inventory:?}");
    let failed = volumes.create_with("data", |_| Err::<(), _>(missing("snapshot")));
    assert!(failed.is_err() && !volumes.is_present("data"));
    volumes.forget("c1");
    volumes.remove("data").await.unwrap();
    assert_eq!(volumes.inventory().await.unwrap().removed, ["data"]);
    volumes.create_for("c2", vec![mount]).await.unwrap();
    assert!(volumes.inventory().await.unwrap().removed.is_empty());
}

#[tokio::test]
async fn the_next_daemon_reports_a_removal_until_the_claim_ends_or_the_volume_is_created_again() {
    let dir = tempfile::tempdir().unwrap();
    let claim = |name: &&str| ((*name).to_owned(), v1::VolumeClaim { has_data: true, ..v1::VolumeClaim::default() });
    let restart = |claimed: &[&str]| {
        let volumes = open(dir.path()).unwrap();
        volumes.set_claims(Some(claimed.iter().map(claim).collect()));
        volumes
    };
    let names = ["data", "files"];
    let volumes = restart(&names);
    for name in names {
        volumes.insert(volume(name)).unwrap();
        volumes.remove(name).await.unwrap();
    }
    volumes.inventory().await.unwrap();
    assert_eq!(restart(&names).inventory().await.unwrap().removed, names);

    // Data that is lost afterwards is missing, and not removed.
    restart(&names).insert(volume("files")).unwrap();
    std::fs::remove_dir(volumes.mountpoint("files")).unwrap();
    assert_eq!(restart(&names).inventory().await.unwrap().removed, ["data"]);

    restart(&[]).inventory().await.unwrap();
    assert!(restart(&names).inventory().await.unwrap().removed.is_empty());
}

#[tokio::test]
async fn a_missing_volume_ends_with_its_claim() {
    let dir = tempfile::tempdir().unwrap();
    let (volumes, names) = (open(dir.path()).unwrap(), ["kept", "lost"]);
    let claim = |name: &str| v1::VolumeClaim { name: name.into(), has_data: true, ..v1::VolumeClaim::default() };
    volumes.set_claims(Some(names.map(|name| (name.to_owned(), claim(name))).into()));
    names.into_iter().for_each(|name| drop(volumes.insert(volume(name)).unwrap()));
    std::fs::remove_dir(volumes.mountpoint("lost")).unwrap();
    volumes.set_claims(Some(VolumeClaims::new()));
    volumes.inventory().await.unwrap();
    assert_eq!(names.map(|name| open(dir.path()).unwrap().find(name).is_ok()), [true, false]);
}

#[test]
fn a_restore_that_a_move_overtakes_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = open(dir.path()).unwrap();
    let restored = volumes.create_with("data", |path| {
        std::fs::write(path.join("file"), "rows").unwrap();
        volumes.begin_incoming("data", None)
    });
    assert!(restored.is_err() && !volumes.mountpoint("data").exists());
}

#[test]
fn wrong_volumes_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = open(dir.path()).unwrap();
    let options = |name: &str| BTreeMap::from([(name.to_owned(), "x".to_owned())]);
    for wrong in [
        volume("../x"),
        volume(""),
        NewVolume { driver: "flocker".into(), ..volume("data") },
        NewVolume { options: options("size"), ..volume("data") },
    ] {
        assert!(volumes.insert(wrong.clone()).is_err(), "{wrong:?}");
    }
    assert!(volumes.list().is_empty());
}

#[test]
fn paths_without_a_volume_get_one() {
    let named = v1::Mount {
        r#type: MountType::Volume.into(),
        source: "data".into(),
        target: "/data/".into(),
        ..v1::Mount::default()
    };
    let spec = v1::ContainerSpec { mounts: vec![named], ..v1::ContainerSpec::default() };
    let image = ["/data".to_owned(), "/cache".to_owned()];
    let mounts = all_mounts("c1", &spec, &image);
    assert_eq!(mounts, all_mounts("c1", &spec, &image), "the names change");
    let names: Vec<String> = names_of(&mounts).collect();
    assert_eq!((names.len(), names[0].as_str(), names[1].len()), (2, "data", 64));
    assert!(wanted(&mounts[1]).labels.contains_key(ANONYMOUS_LABEL));
    assert_ne!(names[1], names_of(&all_mounts("c2", &spec, &image)).nth(1).unwrap());
}

#[tokio::test]
async fn a_task_starts_on_older_data_only_after_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = open(dir.path()).unwrap();
    let data_version =
        volumes.insert(volume("data")).unwrap().0.data_version.map(|own| DataVersion { generation: 5, ..own });
    let claim = v1::VolumeClaim { has_data: true, data_version, ..v1::VolumeClaim::default() };
    volumes.set_claims(Some([("data".to_owned(), claim)].into()));
    volumes.confirm_claims(true);
    let mount = v1::Mount { r#type: MountType::Volume.into(), source: "data".into(), ..v1::Mount::default() };
    assert!(volumes.create_for_task("c1", "db", vec![mount.clone()]).await.is_err());
    volumes.content("data").await.unwrap().replace(true, || Ok(()), |_| Ok(())).unwrap();
    volumes.create_for_task("c2", "db", vec![mount]).await.unwrap();
    assert_eq!(open(dir.path()).unwrap().find("data").unwrap().data_version.unwrap().generation, 6);
}

#[tokio::test]
async fn an_anonymous_volume_with_data_outlives_its_task() {
    for (content, service, left) in [("rows", Some("db"), 1), ("", Some("db"), 0), ("rows", None, 0)] {
        let dir = tempfile::tempdir().unwrap();
        let volumes = open(dir.path()).unwrap();
        let mut mounts = all_mounts("c1", &v1::ContainerSpec::default(), [&"/data".to_owned()]);
        mark_for_task("c1", service, &mut mounts);
        volumes.create_for_task("c1", "db", mounts).await.unwrap();
        let record = volumes.list().remove(0);
        std::fs::write(volumes.mountpoint(&record.name).join("file"), content).unwrap();
        volumes.forget("c1");
        volumes.remove_anonymous(&record).await;
        assert_eq!((volumes.list().len(), volumes.inventory().await.unwrap().left.len()), (left, left));
    }
}

#[test]
fn a_volume_is_outdated_if_the_managers_expect_other_data() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = open(dir.path()).unwrap();
    let own = volumes.insert(volume("data")).unwrap().0.data_version.unwrap();
    for (data_version, superseded, expected) in [
        (None, false, false),
        (Some(own), false, false),
        (Some(DataVersion { generation: own.generation + 1, ..own }), false, true),
        (Some(DataVersion { identity: !own.identity, ..own }), false, true),
        (None, true, true),
    ] {
        let claim = v1::VolumeClaim { data_version, superseded, ..v1::VolumeClaim::default() };
        volumes.set_claims(Some([("data".to_owned(), claim)].into()));
        assert_eq!(volumes.is_outdated("data"), expected, "{data_version:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_waits_until_a_volume_has_arrived_and_has_its_data_version() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = open(dir.path()).unwrap();
    volumes.insert(volume("data")).unwrap();
    let claim = |arriving, data_version| {
        let claim = v1::VolumeClaim { has_data: true, arriving, data_version, ..v1::VolumeClaim::default() };
        volumes.set_claims(Some([("data".to_owned(), claim)].into()));
        volumes.confirm_claims(true);
    };
    claim(true, None);
    assert!(volumes.content("data").await.unwrap_err().to_string().contains("is being moved"));

    let chosen = DataVersion { identity: 1, epoch: 7, generation: 0 };
    let (content, ()) = tokio::join!(biased; volumes.content("data"), async { claim(false, Some(chosen)) });
    content.unwrap();
    assert_eq!(volumes.find("data").unwrap().data_version, Some(DataVersion { generation: 1, ..chosen }));
}
