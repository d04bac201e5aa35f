//! Batches: changes that are applied in one atomic transaction.

use rustix::io::Errno;

use super::element::{self, DATA_TYPE_VERDICT, layout};
use super::encode::{chain_type_name, digest, family_number, hook_number, write_expressions};
use super::{
    BaseChain, Chain, Data, Element, Error, NftOp, Result, Rule, SUBSYSTEM, Set, Socket, TableId, Type, message,
};
use crate::netlink::{F_ACK, F_APPEND, F_CREATE, F_EXCL, F_REQUEST, ReplyMessage, Writer};

/// Maximum size of a batch in bytes, about 150,000 elements. The kernel stores a batch in one buffer.
const MAX_BATCH: usize = 16 << 20;
/// Maximum size of the elements in one message, in bytes. The list is one attribute, with a length field of 16 bits.
const MAX_LIST: usize = 60_000;
/// Maximum length of a comment in bytes. The length field has one byte, and the kernel's limit is 256 for all user
/// data.
const MAX_COMMENT: usize = 127;

const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
/// Attribute of `BATCH_BEGIN`: the expected generation.
const BATCH_GENERATION: u16 = 1;
/// Another generation than expected: the kernel's `ERESTART`, which has no constant in the libraries.
const ERESTART: i32 = 85;

const SET_FLAG_MAP: u32 = 8;
/// `NF_ACCEPT`, as the policy of a chain.
const POLICY_ACCEPT: u32 = 1;
/// Separates the tag from the digest in the comment of a rule.
pub(super) const DIGEST_SEPARATOR: &str = " #";

/// Changes that are applied in one atomic transaction, in the given order. A batch can be committed more than once.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    writer: Writer,
    messages: Vec<Message>,
    generation: Option<u32>,
    too_long: Option<String>,
}

/// Describes a message in errors.
#[derive(Debug, Clone)]
struct Message {
    offset: usize,
    verb: &'static str,
    object: String,
}

impl Message {
    fn what(&self) -> String {
        format!("{} {}", self.verb, self.object)
    }
}

impl Batch {
    /// An empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// A batch of these operations.
    pub fn of(ops: &[NftOp]) -> Self {
        let mut batch = Self::new();
        for op in ops {
            match op {
                NftOp::AddTable { table } => batch.add_table(table),
                NftOp::DelTable { table } => batch.delete_table(table),
                NftOp::AddChain { table, chain, base } => batch.chain_message(table, chain, base.as_ref()),
                NftOp::FlushChain { table, chain } => batch.flush_chain(table, chain),
                NftOp::DelChain { table, chain } => batch.delete_chain(table, chain),
                NftOp::AddRule { table, chain, rule } => batch.add_rule(table, chain, rule),
                NftOp::AddSet { table, set, key, data } => batch.set_message(table, set, key, data),
                NftOp::DelSet { table, set } => batch.delete_set(table, set),
                NftOp::AddElements { table, set, elements } => batch.add_elements(table, set, elements),
                NftOp::DelElements { table, set, elements } => batch.delete_elements(table, set, elements),
            };
        }
        batch
    }

    /// Whether it contains no change.
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Number of messages.
    pub fn len(&self) -> usize {
        self.messages.len()
    }

    /// Size in bytes.
    pub fn bytes(&self) -> usize {
        self.writer.len()
    }

    /// Makes the commit fail with [`Error::Changed`] if any program changed the ruleset of this namespace since
    /// `generation` was read with [`Socket::generation`].
    pub fn expect_generation(&mut self, generation: u32) -> &mut Self {
        self.generation = Some(generation);
        self
    }

    /// Creates a table, or keeps the existing one.
    pub fn add_table(&mut self, table: &TableId) -> &mut Self {
        self.table_message(message::NEW_TABLE, F_CREATE, "add table", table)
    }

    /// Creates a table. Fails if it exists.
    pub fn create_table(&mut self, table: &TableId) -> &mut Self {
        self.table_message(message::NEW_TABLE, F_CREATE | F_EXCL, "create table", table)
    }

    /// Deletes a table with its content. Fails if it does not exist.
    pub fn delete_table(&mut self, table: &TableId) -> &mut Self {
        self.table_message(message::DELETE_TABLE, 0, "delete table", table)
    }

    /// Deletes a table with its content, if it exists.
    pub fn remove_table(&mut self, table: &TableId) -> &mut Self {
        self.add_table(table).delete_table(table)
    }

    /// Creates an empty table. Replaces an existing one.
    pub fn reset_table(&mut self, table: &TableId) -> &mut Self {
        self.remove_table(table).add_table(table)
    }

    fn table_message(&mut self, kind: u16, flags: u16, verb: &'static str, table: &TableId) -> &mut Self {
        self.message(kind, flags, verb, table, None, |writer| writer.text(1, &table.name))
    }

    /// Creates a chain, or keeps an existing one with the same hook, and appends the rules.
    pub fn add_chain(&mut self, table: &TableId, name: &str, chain: &Chain) -> &mut Self {
        let batch = self.chain_message(table, name, chain.base.as_ref());
        chain.rules.iter().fold(batch, |batch, rule| batch.add_rule(table, name, rule))
    }

    fn chain_message(&mut self, table: &TableId, name: &str, base: Option<&BaseChain>) -> &mut Self {
        self.message(message::NEW_CHAIN, F_CREATE, "add chain", table, Some(name), |writer| {
            writer.text(1, &table.name);
            writer.text(3, name);
            let Some(BaseChain { kind, hook, priority }) = base else {
                return;
            };
            writer.nest(4, |writer| {
                writer.be32(1, hook_number(hook));
                writer.be32(2, priority.cast_unsigned());
                if let Some(device) = hook.device() {
                    writer.text(3, device);
                }
            });
            writer.be32(5, POLICY_ACCEPT);
            writer.text(7, chain_type_name(*kind));
        })
    }

    /// Deletes a chain with its rules. No rule may jump to it.
    pub fn delete_chain(&mut self, table: &TableId, chain: &str) -> &mut Self {
        self.flush_chain(table, chain).message(message::DELETE_CHAIN, 0, "delete chain", table, Some(chain), |writer| {
            writer.text(1, &table.name);
            writer.text(3, chain);
        })
    }

    /// Deletes the rules of a chain.
    pub fn flush_chain(&mut self, table: &TableId, chain: &str) -> &mut Self {
        self.message(message::DELETE_RULE, 0, "flush chain", table, Some(chain), |writer| {
            writer.text(1, &table.name);
            writer.text(2, chain);
        })
    }

    /// Deletes the rules of all chains of a table, but not the chains, sets and maps.
    pub fn flush_table(&mut self, table: &TableId) -> &mut Self {
        self.message(message::DELETE_RULE, 0, "flush table", table, None, |writer| writer.text(1, &table.name))
    }

    /// Creates a set or map, or keeps an existing one with the same types, and adds the elements.
    pub fn add_set(&mut self, table: &TableId, name: &str, set: &Set) -> &mut Self {
        let elements: Vec<Element> = set.elements.clone().into_iter().collect();
        self.set_message(table, name, &set.key, &set.data).add_elements(table, name, &elements)
    }

    fn set_message(&mut self, table: &TableId, name: &str, key: &[Type], data: &Data) -> &mut Self {
        // Required by the kernel. Messages of the same batch could refer to the set by this id, but names are used
        // here.
        let id = u32::try_from(self.messages.len()).unwrap_or(u32::MAX);
        self.message(message::NEW_SET, F_CREATE, "add set", table, Some(name), |writer| {
            let (key_len, key_type) = layout(key);
            writer.text(1, &table.name);
            writer.text(2, name);
            let flags = match data {
                Data::None => 0,
                Data::Verdict | Data::Value(_) => SET_FLAG_MAP,
            };
            writer.be32(3, flags);
            writer.be32(4, key_type);
            writer.be32(5, key_len);
            match data {
                Data::None => {}
                Data::Verdict => writer.be32(6, DATA_TYPE_VERDICT),
                Data::Value(types) => {
                    let (data_len, data_type) = layout(types);
                    writer.be32(6, data_type);
                    writer.be32(7, data_len);
                }
            }
            writer.be32(10, id);
        })
    }

    /// Deletes a set or map. No rule may use it.
    pub fn delete_set(&mut self, table: &TableId, set: &str) -> &mut Self {
        self.message(message::DELETE_SET, 0, "delete set", table, Some(set), |writer| {
            writer.text(1, &table.name);
            writer.text(2, set);
        })
    }

    /// Adds elements. Fails if a key exists with other data; to change data, use [`Batch::replace_elements`].
    pub fn add_elements(&mut self, table: &TableId, set: &str, elements: &[Element]) -> &mut Self {
        self.element_messages(message::NEW_ELEMENT, F_CREATE, "add elements to", table, set, elements)
    }

    /// Deletes elements by key. Fails if one does not exist.
    pub fn delete_elements(&mut self, table: &TableId, set: &str, elements: &[Element]) -> &mut Self {
        self.element_messages(message::DELETE_ELEMENT, 0, "delete elements of", table, set, elements)
    }

    /// Changes the data of existing keys atomically.
    pub fn replace_elements(&mut self, table: &TableId, set: &str, elements: &[Element]) -> &mut Self {
        self.delete_elements(table, set, elements).add_elements(table, set, elements)
    }

    fn element_messages(
        &mut self,
        kind: u16,
        flags: u16,
        verb: &'static str,
        table: &TableId,
        set: &str,
        elements: &[Element],
    ) -> &mut Self {
        let mut rest = elements;
        while !rest.is_empty() {
            let mut size = 0;
            let fitting = rest.iter().take_while(|element| {
                size += element::size(element);
                size <= MAX_LIST
            });
            // At least one element, so that the loop ends. The writer detects an element that is too long.
            let (now, later) = rest.split_at(fitting.count().max(1));
            rest = later;
            self.message(kind, flags, verb, table, Some(set), |writer| {
                writer.text(1, &table.name);
                writer.text(2, set);
                writer.nest(3, |writer| {
                    now.iter().for_each(|element| element::write(writer, element, kind == message::DELETE_ELEMENT))
                });
            });
        }
        self
    }

    /// Appends a rule to a chain. If the rule has a tag, its comment consists of the tag and the [`digest`].
    pub fn add_rule(&mut self, table: &TableId, chain: &str, rule: &Rule) -> &mut Self {
        self.insert_rule(table, chain, rule, None)
    }

    /// Inserts a rule before the rule with the handle `before`. `None`: appends it, like [`Self::add_rule`].
    pub fn insert_rule(&mut self, table: &TableId, chain: &str, rule: &Rule, before: Option<u64>) -> &mut Self {
        let flags = if before.is_some() { F_CREATE } else { F_CREATE | F_APPEND };
        let comment = (!rule.tag.is_empty()).then(|| format!("{}{DIGEST_SEPARATOR}{:08x}", rule.tag, digest(rule)));
        if comment.as_ref().is_some_and(|comment| comment.len() > MAX_COMMENT) {
            self.too_long.get_or_insert_with(|| format!("add rule {table} {chain}"));
        }
        self.message(message::NEW_RULE, flags, "add rule", table, Some(chain), |writer| {
            writer.text(1, &table.name);
            writer.text(2, chain);
            if rule.expressions.iter().any(|expr| matches!(expr, super::Expr::IptablesTcpPort(_))) {
                // `NFTA_RULE_COMPAT`: the protocol for which the kernel checks the match, and no inversion.
                writer.nest(5, |writer| {
                    writer.be32(1, 6);
                    writer.be32(2, 0);
                });
            }
            if let Some(handle) = before {
                writer.be64(6, handle);
            }
            writer.nest(4, |writer| write_expressions(writer, rule));
            if let Some(comment) = &comment {
                writer.attribute(7, &user_comment(comment));
            }
        })
    }

    /// Deletes the rule with this handle ([`super::RuleInfo::handle`]).
    pub fn delete_rule(&mut self, table: &TableId, chain: &str, handle: u64) -> &mut Self {
        self.message(message::DELETE_RULE, 0, "delete rule", table, Some(chain), |writer| {
            writer.text(1, &table.name);
            writer.text(2, chain);
            writer.be64(3, handle);
        })
    }

    fn message(
        &mut self,
        kind: u16,
        flags: u16,
        verb: &'static str,
        table: &TableId,
        name: Option<&str>,
        body: impl FnOnce(&mut Writer),
    ) -> &mut Self {
        if self.messages.is_empty() {
            self.writer.start(BATCH_BEGIN, F_REQUEST, 0, 0, SUBSYSTEM);
            self.writer.finish();
        }
        let object = match name {
            Some(name) => format!("{table} {name}"),
            None => table.to_string(),
        };
        let offset = self.writer.len();
        let sequence = u32::try_from(self.messages.len() + 1).unwrap_or(u32::MAX);
        self.writer.start(SUBSYSTEM << 8 | kind, F_REQUEST | flags, sequence, family_number(table.family), 0);
        body(&mut self.writer);
        self.writer.finish();
        let entry = Message { offset, verb, object };
        if self.writer.overflowed() {
            self.too_long.get_or_insert_with(|| entry.what());
        }
        self.messages.push(entry);
        self
    }

    /// Sends the batch to the kernel. If it fails, nothing changed; only after [`Error::NoAnswer`] that is unknown.
    pub fn commit(&self, socket: &mut Socket) -> Result<()> {
        let Some(last) = self.messages.last() else {
            return Ok(());
        };
        if let Some(what) = &self.too_long {
            return Err(Error::TooLong(what.clone()));
        }
        if self.bytes() > MAX_BATCH {
            return Err(Error::TooLarge(self.bytes()));
        }
        let last_sequence = u32::try_from(self.messages.len()).unwrap_or(u32::MAX);
        let request = self.request(last, last_sequence);
        let fail = |error| Error::from_netlink("commit", error);
        socket.netlink.send(&request).map_err(fail)?;

        // The kernel processes the batch inside `send`. It answers with all errors and the acknowledgement of the last
        // message, in the order of the messages.
        let mut first: Option<(u32, Errno, Option<String>)> = None;
        let (mut refused, mut acknowledged) = (0, false);
        let complete = socket.netlink.collect(|answer| {
            let ReplyMessage::Outcome(sequence, outcome) = answer else {
                return false;
            };
            if let Some((errno, text)) = outcome {
                refused += 1;
                first.get_or_insert((sequence, errno, text));
            }
            acknowledged |= sequence == last_sequence;
            acknowledged
        });
        match (first, complete) {
            (Some((_, errno, _)), _) if errno.raw_os_error() == ERESTART => Err(Error::Changed),
            (Some((sequence, errno, text)), _) => {
                let position = usize::try_from(sequence).ok().and_then(|sequence| sequence.checked_sub(1));
                let what = position
                    .and_then(|position| self.messages.get(position))
                    .map_or_else(|| "commit".to_owned(), Message::what);
                Err(Error::Refused { what, position, errno, text, refused })
            }
            (None, Err(e)) => Err(fail(e)),
            (None, Ok(false)) => Err(Error::NoAnswer("commit".to_owned())),
            (None, Ok(true)) => Ok(()),
        }
    }

    /// The complete batch: begin, messages, end.
    fn request(&self, last: &Message, last_sequence: u32) -> Vec<u8> {
        let mut whole = Writer::default();
        if let Some(generation) = self.generation {
            whole.start(BATCH_BEGIN, F_REQUEST, 0, 0, SUBSYSTEM);
            whole.be32(BATCH_GENERATION, generation);
            whole.finish();
        }
        let mut body = self.writer.clone();
        body.add_flags(last.offset, F_ACK);
        body.start(BATCH_END, F_REQUEST, last_sequence.saturating_add(1), 0, SUBSYSTEM);
        body.finish();
        let mut bytes = whole.bytes().to_vec();
        // The begin message with a generation replaces the one in `body`.
        let skip = if self.generation.is_some() { crate::netlink::HEADER } else { 0 };
        bytes.extend_from_slice(body.bytes().get(skip..).unwrap_or_default());
        bytes
    }
}

/// A comment in the format of the `nft` program: type, length, text with NUL.
fn user_comment(text: &str) -> Vec<u8> {
    let length = u8::try_from(text.len() + 1).unwrap_or(u8::MAX);
    let mut bytes = vec![0, length];
    bytes.extend_from_slice(text.as_bytes());
    bytes.push(0);
    bytes
}

/// The text of a comment.
pub(super) fn comment_of(bytes: &[u8]) -> Option<String> {
    match bytes {
        [0, length, text @ ..] => Some(crate::netlink::text_of(text.get(..usize::from(*length))?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::nft::{Family, Field, Value, concatenate};

    #[test]
    fn written_comments_are_read_back() {
        assert_eq!(comment_of(&user_comment("skep mesh")).as_deref(), Some("skep mesh"));
        assert_eq!(comment_of(&[]), None);
        assert_eq!(comment_of(&[0, 200, b'x']), None);
    }

    #[test]
    fn many_elements_are_split_into_several_messages() {
        let table = TableId::new(Family::Ip, "t");
        let elements: Vec<Element> = (0..10_000).map(|mark| (concatenate(&[Field::Mark(mark)]), Value::None)).collect();
        let mut batch = Batch::new();
        batch.add_elements(&table, "s", &elements);
        assert!(batch.len() > 1 && batch.len() < 10, "{}", batch.len());
        assert!(batch.too_long.is_none());
    }

    #[test]
    fn one_element_is_one_small_message() {
        let table = TableId::new(Family::Ip, "skep");
        let element = (
            concatenate(&[Field::Address([10, 0, 0, 50].into()), Field::Proto(6), Field::Port(80), Field::Mark(1)]),
            Value::Bytes(concatenate(&[Field::Address([10, 0, 0, 11].into()), Field::Port(80)])),
        );
        let mut batch = Batch::new();
        batch.add_elements(&table, "endpoints", &[element]);
        assert_eq!(batch.len(), 1);
        assert!(batch.bytes() < 160, "{}", batch.bytes());
    }

    #[test]
    fn a_comment_that_is_too_long_is_an_error() {
        let mut batch = Batch::new();
        batch.add_rule(&TableId::new(Family::Ip, "t"), "c", &Rule::tagged("x".repeat(200)));
        assert!(batch.too_long.is_some());
    }
}
