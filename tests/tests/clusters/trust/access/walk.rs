//! Sends each route of the table with each role, about the token's own stack and about a foreign one.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_tests::{Cluster, eventually};

use super::{CONTENT, admin, body, deploy, open};

/// Generated from the table of routes; a test of `skep-api` keeps it current.
const REFERENCE: &str = include_str!("../../../../../docs/reference/api.md");

/// The routes that each right opens, written independently of the table. All others are for the administrators of the
/// swarm.
const OPENED: [(&str, &str); 6] = [
    (
        "view",
        "GET /_ping /version /info /whoami /grants /quotas /events /conditions /usage /history /nodes /nodes/{id} /routes /routes/ca /services
         /services/{id} /services/{id}/progress /services/{id}/history /services/{id}/runs /stacks /stacks/{name} /tasks
         /stacks/{name}/settings
         /tasks/{id} /secrets /secrets/{id} /configs /configs/{id} /networks /networks/ /networks/{id} /volumes /volumes/{name}
         /swarm/changes /swarm/volumes /containers/json /containers/{id}/json /containers/{id}/top /containers/{id}/stats
         POST /containers/{id}/wait",
    ),
    (
        "all",
        "GET /program /certificate /paths /swarm/paths /metrics /nodes/{id}/drain /swarm/moves/{name} /images/json
         /plugins",
    ),
    ("logs", "GET /services/{id}/logs /services/{id}/failures /tasks/{id}/logs /containers/{id}/logs"),
    (
        "exec",
        "GET /containers/{id}/attach/ws /containers/{id}/archive /containers/{id}/export /containers/{id}/changes
         /exec/{id}/json HEAD /containers/{id}/archive PUT /containers/{id}/archive POST /containers/{id}/resize
         /containers/{id}/attach /containers/{id}/exec /containers/{id}/port-forward /exec/{id}/start /exec/{id}/resize
         /exec/{id}/kill /services/{id}/run",
    ),
    (
        "deploy",
        "POST /services/create /services/{id}/update /services/{id}/rebalance /stacks/{name}/deploy /stacks/{name}/rollback
         /secrets/create /secrets/{id}/update /configs/create /configs/{id}/update /networks/create /build /session
         /routes/{name}/renew /services/{id}/restart /auth /stacks/{name}/settings
         DELETE /services/{id} /stacks/{name} /secrets/{id} /configs/{id} /networks/{id} GET /distribution/{*name}",
    ),
    ("tokens", "GET /tokens /audit POST /tokens DELETE /tokens/{name}"),
];

/// The flags of a token, and the rights that it has.
const ROLES: [(&str, &str); 8] = [
    ("view --stack shop", "view"),
    ("view --stack shop --logs", "view logs"),
    ("view --stack shop --exec", "view exec"),
    ("view", "view all"),
    ("deploy --stack shop", "view deploy"),
    ("deploy --logs --exec", "view all deploy logs exec"),
    ("admin --stack shop", "view deploy logs exec tokens"),
    ("admin", "view all deploy logs exec tokens swarm"),
];

fn routes() -> impl Iterator<Item = (&'static str, &'static str)> {
    REFERENCE.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`')?.0.split_once(' '))
}

fn needed(method: &str, path: &str) -> &'static str {
    let lists = |routes: &str| {
        let mut current = "";
        routes.split_whitespace().any(|word| {
            if !word.starts_with('/') {
                current = word;
            }
            (current, word) == (method, path)
        })
    };
    OPENED.iter().find(|(_, routes)| lists(routes)).map_or("swarm", |(right, _)| right)
}

/// The ways to name the objects of a stack, by the first segment of a path.
struct References(Vec<(&'static str, String)>);

impl References {
    fn of(cluster: &Cluster, root: &str, stack: &str) -> Result<Self> {
        let mut all = vec![
            ("stacks", stack.to_owned()),
            ("volumes", format!("n2/{stack}_data")),
            ("containers", format!("n2%2F{stack}_web.1")),
        ];
        let id = |request: String, sent: &str| -> Result<String> {
            let found: Value = serde_json::from_str(&body(open(cluster, "n1", root, &request, sent)?.1)?)?;
            Ok(found["ID"].as_str().or(found["Id"].as_str()).with_context(|| format!("{request}: {found}"))?.to_owned())
        };
        for (kind, name, end) in [
            ("services", "web", ""),
            ("tasks", "web.1", ""),
            ("secrets", "key", ""),
            ("configs", "file", ""),
            ("networks", "default", ""),
            ("containers", "web.1", "/json"),
        ] {
            let id = id(format!("GET /{kind}/{stack}_{name}{end}"), "")?;
            all.extend(
                [format!("{stack}_{name}"), format!("{stack}%5F{name}"), id[..12].to_owned(), id]
                    .map(|reference| (kind, reference)),
            );
        }
        if stack == "bank" {
            all.push(("exec", id("POST /containers/bank_web/exec".to_owned(), r#"{"Cmd":["true"]}"#)?));
        }
        Ok(Self(all))
    }

    fn for_path(&self, path: &str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(move |(kind, _)| path.starts_with(&format!("/{kind}/{{")))
            .map(|(_, reference)| reference.as_str())
    }
}

/// Sends a route about an object. The body is not JSON, so a request that is allowed changes nothing.
fn send(cluster: &Cluster, token: &str, (method, path): (&str, &str), object: &str) -> Result<(u16, String)> {
    let path = match path.split_once('{').zip(path.split_once('}')) {
        Some(((before, _), (_, after))) => format!("{before}{object}{after}"),
        None => path.to_owned(),
    };
    let query = match path.as_str() {
        "/events" => "since=1&until=1ms&filters=%7B%22scope%22:[%22cluster%22]%7D",
        "/containers/json" | "/volumes" => "filters=%7B%22scope%22:[%22cluster%22]%7D",
        "/build" => "stack=shop",
        _ if path.ends_with("prune") => "filters=invalid",
        _ => "stdout=1&stream=0&one-shot=1&verbose=1&path=/data",
    };
    let (status, stream) = open(
        cluster,
        "n1",
        token,
        &format!("{} {path}?{query}", method.replace("ANY", "PATCH")),
        if method == "POST" { "?" } else { "" },
    )?;
    let is_endless =
        status < 300 && ["/wait", "/attach", "/export", "/swarm/changes", "/run"].iter().any(|end| path.ends_with(end));
    Ok((status, if is_endless { String::new() } else { body(stream)? }))
}

fn walk(cluster: &Cluster, token: &str, rights: &str, [own, foreign]: &[References; 2]) -> Result<()> {
    let has = |right| rights.split(' ').any(|own| own == right);
    let mut answers = String::new();
    for route @ (method, path) in routes() {
        let right = needed(method, path);
        let would_change = has(right) && (method == "DELETE" || right == "swarm");
        let object = own.for_path(path).next().filter(|_| !would_change);
        // These need no body, or ask a registry.
        if has("swarm") && ["/swarm/leave", "/images/search"].contains(&path) {
            continue;
        }
        let other = if path.starts_with("/nodes") && !would_change { "n2" } else { "shop_none" };
        if has(right) && route == ("DELETE", "/stacks/{name}") && !has("all") {
            ensure!(send(cluster, token, route, "bank")?.0 == 403);
            continue;
        }
        let (status, text) = send(cluster, token, route, object.unwrap_or(other))?;
        ensure!((status == 403) != has(right) && status != 401, "{route:?}: {status} {text}");
        ensure!(
            has(right) || method == "HEAD" || text.contains("this needs the r"),
            "{route:?} does not name the right: {text}"
        );
        let must_succeed = has(right)
            && method == "GET"
            && right != "swarm"
            && (object.is_some() || !path.contains('{'))
            && !["/routes/ca", "/containers/{id}/attach/ws"].contains(&path);
        ensure!(!must_succeed || status == 200, "{route:?}: {status} {text}");
        ensure!(has("all") || !text.contains("bank"), "{route:?} shows the foreign stack: {text}");
        answers += &text;
        for reference in foreign.for_path(path).filter(|_| !has("all") && has(right)) {
            let (status, text) = send(cluster, token, route, reference)?;
            ensure!(
                [403, 404].contains(&status) && (reference.contains("bank") || !text.contains("bank")),
                "{route:?} about {reference}: {status} {text}"
            );
        }
    }
    for (text, is_shown) in [
        ("shop_web", true),
        ("bank_web", has("all")),
        ("shop-value", has("deploy")),
        (CONTENT[1], has("deploy")),
        ("shop-output\n", has("logs")),
        ("SWMTKN", has("swarm")),
    ] {
        ensure!(answers.contains(text) == is_shown, "{text:?} is shown: {}", !is_shown);
    }
    Ok(())
}

/// Requests whose object is in the body.
fn create_in_the_foreign_stack(cluster: &Cluster, token: &str) -> Result<()> {
    for kind in ["services", "secrets", "configs", "networks"] {
        for (name, stack) in [("bank_new", "bank"), ("bank_new", "shop"), ("shop_new", "bank"), ("new", "")] {
            let mut spec = match kind {
                "services" => json!({"TaskTemplate": {"ContainerSpec": {"Image": "busybox"}}}),
                "networks" => json!({"Driver": "overlay"}),
                _ => json!({"Data": CONTENT[1]}),
            };
            (spec["Name"], spec["Labels"]) = (json!(name), json!({"com.docker.stack.namespace": stack}));
            let (status, answer) = open(cluster, "n1", token, &format!("POST /{kind}/create"), &spec.to_string())?;
            ensure!(status == 403, "{spec}: {}", body(answer)?);
        }
    }
    Ok(())
}

#[test]
fn every_route_answers_each_role_within_its_rights_and_stacks() -> Result<()> {
    let cluster = Cluster::up("roles", 2, 1)?;
    cluster.load_shell("n1")?;
    deploy(&cluster, "shop")?;
    deploy(&cluster, "bank")?;
    admin(&cluster, "grant add bank --port 25")?;
    eventually("the task writes its output", || {
        ensure!(admin(&cluster, "service logs shop_web")?.contains("shop-output"));
        Ok(())
    })?;
    let root = admin(&cluster, "token create bank-root --role admin")?;
    let references = [References::of(&cluster, &root, "shop")?, References::of(&cluster, &root, "bank")?];
    let foreign = || admin(&cluster, "inspect --format {{.Version.Index}} bank_web bank_key bank_file");
    let before = foreign()?;
    ensure!(routes().count() > 130 && routes().any(|(_, path)| path == "/audit"), "the reference was not read");
    let mut tokens = Vec::new();
    for (number, (flags, rights)) in ROLES.into_iter().enumerate() {
        let token = admin(&cluster, &format!("token create t{number} --role {flags}"))?;
        walk(&cluster, &token, rights, &references).with_context(|| format!("--role {flags}"))?;
        tokens.extend(flags.contains("--stack").then_some(token));
    }
    tokens.iter().try_for_each(|token| create_in_the_foreign_stack(&cluster, token))?;
    assert_eq!(foreign()?, before);

    // The newest container is a foreign one. It neither uses up a limit, nor can a filter find it.
    let list = |query: &str| open(&cluster, "n1", &tokens[0], &format!("GET /containers/json?{query}"), "");
    assert!(body(list("limit=1&filters=%7B%22scope%22:[%22cluster%22]%7D")?.1)?.contains("shop_web"));
    for filter in ["before", "since"] {
        assert_eq!(list(&format!("filters=%7B%22{filter}%22:[%22a%22]%7D"))?.0, 403);
    }

    // No header falls back to the rights of the socket, and wrong tokens don't lock a valid one out.
    assert_eq!(open(&cluster, "n2", &tokens[0], "GET /containers/json", "")?.0, 503);
    let wrong = format!("{}00000000", &root[..root.len() - 8]);
    for token in ["", "x", &wrong] {
        assert_eq!(open(&cluster, "n1", token, "GET /info", "")?.0, 401);
    }
    assert!((0..50).any(|_| open(&cluster, "n1", &wrong, "GET /info", "").is_ok_and(|(status, _)| status == 429)));
    assert_eq!(open(&cluster, "n1", &root, "GET /info", "")?.0, 200);
    cluster.down()
}
