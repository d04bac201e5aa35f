//! Lists that a manager reads in several pages.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use skep_tests::{Cluster, api, eventually};

/// A page has each specification once. The filter selects tasks that are not the first ones with theirs.
#[test]
fn each_task_of_a_long_list_is_there_once_with_its_specification() -> Result<()> {
    let cluster = Cluster::up("pages", 1, 1)?;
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
    cluster.down()
}
