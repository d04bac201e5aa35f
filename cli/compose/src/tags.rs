//! The YAML tags `!reset` and `!override`, with which a Compose file removes or replaces a value of the files before it.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_saphyr::Tagged;

/// Keys that lead to a value, such as `services`, `web`, `ports`.
pub(crate) type Path = Vec<String>;

/// The tags of a document.
#[derive(Debug, Default)]
pub(crate) struct Tags {
    /// Values that are removed: `!reset`.
    removed: Vec<Path>,
    /// Values that replace earlier ones, instead of being merged with them: `!override`.
    replaced: Vec<Path>,
}

impl Tags {
    /// Finds the tags in a file whose content is valid.
    ///
    /// # Errors
    /// A tag is on an item of a list, which has no name in other files.
    pub(crate) fn read(content: &str) -> Result<Self, String> {
        let mut tags = Self::default();
        if content.contains("!reset") || content.contains("!override") {
            let tree = serde_saphyr::from_str::<Tagged<YamlNode>>(content).map_err(|error| error.to_string())?;
            tags.collect(&tree, &mut Vec::new(), false)?;
        }
        Ok(tags)
    }

    fn collect(&mut self, Tagged(node, tag): &Tagged<YamlNode>, path: &mut Path, in_list: bool) -> Result<(), String> {
        let list = match tag.as_deref() {
            Some("!reset") => Some(&mut self.removed),
            Some("!override") => Some(&mut self.replaced),
            _ => None,
        };
        if let Some(list) = list {
            if in_list {
                let tag = tag.as_deref().unwrap_or_default();
                return Err(format!("{}: {tag} applies to keys: write it before the list", path.join(".")));
            }
            list.push(path.clone());
        }
        match node {
            YamlNode::Scalar => {}
            YamlNode::List(items) => items.iter().try_for_each(|item| self.collect(item, path, true))?,
            YamlNode::Mapping(members) => {
                for (key, value) in members {
                    path.push(key.clone());
                    self.collect(value, path, in_list)?;
                    path.pop();
                }
            }
        }
        Ok(())
    }

    /// Removes the values that have the tag `!reset` from the document with these tags.
    pub(crate) fn remove_own(&self, document: &mut Value) {
        self.removed.iter().for_each(|path| remove(document, path));
    }

    /// Applies the `!reset` and `!override` tags to the previous document. `prefix`: the path of that document in the
    /// project.
    pub(crate) fn remove_earlier(&self, earlier: &mut Value, prefix: &[&str]) {
        for path in self.removed.iter().chain(&self.replaced) {
            if path.len() > prefix.len() && path.iter().zip(prefix).all(|(key, wanted)| key == wanted) {
                remove(earlier, &path[prefix.len()..]);
            }
        }
    }
}

fn remove(document: &mut Value, path: &[String]) {
    let Some((last, parents)) = path.split_last() else { return };
    let parent = parents.iter().try_fold(document, |value, key| value.get_mut(key));
    if let Some(members) = parent.and_then(Value::as_object_mut) {
        members.remove(last);
    }
}

/// The structure of a document.
enum YamlNode {
    Scalar,
    List(Vec<Tagged<YamlNode>>),
    Mapping(BTreeMap<String, Tagged<YamlNode>>),
}

impl<'de> Deserialize<'de> for YamlNode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

macro_rules! scalars {
    ($($method:ident($type:ty))*) => {$(
        fn $method<E>(self, _: $type) -> Result<YamlNode, E> {
            Ok(YamlNode::Scalar)
        }
    )*};
}

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = YamlNode;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    scalars! { visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_f64(f64) visit_str(&str) visit_bytes(&[u8]) }

    fn visit_unit<E>(self) -> Result<YamlNode, E> {
        Ok(YamlNode::Scalar)
    }

    fn visit_none<E>(self) -> Result<YamlNode, E> {
        Ok(YamlNode::Scalar)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<YamlNode, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(YamlNode::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<YamlNode, A::Error> {
        let mut mapping = BTreeMap::new();
        while let Some((key, value)) = members.next_entry()? {
            mapping.insert(key, value);
        }
        Ok(YamlNode::Mapping(mapping))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn tags_are_found_by_the_keys_of_their_values() {
        let text = "services:\n  web:\n    ports: !override ['80:80']\n    environment:\n      A: !reset null\n      B: 1\n\
                    volumes: !reset {}\n";
        let tags = Tags::read(text).unwrap();
        assert_eq!(tags.replaced, [["services", "web", "ports"]]);
        assert_eq!(tags.removed, [vec!["services", "web", "environment", "A"], vec!["volumes"]]);
        let error = Tags::read("services: { web: { ports: [!reset 80] } }").unwrap_err();
        assert!(error.starts_with("services.web.ports: !reset applies to keys"), "{error}");
    }
}
