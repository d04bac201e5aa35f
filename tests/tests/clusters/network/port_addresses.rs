//! The addresses at which published ports answer, the addresses of their clients, and IPv6 addresses that users choose.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use skep_lab::layout::OUTSIDE;
use skep_tests::{Cluster, REQUEST_TIMEOUT, api, docker, eventually};

/// How long to wait for an answer that must not come.
const SILENCE: Duration = Duration::from_millis(300);

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn ip(cluster: &Cluster, machine: &str, line: &str) -> Result<()> {
    ensure!(cluster.lab.exec(machine, "ip")?.args(words(line)).status()?.success(), "{machine}: ip {line}");
    Ok(())
}

/// Waits for an answer. Returns the client address that the task saw.
fn answers(cluster: &Cluster, from: &str, to: &str) -> Result<String> {
    let address: SocketAddr = to.parse()?;
    eventually(&format!("an answer of {to} to {from}"), || Ok(cluster.lab.ask(from, address, REQUEST_TIMEOUT)?.client))
}

fn is_closed(cluster: &Cluster, from: &str, to: &str) -> Result<()> {
    ensure!(cluster.lab.ask(from, to.parse()?, SILENCE).is_err(), "{to} answers {from}");
    Ok(())
}

fn add_ipv6_addresses(cluster: &Cluster) -> Result<()> {
    ip(cluster, "n1", "address add fd99::1/64 dev eth0 nodad")?;
    ip(cluster, OUTSIDE, "address add fd99::9/64 dev eth0 nodad")
}

#[test]
fn services_publish_ports_on_one_address() -> Result<()> {
    let cluster = Cluster::up("hostip", 2, 1)?;
    add_ipv6_addresses(&cluster)?;
    let skep = |line: &str| cluster.skep("n1", &words(line));
    let (n1, n2) = (cluster.lab.address("n1")?, cluster.lab.address("n2")?);
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("stack.yaml");
    let ports = json!(["127.0.0.1:5432:80", "[::1]:5432:80", format!("{n2}:5433:80"),
        { "target": 80, "published": 5434, "mode": "host", "host_ip": "127.0.0.1" },
        { "target": 80, "published": 5435, "mode": "host", "host_ip": "fd99::1" }]);
    let deploy = json!({ "placement": { "constraints": ["node.role==manager"] } });
    std::fs::write(
        &file,
        json!({ "services": { "db": { "image": "whoami", "ports": ports, "deploy": deploy } } }).to_string(),
    )?;
    skep(&format!("stack deploy --compose-file {} s", file.display()))?;
    for list in ["service ps s_db", "ps"] {
        ensure!(skep(list)?.contains("127.0.0.1:5434->80/tcp"), "{list}");
    }
    for (n, (address, is_missing)) in [(&n2[..], false), ("192.0.2.1", true)].into_iter().enumerate() {
        let create = format!("service create -d --name other --replicas 0 --publish {address}:600{n}:80 whoami");
        let warnings = String::from_utf8(cluster.lab.skep("n1", &words(&create))?.stderr)?;
        ensure!(warnings.contains("no node has the address") == is_missing, "{address}: {warnings}");
        skep("service rm other")?;
    }
    ip(&cluster, OUTSIDE, &format!("route add 169.254.172.2 via {n1}"))?;
    let check = || {
        for (from, to) in
            [("n1", "127.0.0.1:5432"), ("n2", "127.0.0.1:5432"), ("n2", "[::1]:5432"), ("n1", "127.0.0.1:5434")]
        {
            answers(&cluster, from, to)?;
        }
        answers(&cluster, OUTSIDE, &format!("{n2}:5433"))?;
        answers(&cluster, OUTSIDE, "[fd99::1]:5435")?;
        let mut closed: Vec<String> = (5432..=5435).map(|port| format!("{n1}:{port}")).collect();
        closed.extend([format!("{n2}:5432"), "169.254.172.2:5432".to_owned()]);
        closed.extend((5432..=5434).map(|port| format!("[fd99::1]:{port}")));
        closed.iter().try_for_each(|to| is_closed(&cluster, OUTSIDE, to))
    };
    check()?;
    let listed = skep("service ls --format {{.Ports}}")?;
    assert_eq!(listed.trim(), format!("127.0.0.1:5432->80/tcp, [::1]:5432->80/tcp, {n2}:5433->80/tcp"));
    let plan = skep(&format!("stack diff --compose-file {} s", file.display()))?;
    ensure!(!plan.lines().any(|line| line.starts_with(['~', '+', '-'])), "the stack differs from its file:\n{plan}");
    docker(&cluster.lab, "n1", None, &words("service update --detach --env-add A=1 s_db"))?;
    check()?;
    // The label would apply to no port, and the new port would be open.
    let refused =
        docker(&cluster.lab, "n1", None, &words("service update --detach --publish-rm 80 --publish-add 6000:80 s_db"));
    ensure!(format!("{refused:?}").contains("this port is not published"), "{refused:?}");

    skep("network create --driver overlay --internal inner")?;
    docker(
        &cluster.lab,
        "n1",
        None,
        &words("service create -d --name web --network inner -p 8080:80 -l skep.allow-on=127.0.0.1 whoami"),
    )?;
    answers(&cluster, "n1", "127.0.0.1:8080")?;
    is_closed(&cluster, OUTSIDE, &format!("{n1}:8080"))?;
    skep(&format!("service update --detach --publish-add {n1}:8080:80 web"))?;
    answers(&cluster, OUTSIDE, &format!("{n1}:8080"))?;
    is_closed(&cluster, "n1", "127.0.0.1:8080")?;
    let service = api(&cluster.lab.socket("n1"), "/services/web")?;
    assert_eq!(service["Endpoint"]["Ports"][0]["HostIPs"], json!([n1]));

    skep("service create --detach --name far --publish published=8081,target=80,mode=host,host_ip=192.0.2.77 whoami")?;
    eventually("the reason why the task does not start", || {
        let errors = skep("service ps --no-trunc --format {{.Error}} far")?;
        ensure!(errors.contains("can't be published on 192.0.2.77"), "{errors}");
        Ok(())
    })?;
    cluster.down()
}

#[test]
fn ports_of_services_answer_ipv6_clients_and_those_in_the_ingress_subnet() -> Result<()> {
    let cluster = Cluster::up("anyclient", 1, 1)?;
    add_ipv6_addresses(&cluster)?;
    let create =
        "service create --detach --name web --publish 8080:80 --publish published=8081,target=80,mode=host whoami";
    cluster.skep("n1", &words(create))?;
    for to in ["[fd99::1]:8081", "[fd99::1]:8080"] {
        answers(&cluster, OUTSIDE, to)?;
    }
    let (node, router) = (cluster.lab.address("n1")?, cluster.lab.address(OUTSIDE)?);
    ip(&cluster, "n1", &format!("route add 10.0.0.77 via {router}"))?;
    ip(&cluster, OUTSIDE, "address add 10.0.0.77/32 dev eth0")?;
    ip(&cluster, OUTSIDE, &format!("route add {node} dev eth0 src 10.0.0.77"))?;
    for port in [8080, 8081] {
        assert_eq!(answers(&cluster, OUTSIDE, &format!("{node}:{port}"))?, "10.0.0.77");
    }
    cluster.down()
}

#[test]
fn users_choose_ipv6_addresses() -> Result<()> {
    let cluster = Cluster::up("ip6", 2, 1)?;
    let on = |node: &str, line: &str| docker(&cluster.lab, node, None, &words(line));
    cluster.load_shell("n1")?;
    // The server is on another node if the network is an overlay.
    for (name, options, node, v4, v6) in [
        ("own", "--driver bridge", "n1", "172.29.5", "fd00:5"),
        ("far", "--driver overlay --attachable", "n2", "10.29.5", "fd00:6"),
    ] {
        let ipam = format!(
            "--subnet {v4}.0/24 --subnet {v6}::/64 --gateway {v6}::fe --ip-range {v6}::7:0/112 --aux-address a={v6}::7:9"
        );
        cluster.skep("n1", &words(&format!("network create --ipv6 {options} {ipam} {name}")))?;
        let config = api(&cluster.lab.socket("n1"), &format!("/networks/{name}"))?["IPAM"]["Config"][1].take();
        let expected = json!({
            "Subnet": format!("{v6}::/64"), "Gateway": format!("{v6}::fe"), "IPRange": format!("{v6}::7:0/112"),
            "AuxiliaryAddresses": { "a": format!("{v6}::7:9") },
        });
        assert_eq!(config, expected);
        // The second address is the one that another container would get by default.
        for (server, flags, address) in
            [("a", String::new(), format!("{v6}::abcd:1")), ("b", format!("--ip {v4}.40"), format!("{v6}::7:40"))]
        {
            let server = format!("{name}-{server}");
            on(node, &format!("run -d --name {server} --network {name} {flags} --ip6 {address} whoami"))?;
            let endpoint = &api(&cluster.lab.socket(node), &format!("/containers/{server}/json"))?["NetworkSettings"]["Networks"]
                [name];
            assert_eq!([&endpoint["GlobalIPv6Address"], &endpoint["IPAMConfig"]["IPv6Address"]], [&json!(address); 2]);
        }
        let client = |script: &str| {
            docker(&cluster.lab, "n1", None, &["run", "--rm", "--network", name, "busybox", "sh", "-c", script])
        };
        let script = format!(
            "nslookup {name}-a; timeout 5 wget -qO- http://[{v6}::abcd:1]/ && timeout 5 wget -qO- http://[{v6}::7:40]/"
        );
        let check = || {
            let seen = client(&script)?;
            ensure!(
                seen.contains(&format!("Address: {v6}::abcd:1")) && seen.contains(&format!("RemoteAddr: [{v6}::7:")),
                "{seen}"
            );
            Ok(())
        };
        eventually("answers at the chosen addresses", check)?;
        for (address, why) in
            [("::abcd:1", "in use"), ("::7:40", "in use"), ("::fe", "::fe"), ("::7:9", "::7:9"), (":1::1", "usable")]
        {
            let refused = on("n1", &format!("run --rm --network {name} --ip6 {v6}{address} busybox true"));
            ensure!(refused.as_ref().is_err_and(|error| format!("{error:#}").contains(why)), "{address}: {refused:?}");
        }
        if name == "own" {
            let routes = client(&format!("ip -6 route && ping -c 1 {v6}::fe"))?;
            ensure!(routes.contains(&format!("default via {v6}::fe")), "{routes}");
            cluster.lab.restart_daemon("n1")?;
            eventually("the same answers from the next daemon", check)?;
        }
    }
    cluster.down()
}
