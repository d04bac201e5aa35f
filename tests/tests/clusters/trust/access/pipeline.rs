//! A pipeline outside of the swarm deploys one stack, through the TLS port of a manager that does not lead.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use skep_tests::{Cluster, eventually};

use super::{CONTENT, STACK, admin, body, open, output, project, refused};

struct Pipeline<'a> {
    cluster: &'a Cluster,
    token: String,
    files: tempfile::TempDir,
}

impl Pipeline<'_> {
    /// `DIR` in the line stands for the directory of the project.
    fn command(&self, program: &str, line: &str) -> Result<Command> {
        let mut command = self.cluster.lab.exec("outside", "timeout")?;
        command.args(["120", program, "-H", &format!("tcp://{}:2376", self.cluster.lab.address("n3")?)]);
        command.args(line.replace("DIR", &self.files.path().to_string_lossy()).split(' '));
        command.env("SKEP_TOKEN", &self.token).env("DOCKER_CONFIG", self.files.path());
        Ok(command)
    }

    fn skep(&self, line: &str) -> Result<String> {
        output(&mut self.command("skep", line)?)
    }

    fn write(&self, name: &str, text: &str) -> Result<()> {
        Ok(fs::write(self.files.path().join(name), text)?)
    }

    fn daily_work(&self) -> Result<()> {
        self.write(
            "Dockerfile",
            "FROM busybox\nRUN --mount=type=cache,target=/cache ls /cache > /seen && touch /cache/file\n",
        )?;
        self.write("compose.yaml", &STACK.replace("image: busybox", "build: .").replace("NAME", "bank"))?;
        admin(self.cluster, &format!("stack deploy -c {}/compose.yaml bank", self.files.path().display()))?;
        self.cluster.skep("n3", &["build", "--stack", "bank", "-t", "ledger", &self.files.path().to_string_lossy()])?;
        self.write("compose.yaml", &STACK.replace("image: busybox", "build: .").replace("NAME", "shop"))?;
        for (line, expected) in [
            ("stack deploy -c DIR/compose.yaml shop", "revision 1"),
            ("stack deploy -c DIR/compose.yaml shop", "unchanged"),
            ("stack history shop", "token:ci"),
            ("exec shop_web cat /run/secrets/key", CONTENT[0]),
            ("exec shop_web wc -c /seen", "0 /seen"),
            ("cp shop_web.1:/file DIR/copy", ""),
            ("stack logs shop", "shop-output"),
            ("quota ls", "32MiB"),
            ("service ls", "shop_web"),
            ("service ps shop_web", "n2"),
            ("volume ls --filter scope=cluster", "shop_data"),
            ("status shop", "shop"),
            ("secret create shop_new DIR/content", ""),
            ("secret update shop_new DIR/Dockerfile", ""),
            ("secret rm shop_new", ""),
            ("service update -d --label-add a=b shop_web", ""),
            ("service rollback -d shop_web", ""),
            ("service scale -d shop_web=1", ""),
        ] {
            let text = self.skep(line).context(line)?;
            ensure!(text.contains(expected) && !text.contains("bank"), "{line}: {text}");
        }
        Ok(())
    }

    /// The address at which n3 reaches a new task there.
    fn address_on_gateway(&self) -> Result<String> {
        admin(
            self.cluster,
            "service create --name inner --update-monitor 1ms --constraint node.hostname==n3 --network bank_default whoami",
        )?;
        let page = self.cluster.skep("n3", &["exec", "inner", "/whoami", "get", "http://127.0.0.1/"])?;
        let mut addresses = page.lines().filter_map(|line| line.strip_prefix("IP: "));
        Ok(addresses.find(|address| address.starts_with("172.")).with_context(|| page.clone())?.to_owned())
    }

    fn attacks(&self) -> Result<()> {
        for (line, reason) in [
            ("service update --mount-add type=bind,src=/,dst=/host shop_web", "the bind mount of /"),
            ("service update --mount-add src=bank_data,dst=/x shop_web", "a grant for volume"),
            ("service update --image ledger shop_web", "a grant for image"),
            ("service update --image later shop_web", "was not found: "),
            ("service update --image 0x7f.1:9/x shop_web", "a grant for image"),
            ("service update --label-add com.docker.stack.namespace=bank shop_web", "for stack bank"),
            ("exec --privileged shop_web true", "a privileged process"),
            ("service update --reserve-memory 1T shop_web", "skep quota set shop --memory"),
            ("service update --stop-grace-period 264h shop_web", "skep quota set shop --grace"),
            ("quota set shop --tasks unlimited", "the role admin"),
            ("stack rm bank", "for stack bank"),
            ("build -t busybox DIR", "a grant for image"),
            ("build --network host -t shop-x DIR", "a network of the node"),
        ] {
            refused(self.skep(line), reason).context(line)?;
        }
        for (step, reason) in [
            ("COPY --from=bank-web / /", "a grant for image"),
            ("RUN --mount=from=ledger,target=/x true", "a grant for image"),
            ("ADD http://localhost:9/ /x", "metadata service"),
            ("ADD http://169.254.169.254/ /x", "metadata service"),
            (&format!("ADD http://{}/ /x", self.address_on_gateway()?), "a container of the node"),
            ("ADD http://localhost:9/a.git /x", "Git repository"),
        ] {
            self.write("Dockerfile", &format!("FROM busybox\n{step}\n"))?;
            refused(self.skep("build -t shop-x DIR"), reason).with_context(|| step.to_owned())?;
        }
        // Only the leader knows what a rollback leads to.
        admin(
            self.cluster,
            "service create -d --name shop_agent --replicas 0 --label com.docker.stack.namespace=shop --cap-add SYS_ADMIN busybox",
        )?;
        admin(self.cluster, "service update -d --cap-drop SYS_ADMIN shop_agent")?;
        refused(self.skep("service rollback -d shop_agent"), "access denied: the capability")?;
        // The token's code gets no rights from an administrator, also not as the base of an image.
        self.write("Dockerfile", "FROM shop-web\nRUN true\n")?;
        self.cluster.skep("n3", &["build", "-t", "tool", &self.files.path().to_string_lossy()])?;
        let with_node = |image| format!("service create -d --replicas 0 --mount type=bind,src=/,dst=/host {image}");
        for image in ["shop-web", "tool"] {
            refused(admin(self.cluster, &with_node(image)), &format!("skep grant add shop --image {image}"))?;
        }
        admin(self.cluster, "grant add shop --image tool")?;
        admin(self.cluster, &with_node("tool"))?;
        let of_other_swarm = format!("SKEP-1-{}{}", "0".repeat(64), &self.token[71..]);
        refused(output(self.command("skep", "service ls")?.env("SKEP_TOKEN", of_other_swarm)), "the token was not sent")
    }

    /// What a token could get over the network.
    fn attacks_on_ports(&self) -> Result<()> {
        refused(self.skep("service update -d --publish-add 9999:80 shop_web"), "a grant for port 9999")?;

        admin(self.cluster, "service create --name private --update-monitor 1ms --publish 127.0.0.1:5432:80 whoami")?;
        admin(self.cluster, "grant add shop --port 8080")?;
        self.skep("service create --name shop_public --update-monitor 1ms --publish 8080:80 whoami")?;
        let get = |address: &str, timeout| {
            self.skep(&format!("exec shop_public /whoami get http://{address}/ --timeout {timeout}"))
        };
        get(&format!("{}:8080", self.cluster.lab.address("n2")?), "30s")?;
        let page = admin(self.cluster, "exec private /whoami get http://127.0.0.1/")?;
        let direct =
            page.lines().find_map(|line| line.strip_prefix("IP: ").filter(|address| address.starts_with("10.0.0.")));
        let format = "{{range .Endpoint.VirtualIPs}}{{.Addr}}{{end}}";
        let virtual_ip = self.cluster.skep("n1", &["service", "inspect", "--format", format, "private"])?;
        for address in [direct.with_context(|| page.clone())?, virtual_ip.trim().trim_end_matches("/24")] {
            ensure!(address.starts_with("10.0.0.") && get(address, "1s").is_err(), "{address} is open");
        }
        Ok(())
    }

    fn with_docker(&self) -> Result<()> {
        if Command::new("docker").arg("--version").output().is_err() {
            println!("UNTESTED: tokens with the docker command, which is not installed");
            return Ok(());
        }
        let docker = |line: &str| output(&mut self.command("docker", &format!("--tlsverify {line}"))?);
        assert_eq!(self.skep("info --format {{.Containers}},{{.Images}}")?.trim(), "0,0");
        self.write("ca.pem", &self.skep("info --format {{.Swarm.Cluster.TLSInfo.TrustRoot}}")?)?;
        refused(docker("service ls"), "needs a token")?;
        self.write(
            "config.json",
            &serde_json::json!({"HttpHeaders": {"Authorization": format!("Bearer {}", self.token)}}).to_string(),
        )?;
        self.write(
            "compose.yaml",
            &format!("{}networks: {{default: {{name: proxy, external: true}}}}", STACK.replace("NAME", "blog")),
        )?;
        admin(self.cluster, "network create -d overlay proxy")?;
        refused(self.skep("stack deploy -c DIR/compose.yaml blog"), "skep grant add blog --network proxy")?;
        admin(self.cluster, "grant add blog --network proxy")?;
        for line in [
            "stack deploy -c DIR/compose.yaml blog",
            "stack deploy -c DIR/compose.yaml blog",
            "stack ps blog",
            "service scale -d blog_web=0",
            "service logs shop_web",
            "exec shop_web.1 true",
            "info",
            "stack rm blog",
        ] {
            docker(line).context(line)?;
        }
        Ok(())
    }

    fn revocation(&self) -> Result<()> {
        let mut exec =
            self.command("skep", "exec shop_web sh -c")?.arg("echo open; sleep 1000").stdout(Stdio::piped()).spawn()?;
        ensure!(BufReader::new(exec.stdout.as_mut().context("no output")?).read_line(&mut String::new())? > 0);
        let (status, events) = open(self.cluster, "n2", &self.token, "GET /events", "")?;
        ensure!(status == 200);
        admin(self.cluster, "token revoke ci")?;
        refused(self.skep("service ls"), "revoked")?;
        body(events)?;
        eventually("the stream of exec ends", || exec.try_wait()?.context("it is open")).map(drop)
    }
}

#[test]
fn a_pipeline_deploys_its_stack_until_its_token_is_revoked() -> Result<()> {
    let cluster = Cluster::up("tokens", 3, 3)?;
    fs::write(cluster.lab.settings("n3"), "hosts = [\"tcp://0.0.0.0:2376\"]\n")?;
    cluster.lab.restart("n3")?;
    cluster.load_shell("n1")?;
    let token = admin(&cluster, "token create ci --role deploy --stack shop,blog --logs --exec --expires 90d")?;
    let pipeline = Pipeline { cluster: &cluster, token, files: project("")? };
    pipeline.daily_work()?;
    pipeline.attacks()?;
    pipeline.attacks_on_ports()?;
    pipeline.with_docker()?;
    pipeline.revocation()?;

    let leader = cluster.leader("n1")?;
    cluster.lab.kill(&leader)?;
    let format = "{{.Actor}} {{.Request}} {{.Object}} {{.Status}} {{.Stack}}";
    let log = eventually("another manager leads", || {
        cluster.skep(if leader == "n2" { "n3" } else { "n2" }, &["audit", "--format", format])
    })?;
    for entry in [
        "token:ci POST /stacks/{name}/deploy shop 200",
        "token:ci POST /secrets/create shop_new 201",
        "token:ci POST /containers/{id}/exec shop_web 201 shop",
        "token:ci POST /services/{id}/update?rollback shop_web 200",
        "token:ci DELETE /stacks/{name} bank 403",
        "root DELETE /tokens/{name} ci 204",
    ] {
        ensure!(log.contains(entry), "{entry} is not in:\n{log}");
    }
    cluster.down()
}
