//! `skep service run` and `restart`, for administrators and for tokens.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use skep_tests::{Cluster, eventually};

use super::{CONTENT, admin, deploy, output, refused};

/// `skep` on n1, with the words of `line` and then a script for the shell, if there is one.
fn skep(cluster: &Cluster, token: Option<&str>, line: &str, script: Option<&str>) -> Result<Command> {
    let mut command = Command::new(skep_tests::artifact("skep")?);
    command.args(line.split(' ')).args(script.into_iter().flat_map(|script| ["--", "sh", "-c", script]));
    command.env("SKEP_HOST", format!("unix://{}", cluster.lab.socket("n1").display()));
    command.envs(token.map(|token| ("SKEP_TOKEN", token)));
    Ok(command)
}

/// Starts a command that waits for its input, and returns when it runs.
fn shell(cluster: &Cluster, token: Option<&str>, service: &str) -> Result<Child> {
    let mut command = skep(cluster, token, &format!("service run {service}"), Some("echo started; sleep 1000"))?;
    let mut client = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let mut line = String::new();
    BufReader::new(client.stdout.as_mut().context("no output")?).read_line(&mut line)?;
    ensure!(line == "started\n", "{line:?}");
    Ok(client)
}

fn nothing_is_left(cluster: &Cluster) -> Result<()> {
    eventually("no one-off task is left", || {
        let containers = admin(cluster, "ps --all --filter scope=cluster --format {{.Names}}")?;
        ensure!(!containers.contains("-run-"), "{containers}");
        Ok(())
    })
}

fn the_command_has_what_the_service_has(cluster: &Cluster) -> Result<()> {
    admin(cluster, "exec shop_web touch /data/row")?;
    // Only the data still leads to n2.
    admin(cluster, "service update --constraint-rm node.hostname==n2 --constraint-add node.role!=x shop_web")?;
    let script = "cat - /run/secrets/key /file; echo $PASSWORD $MORE $(ls /data); echo problem >&2; exit 7";
    let mut command = skep(cluster, None, "service run -e MORE=1 shop_web", Some(script))?;
    let mut client = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    client.stdin.take().context("no input")?.write_all(b"input ")?;
    let done = client.wait_with_output()?;
    let [said, errors] = [&done.stdout, &done.stderr].map(|text| String::from_utf8_lossy(text).into_owned());
    ensure!(said == format!("input {0}{0}shop-value 1 row\n", CONTENT[0]), "{said}{errors}");
    ensure!(errors.ends_with("problem\n") && done.status.code() == Some(7), "{errors}{}", done.status);
    ensure!(output(&mut skep(cluster, None, "service run -t shop_web tty", None)?)?.contains("/dev/pts/"));
    ensure!(!admin(cluster, "logs shop_web")?.contains("problem"));
    Ok(())
}

/// A CI job that is cancelled sends a signal to the client only.
fn signals_of_the_client_reach_the_command(cluster: &Cluster) -> Result<()> {
    let script = "trap 'exit 21' INT; trap 'exit 22' TERM; trap 'exit 23' USR1; \
                  echo started; sleep 1000 >&- 2>&- & wait";
    for line in ["service run shop_web", "run --rm --name cancelled-run-1 busybox"] {
        for (signal, code) in [("INT", 21), ("TERM", 22), ("USR1", 23)] {
            let mut command = skep(cluster, None, line, None)?;
            let mut client = command.args(["sh", "-c", script]).stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
            BufReader::new(client.stdout.as_mut().context("no output")?).read_line(&mut String::new())?;
            Command::new("kill").args(["-s", signal, &client.id().to_string()]).status()?;
            let status = eventually("the client exits", || client.try_wait()?.context("it still runs"))?;
            ensure!(status.code() == Some(code), "{line}, SIG{signal}: {status}");
        }
    }
    nothing_is_left(cluster)
}

/// `front` crashes, and is the only service that may call `back`.
fn it_calls_as_its_service_and_is_called_by_nobody(cluster: &Cluster) -> Result<()> {
    let create = "service create -d --network shop_default --restart-delay 1h --name";
    admin(cluster, &format!("{create} back --label skep.allow-callers=front whoami"))?;
    admin(cluster, &format!("{create} front --entrypoint false --mount dst=/scratch busybox"))?;
    cluster.wait_for_tasks("n1", "back", 1)?;
    let volumes = admin(cluster, "volume ls -q --filter scope=cluster")?;
    let call = "service run front sh -c";
    let script = "echo direct | tee /scratch/file; until timeout 2 wget -qO- http://back/; do :; done";
    let page = output(skep(cluster, None, call, None)?.arg(script))?;
    ensure!(page.starts_with("direct") && page.contains("Hostname"), "{page}");
    nothing_is_left(cluster)?;
    eventually("its anonymous volume is removed", || {
        // The task of `front` may have got its own one meanwhile.
        let now = admin(cluster, "volume ls -q --filter scope=cluster")?;
        ensure!(now.lines().filter(|name| name.len() >= 64).count() == 1, "{volumes}; then {now}");
        Ok(())
    })?;

    let mut client = shell(cluster, None, "shop_web")?;
    let found = output(&mut skep(cluster, None, "exec shop_web", Some("nslookup -type=a tasks.shop_web."))?)?;
    ensure!(found.matches("Name:").count() == 1, "{found}");
    for line in ["service ls", "stack ps shop", "node ps n2", "status shop"] {
        let text = admin(cluster, line)?;
        ensure!(!text.contains("-run-"), "{line}: {text}");
    }
    client.kill()?;
    client.wait()?;
    nothing_is_left(cluster)?;
    admin(cluster, "service rm front back").map(drop)
}

fn tokens_need_exec(cluster: &Cluster) -> Result<()> {
    let token = |flags: &str| admin(cluster, &format!("token create {flags}"));
    let (ci, dev) = (token("ci --role deploy --stack shop")?, token("dev --role view --stack shop --exec")?);
    let run = |token: &str, line: &str| output(&mut skep(cluster, Some(token), line, None)?);
    let create = "service create -d --replicas 0 --label com.docker.stack.namespace";
    admin(cluster, &format!("{create}=bank --name bank_web busybox"))?;
    admin(cluster, &format!("{create}=shop --name shop_agent --mount type=bind,src=/,dst=/node busybox"))?;
    refused(run(&ci, "service run shop_web true"), "exec")?;
    refused(run(&dev, "service run bank_web true"), "for the stack of bank_web")?;
    refused(run(&dev, "service run shop_agent true"), "the bind mount of /")?;
    refused(run(&dev, "service restart shop_web"), "deploy")?;
    ensure!(run(&dev, "service run shop_web cat /run/secrets/key")? == CONTENT[0]);

    run(&token("all --role view --exec")?, "service run bank_web true")?;
    ensure!(!admin(cluster, "quota ls")?.contains("bank"), "it has become a restricted stack");

    let before = cluster.wait_for_tasks("n1", "shop_web", 1)?;
    run(&ci, "service restart shop_web")?;
    ensure!(cluster.wait_for_tasks("n1", "shop_web", 1)? != before);

    let mut client = shell(cluster, Some(&dev), "shop_web")?;
    admin(cluster, "token revoke dev")?;
    ensure!(!client.wait()?.success());
    nothing_is_left(cluster)?;
    admin(cluster, "quota set shop --tasks 2")?;
    refused(admin(cluster, "service run shop_web true"), "its quota \"tasks\"")?;
    admin(cluster, "quota set shop --tasks default").map(drop)
}

#[test]
fn a_one_off_task_has_the_rights_of_exec_and_ends_with_its_client() -> Result<()> {
    let cluster = Cluster::up("one-off", 2, 1)?;
    cluster.load_shell("n1")?;
    deploy(&cluster, "shop")?;
    the_command_has_what_the_service_has(&cluster)?;
    signals_of_the_client_reach_the_command(&cluster)?;
    it_calls_as_its_service_and_is_called_by_nobody(&cluster)?;
    tokens_need_exec(&cluster)?;

    // A restart keeps the image, although its name means another one now.
    admin(&cluster, "service create --name plain --update-monitor 1ms --stop-signal KILL busybox sleep 1000")?;
    admin(&cluster, "image tag whoami busybox")?;
    admin(&cluster, "service restart plain")?;
    admin(&cluster, "exec plain sh -c true")?;

    let mut client = shell(&cluster, None, "shop_web")?;
    admin(&cluster, "stack rm shop")?;
    ensure!(!client.wait()?.success());
    nothing_is_left(&cluster)?;
    eventually("the stack's network is removed", || {
        ensure!(!admin(&cluster, "network ls")?.contains("shop_default"));
        Ok(())
    })?;
    cluster.down()
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long: make test-full"]
    fn a_one_off_task_outlasts_its_lease_but_not_its_manager() -> Result<()> {
        let cluster = Cluster::up("lease", 3, 3)?;
        cluster.load_shell("n1")?;
        deploy(&cluster, "shop")?;
        let containers = || cluster.skep("n2", &["ps", "--all", "--format", "{{.Names}}"]);
        let mut client = shell(&cluster, None, "shop_web")?;
        let other = containers()?.lines().find(|name| name.contains("-run-")).context("no task")?.to_owned();
        cluster.lab.kill("n1")?;
        ensure!(!client.wait()?.success());
        // This command takes longer than the lease, which n3 renews.
        let mut command = cluster.lab.exec("n3", "skep")?;
        eventually("a new leader", || cluster.leader("n3"))?;
        output(command.args(["service", "run", "shop_web", "sleep", "75"]))?;
        eventually("the task of the lost manager is removed", || {
            ensure!(!containers()?.contains(&other));
            Ok(())
        })?;
        cluster.down()
    }
}
