//! Nodes with the firewalls of Debian's packages: ufw, firewalld, Docker's rules, and rules that Skep does not change.

use std::fs;

use anyhow::{Context, Result, ensure};
use skep_lab::Stage;
use skep_lab::layout::{Layout, OUTSIDE};
use skep_tests::status::{findings, require_healthy};
use skep_tests::{Cluster, artifact, client, eventually};

/// The links of containers: the gateway bridge, that of the default network, and one with a chosen name.
const NETWORKS: [&str; 3] = ["net", "bridge", "named"];

/// A lab whose nodes have both firewalls installed. Each machine serves a page on port 9000.
struct Scene {
    cluster: Cluster,
    files: tempfile::TempDir,
}

fn ipv6(machine: &str) -> String {
    format!("fd00:77::{}", machine.strip_prefix('n').unwrap_or("ff"))
}

impl Scene {
    fn new(what: &str, nodes: usize) -> Result<Option<Self>> {
        if client("firewalls").is_none() {
            return Ok(None);
        }
        let cluster = Cluster::staged(what, nodes, 1, Stage::Daemons)?;
        let scene = Self { cluster, files: tempfile::tempdir_in("/var/tmp")? };
        fs::write(scene.files.path().join("index.html"), "page")?;
        scene.serve(OUTSIDE)?;
        for node in scene.cluster.lab.nodes() {
            scene.install(&node)?;
            scene.sh(&node, &format!("skep load --input {}", artifact("whoami.tar")?.display()))?;
            scene.cluster.load_shell(&node)?;
        }
        Ok(Some(scene))
    }

    /// Needed again after a reboot. The firewalls keep their settings.
    fn install(&self, node: &str) -> Result<()> {
        let (packages, layout) = (client("firewalls").context("no packages")?, Layout::new(self.cluster.name())?);
        let mut install = self.cluster.lab.exec(node, "sh")?;
        install.args(["-c", include_str!("firewall.sh"), "sh"]).arg(packages).arg(self.files.path().join(node));
        let output = install.arg(layout.run_dir()).output()?;
        ensure!(output.status.success(), "{output:?}");
        self.serve(node)
    }

    fn serve(&self, machine: &str) -> Result<()> {
        self.sh(machine, &format!("ip address add {}/64 dev eth0 nodad", ipv6(machine)))?;
        self.sh(machine, &format!("busybox httpd -p 9000 -h {} >/dev/null", self.files.path().display())).map(drop)
    }

    /// Both outputs of a script that succeeds.
    fn sh(&self, machine: &str, script: &str) -> Result<String> {
        let output = self.cluster.lab.exec(machine, "sh")?.args(["-ec", script]).output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success(), "{machine}: {script}: {text}");
        Ok(text)
    }

    /// Publishes a port in each way, and starts a container with the name of each of the [`NETWORKS`].
    fn deploy(&self) -> Result<()> {
        self.sh(
            "n1",
            "skep network create --driver overlay --attachable net
             skep service create --detach --name web --mode global --publish 8080:80 \
                 --publish mode=host,published=8081,target=80 -l skep.http=shop.test -l skep.http.port=80 whoami",
        )?;
        for node in self.cluster.lab.nodes() {
            self.sh(
                &node,
                "skep network create --driver bridge --opt com.docker.network.bridge.name=shop0 named
                 skep run --detach --restart always --publish 8082:80 whoami
                 skep run --detach --restart always --publish 8083:80 --network named whoami",
            )?;
            for network in NETWORKS {
                let options = format!("--restart always --stop-timeout 0 --name {network} --network {network}");
                self.sh(&node, &format!("skep run --detach {options} busybox busybox httpd -f -p 9000"))?;
            }
        }
        Ok(())
    }

    /// Waits for the containers of [`Self::deploy`] after a reboot. [`Self::install`] replaces `/run` and other mounts,
    /// which a container that is starting needs.
    fn await_restarts(&self, node: &str) -> Result<()> {
        let inspect = "skep inspect --format '{{.Name}} {{.State.Status}} {{.State.Error}}' \
                       $(skep ps --all --quiet --filter is-task=false)";
        eventually(&format!("the containers of {node}"), || {
            let states = self.sh(node, inspect)?;
            ensure!(states.lines().all(|line| line.contains(" running")), "{states}");
            Ok(())
        })
    }

    fn get(&self, machine: &str, container: Option<&str>, address: &str) -> Result<String> {
        self.sh(
            machine,
            &match container {
                Some(name) => format!("skep exec {name} busybox timeout 2 busybox wget -qO- http://{address}/"),
                None => format!("curl --silent --fail --max-time 2 --header 'Host: shop.test' http://{address}/"),
            },
        )
    }

    /// Published ports, the router and the connections of containers work.
    fn works(&self, node: &str) -> Result<()> {
        let (own, outside) = (self.cluster.lab.address(node)?, self.cluster.lab.address(OUTSIDE)?);
        for port in [8080, 8081, 8082, 8083, 80] {
            eventually(&format!("port {port} of {node}"), || self.get(OUTSIDE, None, &format!("{own}:{port}")))?;
        }
        eventually("a client with IPv6", || self.get(OUTSIDE, None, &format!("[{}]:8080", ipv6(node))))?;
        for name in NETWORKS {
            for address in [format!("{outside}:9000"), format!("{own}:8080")] {
                eventually(&format!("{address} from {name} on {node}"), || self.get(node, Some(name), &address))?;
            }
        }
        Ok(())
    }

    /// The port of the node's own server stays closed, and so does that of a container that has not published it.
    fn opens_nothing_else(&self, node: &str) -> Result<()> {
        let own = self.cluster.lab.address(node)?;
        self.get(node, None, &format!("{own}:9000"))?;
        ensure!(self.get(OUTSIDE, None, &format!("{own}:9000")).is_err(), "other machines reach {node}");
        ensure!(self.get(node, Some("bridge"), &format!("{own}:9000")).is_err(), "containers reach {node}");
        let inner = self.sh(node, "skep inspect --format '{{.NetworkSettings.Networks.named.IPAddress}}' named")?;
        self.sh(OUTSIDE, &format!("ip route replace {} via {own}", inner.trim()))?;
        let connect = format!("curl --silent --max-time 2 http://{}:9000/", inner.trim());
        self.sh(node, &connect)?;
        ensure!(self.sh(OUTSIDE, &connect).is_err(), "other machines reach a container of {node}");
        Ok(())
    }

    fn halt(&self, node: &str) -> Result<()> {
        let (lab, layout) = (&self.cluster.lab, Layout::new(self.cluster.name())?);
        lab.kill_daemon(node)?;
        let (data, run) = (lab.data_dir(node), layout.node_run_dir(node).join("r"));
        let places = format!("--data-dir {} --run-dir {}", data.display(), run.display());
        let cgroup = format!("--cgroup-parent {}", layout.node_cgroup(node));
        self.sh(node, &format!("skep halt --config {} {places} {cgroup}", lab.settings(node).display())).map(drop)
    }
}

#[test]
fn containers_work_behind_ufw_and_leave_no_rule() -> Result<()> {
    let Some(scene) = Scene::new("ufw", 1)? else { return Ok(()) };
    scene.sh("n1", "ufw --force enable")?;
    let answer = scene.sh("n1", "skep swarm init")?;
    ensure!(answer.contains("ufw closes 2377/tcp, 7946/tcp, 4790/udp"), "{answer}");
    scene.deploy()?;
    scene.works("n1")?;
    scene.opens_nothing_else("n1")?;

    // The administrator's rules come first.
    let outside = scene.cluster.lab.address(OUTSIDE)?;
    scene.sh("n1", &format!("ufw route deny to {outside} port 9000 && ufw reload"))?;
    ensure!(scene.get("n1", Some("bridge"), &format!("{outside}:9000")).is_err(), "a rule of ufw was bypassed");
    scene.sh("n1", &format!("ufw route delete deny to {outside} port 9000"))?;
    scene.sh("n1", "saved=$(iptables-save -t filter); echo \"$saved\" | iptables-restore; iptables -F SKEP-FORWARD")?;
    scene.works("n1")?;
    require_healthy(&scene.cluster.lab, "n1")?;

    scene.sh("n1", "iptables -S SKEP-INPUT | grep 'dport 443' && skep service rm web")?;
    eventually("closed ports", || scene.sh("n1", "! (iptables -S; ip6tables -S) | grep -E 'dport (443|8080)'"))?;
    scene.halt("n1")?;
    let rules = scene.sh("n1", "iptables -S; ip6tables -S")?;
    ensure!(rules.contains("-P FORWARD DROP") && !rules.to_lowercase().contains("skep"), "{rules}");
    scene.cluster.down()
}

mod long {
    use skep_tests::peer::Peer;

    use super::*;

    /// The text between two marks.
    fn between<'a>(text: &'a str, start: &str, end: &str) -> Result<&'a str> {
        let found = text.split_once(start).and_then(|(_, rest)| rest.split_once(end));
        Ok(found.with_context(|| format!("{start:?} is not in {text}"))?.0)
    }

    fn start_firewalld(scene: &Scene, node: &str) -> Result<()> {
        scene.sh(node, "firewalld --nopid >/dev/null 2>&1")?;
        eventually("firewalld", || scene.sh(node, "firewall-cmd --state")).map(drop)
    }

    #[test]
    #[ignore = "long: make test-full"]
    fn join_names_closed_ports_and_nodes_work_after_reloads_and_reboots() -> Result<()> {
        let Some(scene) = Scene::new("walls", 2)? else { return Ok(()) };
        let lab = &scene.cluster.lab;
        // In an encrypted swarm, a node behind a firewall needs no open port.
        scene.sh("n1", "ufw --force enable && skep swarm init --data-path plain")?;
        start_firewalld(&scene, "n2")?;
        let token = scene.sh("n1", "skep swarm join-token --quiet worker")?;
        let join = format!("skep swarm join --token {} {}", token.trim(), lab.address("n1")?);
        let refusal = scene.sh("n2", &format!("! {join}"))?;
        let command = format!("ufw allow proto tcp from {} to any port 2377,7946", lab.address("n2")?);
        ensure!(refusal.contains(&command), "{refusal}");
        // The join would continue in the background.
        scene.sh("n2", "skep swarm leave")?;
        scene.sh("n1", "ufw allow 2377/tcp")?;
        let answer = scene.sh("n2", &join)?;
        ensure!(answer.contains("firewalld closes 2377/tcp, 7946/tcp, 4789/udp, 4790/udp"), "{answer}");
        scene.sh("n2", between(&answer, "run: ", "\n")?)?;
        scene.sh("n1", between(&answer, "with ufw: ", ";")?)?;
        scene.deploy()?;
        for node in ["n1", "n2"] {
            scene.works(node)?;
            scene.opens_nothing_else(node)?;
            let found = scene.sh(node, "skep doctor || true")?;
            ensure!(found.contains("no other program drops packets"), "{found}");
        }
        // By name, and through the overlay to the other node.
        scene.sh("n1", "skep service create --name far --network net --constraint node.hostname==n2 whoami")?;
        eventually("a task of the other node", || scene.get("n1", Some("net"), "far"))?;

        // The zone needs no daemon.
        lab.kill_daemon("n2")?;
        scene.sh("n2", "firewall-cmd --reload")?;
        lab.restart("n2")?;
        scene.works("n2")?;
        for node in ["n1", "n2"] {
            lab.kill(node)?;
            lab.restart(node)?;
            scene.await_restarts(node)?;
            scene.install(node)?;
        }
        scene.sh("n1", "/lib/ufw/ufw-init start")?;
        start_firewalld(&scene, "n2")?;
        for node in ["n1", "n2"] {
            scene.works(node)?;
            scene.opens_nothing_else(node)?;
        }

        scene.halt("n2")?;
        let left = scene.sh("n2", "nft list ruleset; ls -R /etc/firewalld")?;
        ensure!(left.contains("filter_FORWARD") && !left.contains("skep"), "{left}");
        scene.cluster.down()
    }

    #[test]
    #[ignore = "long: make test-full"]
    fn firewalld_keeps_the_administrators_zones_and_a_valid_configuration() -> Result<()> {
        let Some(scene) = Scene::new("zones", 1)? else { return Ok(()) };
        let (lab, sh) = (&scene.cluster.lab, |script: &str| scene.sh("n1", &format!("cd /etc/firewalld; {script}")));
        sh(r#"echo '<zone><interface name="eth1"/></zone>' >zones/skep.xml
              echo '<zone target="ACCEPT"><interface name="skepn+"/></zone>' >zones/trusted.xml"#)?;
        start_firewalld(&scene, "n1")?;
        sh("skep swarm init")?;
        in_status(&scene, "zones/skep.xml has a name that Skep needs")?;
        sh("grep eth1 zones/skep.xml && ! ls policies | grep skep")?;

        // A restart ends the pause after a failure.
        lab.kill_daemon("n1")?;
        sh("rm zones/skep.xml && firewall-cmd --reload && echo '<zone' >zones/broken.xml")?;
        lab.restart("n1")?;
        in_status(&scene, "--check-config")?;
        eventually("no file of Skep", || sh("! ls zones policies | grep skep"))?;

        lab.kill_daemon("n1")?;
        sh("rm zones/broken.xml && : >policies/skep-in.xml")?;
        lab.restart("n1")?;
        eventually("the zone", || sh(r#"test "$(firewall-cmd --zone=skep --list-interfaces)" = 'skep-gw skepi+'"#))?;
        eventually("a healthy status", || require_healthy(lab, "n1"))?;
        sh("firewall-cmd --check-config && firewall-cmd --zone=trusted --query-interface=skepn+")?;

        // As after a removal that has ended before its reload.
        lab.kill_daemon("n1")?;
        sh("rm zones/skep.xml* policies/skep-*")?;
        scene.halt("n1")?;
        let policies = sh("firewall-cmd --get-policies")?;
        ensure!(!policies.contains("skep"), "{policies}");
        scene.cluster.down()
    }

    fn in_status(scene: &Scene, what: &str) -> Result<()> {
        eventually(what, || {
            let found = findings(&scene.cluster.lab, "n1")?;
            ensure!(
                found.iter().any(|finding| finding.kind == "network-error" && finding.message.contains(what)),
                "{found:?}"
            );
            Ok(())
        })
    }

    /// Waits until the status names the firewall, and checks that `skep doctor` does. Returns the advice.
    fn named(scene: &Scene, what: &str) -> Result<String> {
        in_status(scene, what)?;
        let settings = scene.cluster.lab.settings("n1");
        let found = scene.sh("n1", &format!("skep doctor --format json --config {} || true", settings.display()))?;
        let found: serde_json::Value =
            serde_json::from_str(found.lines().find(|line| line.contains(what)).with_context(|| found.clone())?)?;
        ensure!(found["severity"] == "warning", "{found}");
        Ok(found["advice"].as_str().unwrap_or_default().to_owned())
    }

    #[test]
    #[ignore = "long: make test-full"]
    fn dockers_rules_need_no_help_and_other_obstacles_are_named() -> Result<()> {
        let Some(scene) = Scene::new("obstacles", 1)? else { return Ok(()) };
        let lab = &scene.cluster.lab;
        let is_healthy = || eventually("a healthy status", || require_healthy(lab, "n1"));
        // Docker sets the policy only if it has to enable forwarding itself.
        scene.sh("n1", "echo 0 >/proc/sys/net/ipv4/ip_forward")?;
        let mut docker = Peer::start_with(lab, scene.cluster.name(), &["--bip=172.30.0.1/24"])?;
        scene.sh("n1", "iptables -S | grep 'P FORWARD DROP' && skep swarm init")?;
        scene.deploy()?;
        scene.works("n1")?;
        scene.sh("n1", "iptables -C SKEP-FORWARD -o docker0 -j RETURN")?;
        docker.stop(lab)?;
        // As in the images of some clouds.
        scene.sh("n1", "iptables -F && iptables -P FORWARD ACCEPT && iptables -A FORWARD -j REJECT")?;
        scene.works("n1")?;

        let chain = "chain through { type filter hook forward priority 0; policy drop; ct state established accept; }";
        scene.sh("n1", &format!("nft 'table inet admin {{ {chain}; }}'"))?;
        scene.sh("n1", &named(&scene, "inet admin through drops")?)?;
        scene.sh("n1", "nft 'insert rule inet admin through iifname shop0 accept'")?;
        scene.sh("n1", "nft 'insert rule inet admin through oifname shop0 accept'")?;
        is_healthy()?;
        scene.works("n1")?;

        let rules = "policy drop; iif lo accept; ct state established,related accept; tcp dport { 22, 80 } accept";
        scene.sh(
            "n1",
            &format!("nft 'table inet usual {{ chain i {{ type filter hook input priority 0; {rules}; }}; }}'"),
        )?;
        let found = scene.sh("n1", "skep doctor || true; nft delete table inet usual")?;
        ensure!(found.contains("inet usual i closes 2377/tcp"), "{found}");

        scene.sh("n1", "iptables-legacy -A INPUT -i skep+ -j ACCEPT && iptables-legacy -P FORWARD DROP")?;
        scene.sh("n1", &named(&scene, "iptables-legacy drops")?)?;
        scene.sh("n1", "iptables-legacy -P FORWARD ACCEPT")?;

        fs::write(lab.settings("n1"), format!("manage-firewall = false\n{}", fs::read_to_string(lab.settings("n1"))?))?;
        lab.restart("n1")?;
        named(&scene, "ip filter FORWARD drops")?;
        let rules = scene.sh("n1", "iptables -S")?;
        ensure!(!rules.contains("SKEP"), "{rules}");
        drop(docker);
        scene.cluster.down()
    }
}
