//! Finds out from a request's URI which container or node it is about. Pure.

use http::{Method, Uri};
use serde_json::{Map, Value};

/// The path suffixes that can follow a container's name in a path. The longest comes first.
const ACTIONS: [&str; 20] = [
    "attach/ws",
    "port-forward",
    "archive",
    "changes",
    "restart",
    "unpause",
    "attach",
    "export",
    "rename",
    "resize",
    "update",
    "pause",
    "start",
    "stats",
    "exec",
    "json",
    "kill",
    "logs",
    "stop",
    "wait",
];
/// The path suffix of `docker top`, which is matched like those in `ACTIONS`.
const TOP: &str = "top";
/// The shortest prefix of an id that identifies a container of another node: lists show that many characters.
pub(super) const SHORT_ID: usize = 12;

/// The container that a request is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ContainerPath {
    /// Id or host name of its node, if the client gave one: `n2/web`.
    pub(super) node: Option<String>,
    /// Id or name.
    pub(super) container: String,
    /// The rest of the path, e.g. `/exec`; empty for the container itself.
    pub(super) action: String,
}

impl ContainerPath {
    /// Parses the path of a request; `None` if it is not about one container.
    pub(super) fn parse(method: &Method, path: &str) -> Option<Self> {
        let path = path.strip_prefix("/containers/")?.replace("%2F", "/").replace("%2f", "/");
        let is_action =
            |action: &&str| path.strip_suffix(*action).is_some_and(|rest| rest.ends_with('/') && rest.len() > 1);
        let action = ACTIONS.iter().chain([&TOP]).find(|action| is_action(action));
        let (name, action) = match action {
            Some(action) => (&path[..path.len() - action.len() - 1], format!("/{action}")),
            None if method == Method::DELETE => (path.as_str(), String::new()),
            None => return None,
        };
        let (node, container) = split_node(name);
        let is_name = !container.is_empty() && !container.contains('/');
        is_name.then(|| Self { node: node.map(str::to_owned), container: container.to_owned(), action })
    }

    /// The path of the same request about a container's id or name on its own node.
    pub(super) fn with_container(&self, container: &str) -> String {
        format!("/containers/{container}{}", self.action)
    }
}

/// Splits `n2/web` into the node and the container; `web` and `/web` have no node.
pub(super) fn split_node(name: &str) -> (Option<&str>, &str) {
    name.split_once('/').map_or((None, name), |(node, container)| ((!node.is_empty()).then_some(node), container))
}

/// Whether a path is that of `network connect` or `network disconnect`.
pub(super) fn is_network_change(path: &str) -> bool {
    matches!(path.strip_prefix("/networks/").and_then(|rest| rest.split_once('/')), Some((_, "connect" | "disconnect")))
}

/// The path suffixes that can follow a volume's name in a path.
const VOLUME_ACTIONS: [&str; 3] = ["backup", "backups", "restore"];

/// Splits the path of a request about a volume that is named with its node: `/volumes/n2/data` into `n2` and `/volumes/data`.
pub(super) fn volume_path(method: &Method, path: &str) -> Option<(String, String)> {
    let rest = path.strip_prefix("/volumes/")?;
    let (node, volume) = match rest.replace("%2f", "%2F").split_once("%2F") {
        Some((node, volume)) => (node.to_owned(), volume.to_owned()),
        None => {
            let (node, volume) = rest.split_once('/')?;
            // `/volumes/data/backup` is about the volume `data`.
            if method != Method::GET && VOLUME_ACTIONS.contains(&volume) {
                return None;
            }
            (node.to_owned(), volume.to_owned())
        }
    };
    (!node.is_empty() && !volume.is_empty()).then(|| (node, format!("/volumes/{volume}")))
}

/// The id of the process in the path of a request about an additional process of a container.
pub(super) fn exec_id(path: &str) -> Option<&str> {
    path.strip_prefix("/exec/")?.split('/').next().filter(|id| is_id(id))
}

/// Whether a text can be a container's id, or the start of one as lists show it.
pub(super) fn is_id(text: &str) -> bool {
    text.len() >= SHORT_ID && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// A URI with another path and the same query.
pub(super) fn with_path(uri: &Uri, path: &str) -> Option<Uri> {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    format!("{path}{query}").parse().ok()
}

/// Removes a filter from the `filters` parameter of a URI. Returns its values and the URI without it; `None` if it has no such
/// filter.
pub(super) fn take_filter(uri: &Uri, name: &str) -> Option<(Vec<String>, Uri)> {
    let mut taken = None;
    let rest = change_filters(uri, |filters| taken = filters.remove(name))?;
    let values = match taken? {
        Value::Array(values) => values.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        Value::Object(values) => {
            values.into_iter().filter(|(_, chosen)| chosen == &Value::Bool(true)).map(|(value, _)| value).collect()
        }
        _ => return None,
    };
    Some((values, rest))
}

/// Changes the `filters` parameter of a URI; `None` if it has none.
pub(super) fn change_filters(uri: &Uri, change: impl FnOnce(&mut Map<String, Value>)) -> Option<Uri> {
    let mut pairs: Vec<_> = form_urlencoded::parse(uri.query()?.as_bytes()).into_owned().collect();
    let (_, text) = pairs.iter_mut().find(|(key, _)| key == "filters")?;
    let mut filters = serde_json::from_str(text).ok()?;
    change(&mut filters);
    *text = Value::Object(filters).to_string();
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
    format!("{}?{query}", uri.path()).parse().ok()
}

/// The value of a query parameter, unless it is empty.
pub(super) fn parameter(uri: &Uri, name: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(uri.query()?.as_bytes());
    pairs.find(|(key, value)| key == name && !value.is_empty()).map(|(_, value)| value.into_owned())
}

/// Whether a URI has a query parameter with a value.
pub(super) fn has_parameter(uri: &Uri, name: &str) -> bool {
    parameter(uri, name).is_some()
}

/// Replaces a query parameter of a URI.
pub(super) fn set_parameter(uri: &Uri, name: &str, value: &str) -> Option<Uri> {
    let others = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).filter(|(key, _)| key != name);
    let mut query = form_urlencoded::Serializer::new(String::new());
    let query = query.extend_pairs(others).append_pair(name, value).finish();
    format!("{}?{query}", uri.path()).parse().ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn paths_name_a_container_and_perhaps_its_node() {
        for (method, path, expected) in [
            (Method::GET, "/containers/web.2/json", Some((None, "web.2", "/json"))),
            (Method::GET, "/containers/n2/web.2/json", Some((Some("n2"), "web.2", "/json"))),
            (Method::POST, "/containers/n2%2Fweb/exec", Some((Some("n2"), "web", "/exec"))),
            (Method::GET, "/containers/web/attach/ws", Some((None, "web", "/attach/ws"))),
            (Method::GET, "/containers/json/top", Some((None, "json", "/top"))),
            (Method::DELETE, "/containers/web", Some((None, "web", ""))),
            (Method::DELETE, "/containers/n2/web", Some((Some("n2"), "web", ""))),
            (Method::DELETE, "/containers/%2Fweb", Some((None, "web", ""))),
            (Method::GET, "/containers/json", None),
            (Method::POST, "/containers/create", None),
            (Method::GET, "/containers//json", None),
            (Method::GET, "/containers/a/b/c/json", None),
            (Method::GET, "/images/json", None),
        ] {
            let found = ContainerPath::parse(&method, path);
            let found = found.as_ref().map(|f| (f.node.as_deref(), f.container.as_str(), f.action.as_str()));
            assert_eq!(found, expected, "{path}");
        }
    }

    #[test]
    fn paths_name_a_volume_with_its_node() {
        for (method, path, expected) in [
            (Method::GET, "/volumes/n2/data", Some(("n2", "/volumes/data"))),
            (Method::DELETE, "/volumes/n2%2Fdata", Some(("n2", "/volumes/data"))),
            (Method::POST, "/volumes/n2%2Fdata/backup", Some(("n2", "/volumes/data/backup"))),
            (Method::GET, "/volumes/n2/backup", Some(("n2", "/volumes/backup"))),
            (Method::DELETE, "/volumes/data/backup", None),
            (Method::POST, "/volumes/data/restore", None),
            (Method::GET, "/volumes/data", None),
            (Method::GET, "/volumes/", None),
            (Method::GET, "/volumes", None),
        ] {
            let found = volume_path(&method, path);
            let found = found.as_ref().map(|(node, path)| (node.as_str(), path.as_str()));
            assert_eq!(found, expected, "{method} {path}");
        }
    }

    #[test]
    fn a_filter_is_taken_out_of_the_query() {
        let uri = |filters: &str| -> Uri {
            let query = form_urlencoded::Serializer::new(String::new())
                .extend_pairs([("all", "1"), ("filters", filters)])
                .finish();
            format!("/containers/json?{query}").parse().unwrap()
        };
        for (given, values, rest) in [
            (r#"{"scope":["swarm"],"name":["a"]}"#, vec!["swarm"], r#"{"name":["a"]}"#),
            (r#"{"scope":{"swarm":true,"local":false}}"#, vec!["swarm"], "{}"),
        ] {
            let expected = (values.into_iter().map(str::to_owned).collect(), uri(rest));
            assert_eq!(take_filter(&uri(given), "scope"), Some(expected));
        }
        assert_eq!(take_filter(&uri(r#"{"name":["a"]}"#), "scope"), None);
        assert_eq!(take_filter(&"/containers/json".parse().unwrap(), "scope"), None);
    }
}
