//! What the tasks and build steps of a token reach over the network. The task runs on the worker n2.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use skep_tests::{Cluster, eventually};

use super::{admin, output, project, refused};

/// An address of n1 that the swarm does not use, and that of a metadata service.
const SECOND: &str = "198.51.100.1";
const METADATA: &str = "169.254.169.254";
/// The port of a program on all machines.
const PORT: u16 = 5432;
const CREATE: &str = "service create --update-monitor 1ms --stop-signal KILL --constraint node.hostname==";

struct Scene<'a> {
    cluster: &'a Cluster,
    token: String,
    /// The addresses of n1, n2 and a machine outside.
    addresses: [String; 3],
}

impl<'a> Scene<'a> {
    fn new(cluster: &'a Cluster) -> Result<Self> {
        let lab = &cluster.lab;
        let (n1, outside) = (lab.address("n1")?, lab.address("outside")?);
        let route = format!("ip route add {METADATA} via {outside}");
        for (machine, line) in [
            ("outside", format!("ip address add {METADATA} dev lo")),
            ("n1", format!("{route}; ip address add {SECOND} dev lo")),
            ("n2", format!("{route}; ip route add {SECOND} via {n1}")),
        ] {
            output(lab.exec(machine, "sh")?.args(["-ec", &format!("{line}; busybox httpd -h / -p {PORT}")]))?;
        }
        cluster.load_shell("n1")?;
        let token = admin(cluster, "token create ci --role deploy --stack shop")?;
        Ok(Self { cluster, token, addresses: [n1, lab.address("n2")?, outside] })
    }

    fn with_token(&self, line: &str) -> Result<String> {
        let mut command = Command::new(skep_tests::artifact("skep")?);
        command.arg("-H").arg(format!("unix://{}", self.cluster.lab.socket("n1").display()));
        output(command.args(line.split(' ')).env("SKEP_TOKEN", &self.token))
    }

    /// Waits until the task's request for a URL has a result with this text.
    fn expect(&self, url: &str, text: &str) -> Result<()> {
        eventually(&format!("{url}: {text}"), || {
            let id = self.cluster.skep("n2", &["ps", "-q", "--filter", "name=shop_web"])?;
            let script = format!("timeout 5 wget -S -O /dev/null {url} 2>&1; true");
            let answer = self.cluster.skep("n2", &["exec", id.trim(), "sh", "-c", &script])?;
            ensure!(answer.contains(text), "{answer}");
            Ok(())
        })
    }

    fn programs(&self, text: &str) -> Result<()> {
        let [n1, n2, outside] = self.addresses.each_ref().map(String::as_str);
        self.expect(&file(outside), "200 OK")?;
        [METADATA, n1, n2, SECOND].iter().try_for_each(|host| self.expect(&file(host), text))
    }

    fn build(&self, script: &str) -> Result<String> {
        let files = project("")?;
        std::fs::write(files.path().join("Dockerfile"), format!("FROM busybox\nRUN {script}\n"))?;
        self.with_token(&format!("build -t shop-x {}", files.path().display())).with_context(|| script.to_owned())
    }

    fn build_steps(&self) -> Result<()> {
        let [n1, n2, outside] = self.addresses.each_ref().map(String::as_str);
        admin(self.cluster, &format!("run -d --name plain --stop-signal KILL busybox httpd -f -p {PORT}"))?;
        let plain = admin(self.cluster, "inspect --format {{.NetworkSettings.Networks.bridge.IPAddress}} plain")?;
        let closed = [METADATA, n1, n2, &plain].map(|host| format!(" && ! timeout 1 wget -O- {}", file(host)));
        self.build(&format!("wget -O- {}{}", file(outside), closed.concat())).map(drop)
    }

    /// A port and a host name for everybody, and then for the addresses of the nodes.
    fn published(&self) -> Result<()> {
        let [n1, n2, _] = &self.addresses;
        let ports = "-p 8080:80 -p 8081:80 -p published=8082,target=80,mode=host";
        let labels = format!(
            "-l skep.allow-from.8081={n2}/32 -l skep.http=bank.test -l skep.http.tls=false -l skep.http.port=80"
        );
        admin(self.cluster, &format!("{CREATE}n1 --name bank {ports} {labels} whoami"))?;
        let page = format!("--header 'Host: bank.test' http://{n1}");
        for url in [&format!("http://{n1}:8080"), &format!("http://{n2}:8080"), &format!("http://{n1}:8082"), &page] {
            self.expect(url, "200 OK")?;
        }
        self.expect(&format!("http://{n1}:8081"), "refused")?;
        admin(self.cluster, "node update --label-add skep.router=false n2")?;
        self.expect(&format!("http://{n2}"), "refused")?;
        self.expect(&page, "200 OK")?;
        admin(self.cluster, &format!("service update -d --label-add skep.allow-from={n2}/32,172.16.0.0/12 bank"))?;
        self.expect(&page, "refused")?;
        admin(self.cluster, "node update --label-rm skep.router n2")?;
        self.expect(&page, "403")
    }
}

fn file(host: &str) -> String {
    format!("http://{host}:{PORT}/etc/hosts")
}

#[test]
fn the_containers_of_a_token_reach_nodes_and_metadata_only_with_a_grant() -> Result<()> {
    let cluster = Cluster::up("reach", 2, 1)?;
    let scene = Scene::new(&cluster)?;
    scene.with_token(&format!("{CREATE}n2 --name shop_web busybox sleep 1000"))?;
    scene.build_steps()?;
    scene.published()?;
    scene.programs("refused")?;

    let grants = format!("shop --reach metadata --reach nodes:{PORT}");
    refused(admin(&cluster, "grant add shop --reach nodes"), "nodes:PORT")?;
    admin(&cluster, &format!("grant add {grants}"))?;
    scene.programs("200 OK")?;
    scene.build(&format!("wget -O- {} {}", file(METADATA), file(SECOND)))?;
    admin(&cluster, &format!("grant rm {grants}"))?;
    scene.programs("refused")?;

    // Without a manager, the next daemon restores the rules. The task reaches the outside only after that.
    cluster.lab.kill_daemon("n1")?;
    cluster.lab.kill_daemon("n2")?;
    output(cluster.lab.exec("n2", "nft")?.args(["flush", "ruleset"]))?;
    cluster.lab.restart_daemon("n2")?;
    scene.programs("refused")?;
    cluster.down()
}
