//! DNS queries of containers: an answer belongs to its query, fits into a datagram, and gets no answer itself.
#![no_main]

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use skep_net_plan::{Desired, Endpoint, Ipv4Net, NameTable, Network, Overlay, Scope, Service, ServiceNetwork};
use skep_resolver::{Reply, reply};

/// The largest answer over UDP in bytes.
const MAX_DATAGRAM: usize = 1400;

/// The service `web` has a virtual address, and `many` has more addresses than fit into a datagram.
static NAMES: LazyLock<NameTable> = LazyLock::new(|| {
    let ip = |number: u8| Ipv4Addr::new(10, 0, 1, number);
    let network = Network::Overlay(Overlay::new("n", "app", 4097, Ipv4Net::new_assert(ip(0), 24), ip(2)));
    let endpoint = |number: u8| Endpoint {
        task_id: format!("t{number}"),
        name: format!("many.{number}"),
        hostname: String::new(),
        node_id: "node".into(),
        underlay: ip(1).into(),
        ready: true,
        addresses: BTreeMap::from([("n".into(), ip(number))]),
    };
    let service = |name: &str, vip, endpoints| Service {
        id: name.into(),
        name: name.into(),
        networks: BTreeMap::from([("n".into(), ServiceNetwork { vip, aliases: Vec::new() })]),
        ports: Vec::new(),
        endpoints,
    };
    let services =
        [service("web", Some(ip(250)), Vec::new()), service("many", None, (10..110).map(endpoint).collect())];
    NameTable::new(&Desired {
        networks: BTreeMap::from([("n".into(), network.into())]),
        services: services.map(|service| (service.id.clone(), service.into())).into(),
        ..Desired::default()
    })
});

fuzz_target!(|query: &[u8]| {
    let scope = Scope::on(&["n"]);
    for udp in [true, false] {
        match reply(query, &NAMES, &scope, query.len(), udp) {
            Reply::Answer(answer) => {
                assert_eq!(answer[..2], query[..2], "the answer has another id");
                assert!(!udp || answer.len() <= MAX_DATAGRAM, "{} bytes", answer.len());
                assert_eq!(reply(&answer, &NAMES, &scope, 0, udp), Reply::Nothing);
            }
            Reply::Forward(servers) => panic!("a container without DNS servers reaches {servers:?}"),
            Reply::Nothing => {}
        }
    }
});
