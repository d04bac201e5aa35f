//! Stacks of a token try to fill the disk of a node, while the larger stack `bank` writes to it.

use anyhow::{Result, ensure};
use skep_tests::{Cluster, eventually};

use super::{admin, output, project, refused};

/// `take MIB` prints until that much is free, and then goes on slowly: the test must not depend on the machine's load.
/// It looks again each time, because the stack before it may still be ending.
/// The disk has 230 MiB, so its reserve has 92.
const TAKE: &str = "take() { while n=$(($(stat -fc '%a*%S' /) - ($1 << 20))); \
    head -c $((n > 100000 ? n : 100000)) /dev/zero; do sleep 0.1; done; sleep 1000; }";
const BANK: &str = "head -c 110000000 /dev/zero > /data/old; touch /ready; \
    while head -c 2000000 /dev/zero > /data/new && rm /data/new; do sleep 0.1; done";

#[test]
fn a_token_does_not_fill_the_disk_of_its_neighbours() -> Result<()> {
    let cluster = Cluster::with_disks("fill", 2, 1, 256 << 20)?;
    cluster.load_shell("n1")?;
    let token = admin(&cluster, "token create ci --role deploy --stack bank,open,hidden,inodes,quota,volume")?;
    let skep = |args: &[&str]| {
        let mut command = cluster.lab.exec("n1", "skep")?;
        let host = format!("unix://{}", cluster.lab.socket("n1").display());
        output(command.env("SKEP_TOKEN", &token).args(["-H", &host]).args(args))
    };
    let start = |stack: &str, script: &str| {
        let line = format!(
            "service create -d --name {stack}_app --label com.docker.stack.namespace={stack} --restart-delay 2s \
             --constraint node.hostname==n2 --mount src={stack}_data,dst=/data busybox sh -c"
        );
        skep(&line.split(' ').chain([format!("{TAKE}; {script}").as_str()]).collect::<Vec<_>>())
    };
    let shows = |line: &str, expected: &str| {
        eventually(expected, || {
            let text = admin(&cluster, line).unwrap_or_else(|error| format!("{error:#}"));
            ensure!(text.contains(expected), "{text}");
            Ok(())
        })
    };
    start("bank", BANK)?;
    eventually("the data of the neighbour", || admin(&cluster, "exec bank_app ls /ready"))?;

    admin(&cluster, "quota set quota --disk 6m")?;
    let allocate = "for file in /a /b /c /data/a /dev/shm/a; do fallocate -l 50000000 $file; done";
    start("quota", &format!("{allocate}; echo $(stat -c %s /c /data/a /dev/shm/a); sleep 1000"))?;
    shows("service logs quota_app", "50000000 50000000 50000000")?;
    // The stack may be killed before the command ends.
    let write = "head -c 5000000 /dev/zero > /file; seq 40000 > /proc/1/fd/1";
    let _ = cluster.skep("n1", &["exec", "quota_app", "sh", "-c", write]);
    shows("service ps --no-trunc quota_app", "stack quota exceeds its disk quota")?;
    admin(&cluster, "service rm quota_app")?;

    for (stack, script) in [
        ("open", "exec 3> /file; rm /file; take 40 >&3"),
        ("inodes", "seq $(($(stat -fc '%d-%c/6' /))) | xargs touch; sleep 1000"),
    ] {
        start(stack, script)?;
        shows(&format!("service ps --no-trunc {stack}_app"), &format!("stack {stack} is filling the disk"))?;
        admin(&cluster, &format!("service rm {stack}_app"))?;
    }
    let files = project("")?;
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/hide.c");
    output(std::process::Command::new("cc").args(["-static", "-o", "hide", source]).current_dir(&files))?;
    start("hidden", "until test -x /hide; do sleep 0.1; done; take 28 | /hide")?;
    eventually("the task", || admin(&cluster, "exec hidden_app true"))?;
    let mut copy = cluster.lab.exec("n1", "skep")?;
    copy.args(["exec", "-i", "hidden_app", "sh", "-c", "cat > /hide; chmod +x /hide"]);
    copy.stdin(std::fs::File::open(files.path().join("hide"))?).output()?;
    shows("service ps --no-trunc hidden_app", "stack hidden keeps files in a socket")?;
    admin(&cluster, "service rm hidden_app")?;

    start("volume", "take 40 >> /data/file")?;
    shows("status", "stack volume is filling the disk")?;
    shows("service ps volume_app", "Rejected")?;
    cluster.skep("n2", &["run", "--rm", "-v", "volume_data:/data", "busybox", "test", "-s", "/data/file"])?;
    ensure!(admin(&cluster, "service ps -q bank_app")?.lines().count() == 1, "the neighbour was restarted");
    admin(&cluster, "exec bank_app true")?;

    std::fs::write(files.path().join("Dockerfile"), format!("FROM busybox\nRUN {TAKE}; take 28 > /file\n"))?;
    let built = skep(&["build", "--stack", "open", "-t", "open-app", &files.path().to_string_lossy()]);
    refused(built, "too full for the images of tokens")?;
    cluster.down()
}
