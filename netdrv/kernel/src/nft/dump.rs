//! Reads the ruleset. Reading the generation is cheap and shows whether anything changed.

use super::batch::{DIGEST_SEPARATOR, comment_of};
use super::element::{self, DATA_TYPE_VERDICT, layout};
use super::encode::{LIST_ELEMENT, chain_type_name, family_number, hook_number, read_family};
use super::{BaseChain, Chain, Data, Element, Error, Family, Result, SUBSYSTEM, Set, Socket, TableId, message};
use crate::netlink::{self, Attributes, F_DUMP, F_REQUEST, Writer};

/// `NFT_SET_TIMEOUT` and `NFT_SET_EVAL`. Only for the upgrade from 1865e963, which created such sets.
const SET_FLAGS_DYNAMIC: u32 = 0x30;

/// How often a dump is repeated if the ruleset changes during it.
const ATTEMPTS: usize = 8;

/// Version number of the ruleset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Generation {
    /// Increases by one with every transaction of any program in this namespace.
    pub id: u32,
}

/// An existing table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableInfo {
    /// Its family and name.
    pub table: TableId,
    /// Number of chains, sets and maps in it.
    pub objects: u32,
}

/// An existing chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChainInfo {
    /// Its name.
    pub name: String,
    /// For a base chain: number of the hook, priority, and the link of a netdev chain.
    pub hook: Option<(u32, i32, Option<String>)>,
    /// For a base chain: its type, such as `nat`.
    pub kind: Option<String>,
    /// For a base chain: packets that no rule decided about pass.
    pub accepts: bool,
}

impl ChainInfo {
    /// Whether this chain has the type, hook, priority and policy of `wanted`. The rules do not count.
    pub fn is_like(&self, wanted: &Chain) -> bool {
        let Some(BaseChain { kind, hook, priority }) = &wanted.base else { return self.hook.is_none() };
        self.hook == Some((hook_number(hook), *priority, hook.device().map(str::to_owned)))
            && self.kind.as_deref() == Some(chain_type_name(*kind))
            && self.accepts
    }
}

/// An existing set or map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetInfo {
    /// Its name.
    pub name: String,
    /// It is a map.
    pub map: bool,
    /// Rules add its keys. Only for the upgrade from 1865e963: later versions create no such set, and replace it.
    pub dynamic: bool,
    /// Length of its key in bytes, with padding.
    pub key_len: u32,
    /// Type number of its key.
    pub key_type: u32,
    /// For a map: length of its data in bytes, and their type number.
    pub data: Option<(u32, u32)>,
}

impl SetInfo {
    /// Whether this set has the types of `wanted`. The elements do not count.
    pub fn is_like(&self, wanted: &Set) -> bool {
        let data = match (&wanted.data, self.data) {
            (Data::None, None) => !self.dynamic,
            // The kernel chooses the length of verdicts.
            (Data::Verdict, Some((_, kind))) => kind == DATA_TYPE_VERDICT,
            (Data::Value(types), Some(found)) => layout(types) == found,
            _ => false,
        };
        data && layout(&wanted.key) == (self.key_len, self.key_type)
    }
}

/// An existing rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleInfo {
    /// Its chain.
    pub chain: String,
    /// Its handle, unique in the table.
    pub handle: u64,
    /// Its comment.
    pub comment: Option<String>,
    /// The kernel's names of its expressions, in order.
    pub expressions: Vec<String>,
}

impl RuleInfo {
    /// The tag and the [`digest`](super::digest) in its comment. A comment without a digest is returned as the tag.
    pub fn tag_and_digest(&self) -> (&str, Option<u32>) {
        let comment = self.comment.as_deref().unwrap_or_default();
        let parts = comment.rsplit_once(DIGEST_SEPARATOR);
        let read = parts.and_then(|(tag, digest)| Some((tag, u32::from_str_radix(digest, 16).ok()?)));
        read.map_or((comment, None), |(tag, digest)| (tag, Some(digest)))
    }
}

impl Socket {
    /// Reads the version number of the ruleset, with one small message. If it differs from the number after the
    /// caller's last batch, another program changed the ruleset.
    pub fn generation(&mut self) -> Result<Generation> {
        let mut found = None;
        let what = "read the generation";
        let each = |_, attributes: Attributes<'_>| found = attributes.get_be32(1).map(|id| Generation { id });
        self.ask(what, message::GET_GENERATION, Family::Other(0), false, |_| {}, each)?;
        found.ok_or_else(|| Error::NoAnswer(what.to_owned()))
    }

    /// All tables of the namespace.
    pub fn tables(&mut self) -> Result<Vec<TableInfo>> {
        let read = |family, attributes: Attributes<'_>| {
            let table = TableId::new(read_family(family), attributes.get_text(1)?);
            Some(TableInfo { table, objects: attributes.get_be32(3).unwrap_or(0) })
        };
        self.list("list tables", message::GET_TABLE, Family::Other(0), |_| {}, read)
    }

    /// The chains of a table; none if the table does not exist.
    pub fn chains(&mut self, table: &TableId) -> Result<Vec<ChainInfo>> {
        self.list_in(table, "list chains", message::GET_CHAIN, |attributes| {
            let hook = attributes.inside(4);
            let base = hook.get_be32(1).map(|number| {
                let priority = hook.get_be32(2).unwrap_or(0).cast_signed();
                (number, priority, hook.get_text(3))
            });
            Some(ChainInfo {
                name: attributes.get_text(3)?,
                hook: base,
                kind: attributes.get_text(7),
                accepts: attributes.get_be32(5) == Some(1),
            })
        })
    }

    /// The sets and maps of a table; none if the table does not exist.
    pub fn sets(&mut self, table: &TableId) -> Result<Vec<SetInfo>> {
        self.list_in(table, "list sets", message::GET_SET, |attributes| {
            let map = attributes.get_be32(3).unwrap_or(0) & 8 != 0;
            let number = |attribute| attributes.get_be32(attribute).unwrap_or(0);
            Some(SetInfo {
                name: attributes.get_text(2)?,
                map,
                dynamic: number(3) & SET_FLAGS_DYNAMIC != 0,
                key_len: number(5),
                key_type: number(4),
                data: map.then(|| (number(7), number(6))),
            })
        })
    }

    /// The rules of a table in order, chain by chain.
    pub fn rules(&mut self, table: &TableId) -> Result<Vec<RuleInfo>> {
        self.list_in(table, "list rules", message::GET_RULE, |attributes| {
            let expressions =
                attributes.inside(4).filter_map(|(_, expression)| Attributes(expression).get_text(1)).collect();
            Some(RuleInfo {
                chain: attributes.get_text(2)?,
                handle: attributes.get_be64(3)?,
                comment: attributes.get(7).and_then(comment_of),
                expressions,
            })
        })
    }

    /// The elements of a set or map, in no particular order. Slow for large sets, so use it for verification only.
    pub fn elements(&mut self, table: &TableId, set: &str) -> Result<Vec<Element>> {
        let name = |writer: &mut Writer| {
            writer.text(1, &table.name);
            writer.text(2, set);
        };
        let lists = self.list("list elements", message::GET_ELEMENT, table.family, name, |_, attributes| {
            let elements = attributes.inside(3).filter(|(kind, _)| *kind == LIST_ELEMENT);
            Some(elements.filter_map(|(_, element)| element::read(Attributes(element))).collect::<Vec<_>>())
        })?;
        Ok(lists.into_iter().flatten().collect())
    }

    /// Lists the objects of one table. The kernel can also return those of others.
    pub(super) fn list_in<T>(
        &mut self,
        table: &TableId,
        what: &str,
        kind: u16,
        read: impl Fn(Attributes<'_>) -> Option<T>,
    ) -> Result<Vec<T>> {
        let body = |writer: &mut Writer| writer.text(1, &table.name);
        self.list(what, kind, table.family, body, |family, attributes| {
            let mine = family == family_number(table.family) && attributes.get_text(1)? == table.name;
            if mine { read(attributes) } else { None }
        })
    }

    pub(super) fn list<T>(
        &mut self,
        what: &str,
        kind: u16,
        family: Family,
        body: impl Fn(&mut Writer),
        read: impl Fn(u8, Attributes<'_>) -> Option<T>,
    ) -> Result<Vec<T>> {
        for _ in 0..ATTEMPTS {
            let mut found = Vec::new();
            match self.ask(what, kind, family, true, &body, |family, attributes| found.extend(read(family, attributes)))
            {
                Ok(()) => return Ok(found),
                Err(Error::Interrupted(_)) => {}
                Err(e) => return Err(e),
            }
        }
        Err(Error::Interrupted(what.to_owned()))
    }

    fn ask(
        &mut self,
        what: &str,
        kind: u16,
        family: Family,
        dump: bool,
        body: impl FnOnce(&mut Writer),
        each: impl FnMut(u8, Attributes<'_>),
    ) -> Result<()> {
        let mut w = Writer::default();
        let flags = F_REQUEST | if dump { F_DUMP } else { 0 };
        w.start(SUBSYSTEM << 8 | kind, flags, self.netlink.next_sequence(), family_number(family), 0);
        body(&mut w);
        w.finish();
        self.netlink.query(w.bytes(), dump, each).map_err(|error: netlink::Error| Error::from_netlink(what, error))
    }
}
