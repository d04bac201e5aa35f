//! Tests with the files of real managers: `samples/swarm` was stopped without a snapshot, `samples/locked` is the same
//! swarm later, with autolock, a snapshot and further entries. `samples/services.json` is what Docker's API answered
//! for the first one.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use skep_model::docker::ServiceSpec;

use super::*;
use crate::Error;

const KEY: &str = "SWMKEY-1-z/pbRTRa5wVy/7x8kY9aFUEq49OqWrk5jC3ttsJPKUU";

fn sample(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("samples").join(name)
}

fn names(store: &Store, kind: &str) -> Vec<String> {
    let body = json!(request(store, None, Hold::CompletedJobs).body);
    let mut names: Vec<String> = body[kind]
        .as_array()
        .unwrap()
        .iter()
        .map(|object| object["Spec"]["Name"].as_str().unwrap().to_owned())
        .collect();
    names.sort_unstable();
    names
}

fn typed(spec: &Value) -> ServiceSpec {
    serde_json::from_value(spec.clone()).unwrap()
}

/// Fails if a value that Docker's API shows is missing or different.
fn compare(path: &str, docker: &Value, ours: &Value) {
    match docker {
        Value::Object(members) => members.iter().for_each(|(name, value)| {
            let name = if name == "Healthcheck" { "HealthCheck" } else { name };
            compare(&format!("{path}.{name}"), value, &ours[name]);
        }),
        Value::Array(items) => {
            assert_eq!(items.len(), ours.as_array().map_or(0, Vec::len), "{path}");
            items.iter().enumerate().for_each(|(at, item)| compare(&format!("{path}.{at}"), item, &ours[at]));
        }
        Value::String(text) if text == "default" && path.ends_with("Isolation") => {}
        value if value.as_f64().is_some() => assert_eq!(value.as_f64(), ours.as_f64(), "{path}"),
        value => assert_eq!(value, ours, "{path}"),
    }
}

#[test]
fn services_are_those_that_docker_shows() {
    let store = Store::read(&sample("swarm"), None).unwrap();
    let Import { body, notes } = request(&store, None, Hold::CompletedJobs);
    let body = json!(body);
    let expected: Value = serde_json::from_slice(&fs::read(sample("services.json")).unwrap()).unwrap();
    let services = body["Services"].as_array().unwrap();
    assert_eq!(expected.as_array().unwrap().len(), services.len());
    for docker in expected.as_array().unwrap() {
        let ours = services.iter().find(|service| service["ID"] == docker["ID"]).unwrap();
        let name = docker["Spec"]["Name"].as_str().unwrap();
        let mut spec = ours["Spec"].clone();
        // Completed jobs are held.
        if let Some(started) = started(&typed(&spec), true) {
            assert!(["once", "every"].contains(&name), "{name}");
            spec = json!(started);
        }
        compare(name, &docker["Spec"], &spec);
        compare(name, &docker["Ports"], &ours["Ports"]);
    }
    assert_eq!(notes.iter().filter(|note| note.text.contains("completed this job")).count(), 2);
    let database = services.iter().find(|service| service["Spec"]["Name"] == "db").unwrap();
    assert_eq!(database["VolumeNodes"]["1/data"], body["NodeID"]);
    assert_eq!(body["Nodes"][0]["ID"], body["NodeID"]);
    assert!(body["Swarm"]["RootCA"]["Key"].as_str().unwrap().starts_with("-----BEGIN EC PRIVATE KEY"));
    assert_eq!(names(&store, "Networks"), ["back", "front", "ingress"]);
    assert!(!format!("{store:?}").contains("SWMTKN"));
}

#[test]
fn a_locked_swarm_is_read_with_its_key_only() {
    assert!(matches!(Store::read(&sample("locked"), None), Err(Error::Locked)));
    for wrong in ["", "SWMKEY-1-AAAA", &KEY.replace('z', "y")] {
        assert!(matches!(Store::read(&sample("locked"), Some(wrong)), Err(Error::WrongKey)), "{wrong}");
    }
    let store = Store::read(&sample("locked"), Some(KEY)).unwrap();
    let late: Vec<String> = (2..=10).map(|number| format!("late{number}")).collect();
    let mut expected = ["cfg".to_owned()].into_iter().chain(late).collect::<Vec<_>>();
    expected.sort_unstable();
    assert_eq!((names(&store, "Configs"), names(&store, "Secrets")), (expected, vec!["locked".into(), "pw".into()]));
    assert!(!names(&store, "Services").contains(&"plain".to_owned()), "it was removed");
    let body = request(&store, None, Hold::CompletedJobs).body;
    assert_eq!(body.swarm.unlock_key, KEY);
}

#[test]
fn held_services_start_with_their_former_replicas() {
    let store = Store::read(&sample("swarm"), None).unwrap();
    let specs = |hold| request(&store, Some("vm"), hold).body.services.into_iter().map(|service| typed(&service.spec));
    for (held, running) in specs(Hold::All).zip(specs(Hold::CompletedJobs)) {
        let name = held.name.as_deref().unwrap();
        let spec = started(&held, true).unwrap();
        assert_eq!(started(&spec, true), None, "{name}");
        let is_job = json!(spec.mode).to_string().contains("Job");
        assert_eq!(started(&held, false).is_none(), is_job, "{name}: only completed jobs need their names");
        let expected = started(&running, true).unwrap_or(running);
        assert_eq!(spec.mode, expected.mode, "{name}");
        assert_ne!(held, expected, "{name}");
    }
}

#[test]
fn damage_is_found() {
    let directory = tempfile::tempdir().unwrap();
    let log = "raft/wal-v3-encrypted/0000000000000000-0000000000000000.wal";
    for parent in ["certificates", "raft/wal-v3-encrypted"] {
        fs::create_dir_all(directory.path().join(parent)).unwrap();
    }
    let copy = |file: &str| fs::copy(sample("swarm").join(file), directory.path().join(file)).unwrap();
    copy("certificates/swarm-node.key");
    assert!(Store::read(directory.path(), None).unwrap_err().to_string().contains("it has no log of a manager"));
    let whole = fs::read(sample("swarm").join(log)).unwrap();
    let read = |content: &[u8]| {
        fs::write(directory.path().join(log), content).unwrap();
        Store::read(directory.path(), None)
    };
    for at in [300, whole.len() / 2, whole.len() - 100] {
        let mut damaged = whole.clone();
        damaged[at] ^= 1;
        let error = read(&damaged).unwrap_err().to_string();
        assert!(error.contains("is damaged: the record at byte"), "{at}: {error}");
    }
    // The machine stopped while it wrote the last record: the entries before it count.
    let half = whole.len() / 2;
    let torn: Vec<u8> = whole[..half].iter().copied().chain(std::iter::repeat_n(0, 100_000)).collect();
    assert!(read(&torn).unwrap().counts().services > 0);
    assert!(read(&whole).is_ok());
    fs::write(directory.path().join("certificates/swarm-node.key"), "-----BEGIN PRIVATE KEY-----\n\n").unwrap();
    assert!(read(&whole).unwrap_err().to_string().contains("no key for the swarm's state"));
}
