//! Follows the README's example, the tutorial and a guide in a lab. `skep_tests::documents` describes the notation.

use anyhow::Result;
use skep_lab::layout::OUTSIDE;
use skep_lab::{Plan, Stage, Topology};
use skep_tests::documents::{Reader, steps};
use skep_tests::{Cluster, DEADLINE, lab_name};

/// The network of the machines in the documents, and in a lab.
const DOCUMENTED_NETWORK: &str = "192.0.2.";
const LAB_NETWORK: &str = "192.168.77.";

/// Carries out all steps of a document on new machines of one network.
fn follow(name: &str, document: &str, nodes: usize) -> Result<()> {
    follow_on(Cluster::staged(name, nodes, 1, Stage::Daemons)?, &document.replace(DOCUMENTED_NETWORK, LAB_NETWORK))
}

fn follow_on(cluster: Cluster, document: &str) -> Result<()> {
    // Readers get this image from Docker Hub.
    cluster.load_shell("n1")?;
    let directory = tempfile::tempdir()?;
    let mut reader = Reader::new(DEADLINE, |machine: &str| {
        let mut shell = cluster.lab.exec(if machine == "laptop" { OUTSIDE } else { machine }, "timeout")?;
        shell.args(["60", "sh", "-c"]).current_dir(&directory);
        shell.env("HOME", directory.path()).env("no_proxy", "*").env_remove("DOCKER_CONTEXT").env_remove("TITLE");
        Ok(shell)
    });
    for step in steps(document)? {
        reader.run(&step)?;
    }
    cluster.down()
}

#[test]
fn the_example_of_the_readme_works() -> Result<()> {
    follow("readme", include_str!("../../../README.md"), 1)
}

#[test]
fn the_tutorial_works() -> Result<()> {
    follow("tutorial", include_str!("../../../docs/tutorial.md"), 3)
}

#[test]
fn the_guide_joins_a_cloud_server_and_a_machine_at_home() -> Result<()> {
    // The first node in a home is n3.
    let document = include_str!("../../../docs/guides/anywhere.md").replace("n2", "n3");
    let plan = Plan { topology: Topology::Sites, stage: Stage::Daemons, ..Plan::new(lab_name("anywhere"), 3, 1) };
    follow_on(Cluster::planned(plan)?, &document)
}
