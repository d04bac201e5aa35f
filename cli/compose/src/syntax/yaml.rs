//! Builds the values of a YAML file from the events of its parser.
//!
//! The deserializer of the parser's crate is not used: it has other rules for scalars than Compose, it drops the tags
//! `!reset` and `!override`, and it limits the number of aliases instead of the memory that they need.

use std::collections::BTreeMap;

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, StrInput, Tag};

use super::{Members, Yaml, scalars};
use crate::budget::Budget;
use crate::error::Problem;
use crate::syntax::cost::{MAPPING_BYTES, MAX_NESTING, VALUE_BYTES};

/// The key that inserts the members of other mappings.
const MERGE_KEY: &str = "<<";

/// A value, with the effect of the tags in it.
#[derive(Clone, Default)]
pub(crate) struct TaggedYaml {
    /// The value without the members that have the tag `!reset`.
    pub(crate) value: Yaml,
    /// The paths of the members with `!reset` or `!override`. Both remove the value that earlier files have there.
    pub(crate) replaced: Vec<Vec<String>>,
    is_reset: bool,
}

impl TaggedYaml {
    /// Removes what the tags replace from an earlier value. `prefix`: the path of that value in its document.
    pub(crate) fn remove_replaced(&self, earlier: &mut Yaml, prefix: &[String]) {
        for (last, parents) in self.replaced.iter().filter_map(|path| path.strip_prefix(prefix)?.split_last()) {
            if let Some(parent) = parents.iter().try_fold(&mut *earlier, |value, key| value.get_mut(key)) {
                parent.remove(last);
            }
        }
    }

    fn spend(&self, budget: &Budget) -> Result<(), Problem> {
        budget.spend(self.replaced.iter().flatten().map(|key| VALUE_BYTES + key.len()).sum())?;
        budget.spend_value(&self.value)
    }
}

/// The documents of a file.
pub(crate) fn parse(text: &str, budget: &Budget) -> Result<Vec<TaggedYaml>, Problem> {
    let mut composer = Composer { parser: Parser::new_from_str(text), anchors: BTreeMap::new(), line: 1, budget };
    let mut documents = Vec::new();
    loop {
        match composer.next()? {
            Event::StreamEnd { .. } => return Ok(documents),
            Event::DocumentStart { .. } => {
                let first = composer.next()?;
                documents.push(composer.node(first, 0)?);
            }
            _ => {}
        }
    }
}

struct Composer<'a> {
    parser: Parser<'a, StrInput<'a>>,
    anchors: BTreeMap<usize, TaggedYaml>,
    /// The line of the last event.
    line: usize,
    budget: &'a Budget,
}

impl<'a> Composer<'a> {
    fn error(&self, reason: impl Into<String>) -> Problem {
        Problem::Syntax { line: self.line, reason: reason.into() }
    }

    fn next(&mut self) -> Result<Event<'a>, Problem> {
        match self.parser.next_event() {
            Some(Ok((event, span))) => {
                self.line = span.start.line();
                Ok(event)
            }
            Some(Err(error)) => Err(Problem::Syntax { line: error.marker().line(), reason: error.info() }),
            None => Err(self.error("the file ends too early")),
        }
    }

    /// The value that starts with an event.
    fn node(&mut self, event: Event<'a>, depth: usize) -> Result<TaggedYaml, Problem> {
        if depth > MAX_NESTING {
            return Err(Problem::TooMany(MAX_NESTING, "nested levels"));
        }
        self.budget.spend(VALUE_BYTES)?;
        let mut node = match &event {
            Event::Alias { anchor_id, .. } => {
                let anchored =
                    self.anchors.get(anchor_id).ok_or_else(|| self.error("an alias is inside its own anchor"))?;
                return anchored.spend(self.budget).map(|()| anchored.clone());
            }
            Event::Scalar { value, style, .. } => {
                let is_text = event.tag().is_some_and(|tag| tag.is_yaml_core_schema_tag("str"));
                let is_plain = matches!(style, ScalarStyle::Plain { .. }) && !is_text;
                let value = if is_plain { scalars::resolve(value) } else { Yaml::Text(value.to_string()) };
                TaggedYaml { value, ..TaggedYaml::default() }
            }
            Event::SequenceStart { .. } => self.list(depth)?,
            Event::MappingStart { .. } => self.mapping(depth)?,
            _ => return Err(self.error("a value is missing")),
        };
        if let Some(tag @ ("!reset" | "!override")) = event.tag().map(Tag::original).as_deref() {
            (node.replaced, node.is_reset) = (vec![Vec::new()], tag == "!reset");
        }
        if let Some(anchor) = event.anchor_id() {
            node.spend(self.budget)?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    /// Items have no name in other files, so their tags replace nothing.
    fn list(&mut self, depth: usize) -> Result<TaggedYaml, Problem> {
        let mut items = Vec::new();
        loop {
            let item = match self.next()? {
                Event::SequenceEnd { .. } => {
                    return Ok(TaggedYaml { value: Yaml::List(items), ..TaggedYaml::default() });
                }
                event => self.node(event, depth + 1)?,
            };
            items.extend((!item.is_reset).then_some(item.value));
        }
    }

    fn mapping(&mut self, depth: usize) -> Result<TaggedYaml, Problem> {
        self.budget.spend(MAPPING_BYTES)?;
        let mut own = BTreeMap::new();
        while let Some(key) = self.key()? {
            if own.contains_key(&key) {
                return Err(self.error(format!("the mapping has the key {key:?} twice")));
            }
            let event = self.next()?;
            own.insert(key, self.node(event, depth + 1)?);
        }
        let (mut members, mut replaced) = (Members::new(), Vec::new());
        if let Some(merged) = own.remove(MERGE_KEY) {
            // The first of several mappings has precedence.
            for mapping in merged.value.into_items().into_iter().rev() {
                let Yaml::Mapping(mapping) = mapping else {
                    return Err(self.error("<< needs a mapping, or a list of them"));
                };
                members.extend(mapping);
            }
            replaced = merged.replaced;
        }
        for (key, member) in own {
            self.budget.spend(member.replaced.len() * (VALUE_BYTES + key.len()))?;
            replaced.extend(member.replaced.into_iter().map(|path| [vec![key.clone()], path].concat()));
            if !member.is_reset {
                members.insert(key, member.value);
            }
        }
        Ok(TaggedYaml { value: Yaml::Mapping(members), replaced, is_reset: false })
    }

    /// The next key of a mapping; `None` at its end.
    fn key(&mut self) -> Result<Option<String>, Problem> {
        let event = self.next()?;
        match &event {
            Event::MappingEnd { .. } => Ok(None),
            Event::Scalar { value, .. } if event.anchor_id().is_none() => Ok(Some(value.to_string())),
            _ => {
                let key = self.node(event, MAX_NESTING).ok().and_then(|key| key.value.scalar());
                key.map(Some).ok_or_else(|| {
                    self.error("a key has to be a text; put a value that starts with {{ in quotation marks")
                })
            }
        }
    }
}
