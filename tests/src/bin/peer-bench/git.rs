//! Measures stacks that follow a repository. Docker Swarm has no such stacks.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use skep_lab::{Lab, Plan};
use skep_tests::git::{GitServer, LOGIN, send_webhook, webhook_secret};
use skep_tests::{api, released, retry};

use crate::report::publish;
use crate::volumes::skep;
use crate::{POLL_INTERVAL, WAIT_TIMEOUT};

const LAB: &str = "bench-git";
const STACKS: usize = 20;
const PUSHES: usize = 9;
/// Two polls of each stack.
const IDLE_PERIOD: Duration = Duration::from_mins(4);

/// Writes the results into the document.
pub(crate) fn measure() -> Result<()> {
    let name = LAB.to_owned();
    let plan = Plan::new(name, 3, 3);
    let measured = rows(&Lab::up(&plan, &released("skep")?, &mut |_| {})?);
    Lab::down(&plan.name)?;
    let rows = measured?;
    let text = format!(
        "three managers, and a private repository of `git http-backend` over HTTP. Each stack polls every two\n\
         minutes, the default. The share of a core is that of the three daemons and all containers, beyond an idle swarm.\n\n\
         | what | result | budget |\n|---|---|---|\n{}\n",
        rows.join("\n")
    );
    publish("git", "Stacks that follow a repository", &text, &rows)
}

/// Its service has no task, so that only the following is measured.
fn compose(version: usize) -> String {
    format!("services: {{web: {{image: whoami, hostname: v{version}, deploy: {{replicas: 0}}}}}}")
}

fn rows(lab: &Lab) -> Result<[String; 2]> {
    let (server, login) = (GitServer::start(lab)?, tempfile::NamedTempFile::new()?);
    std::fs::write(&login, LOGIN)?;
    skep(lab, &format!("secret create git {}", login.path().display()))?;
    skep(lab, &format!("load --input {}", released("whoami.tar")?.display()))?;
    server.commit(&[("compose.yaml", &compose(0))])?;
    let follow = |stack: &str| format!("stack follow {stack} {} --credentials git", server.url);

    let before = idle_percent(lab)?;
    (0..STACKS).try_for_each(|number| skep(lab, &follow(&format!("s{number}"))).map(drop))?;
    let added = idle_percent(lab)? - before;

    let secret = webhook_secret(&skep(lab, &format!("{} --webhook hooks.test", follow("shop")))?)?;
    (0..STACKS).try_for_each(|number| skep(lab, &format!("stack rm s{number}")).map(drop))?;
    let mut seconds = Vec::new();
    for version in 1..=PUSHES {
        // The Git sync service limits the rate of its polls, and that delay must not be part of the measurement.
        sleep(Duration::from_secs(2));
        let (commit, pushed) = (server.commit(&[("compose.yaml", &compose(version))])?, Instant::now());
        ensure!(send_webhook(lab, "n1", "shop", &secret)? == "202");
        retry(WAIT_TIMEOUT, POLL_INTERVAL, "the revision", || {
            ensure!(api(&lab.socket("n1"), "/stacks/shop")?["Revisions"][0]["Commit"] == commit);
            Ok(())
        })?;
        seconds.push(pushed.elapsed().as_secs_f64());
    }
    seconds.sort_by(f64::total_cmp);
    let (median, longest) = (seconds[PUSHES / 2], seconds[PUSHES - 1]);
    Ok([
        format!(
            "| from a push with a webhook to the start of the deployment | {median:.2} s; at most {longest:.2} s | 2 s |"
        ),
        format!("| {STACKS} stacks that follow an unchanged repository | {added:.2} % of a core | 1 % |"),
    ])
}

/// The share of a core during [`IDLE_PERIOD`], after a warm-up. Both are fixed times, and wait for no event.
fn idle_percent(lab: &Lab) -> Result<f64> {
    sleep(Duration::from_secs(20));
    let before = lab_seconds(lab)?;
    sleep(IDLE_PERIOD);
    Ok(100.0 * (lab_seconds(lab)? - before) / IDLE_PERIOD.as_secs_f64())
}

/// The CPU time of the daemons, which fetch, and of all shims and containers, with that of their ended children.
fn lab_seconds(lab: &Lab) -> Result<f64> {
    let daemons = ["n1", "n2", "n3"].map(|node| lab.daemon_pid(node));
    let is_own = |process: &procfs::process::Process| {
        daemons.contains(&Some(process.pid))
            || process.cgroups().is_ok_and(|groups| groups.0.iter().any(|group| group.pathname.contains(LAB)))
    };
    let stats = procfs::process::all_processes()?.flatten().filter(is_own).filter_map(|process| process.stat().ok());
    let ticks = stats.map(|stat| (stat.utime + stat.stime) as f64 + (stat.cutime + stat.cstime) as f64);
    Ok(ticks.sum::<f64>() / procfs::ticks_per_second() as f64)
}
