//! Generates `docs/reference/labels.md` from the table, and checks that the file is current.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::{env, fs};

use super::value::alternatives;
use super::{ALL, Definition, Object, check, labels, table};

const INTRODUCTION: &str = "\
# Labels

<!-- Generated from common/src/labels/table.rs: INSTA_UPDATE=always cargo test -p skep-common reference -->

You turn on most of Skep's own features with labels, such as `skep.http` for HTTPS. They are ordinary Docker labels, so
they work in stack files, with `skep` and with the `docker` command. This page lists every label with its default and
an example.

Each label applies to a certain kind of object. The labels of a service and those of its containers are easy to mix up:

| Object | On the command line | In a stack file |
|---|---|---|
| A service | `service create --label` | `deploy.labels` of the service |
| The containers of a service | `service create --container-label` | `labels` of the service |
| A container | `run --label` | |
| A volume | `volume create --label`, or `volume-label` in `--mount` | `labels` of the volume |
| A node | `node update --label-add` | |

To change the labels of a running service, deploy its stack again, or update the service:

```sh
skep service update --label-add skep.http=shop.example.com web
skep service update --label-rm skep.http web
```

Names that start with `skep.` are reserved. Skep rejects a label with an unknown name or an invalid value, and a label
on the wrong kind of object, so a typo can't go unnoticed. A label that is already stored never blocks an update or a
rollback. Labels in images are ignored.
";

/// A section of the page. It has the rows of the table from `first` up to the first row of the next topic.
struct Topic {
    title: &'static str,
    first: &'static str,
    introduction: &'static str,
    /// The service in the examples, up to its `deploy.labels`. Empty: Skep sets these labels, and users only read them.
    service: &'static str,
}

const WEB: &str = "  web:\n    image: example/shop\n    deploy:\n";

const TOPICS: &[Topic] = &[
    Topic {
        title: "Host names and HTTPS",
        first: table::HTTP.name,
        introduction: "These labels configure the router, Skep's built-in reverse proxy. Start with \
                       [the HTTPS guide](../guides/https.md).",
        service: WEB,
    },
    Topic {
        title: "Updates",
        first: table::READINESS_TIMEOUT.name,
        introduction: "These labels control how a new version is checked and deployed. See \
                       [Catch bad releases](../guides/releases.md) and\n\
                       [Deploy new images of a tag](../guides/follow-images.md).",
        service: "  web:\n    image: example/shop:stable\n    deploy:\n",
    },
    Topic {
        title: "Scaling",
        first: table::REPLICAS.name,
        introduction: "These labels apply to replicated services. See [the autoscaling guide](../guides/autoscaling.md).",
        service: WEB,
    },
    Topic {
        title: "Scheduled jobs",
        first: table::SCHEDULE.name,
        introduction: "These labels apply to services with the mode `replicated-job` or `global-job`. See \
                       [Run jobs](../guides/jobs.md).",
        service: "  report:\n    image: example/report\n    deploy:\n      mode: replicated-job\n",
    },
    Topic {
        title: "Connections between services",
        first: table::ALLOW_CALLERS.name,
        introduction: "These labels act as a firewall inside overlay networks. See \
                       [the networks guide](../guides/networks.md).",
        service: "  api:\n    image: example/api\n    deploy:\n",
    },
    Topic {
        title: "Published ports",
        first: table::ALLOW_FROM.name,
        introduction: "These labels limit who can reach a service from outside. See \
                       [the guide to published ports](../guides/published-ports.md).",
        service: "  admin:\n    image: example/admin\n    ports: [\"8080:80\"]\n    deploy:\n",
    },
    Topic {
        title: "Volumes",
        first: table::VOLUME_STANDBY.name,
        introduction: "A volume normally lives on one node, and its tasks run there. These labels change that. See\n\
                       [Let a database survive its node](../guides/standby.md).",
        service: WEB,
    },
    Topic {
        title: "Backups",
        first: table::BACKUP_TARGET.name,
        introduction: "You can back up the whole cluster with `skep backup enable`, without any label. Use these \
                       labels to give one volume its\nown repository and schedule, or to run commands that make a \
                       database backup consistent. See\n[Back up and restore](../guides/backups.md).",
        service: WEB,
    },
    Topic {
        title: "API access for containers",
        first: table::SOCKET.name,
        introduction: "These labels replace a bind mount of the Docker socket. [The access guide](../guides/access.md) \
                       explains the roles.",
        service: "  monitor:\n    image: example/monitor\n    deploy:\n",
    },
    Topic {
        title: "Container options",
        first: table::PRIVILEGED.name,
        introduction: "These labels give services some options that Docker has only for `docker run`. \
                       `skep stack deploy` understands the usual\nCompose keys, so you need the labels only on the \
                       command line and with `docker stack deploy`.",
        service: WEB,
    },
    Topic {
        title: "Nodes",
        first: table::DRAIN.name,
        introduction: "These labels affect the tasks of a whole node. See [the reference for nodes](nodes.md).",
        service: WEB,
    },
    Topic {
        title: "Labels that Skep sets",
        first: table::NODE.name,
        introduction: "You may see these labels in the output of `inspect` commands. You don't need to set them.",
        service: "",
    },
];

/// The labels of an example: those that the label needs, and then the label itself.
fn example_labels(label: &Definition) -> Vec<(&'static str, &'static str)> {
    let mut all = Vec::from_iter(label.example_with);
    all.push((label.name, label.example));
    let mut needed = label.needs;
    while let Some(name) = needed.filter(|name| all.iter().all(|(present, _)| present != name)) {
        let other = ALL.iter().find(|other| other.name == name).unwrap();
        all.insert(0, (name, other.example));
        needed = other.needs;
    }
    all
}

/// A value in YAML. It has quotes unless it is certainly read as text.
fn yaml_text(value: &str) -> String {
    let is_plain = value.starts_with(|first: char| first.is_alphabetic() || first == '/');
    if is_plain && !["true", "false"].contains(&value) { value.to_owned() } else { format!("{value:?}") }
}

/// A stack file or command that sets the label.
fn example(label: &Definition, topic: &Topic) -> String {
    let all = example_labels(label);
    let yaml = |indent: usize| {
        let lines = all.iter().map(|(name, value)| format!("{:indent$}  {name}: {}\n", "", yaml_text(value)));
        format!("{:indent$}labels:\n{}", "", lines.collect::<String>())
    };
    let flags = |flag: &str| all.iter().map(|(name, value)| format!("{flag} {name}={value} ")).collect::<String>();
    let command = |line: String| format!("```sh\nskep {line}\n```\n");
    match label.objects[0] {
        Object::Service => format!("```yaml\nservices:\n{}{}```\n", topic.service, yaml(6)),
        Object::Volume => format!("```yaml\nvolumes:\n  data:\n{}```\n", yaml(4)),
        Object::ServiceContainer => {
            command(format!("service create --name app {}example/app", flags("--container-label")))
        }
        Object::Node => command(format!("node update {}n2", flags("--label-add"))),
        // No command sets labels of the swarm, and it has only this one.
        Object::Swarm => command(format!("swarm update --disconnected-timeout {}", label.example)),
        Object::Container | Object::Network | Object::Secret | Object::Config => unreachable!("{}", label.name),
    }
}

fn section(label: &Definition, topic: &Topic) -> String {
    let text: String = label.text.lines().map(|line| format!("{}\n", line.trim())).collect();
    let default = (label.default)().map(|value| format!("`{value}`")).or(label.unset.map(str::to_owned));
    let mut section = format!("\n### `{}`\n\n{text}\n", label.name);
    section += &format!("- Applies to: {}\n", alternatives(label.objects));
    section += &format!("- Value: {}\n", (label.syntax)());
    section += &format!("- Default: {}\n", default.unwrap());
    if let Some(needed) = label.needs.filter(|needed| *needed != label.name) {
        section += &format!("- Requires: `{needed}`\n");
    }
    if topic.service.is_empty() {
        return section + &format!("- Example: `{}={}`\n", label.name, label.example);
    }
    section + "\n" + &example(label, topic)
}

fn page() -> String {
    let mut page = format!("{INTRODUCTION}\n");
    for Topic { title, .. } in TOPICS {
        page += &format!("- [{title}](#{})\n", title.to_lowercase().replace(' ', "-"));
    }
    let mut current = &TOPICS[0];
    for label in ALL {
        if let Some(topic) = TOPICS.iter().find(|topic| topic.first == label.name) {
            page += &format!("\n## {}\n\n{}\n", topic.title, topic.introduction);
            current = topic;
        }
        page += &section(label, current);
    }
    page
}

#[test]
fn the_reference_page_is_current() {
    let page = page();
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference");
    let path = directory.join("labels.md");
    if env::var("INSTA_UPDATE").is_ok_and(|mode| mode == "always") {
        fs::create_dir_all(directory).unwrap();
        fs::write(&path, &page).unwrap();
    }
    let is_current = fs::read_to_string(path).is_ok_and(|stored| stored == page);
    assert!(is_current, "docs/reference/labels.md differs from the table: run this test with INSTA_UPDATE=always");
}

#[test]
fn names_are_unique_and_defaults_are_valid() {
    for label in ALL {
        assert_eq!(ALL.iter().filter(|other| other.matches(label.name)).count(), 1, "{}", label.name);
        assert_eq!((label.default)().map_or(Ok(()), |default| (label.check)(&default)), Ok(()), "{}", label.name);
        assert_ne!((label.default)().is_some(), label.unset.is_some(), "{}: give `default` or `unset`", label.name);
    }
}

#[test]
fn examples_are_valid_and_differ_from_the_defaults() {
    for label in ALL {
        assert_eq!((label.check)(label.example), Ok(()), "{}", label.name);
        assert_ne!((label.default)().as_deref(), Some(label.example), "{}", label.name);
        // No request may have this label.
        if label.name != table::VERSION_OF.name {
            assert_eq!(check(label.objects[0], &labels(&example_labels(label)), &[]), Ok(()), "{}", label.name);
        }
    }
}
