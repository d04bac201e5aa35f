//! Rotation of the swarm's root CA.

use anyhow::{Context, Result, bail, ensure};
use skep_tests::{Cluster, Load, docker, eventually};

/// While a node is down, the rotation waits for it. Meanwhile the leader changes.
#[test]
fn the_root_ca_is_rotated_on_all_nodes_without_an_interruption() -> Result<()> {
    let cluster = Cluster::up("root-ca", 4, 3)?;
    cluster.web(4)?;
    cluster.wait_until_reachable(4)?;
    let tasks = cluster.wait_for_tasks("n1", "web", 4)?;
    let load = Load::start(&cluster.lab, &[cluster.published_address("n2")?, cluster.published_address("n4")?]);
    let token = |node: &str| cluster.skep(node, &["swarm", "join-token", "--quiet", "worker"]);
    let (old_token, old_root) = (token("n1")?, cluster.skep("n1", &["swarm", "ca"])?);
    let leader = cluster.leader("n1")?;
    let asked = ["n1", "n2", "n3"].into_iter().find(|node| *node != leader).context("no other manager")?;
    let has_states = |wanted: [&str; 4]| {
        eventually(&format!("{wanted:?}"), || {
            let list = cluster.skep(asked, &["node", "ls", "--format", "{{.Hostname}} {{.TLSStatus}}"])?;
            let states: Vec<&str> = list.lines().filter_map(|line| Some(line.split_once(' ')?.1.trim())).collect();
            ensure!(states == wanted, "{list}");
            Ok(())
        })
    };

    cluster.lab.kill_daemon("n4")?;
    let new_root = std::thread::scope(|scope| {
        let lab = cluster.lab.clone();
        let rotate = scope.spawn(move || match docker(&lab, asked, None, &["--version"]) {
            Ok(_) => docker(&lab, asked, None, &["swarm", "ca", "--rotate"]),
            Err(_) => {
                println!("UNTESTED: docker swarm ca --rotate (there is no docker command)");
                lab.skep_ok(asked, &["swarm", "ca", "--rotate"])
            }
        });
        has_states(["Ready", "Ready", "Ready", "Needs Rotation"])?;
        ensure!(token(asked)? == old_token, "the join token has changed before the end of the rotation");
        cluster.lab.kill_daemon(&leader)?;
        eventually("another leader", || match cluster.leader(asked)? {
            current if current == leader => bail!("{current}"),
            _ => Ok(()),
        })?;
        cluster.lab.restart(&leader)?;
        cluster.lab.restart("n4")?;
        rotate.join().unwrap()
    })?;
    has_states(["Ready"; 4])?;
    let current = cluster.skep(asked, &["swarm", "ca"])?;
    ensure!(current != old_root && new_root.contains(current.trim()), "{new_root}");
    ensure!(cluster.wait_for_tasks(asked, "web", 4)? == tasks, "tasks were replaced");
    let (answered, errors) = load.stop();
    ensure!(answered > 0 && errors.is_empty(), "{answered} answers, and {errors:?}");

    cluster.skep("n4", &["swarm", "leave"])?;
    let manager = format!("{}:2377", cluster.lab.address(asked)?);
    let join = |token: &str| cluster.skep("n4", &["swarm", "join", "--token", token.trim(), &manager]);
    let refused = format!("{:#}", join(&old_token).expect_err("the old token is valid"));
    ensure!(refused.contains("root CA was rotated"), "{refused}");
    join(&token(asked)?)?;
    cluster.down()
}

#[test]
fn a_manager_joins_during_a_rotation_with_a_new_token() -> Result<()> {
    let cluster = Cluster::up("ca-join", 3, 1)?;
    let skep = |node: &str, line: &str| cluster.skep(node, &line.split_whitespace().collect::<Vec<_>>());
    let manager = cluster.lab.address("n1")?;
    skep("n3", "swarm leave")?;
    skep("n1", "node rm --force n3")?;
    // The rotation waits for this node.
    cluster.lab.kill_daemon("n2")?;
    let (old_root, old_token) = (skep("n1", "swarm ca")?, skep("n1", "swarm join-token --quiet manager")?);
    skep("n1", "swarm ca --rotate --detach")?;
    let token = skep("n1", "swarm join-token --quiet --rotate manager")?;
    ensure!(skep("n3", &format!("swarm join --token {old_token} {manager}")).is_err(), "the old token is valid");
    skep("n3", &format!("swarm join --token {token} {manager}"))?;
    ensure!(skep("n1", "swarm ca")? == old_root, "the rotation has ended without a node");
    cluster.lab.restart("n2")?;
    eventually("the end of the rotation", || {
        ensure!(skep("n3", "swarm ca")? != old_root, "the old root");
        let states = skep("n3", "node ls --format {{.Status}}-{{.TLSStatus}}")?;
        ensure!(states.matches("Ready-Ready").count() == 3, "{states}");
        Ok(())
    })?;
    cluster.down()
}
