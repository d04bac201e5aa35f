//! Translates the labels of Traefik into those of routers, for a warning. Called by the validation of services.
//!
//! It names each label that it can't translate, because that label may be a protection.

use std::collections::{BTreeMap, BTreeSet};

use skep_common::labels::{
    self, ALLOW_FROM, HTTP, HTTP_BASIC_AUTH, HTTP_COMPRESS, HTTP_FORWARD_AUTH, HTTP_FORWARD_AUTH_HEADERS, HTTP_H2C,
    HTTP_MAX_BODY, HTTP_PORT, HTTP_STICKY, HTTP_STRIP_PREFIX, HTTP_TASK_TLS, HTTP_TLS, Labels, Object,
};
use skep_common::text;
use skep_proto::v1::ServiceSpec;
use skep_state::State;

const PREFIX: &str = "traefik.";
const ROUTERS: &str = "traefik.http.routers.";
const SERVICES: &str = "traefik.http.services.";
const MIDDLEWARES: &str = "traefik.http.middlewares.";
/// The usual names of entry points for ports 80 and 443. Another one may be open to few clients only.
const PUBLIC_ENTRYPOINTS: [&str; 5] = ["web", "http", "websecure", "web-secure", "https"];
/// The most labels that are translated, and the longest value. They limit the work and the warning.
const MAX_LABELS: usize = 100;
const MAX_VALUE: usize = 1000;
/// The most addresses in a rule, and its deepest parentheses.
const MAX_ADDRESSES: usize = 50;
const MAX_DEPTH: usize = 8;
/// The most characters of each of the two lists in the warning.
const MAX_SHOWN: usize = 2000;

/// The warning for a service without a host name that has labels for Traefik, if no service runs Traefik.
pub fn warning(state: &State, spec: &ServiceSpec) -> Option<String> {
    let all = spec.task().container().labels.iter().chain(&spec.annotations().labels);
    let own = all.filter(|(name, _)| name.starts_with(PREFIX));
    let given: Labels = own.map(|(name, value)| (name.to_ascii_lowercase(), value.clone())).collect();
    let is_routed = !given.is_empty() && given.get("traefik.enable").is_none_or(|value| value != "false");
    let mut others = state.services().filter(|service| !service.removing);
    if !is_routed || is_traefik(spec) || others.any(|service| is_traefik(service.spec())) {
        return None;
    }
    Some(format!("Labels: no service runs Traefik, so traefik.* has no effect; {}", advice(given)))
}

fn is_traefik(spec: &ServiceSpec) -> bool {
    let container = spec.task().container();
    let name = container.image.rsplit('/').next().and_then(|name| name.split([':', '@']).next()).unwrap_or_default();
    let mut words = container.command.iter().chain(&container.args).chain(&container.env);
    name.ends_with("traefik")
        || words.any(|word| word.starts_with("--providers.") || word.starts_with("TRAEFIK_PROVIDERS_"))
}

fn advice(given: Labels) -> String {
    let mut translation = Translation { given, ..Translation::default() };
    if translation.given.len() <= MAX_LABELS && translation.given.values().all(|value| value.len() <= MAX_VALUE) {
        translation.run();
    }
    let Translation { given, used, labels, missing, has_mixed_routers, .. } = translation;
    if labels::check(Object::Service, &labels, &[]).is_err() || HTTP.text(&labels).is_none() {
        return format!("give the service a host name with the label {HTTP}");
    }
    let list = |words: Vec<String>| text::line(&words.join(" "), MAX_SHOWN);
    let pairs = list(labels.iter().map(|(name, value)| format!("{name}={value}")).collect());
    let left = list(missing.into_iter().chain(given.into_keys().filter(|name| !used.contains(name))).collect());
    let mixed = if has_mixed_routers { "; each setting then applies to all names" } else { "" };
    let left = if left.is_empty() { left } else { format!("; not translated: {left}") };
    format!("use these labels of the service: {pairs}{mixed}{left}")
}

#[derive(Default)]
struct Translation {
    /// The labels of Traefik, with their names in lower case.
    given: Labels,
    /// Those of the names that are translated, or that need no counterpart.
    used: BTreeSet<String>,
    labels: Labels,
    /// For labels of routers, the value of the middleware that each translates.
    sources: BTreeMap<&'static str, String>,
    /// Middlewares that other labels than these define.
    missing: BTreeSet<String>,
    /// Whether the names of the service have different settings.
    has_mixed_routers: bool,
}

impl Translation {
    fn run(&mut self) {
        for unneeded in ["traefik.enable", "traefik.docker.", "traefik.swarm.", "traefik.constraint-label"] {
            self.take_all(unneeded);
        }
        let (mut ports, mut variants, mut is_plain) =
            (Vec::<(Option<String>, Vec<String>)>::new(), BTreeSet::new(), true);
        for router in self.names(ROUTERS) {
            let key = |name: &str| format!("{ROUTERS}{router}.{name}");
            let Some(addresses) = self.given.get(&key("rule")).and_then(|rule| addresses(rule)) else { continue };
            self.take(&key("rule"));
            let entrypoints = self.given.get(&key("entrypoints")).cloned().unwrap_or_default();
            if entrypoints.split(',').all(|name| PUBLIC_ENTRYPOINTS.contains(&name.trim())) {
                self.take(&key("entrypoints"));
            }
            let has_tls = self.take(&key("tls")).is_some_and(|value| value != "false")
                | self.take_all(&key("tls.certresolver"))
                | self.take_all(&key("tls.domains"));
            let (mut settings, mut redirects) = (Labels::new(), false);
            for name in self.take(&key("middlewares")).iter().flat_map(|names| names.split(',')) {
                redirects |= self.middleware(name.trim(), &addresses, &mut settings);
            }
            let (port, is_plain_entry) =
                (self.service(&key("service"), &mut settings), matches!(&*entrypoints, "web" | "http"));
            is_plain &= is_plain_entry && !has_tls && !redirects;
            // Routers redirect to HTTPS by themselves.
            if !(redirects && is_plain_entry) {
                variants.insert(settings.clone());
            }
            self.labels.append(&mut settings);
            let new: Vec<_> =
                addresses.into_iter().filter(|address| !ports.iter().any(|(_, old)| old.contains(address))).collect();
            match ports.iter_mut().find(|(known, _)| *known == port) {
                Some((_, known)) => known.extend(new),
                None => ports.extend((!new.is_empty()).then_some((port, new))),
            }
        }
        // Only the first port may be that of the image.
        ports.sort();
        for (position, (port, addresses)) in ports.into_iter().enumerate() {
            match port {
                Some(port) if position > 0 => drop(self.labels.insert(format!("{HTTP}.{port}"), addresses.join(","))),
                port => {
                    HTTP.set(&mut self.labels, addresses.join(","));
                    port.into_iter().for_each(|port| HTTP_PORT.set(&mut self.labels, port));
                }
            }
        }
        if is_plain {
            HTTP_TLS.set(&mut self.labels, false);
        }
        self.has_mixed_routers = variants.len() > 1;
    }

    /// Translates the service of a router, which the label `key` names unless there is only one. Returns its port.
    fn service(&mut self, key: &str, settings: &mut Labels) -> Option<String> {
        let known = self.names(SERVICES);
        let name = match self.given.get(key) {
            Some(name) => known.get(&plain_name(name))?,
            None => known.first().filter(|_| known.len() == 1)?,
        };
        self.take(key);
        let key = |option: &str| format!("{SERVICES}{name}.loadbalancer.{option}");
        match self.take(&key("server.scheme")).as_deref() {
            Some("https") => HTTP_TASK_TLS.set(settings, true),
            Some("h2c") => HTTP_H2C.set(settings, true),
            _ => {}
        }
        if self.take_all(&key("sticky")) {
            HTTP_STICKY.set(settings, true);
        }
        self.take(&key("server.port"))
    }

    /// Translates a middleware of the router for `addresses`. Returns whether it redirects to HTTPS.
    fn middleware(&mut self, name: &str, addresses: &[String], settings: &mut Labels) -> bool {
        let key = |option: &str| format!("{MIDDLEWARES}{}.{option}", plain_name(name));
        if !self.names(MIDDLEWARES).contains(&plain_name(name)) {
            self.missing.insert(format!("middleware:{name}"));
        }
        for (option, label) in [
            ("ipallowlist.sourcerange", ALLOW_FROM.name),
            ("ipwhitelist.sourcerange", ALLOW_FROM.name),
            ("buffering.maxrequestbodybytes", HTTP_MAX_BODY.name),
        ] {
            settings.extend(self.take_for(label, &key(option)).map(|value| (label.to_owned(), value)));
        }
        if let Some(url) = self.take_for(HTTP_FORWARD_AUTH.name, &key("forwardauth.address")) {
            let address = url.split_once("://").map_or(&*url, |(_, address)| address);
            let path = address.find('/').map_or("", |start| &address[start..]);
            // The label needs the full name of a service, which the address need not have.
            HTTP_FORWARD_AUTH.set(settings, format_args!("SERVICE{path}"));
            let label = HTTP_FORWARD_AUTH_HEADERS.name;
            let headers = self.take_for(label, &key("forwardauth.authresponseheaders"));
            settings.extend(headers.map(|value| (label.to_owned(), value)));
        }
        // The hashes of passwords must not appear in a warning.
        for option in ["basicauth.users", "basicauth.usersfile"] {
            if self.take_for(HTTP_BASIC_AUTH.name, &key(option)).is_some() {
                HTTP_BASIC_AUTH.set(settings, "SECRET");
            }
        }
        if self.take_all(&key("compress")) {
            HTTP_COMPRESS.set(settings, true);
        }
        let is_own =
            |prefix: &str| addresses.iter().any(|address| address.ends_with(prefix.trim().trim_end_matches('/')));
        let stripped = key("stripprefix.prefixes");
        if self.given.get(&stripped).is_some_and(|prefixes| prefixes.split(',').all(is_own)) {
            self.take(&stripped);
            HTTP_STRIP_PREFIX.set(settings, true);
        }
        self.take_all(&key("redirectscheme"))
    }

    /// The names of the routers, services or middlewares that the labels define.
    fn names(&self, kind: &str) -> BTreeSet<String> {
        self.given.keys().filter_map(|name| Some(name.strip_prefix(kind)?.split('.').next()?.to_owned())).collect()
    }

    fn take(&mut self, name: &str) -> Option<String> {
        self.used.insert(name.to_owned());
        self.given.get(name).cloned()
    }

    /// Uses `name` for `label`, unless that already stands for another value: a service has each label once.
    fn take_for(&mut self, label: &'static str, name: &str) -> Option<String> {
        let value = self.given.get(name)?.replace(' ', "");
        if *self.sources.entry(label).or_insert_with(|| value.clone()) != value {
            return None;
        }
        self.used.insert(name.to_owned());
        Some(value)
    }

    /// Uses the labels whose names begin with `start`. Returns whether one of them is not `false`.
    fn take_all(&mut self, start: &str) -> bool {
        let found: BTreeMap<_, _> = self.given.iter().filter(|(name, _)| name.starts_with(start)).collect();
        self.used.extend(found.keys().map(|name| (*name).clone()));
        found.values().any(|value| *value != "false")
    }
}

/// A name as it is in the names of labels: in lower case, and without its provider if that reads labels.
fn plain_name(name: &str) -> String {
    name.trim_end_matches("@swarm").trim_end_matches("@docker").to_ascii_lowercase()
}

/// A host name and a path prefix. An empty one matches all.
type Condition<'a> = (&'a str, &'a str);

/// The addresses of a rule. `None`: it has other conditions than `Host` and `PathPrefix`, or matches all hosts.
fn addresses(rule: &str) -> Option<Vec<String>> {
    let rule = rule.replace(' ', "").replace('"', "`");
    let mut rest = rule.as_str();
    let conditions = alternatives(&mut rest, 0).filter(|_| rest.is_empty())?;
    let address = |(host, prefix): Condition<'_>| format!("{host}{}", prefix.trim_end_matches('/'));
    conditions.into_iter().map(|condition| (!condition.0.is_empty()).then(|| address(condition))).collect()
}

/// Takes `A && B || C` from the start of `rest`.
fn alternatives<'a>(rest: &mut &'a str, depth: usize) -> Option<Vec<Condition<'a>>> {
    let mut found = Vec::new();
    loop {
        let mut all = operand(rest, depth)?;
        while skip(rest, "&&") {
            let others = operand(rest, depth)?;
            let only = |one: &'a str, other: &'a str| {
                if one.is_empty() { Some(other) } else { other.is_empty().then_some(one) }
            };
            let pairs = all.iter().flat_map(|one| others.iter().map(move |other| (one, other))).take(MAX_ADDRESSES + 1);
            all = pairs.map(|(one, other)| only(one.0, other.0).zip(only(one.1, other.1))).collect::<Option<_>>()?;
        }
        found.append(&mut all);
        if !skip(rest, "||") {
            return (found.len() <= MAX_ADDRESSES).then_some(found);
        }
    }
}

/// Takes a matcher, or a rule in parentheses.
fn operand<'a>(rest: &mut &'a str, depth: usize) -> Option<Vec<Condition<'a>>> {
    if depth < MAX_DEPTH && skip(rest, "(") {
        return alternatives(rest, depth + 1).filter(|_| skip(rest, ")"));
    }
    let (call, after) = rest.split_once("`)")?;
    let (matcher, values) = call.split_once("(`")?;
    *rest = after;
    let condition = |value| match matcher {
        "Host" => Some((value, "")),
        "PathPrefix" => Some(("", value)),
        _ => None,
    };
    values.split("`,`").map(condition).collect()
}

fn skip(rest: &mut &str, start: &str) -> bool {
    rest.strip_prefix(start).map(|after| *rest = after).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_translated_or_named() {
        for (given, expected) in [
            (
                "routers.a.rule=(Host(`a.test`) || Host(`b.test`,`c.test`)) && PathPrefix(`/x/`)\n\
                 routers.a.middlewares=cut,office@swarm,sso@file,slow\nrouters.a.tls.certresolver=le\n\
                 middlewares.cut.stripprefix.prefixes=/x\nmiddlewares.office.ipallowlist.sourcerange=10.0.0.0/8, ::1\n\
                 middlewares.slow.ratelimit.average=5\nservices.s.loadbalancer.server.port=8443\n\
                 services.s.loadbalancer.server.scheme=https",
                ": skep.allow-from=10.0.0.0/8,::1 skep.http=a.test/x,b.test/x,c.test/x skep.http.port=8443 \
                 skep.http.strip-prefix=true skep.http.task-tls=true; \
                 not translated: middleware:sso@file traefik.http.middlewares.slow.ratelimit.average",
            ),
            (
                "routers.a.rule=Host(`console.test`)\nrouters.a.service=ui\nrouters.a.middlewares=lock\n\
                 routers.b.rule=Host(`s3.test`)\nrouters.b.service=api\nmiddlewares.lock.basicauth.users=ann:hash\n\
                 services.api.loadbalancer.server.port=9000\nservices.ui.loadbalancer.server.port=9001",
                ": skep.http=s3.test skep.http.9001=console.test skep.http.basic-auth=SECRET skep.http.port=9000; \
                 each setting then applies to all names",
            ),
            (
                "routers.a.rule=Host(`a.test`)\nrouters.a.entrypoints=web\nrouters.a.middlewares=up\n\
                 middlewares.up.redirectscheme.scheme=https\nrouters.b.rule=Host(`a.test`)\nrouters.b.tls=true",
                ": skep.http=a.test",
            ),
            (
                "routers.a.rule=Host(`a.test`)\nrouters.a.entrypoints=web\nrouters.b.rule=Host(`b.test`) && Method(`GET`)",
                ": skep.http=a.test skep.http.tls=false; not translated: traefik.http.routers.b.rule",
            ),
            (
                "routers.a.rule=Host(`a.test`)\nrouters.a.middlewares=f,g,u,v\nrouters.a.entrypoints=internal\n\
                 middlewares.f.forwardauth.address=http://f/x\nmiddlewares.g.forwardauth.address=http://g/x\n\
                 middlewares.u.basicauth.users=ann:hash\nmiddlewares.v.basicauth.users=bob:hash",
                "skep.http.forward-auth=SERVICE/x; not translated: traefik.http.middlewares.g.forwardauth.address \
                 traefik.http.middlewares.v.basicauth.users traefik.http.routers.a.entrypoints",
            ),
            (
                "routers.a.rule=Host(`a.test`) && PathPrefix(`/admin`)\nrouters.a.middlewares=few\n\
                 routers.b.rule=Host(`a.test`)\nrouters.b.middlewares=many\n\
                 middlewares.few.ipallowlist.sourcerange=10.1.0.0/16\nmiddlewares.many.ipwhitelist.sourcerange=10.0.0.0/8",
                ": skep.allow-from=10.1.0.0/16 skep.http=a.test/admin,a.test; each setting then applies to all names; \
                 not translated: traefik.http.middlewares.many.ipwhitelist.sourcerange",
            ),
            ("routers.a.rule=Host(`a.test`) && !PathPrefix(`/admin`)", "a host name with the label skep.http"),
            ("routers.a.rule=Host(`\x1b[2J`)", "a host name with the label skep.http"),
        ] {
            let pairs = given.lines().filter_map(|line| line.split_once('='));
            let advice =
                advice(pairs.map(|(name, value)| (format!("traefik.http.{name}"), value.to_owned())).collect());
            assert!(advice.ends_with(expected), "{advice}");
        }
    }
}
