//! Projects from a random generator with a fixed seed.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::super::{Example, load};
use super::Compose;

/// Keys of a service, each with values in several forms.
const KEYS: &[(&str, &[&str])] = &[
    ("command", &["a 'b c'", "[x, '$TOWN']", "[]", "null", "''"]),
    ("entrypoint", &["[]", "sh -c", "[e]"]),
    ("environment", &["[A=1, B, PW]", "{ A: null, B: 2, TOWN: }", "{ C: '${PW:-none}', PW: own }", "[A=, C=a=b]"]),
    ("env_file", &["a.env", "[b.env, a.env]", "[{ path: none.env, required: false }, { path: b.env, format: raw }]"]),
    ("labels", &["[a=1, b]", "{ a: 2, c: true }", "{ a: }"]),
    (
        "ports",
        &[
            "[80]",
            "['8080:80', 53:53/udp]",
            "['127.0.0.1:8080:80', 1-2:3-4]",
            "[{ target: 80, published: '8080', mode: host }]",
        ],
    ),
    (
        "volumes",
        &[
            "[data:/d, /anonymous]",
            "['./x:/d:ro', ~/y:/y]",
            "[{ type: tmpfs, target: /y, tmpfs: { size: 1m } }]",
            "['../z:/z:z,rshared']",
        ],
    ),
    ("networks", &["[front]", "{ front: { aliases: [a] }, default: }", "{ front: { aliases: [b, a] } }"]),
    ("secrets", &["[key]", "[{ source: key, target: other, mode: 0400 }]", "[{ source: key, uid: '5' }]"]),
    ("configs", &["[settings]", "[{ source: settings, target: /settings, gid: '5' }]"]),
    (
        "depends_on",
        &["[db]", "{ db: { condition: service_healthy } }", "{ db: { condition: service_started, required: false } }"],
    ),
    (
        "healthcheck",
        &[
            "{ test: check, interval: 90s }",
            "{ test: [CMD, a], retries: 3 }",
            "{ disable: true }",
            "{ timeout: 1500ms }",
        ],
    ),
    ("logging", &["{ driver: local, options: { max-file: 3 } }", "{ driver: syslog }", "{ options: { tag: t } }"]),
    (
        "deploy",
        &[
            "{ replicas: 2, labels: [a=b] }",
            "{ resources: { limits: { cpus: '0.5', memory: 1G } } }",
            "{ update_config: { delay: 1h } }",
        ],
    ),
    (
        "build",
        &[".", "./dir", "{ target: t, args: [PW, NONE, A=1] }", "{ context: .., args: { A: 2 }, dockerfile: D }"],
    ),
    ("dns", &["1.1.1.1", "[8.8.8.8, 1.1.1.1]"]),
    ("cap_add", &["[NET_ADMIN]", "[CHOWN, NET_ADMIN]"]),
    ("devices", &["[/dev/a]", "['/dev/b:/dev/a:r', '/dev/c:/dev/d']"]),
    ("extra_hosts", &["['a:1.1.1.1']", "{ a: 2.2.2.2, b: '[::1]' }", "[a=1.1.1.1, 'c=3.3.3.3,4.4.4.4']"]),
    ("sysctls", &["[net.a=1]", "{ net.a: 2, net.b: x }"]),
    ("ulimits", &["{ nofile: 5 }", "{ nofile: { soft: 1, hard: 2 }, nproc: -1 }"]),
    ("tmpfs", &["/t", "[/u, /t]"]),
    ("read_only", &["true", "false", "'${NONE:-true}'"]),
    ("user", &["'1:1'", "$TOWN", "''"]),
    ("shm_size", &["1024", "1.5gb"]),
];

/// A service with some keys. `tags`: whether they may reset or override earlier values.
fn service(random: &mut StdRng, tags: bool) -> String {
    let mut text = String::new();
    for (key, values) in KEYS {
        if random.random_bool(0.4) {
            let value = values.choose(random).unwrap();
            let tag = ["!reset ", "!override "].get(random.random_range(0..12)).filter(|_| tags && *value != "null");
            text += &format!("    {key}: {}{value}\n", tag.unwrap_or(&""));
        }
    }
    text + "    image: i\n"
}

/// Services that are extended, included and overridden.
fn project(random: &mut StdRng) -> String {
    let [base, near, far, included] = [(); 4].map(|()| service(random, false));
    let [extending, over_near, over_far, over_included] = [(); 4].map(|()| service(random, true));
    let env_files = |directory: &str| {
        format!("#--- {directory}a.env\nA={directory}\nD=$PW\n#--- {directory}b.env\nD='$A'\nE\nTOWN\n\n")
    };
    format!(
        "include: [sub/included.yaml]
services:
  db: {{ image: db }}
  base:\n{base}  near:\n    extends: base\n{near}  far:\n    extends: {{ file: sub/far.yaml, service: far }}\n{extending}\
networks: {{ front: }}
volumes: {{ data: }}
secrets: {{ key: {{ environment: PW }} }}
configs: {{ settings: {{ file: a.env }} }}
#--- compose.override.yaml
services:\n  near:\n{over_near}  far:\n{over_far}  included:\n{over_included}\
#--- sub/far.yaml
services:\n  far:\n{far}\
#--- sub/included.yaml
services:\n  included:\n{included}\
#--- .env
PW=x
{}{}",
        env_files(""),
        env_files("sub/"),
    )
}

#[test]
fn generated_projects_are_merged_as_by_compose() {
    let Some(compose) = Compose::find() else { return };
    let mut random = StdRng::seed_from_u64(1);
    compose.agrees_on((0..40).map(|_| project(&mut random)), true);
}

/// Compares texts of random parts. `project` makes a project with some of them. One run of Compose gets all that Skep
/// accepts.
fn compare_texts(parts: &[&str], project: impl Fn(&[String]) -> String) {
    let Some(compose) = Compose::find() else { return };
    let mut random = StdRng::seed_from_u64(2);
    let texts = (0..600)
        .map(|_| (0..random.random_range(1..7)).map(|_| *parts.choose(&mut random).unwrap()).collect::<String>());
    let is_accepted = |text: &String| load(Example::new(&project(std::slice::from_ref(text))).path(), &[]).is_ok();
    let (accepted, refused): (Vec<_>, Vec<_>) = texts.partition(is_accepted);
    assert!(accepted.len() > 100, "{refused:?}");
    compose.agrees_on([project(&accepted)], true);
    compose.agrees_on(refused.chunks(1).take(10).map(&project), false);
}

fn numbered(texts: &[String], entry: impl Fn(usize, &String) -> String) -> String {
    texts.iter().enumerate().map(|(number, text)| entry(number, text)).collect()
}

fn with_environment(lines: &str) -> String {
    format!("services:\n  a:\n    image: i\n    environment:\n{lines}")
}

#[test]
fn generated_scalars_have_the_types_of_compose() {
    let parts = [
        "0",
        "1",
        "7",
        "9",
        "00",
        "123456",
        ".",
        "e",
        "_",
        "+",
        "0x",
        "0o",
        "f",
        "no",
        "True",
        "~",
        "2024-01-31",
        "T10:00:00Z",
    ];
    compare_texts(&parts, |texts| {
        with_environment(&numbered(texts, |number, text| format!("      V{number}: {text}\n")))
    });
}

#[test]
fn generated_references_are_replaced_as_by_compose() {
    let parts = [
        "$",
        "$$",
        "$TOWN",
        "${TOWN}",
        "${TOWN:-",
        "${EMPTY:-",
        "${EMPTY-",
        "${NO-",
        "${TOWN:+",
        "${EMPTY?",
        "{",
        "}",
        "}",
        "}",
        "a",
        " ",
    ];
    compare_texts(&parts, |texts| {
        with_environment(&numbered(texts, |number, text| format!("      V{number}: {}\n", json!(text))))
    });
}

#[test]
fn generated_command_lines_are_split_as_by_compose() {
    let parts = ["a", "2", " ", " ", "'", "\"", "\\", "n", "#", ";", ">", "'b c'", "\"d e\"", "$$(f g)", "\n", "é"];
    compare_texts(&parts, |texts| {
        format!(
            "services:\n{}",
            numbered(texts, |number, text| format!("  s{number}: {{ image: i, command: {} }}\n", json!(text)))
        )
    });
}

#[test]
fn generated_env_files_are_read_as_by_compose() {
    let parts = [
        "a",
        " ",
        "'",
        "\"",
        "\\",
        "n",
        "#",
        " #",
        "$",
        "$TOWN",
        "${B:-b}",
        "'c $B'",
        "\"d\\t$B\"",
        "\nC=",
        "\nexport C: ",
        "\r\n",
    ];
    compare_texts(&parts, |texts| {
        let services = numbered(texts, |number, _| format!("  s{number}: {{ image: i, env_file: e{number} }}\n"));
        format!("services:\n{services}{}", numbered(texts, |number, text| format!("\n#--- e{number}\nB=1\nA={text}\n")))
    });
}
