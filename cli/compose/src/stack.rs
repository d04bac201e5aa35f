//! A whole stack as requests of the Engine API.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::budget::Budget;
use crate::error::{Error, Result};
use crate::fields::{Fields, Ignored};
use crate::load::Read;
use crate::objects::{Context, Object};
use crate::service::{Condition, Service};

/// Label of all objects of a stack, with the stack's name.
pub const NAMESPACE_LABEL: &str = "com.docker.stack.namespace";

/// The objects that a Compose file describes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Stack {
    /// Networks, those that exist already included.
    pub networks: Vec<Object>,
    /// Secrets.
    pub secrets: Vec<Object>,
    /// Configs.
    pub configs: Vec<Object>,
    /// Services. A service comes after those that it waits for.
    pub services: Vec<Service>,
    /// Paths of keys that have no effect.
    pub ignored: Vec<String>,
}

/// The objects that services can refer to, by their keys in the Compose file.
#[derive(Debug, Default)]
pub(crate) struct Names {
    pub(crate) networks: BTreeMap<String, String>,
    /// The network of services that name none.
    pub(crate) default_network: String,
    pub(crate) secrets: BTreeMap<String, String>,
    pub(crate) configs: BTreeMap<String, String>,
    /// The volumes with their options as the Engine API has them.
    pub(crate) volumes: BTreeMap<String, (String, Value)>,
}

impl Stack {
    /// Converts the document of a project, which [`crate::load`] returns.
    ///
    /// # Errors
    /// A value is invalid, a key is unknown, or a service refers to something that the document does not define.
    pub fn new(name: &str, document: Value, variables: &BTreeMap<String, String>, read: Read<'_>) -> Result<Self> {
        let is_valid = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'));
        if name.is_empty() || !is_valid || !name.starts_with(|first: char| first.is_ascii_alphanumeric()) {
            return Err(Error::new(
                format!("stack {name:?}"),
                "use letters, digits, \"-\", \"_\" and \".\" for its name",
            ));
        }
        let ignored = Ignored::default();
        let mut root = Fields::new("", document, &ignored)?;
        let context = Context { stack: name, variables, read, budget: Budget::default() };
        let default_network = format!("{name}_default");
        let (mut stack, mut names) = (Self::default(), Names { default_network, ..Names::default() });
        for (key, fields) in root.each("networks")? {
            let network = context.network(&key, fields)?;
            names.networks.insert(key, network.name.clone());
            stack.networks.push(network);
        }
        for (kind, found, known) in
            [("secrets", &mut stack.secrets, &mut names.secrets), ("configs", &mut stack.configs, &mut names.configs)]
        {
            for (key, fields) in root.each(kind)? {
                let object = context.data(kind, &key, fields)?;
                known.insert(key, object.name.clone());
                found.push(object);
            }
        }
        for (key, fields) in root.each("volumes")? {
            names.volumes.insert(key.clone(), context.volume(&key, fields)?);
        }
        for (key, fields) in root.each("services")? {
            stack.services.push(context.service(&key, fields, &names)?);
        }
        // The network `default` exists if a service uses it.
        let is_default = |network: &str| network == names.default_network;
        let is_used = stack.services.iter().any(|service| service.networks().any(is_default));
        if is_used && !names.networks.contains_key("default") {
            let fields = Fields::new("networks.default", Value::Null, &ignored)?;
            stack.networks.push(context.network("default", fields)?);
        }
        for key in ["version", "name"] {
            root.take(key);
        }
        root.finish();
        let unused = ignored.into_inner();
        if let Some(first) = unused.unknown.first() {
            let more = unused.unknown.iter().skip(1).map(|error| format!("\n{error}"));
            return Err(Error::new(&first.place, format!("{}{}", first.reason, more.collect::<String>())));
        }
        make_jobs(&mut stack.services);
        stack.services = in_order(stack.services)?;
        stack.ignored = unused.ignored.into_iter().collect();
        Ok(stack)
    }
}

/// Converts a service to a job if another service waits for its completion. A job runs once, and again when its
/// specification changes.
fn make_jobs(services: &mut [Service]) {
    let needs = services.iter().flat_map(|service| &service.needs);
    let awaited: Vec<String> =
        needs.filter(|(_, condition)| *condition == Condition::Completed).map(|(name, _)| name.clone()).collect();
    for service in services.iter_mut().filter(|service| awaited.contains(&service.name)) {
        if let Some(tasks) = service.spec["Mode"]["Replicated"]["Replicas"].as_i64() {
            service.spec["Mode"] = json!({ "ReplicatedJob": { "MaxConcurrent": tasks, "TotalCompletions": tasks } });
        }
    }
}

/// Sorts services so that each comes after those that it waits for.
fn in_order(mut rest: Vec<Service>) -> Result<Vec<Service>> {
    let mut sorted: Vec<Service> = Vec::new();
    let mut unsorted: BTreeSet<String> = rest.iter().map(|service| service.name.clone()).collect();
    while !rest.is_empty() {
        let waits = |service: &Service| service.needs.iter().any(|(other, _)| unsorted.contains(other));
        let Some(next) = rest.iter().position(|service| !waits(service)) else {
            let names: Vec<&str> = rest.iter().map(|service| service.name.as_str()).collect();
            return Err(Error::new("depends_on", format!("these services wait for each other: {}", names.join(", "))));
        };
        unsorted.remove(&rest[next].name);
        sorted.push(rest.remove(next));
    }
    Ok(sorted)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;

    use super::*;
    use crate::{Sources, load};

    fn stack(text: &str) -> Result<Stack> {
        with_other(text, "")
    }

    /// `other`: the content of `other.yaml`.
    fn with_other(text: &str, other: &str) -> Result<Stack> {
        let read = |path: &Path| match path.to_str() {
            Some("/p/compose.yaml") => Ok(text.as_bytes().to_vec()),
            Some("/p/other.yaml") => Ok(other.as_bytes().to_vec()),
            Some("/p/empty.yaml") => Ok(Vec::new()),
            Some("/p/secret") => Ok(b"s3cret".to_vec()),
            Some("/p/web.env") => Ok(b"A=file\nB=file\n".to_vec()),
            _ => Err(std::io::ErrorKind::NotFound.into()),
        };
        let variables = BTreeMap::from([("HOME_TOWN".to_owned(), "Rome".to_owned())]);
        let sources = Sources {
            files: vec!["/p/compose.yaml".into()],
            directory: None,
            env_files: Vec::new(),
            variables: variables.clone(),
            profiles: Vec::new(),
            read: &read,
        };
        Stack::new("shop", load(&sources)?.0, &variables, &read)
    }

    #[test]
    fn a_stack_becomes_requests() {
        let found = stack(
            r#"
services:
  web:
    image: nginx:1
    container_name: mine
    command: nginx -g 'daemon off;'
    env_file: web.env
    environment: [A=own, HOME_TOWN]
    ports: ["8080:80"]
    networks: { front: { aliases: [www] } }
    volumes: [data:/data, ./c:/c:ro]
    secrets: [key]
    depends_on: { db: { condition: service_healthy, restart: true } }
    deploy: { replicas: 2, resources: { limits: { cpus: "0.5" } }, update_config: { order: start-first } }
  db:
    build: { context: db, args: [V=1] }
    restart: unless-stopped
    tmpfs: "/run:size=1k,mode=700,uid=5"
    healthcheck: { test: check, interval: 5s }
networks: { front: {} }
volumes: { data: {} }
secrets: { key: { file: ./secret } }
"#,
        )
        .unwrap();
        let names = |objects: &[Object]| objects.iter().map(|object| object.name.clone()).collect::<Vec<_>>();
        assert_eq!(
            (names(&found.networks), names(&found.secrets)),
            (vec!["shop_front".to_owned(), "shop_default".to_owned()], vec!["shop_key".to_owned()])
        );
        assert_eq!(found.secrets[0].spec.as_ref().unwrap()["Data"], "czNjcmV0");
        assert_eq!(
            found.ignored,
            ["services.db.tmpfs.uid", "services.web.container_name", "services.web.depends_on.db.restart"]
        );
        let [db, web] = &found.services[..] else { unreachable!() };
        assert_eq!((db.name.as_str(), &web.needs), ("shop_db", &vec![("shop_db".to_owned(), Condition::Healthy)]));
        assert_eq!(
            db.build.as_ref().map(|build| (build.context.as_str(), &build.args[..])),
            Some(("/p/db", &["V=1".to_owned()][..]))
        );
        assert_eq!(db.spec["TaskTemplate"]["ContainerSpec"]["Image"], "shop-db:latest");
        let memory = &db.spec["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["TmpfsOptions"];
        assert_eq!(*memory, json!({ "SizeBytes": 1024, "Mode": 0o700 }));
        let namespace = json!({ "com.docker.stack.namespace": "shop" });
        let expected = json!({
            "Name": "shop_web",
            "Labels": { "com.docker.stack.namespace": "shop", "com.docker.stack.image": "nginx:1" },
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": "nginx:1", "Args": ["nginx", "-g", "daemon off;"], "Labels": namespace,
                    "Env": ["A=own", "B=file", "HOME_TOWN=Rome"],
                    "Mounts": [
                        { "Type": "volume", "Source": "shop_data", "Target": "/data", "VolumeOptions": { "Labels": namespace } },
                        { "Type": "bind", "Source": "/p/c", "Target": "/c", "ReadOnly": true, "BindOptions": { "CreateMountpoint": true } },
                    ],
                    "Secrets": [{ "SecretName": "shop_key", "File": { "Name": "key", "UID": "0", "GID": "0", "Mode": 0o444 } }],
                },
                "Networks": [{ "Target": "shop_front", "Aliases": ["www", "web"] }],
                "Resources": { "Limits": { "NanoCPUs": 500_000_000 } },
            },
            "Mode": { "Replicated": { "Replicas": 2 } },
            "UpdateConfig": { "Parallelism": 1, "Order": "start-first" },
            "EndpointSpec": {
                "Ports": [{ "TargetPort": 80, "PublishedPort": 8080, "Protocol": "tcp", "PublishMode": "ingress" }],
            },
        });
        assert_eq!(web.spec, expected);
    }

    #[test]
    fn keys_that_limit_a_service_take_effect() {
        let found = stack(
            r#"
services:
  db:
    image: i
    ports: ["127.0.0.1:5432:5432", "[::1]:5432:5432", { target: 53, protocol: udp, mode: host, host_ip: 10.0.0.1 }]
    security_opt: [no-new-privileges=true, "seccomp:./secret", "label:level:s0:c1"]
"#,
        )
        .unwrap();
        let spec = &found.services[0].spec;
        assert_eq!(spec["EndpointSpec"]["Ports"].as_array().map(Vec::len), Some(2));
        assert_eq!(spec["Labels"]["skep.allow-on.5432/tcp"], "127.0.0.1,::1");
        assert_eq!(spec["Labels"]["skep.allow-on.target-53/udp"], "10.0.0.1");
        let privileges = serde_json::json!({
            "NoNewPrivileges": true, "Seccomp": { "Mode": "custom", "Profile": "czNjcmV0" },
            "SELinuxContext": { "Level": "s0:c1" },
        });
        assert_eq!((&spec["TaskTemplate"]["ContainerSpec"]["Privileges"], found.ignored.len()), (&privileges, 0));
    }

    #[test]
    fn errors_name_the_place() {
        for (text, expected) in [
            ("services: { a: { image: i, ports: ['localhost:1:1'] } }", "services.a.ports.host_ip: invalid address"),
            ("services: { a: { image: i, security_opt: ['apparmor:mine'] } }", "services.a.security_opt: \"apparmor"),
            ("services: { a: { image: i, runtime: runsc } }", "services.a.runtime: runsc is not supported"),
            ("services: { a: {} }", "services.a.image: a service needs an image, or a build"),
            (
                "services: { a: { image: i, volumes: [\"x:/x\"] } }",
                "services.a.volumes.source: there is no volume \"x\"",
            ),
            ("services: { a: { image: i, secrets: [x] } }", "services.a.secrets.source: there is no \"x\""),
            (
                "services: { a: { image: i, prots: [80] } }",
                "services.a.prots: the Compose specification has no such key here; did you mean \"ports\"?",
            ),
            ("services: { a: { image: i, deploy: { mode: some } } }", "services.a.deploy.mode: use replicated, global"),
            (
                "services: { a: { image: i, depends_on: [b] }, b: { image: i, depends_on: [a] } }",
                "depends_on: these services wait for each other: shop_a, shop_b",
            ),
        ] {
            let error = stack(text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn a_value_of_any_type_in_any_place_causes_no_panic() {
        let valid = json!({
            "include": [{ "path": ["other.yaml"], "env_file": "web.env", "project_directory": "." }],
            "services": {
                "a": {
                    "extends": { "file": "other.yaml", "service": "b" }, "build": { "context": ".", "args": ["A=1"] },
                    "env_file": [{ "path": "web.env" }], "ports": ["80:80"], "secrets": ["s"], "depends_on": ["b"],
                    "volumes": [{ "type": "bind", "source": ".", "target": "/a" }, "v:/v"], "networks": ["n"],
                    "deploy": { "labels": ["a=b"] }, "extra_hosts": ["a:::1"], "ulimits": { "nofile": 1 },
                    "healthcheck": { "test": "true" }, "profiles": [],
                },
                "b": { "image": "b" },
            },
            "secrets": { "s": { "file": "secret" } }, "volumes": { "v": { "labels": ["a"] } }, "networks": { "n": {} },
        });
        fn pointers(value: &Value, own: &str) -> Vec<String> {
            let members = value.as_object().into_iter().flatten().map(|(key, value)| (key.clone(), value));
            let items = value.as_array().into_iter().flatten().enumerate().map(|(at, value)| (at.to_string(), value));
            let below = members.chain(items).flat_map(|(key, value)| pointers(value, &format!("{own}/{key}")));
            below.chain([own.to_owned()]).collect()
        }
        let other = json!({ "services": { "b": { "image": "b" } } });
        with_other(&valid.to_string(), &other.to_string()).unwrap();
        for wrong in [json!(3), json!(true), json!("x"), json!(null), json!([3]), json!([[]]), json!({ "x": 3 })] {
            for (changed, pointer) in [&valid, &other]
                .into_iter()
                .enumerate()
                .flat_map(|(at, file)| pointers(file, "").into_iter().map(move |p| (at, p)))
            {
                let mut files = [valid.clone(), other.clone()];
                *files[changed].pointer_mut(&pointer).unwrap() = wrong.clone();
                drop(with_other(&files[0].to_string(), &files[1].to_string()));
            }
        }
        let error = with_other("services: { a: { extends: { file: other.yaml, service: b } } }", "services: 3");
        assert_eq!(error.unwrap_err().to_string(), "/p/other.yaml: services: write a mapping: key: value");
    }

    #[test]
    fn small_files_that_expand_to_gigabytes_are_refused() {
        let lines = |count: usize, line: &dyn Fn(usize) -> String| (1..count).map(line).collect::<String>();
        let services = |each: &str| format!("services:\n{}", lines(2000, &|n| format!("  s{n}: {each}\n")));
        let (large, expands) = ("x".repeat(500_000), "expands to more than 64 MiB");
        let aliases = lines(10, &|n| format!("x-{n}: &a{n} [{}]\n", format!("*a{},", n - 1).repeat(10)));
        let doubling = format!("V0=xx\n{}", lines(64, &|n| format!("V{n}=$V{0}$V{0}\n", n - 1)));
        for (text, other, expected) in [
            (format!("x-0: &a0 x\n{aliases}"), String::new(), "/p/compose.yaml: "),
            (format!("x-0: &a {large}\nx-1: [{}]", "*a,".repeat(5000)), String::new(), "/p/compose.yaml: "),
            ("services: { a: { image: a, env_file: other.yaml } }".to_owned(), doubling, expands),
            (services("{ image: a, env_file: other.yaml }"), format!("A={large}"), expands),
            (format!("{}  a: {{ image: {large} }}", services("{ extends: a }")), String::new(), expands),
            (services("{ image: a, ports: [1-999] }"), String::new(), expands),
            (
                format!("{}volumes: {{ v: {{ driver: {large} }} }}", services("{ image: a, volumes: ['v:/v'] }")),
                String::new(),
                expands,
            ),
            (
                format!("include: [{}]", "other.yaml,".repeat(200)),
                format!("include: [{}]", "empty.yaml,".repeat(200)),
                expands,
            ),
            (
                format!("secrets:\n{}services: {{}}", lines(2000, &|n| format!("  s{n}: {{ file: other.yaml }}\n"))),
                large.clone(),
                expands,
            ),
            (format!("x-0: '{}{}'", "${A:-".repeat(50_000), "}".repeat(50_000)), String::new(), "nested more than 32"),
            (
                "services: { a: { extends: { file: other.yaml, service: a } } }".to_owned(),
                "include: [compose.yaml]".to_owned(),
                "circle",
            ),
        ] {
            let error = with_other(&text, &other).map(drop).unwrap_err().to_string();
            assert!(error.contains(expected), "{text:.80}: {error:.200}");
        }
    }
}
