//! Files that try to crash Skep or to exhaust its memory.

use serde_json::{Value, json};

use super::{Example, load};

#[test]
fn a_value_of_any_type_in_any_place_causes_no_panic() {
    let source = if cfg!(windows) { "/srv" } else { "." };
    let valid = json!({
        "include": [{ "path": ["other.yaml"], "env_file": "web.env", "project_directory": "." }],
        "services": {
            "a": {
                "extends": { "file": "other.yaml", "service": "b" }, "build": { "context": ".", "args": ["A=1"] },
                "env_file": [{ "path": "web.env" }], "ports": ["80:80"], "secrets": ["s"], "depends_on": ["b"],
                "volumes": [{ "type": "bind", "source": source, "target": "/a", "consistency": "cached" }, "v:/v"], "networks": ["n"],
                "deploy": { "labels": ["a=b"] }, "extra_hosts": ["a:::1"], "ulimits": { "nofile": 1 },
                "healthcheck": { "test": "true" }, "profiles": [],
            },
            "b": { "image": "b" },
        },
        "secrets": { "s": { "file": "web.env" } }, "volumes": { "v": { "labels": ["a"] } }, "networks": { "n": {} },
    });
    fn pointers(value: &Value, own: &str) -> Vec<String> {
        let members = value.as_object().into_iter().flatten().map(|(key, value)| (key.clone(), value));
        let items = value.as_array().into_iter().flatten().enumerate().map(|(at, value)| (at.to_string(), value));
        let below = members.chain(items).flat_map(|(key, value)| pointers(value, &format!("{own}/{key}")));
        below.chain([own.to_owned()]).collect()
    }
    let example =
        |[main, other]: &[Value; 2]| Example::new(&format!("{main}\n#--- other.yaml\n{other}\n#--- web.env\nA=1"));
    let files = [valid, json!({ "services": { "b": { "image": "b" } } })];
    example(&files).convert().unwrap();
    for wrong in [json!(3), json!(true), json!("x"), json!(null), json!([3]), json!([[]]), json!({ "x": 3 })] {
        for (changed, pointer) in
            (0..2).flat_map(|at| pointers(&files[at], "").into_iter().map(move |pointer| (at, pointer)))
        {
            let mut files = files.clone();
            *files[changed].pointer_mut(&pointer).unwrap() = wrong.clone();
            let example = example(&files);
            drop((example.convert(), load(example.path(), &[]).and_then(|project| project.to_yaml())));
        }
    }
}

#[test]
fn small_files_that_expand_to_gigabytes_are_refused() {
    let lines = |count: usize, line: &dyn Fn(usize) -> String| (1..count).map(line).collect::<String>();
    let services = |each: &str| format!("services:\n{}", lines(2000, &|index| format!("  s{index}: {each}\n")));
    let (large, expands) = ("x".repeat(500_000), "expands to more than 64 MiB");
    let aliases = lines(10, &|index| format!("x-{index}: &a{index} [{}]\n", format!("*a{},", index - 1).repeat(10)));
    let deep =
        lines(500, &|index| format!("x-{index}: &a{index} {}*a{}{}\n", "[".repeat(50), index - 1, "]".repeat(50)));
    let doubling = format!("V0=xx\n{}", lines(64, &|index| format!("V{index}=$V{0}$V{0}\n", index - 1)));
    for (text, other, expected) in [
        (format!("x-0: &a0 x\n{aliases}"), String::new(), expands),
        (format!("x-0: &a0 x\n{deep}"), String::new(), "more than 64 nested levels"),
        (format!("x-0: &a {large}\nx-1: [{}]", "*a,".repeat(5000)), String::new(), expands),
        ("x-0: &a [*a]".to_owned(), String::new(), "compose.yaml: line 1: "),
        ("services: { a: { image: a, env_file: other.yaml } }".to_owned(), doubling, expands),
        (services("{ image: a, env_file: other.yaml }"), format!("A={large}"), expands),
        (format!("{}#--- .env\nA={large}", services("{ image: a, environment: [A] }")), String::new(), expands),
        (format!("{}  a: {{ image: {large} }}", services("{ extends: a }")), String::new(), expands),
        (services("{ image: a, ports: [1-999] }"), String::new(), expands),
        (
            format!("{}volumes: {{ v: {{ driver: {large} }} }}", services("{ image: a, volumes: ['v:/v'] }")),
            String::new(),
            expands,
        ),
        (services("{ image: a, volumes: ['./other.yaml:/v'] }"), large.clone(), expands),
        (
            format!("include: [{}]\n#--- empty.yaml\n", "other.yaml,".repeat(200)),
            format!("include: [{}]", "empty.yaml,".repeat(200)),
            expands,
        ),
        (
            format!(
                "secrets:\n{}services: {{}}",
                lines(2000, &|index| format!("  s{index}: {{ file: other.yaml }}\n"))
            ),
            large.clone(),
            expands,
        ),
        (
            format!("x-0: '{}{}'", "${A:-".repeat(50_000), "}".repeat(50_000)),
            String::new(),
            "more than 32 nested levels",
        ),
        ("include: [other.yaml]".to_owned(), "include: [compose.yaml]".to_owned(), "cycle"),
        (
            "services: { a: { extends: { file: other.yaml, service: a } } }".to_owned(),
            "services: { a: { extends: { file: compose.yaml, service: a } } }".to_owned(),
            "cycle",
        ),
    ] {
        let error = Example::new(&format!("{text}\n#--- other.yaml\n{other}")).error();
        assert!(error.contains(expected), "{text:.80}: {error:.200}");
    }
}
