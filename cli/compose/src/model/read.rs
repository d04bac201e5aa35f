//! Reads the merged document into its types.
//!
//! After variables are replaced, any value may be a text, so numbers and booleans are also parsed from texts. Each key
//! of a mapping is a field of its type, an extension (`x-…`), one of the [other keys](super::other_keys), or an error:
//! none can get lost.

use std::fmt::Display;

use serde::Deserialize;
use serde::de::{self, DeserializeSeed, IntoDeserializer, Visitor};

use super::ComposeFile;
use super::other_keys::{self, OtherKey, PathStep, place};
use crate::error::{Error, Problem, Result};
use crate::syntax::{Members, Yaml};

/// How similar a key has to be to a wrong one to be suggested, from 0 to 1.
const MIN_SIMILARITY: f64 = 0.8;
/// Maximum number of unknown keys that are reported.
const MAX_UNKNOWN: usize = 20;

/// The typed document, and its keys that are not honoured.
pub(crate) fn read(document: Yaml) -> Result<(ComposeFile, Vec<OtherKey>)> {
    if document.get("services").is_none() {
        return Err(Problem::Expected("a Compose file: a mapping with the key \"services\"").at("the project"));
    }
    let mut walk = DocumentWalk::default();
    let file = ComposeFile::deserialize(YamlReader { value: document, walk: &mut walk });
    // After an error, the path still leads to its place.
    let file = file.map_err(|error| error.problem.at(place(&walk.path)))?;
    Error::all(walk.unknown)?;
    Ok((file, walk.other_keys))
}

#[derive(Default)]
struct DocumentWalk {
    path: Vec<PathStep>,
    other_keys: Vec<OtherKey>,
    unknown: Vec<Error>,
}

impl DocumentWalk {
    fn descend<'de, S: DeserializeSeed<'de>>(&mut self, step: PathStep, value: Yaml, seed: S) -> Result<S::Value> {
        self.path.push(step);
        let read = seed.deserialize(YamlReader { value, walk: self })?;
        self.path.pop();
        Ok(read)
    }

    /// Records a key that is no field of its section.
    fn set_aside(&mut self, section: &str, fields: &'static [&'static str], key: String, value: Yaml) {
        let rule = other_keys::of_section(section).find(|(known, _)| *known == key).map(|(_, rule)| rule);
        if rule.is_none() && self.unknown.len() < MAX_UNKNOWN {
            let known = fields.iter().copied().chain(other_keys::of_section(section).map(|(known, _)| known));
            let rated = known.map(|known| (strsim::jaro_winkler(&key, known), known));
            let best = rated.filter(|(similarity, _)| *similarity >= MIN_SIMILARITY).max_by(|a, b| a.0.total_cmp(&b.0));
            let path = [&self.path[..], &[PathStep::Key(key.clone())]].concat();
            self.unknown.push(Problem::UnknownKey(best.map(|(_, known)| known)).at(place(&path)));
        }
        if let Some(rule) = rule {
            self.other_keys.push(OtherKey { parent: self.path.clone(), key, value, rule });
        }
    }
}

struct YamlReader<'a> {
    value: Yaml,
    walk: &'a mut DocumentWalk,
}

impl YamlReader<'_> {
    fn parsed<T: std::str::FromStr>(&self, expected: &'static str) -> Result<T> {
        self.value.scalar().and_then(|text| text.parse().ok()).ok_or_else(|| Problem::Expected(expected).into())
    }
}

/// The members of a mapping. A key without a value counts as an empty one.
fn members(value: Yaml) -> Result<Members> {
    match value {
        Yaml::Null => Ok(Members::new()),
        Yaml::Mapping(members) => Ok(members),
        _ => Err(Problem::Expected("a mapping: key: value").into()),
    }
}

macro_rules! integers {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            visitor.visit_i64(self.parsed("a whole number")?)
        }
    )*};
}

impl<'de> de::Deserializer<'de> for YamlReader<'_> {
    type Error = Error;

    serde::forward_to_deserialize_any! {
        i8 i16 i32 u8 u64 f32 char str bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct identifier ignored_any
    }

    integers! { deserialize_i64 deserialize_u16 deserialize_u32 }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.value {
            Yaml::Integer(number) => visitor.visit_i64(number),
            _ => self.deserialize_string(visitor),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.value.scalar().unwrap_or_default().to_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => visitor.visit_bool(true),
            "false" | "no" | "n" | "off" => visitor.visit_bool(false),
            _ => Err(Problem::Expected("true or false").into()),
        }
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        const EXPECTED: &str = "a number between 0 and 1000000";
        let number = Some(self.parsed::<f64>(EXPECTED)?).filter(|number| (0.0..=1e6).contains(number));
        visitor.visit_f64(number.ok_or(Problem::Expected(EXPECTED))?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.value {
            Yaml::Text(text) => visitor.visit_string(text),
            // A label without a value.
            Yaml::Null if matches!(self.walk.path.last(), Some(PathStep::Key(_))) => visitor.visit_str(""),
            other => visitor.visit_string(other.scalar().ok_or(Problem::Expected("a text"))?),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.value == Yaml::Null { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let Yaml::List(items) = self.value else { return Err(Problem::Expected("a list").into()) };
        visitor.visit_seq(ItemReader { items: items.into_iter().enumerate(), walk: self.walk })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_map(MemberReader { members: members(self.value)?.into_iter(), current: None, walk: self.walk })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        section: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let mut known = Members::new();
        for (key, value) in members(self.value)? {
            if fields.contains(&key.as_str()) {
                known.extend((value != Yaml::Null).then_some((key, value)));
            } else if !key.starts_with("x-") {
                self.walk.set_aside(section, fields, key, value);
            }
        }
        visitor.visit_map(MemberReader { members: known.into_iter(), current: None, walk: self.walk })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        words: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let word = self.value.scalar().filter(|word| words.contains(&word.as_str())).ok_or(Problem::NotOneOf(words))?;
        visitor.visit_enum(IntoDeserializer::<Error>::into_deserializer(word))
    }
}

struct ItemReader<'a> {
    items: std::iter::Enumerate<std::vec::IntoIter<Yaml>>,
    walk: &'a mut DocumentWalk,
}

impl<'de> de::SeqAccess<'de> for ItemReader<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        self.items.next().map(|(index, item)| self.walk.descend(PathStep::Index(index), item, seed)).transpose()
    }
}

struct MemberReader<'a> {
    members: std::collections::btree_map::IntoIter<String, Yaml>,
    /// The member whose key was read.
    current: Option<(String, Yaml)>,
    walk: &'a mut DocumentWalk,
}

impl<'de> de::MapAccess<'de> for MemberReader<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        self.current = self.members.next();
        let key = self.current.as_ref().map(|(key, _)| IntoDeserializer::<Error>::into_deserializer(key.as_str()));
        key.map(|key| seed.deserialize(key)).transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        let (key, value) = self.current.take().unwrap_or_default();
        self.walk.descend(PathStep::Key(key), value, seed)
    }
}

impl de::Error for Error {
    fn custom<T: Display>(message: T) -> Self {
        Problem::OutOfRange(message.to_string()).into()
    }

    fn invalid_value(value: de::Unexpected<'_>, _: &dyn de::Expected) -> Self {
        Self::custom(format_args!("the {value} is out of range"))
    }
}
