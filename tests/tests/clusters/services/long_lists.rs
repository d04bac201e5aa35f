//! Lists that a manager reads in several pages.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skep_tests::{Cluster, api, eventually};

/// A page has each specification once. The filter selects tasks that are not the first ones with theirs.
#[test]
fn each_task_of_a_long_list_is_there_once_with_its_specification() -> Result<()> {
    let cluster = Cluster::up("pages", 2, 2)?;
    for name in ["a", "b", "c"] {
        let image = format!("{name}@sha256:{:064}", 0);
        let words = format!("service create --detach --name {name} --replicas 700 --constraint node.id==none {image}");
        cluster.skep("n1", &words.split(' ').collect::<Vec<_>>())?;
    }
    for (path, expected) in [("/tasks", 2100), ("/tasks?filters=%7B%22name%22:%5B%22b.69%22%5D%7D", 11)] {
        let tasks = eventually(path, || {
            let tasks = api(&cluster.lab.socket("n1"), path)?.as_array().cloned().context("no list")?;
            ensure!(tasks.len() == expected, "{} tasks", tasks.len());
            Ok(tasks)
        })?;
        ensure!(tasks.iter().map(|task| task["ID"].as_str()).collect::<BTreeSet<_>>().len() == expected);
        for task in &tasks {
            let [name, image] = [&task["Name"], &task["Spec"]["ContainerSpec"]["Image"]].map(|text| text.as_str());
            ensure!(name.and_then(|name| name.get(..1)) == image.and_then(|image| image.get(..1)), "{task}");
        }
    }
    another_manager_continues_no_list(&cluster)?;
    cluster.down()
}

/// It may not have the tasks yet, and the list would look complete.
fn another_manager_continues_no_list(cluster: &Cluster) -> Result<()> {
    let socket = cluster.lab.socket("n2");
    let mut client = UnixStream::connect(&socket)?;
    client.set_read_timeout(Some(Duration::from_secs(120)))?;
    client.write_all(b"GET /tasks HTTP/1.0\r\n\r\n")?;
    client.read_exact(&mut [0])?;
    for (verb, is_manager) in [("demote", false), ("promote", true)] {
        eventually(verb, || cluster.skep("n1", &["node", verb, "n2"]))?;
        eventually(verb, || {
            ensure!(api(&socket, "/info")?["Swarm"]["ControlAvailable"] == is_manager);
            Ok(())
        })?;
    }
    let mut text = String::new();
    client.read_to_string(&mut text)?;
    ensure!(text.contains("ServiceID") && !text.ends_with(']'), "the list was not cut: {text:.200}");
    Ok(())
}
