//! Batches: changes that are applied in one atomic transaction.

use rustix::io::Errno;

use super::object::{Chain, DATA_TYPE_VERDICT, Data, Hook, Policy, Set};
use super::value::{Element, layout};
use super::{Error, Result, Rule, SUBSYSTEM, Socket, Table, message};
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
    pub fn add_table(&mut self, table: &Table) -> &mut Self {
        self.table_message(message::NEW_TABLE, F_CREATE, "add table", table)
    }

    /// Creates a table. Fails if it exists.
    pub fn create_table(&mut self, table: &Table) -> &mut Self {
        self.table_message(message::NEW_TABLE, F_CREATE | F_EXCL, "create table", table)
    }

    /// Deletes a table with its content. Fails if it does not exist.
    pub fn delete_table(&mut self, table: &Table) -> &mut Self {
        self.table_message(message::DELETE_TABLE, 0, "delete table", table)
    }

    /// Deletes a table with its content, if it exists.
    pub fn remove_table(&mut self, table: &Table) -> &mut Self {
        self.add_table(table).delete_table(table)
    }

    /// Creates an empty table. Replaces an existing one.
    pub fn reset_table(&mut self, table: &Table) -> &mut Self {
        self.remove_table(table).add_table(table)
    }

    fn table_message(&mut self, kind: u16, flags: u16, verb: &'static str, table: &Table) -> &mut Self {
        self.message(kind, flags, verb, table, None, |w| w.text(1, &table.name))
    }

    /// Creates a chain, or keeps an existing one with the same hook.
    pub fn add_chain(&mut self, table: &Table, chain: &Chain) -> &mut Self {
        self.message(message::NEW_CHAIN, F_CREATE, "add chain", table, Some(&chain.name), |w| {
            w.text(1, &table.name);
            w.text(3, &chain.name);
            let Some((kind, hook, priority, policy)) = &chain.base else {
                return;
            };
            w.nest(4, |w| {
                w.be32(1, hook.number());
                w.be32(2, priority.cast_unsigned());
                if let Hook::Ingress(device) | Hook::Egress(device) = hook {
                    w.text(3, device);
                }
            });
            w.be32(5, u32::from(*policy == Policy::Accept));
            w.text(7, kind.name());
        })
    }

    /// Deletes a chain with its rules. No rule may jump to it.
    pub fn delete_chain(&mut self, table: &Table, chain: &str) -> &mut Self {
        self.flush_chain(table, chain).message(message::DELETE_CHAIN, 0, "delete chain", table, Some(chain), |w| {
            w.text(1, &table.name);
            w.text(3, chain);
        })
    }

    /// Deletes the rules of a chain.
    pub fn flush_chain(&mut self, table: &Table, chain: &str) -> &mut Self {
        self.message(message::DELETE_RULE, 0, "flush chain", table, Some(chain), |w| {
            w.text(1, &table.name);
            w.text(2, chain);
        })
    }

    /// Deletes the rules of all chains of a table, but not the chains, sets and maps.
    pub fn flush_table(&mut self, table: &Table) -> &mut Self {
        self.message(message::DELETE_RULE, 0, "flush table", table, None, |w| w.text(1, &table.name))
    }

    /// Creates a set or map, or keeps an existing one with the same types.
    pub fn add_set(&mut self, table: &Table, set: &Set) -> &mut Self {
        // Required by the kernel. Messages of the same batch could refer to the set by this id, but names are used
        // here.
        let id = u32::try_from(self.messages.len()).unwrap_or(u32::MAX);
        self.message(message::NEW_SET, F_CREATE, "add set", table, Some(&set.name), |w| {
            let (key_len, key_type) = layout(&set.key);
            w.text(1, &table.name);
            w.text(2, &set.name);
            w.be32(3, if set.data.is_some() { SET_FLAG_MAP } else { 0 });
            w.be32(4, key_type);
            w.be32(5, key_len);
            match &set.data {
                None => {}
                Some(Data::Verdict) => w.be32(6, DATA_TYPE_VERDICT),
                Some(Data::Values(types)) => {
                    let (data_len, data_type) = layout(types);
                    w.be32(6, data_type);
                    w.be32(7, data_len);
                }
            }
            if let Some(size) = set.size {
                w.nest(9, |w| w.be32(1, size));
            }
            w.be32(10, id);
        })
    }

    /// Deletes a set or map. No rule may use it.
    pub fn delete_set(&mut self, table: &Table, set: &str) -> &mut Self {
        self.message(message::DELETE_SET, 0, "delete set", table, Some(set), |w| {
            w.text(1, &table.name);
            w.text(2, set);
        })
    }

    /// Adds elements. Fails if a key exists with other data; to change data, use [`Batch::replace_elements`].
    pub fn add_elements(&mut self, table: &Table, set: &str, elements: &[Element]) -> &mut Self {
        self.element_messages(message::NEW_ELEMENT, F_CREATE, "add elements to", table, set, elements)
    }

    /// Deletes elements by key. Fails if one does not exist.
    pub fn delete_elements(&mut self, table: &Table, set: &str, elements: &[Element]) -> &mut Self {
        self.element_messages(message::DELETE_ELEMENT, 0, "delete elements of", table, set, elements)
    }

    /// Changes the data of existing keys atomically.
    pub fn replace_elements(&mut self, table: &Table, set: &str, elements: &[Element]) -> &mut Self {
        self.delete_elements(table, set, elements).add_elements(table, set, elements)
    }

    fn element_messages(
        &mut self,
        kind: u16,
        flags: u16,
        verb: &'static str,
        table: &Table,
        set: &str,
        elements: &[Element],
    ) -> &mut Self {
        let mut rest = elements;
        while !rest.is_empty() {
            let mut size = 0;
            let fitting = rest.iter().take_while(|e| {
                size += e.size();
                size <= MAX_LIST
            });
            // At least one element, so that the loop ends. The writer detects an element that is too long.
            let (now, later) = rest.split_at(fitting.count().max(1));
            rest = later;
            self.message(kind, flags, verb, table, Some(set), |w| {
                w.text(1, &table.name);
                w.text(2, set);
                w.nest(3, |w| now.iter().for_each(|e| e.write(w, kind == message::DELETE_ELEMENT)));
            });
        }
        self
    }

    /// Appends a rule to a chain.
    pub fn add_rule(&mut self, table: &Table, chain: &str, rule: &Rule) -> &mut Self {
        if rule.comment.as_ref().is_some_and(|c| c.len() > MAX_COMMENT) {
            self.too_long.get_or_insert_with(|| format!("add rule {table} {chain}"));
        }
        self.message(message::NEW_RULE, F_CREATE | F_APPEND, "add rule", table, Some(chain), |w| {
            w.text(1, &table.name);
            w.text(2, chain);
            w.nest(4, |w| rule.expressions.iter().for_each(|e| e.write(w)));
            if let Some(comment) = &rule.comment {
                w.attribute(7, &user_comment(comment));
            }
        })
    }

    /// Deletes the rule with this handle ([`super::RuleInfo::handle`]).
    pub fn delete_rule(&mut self, table: &Table, chain: &str, handle: u64) -> &mut Self {
        self.message(message::DELETE_RULE, 0, "delete rule", table, Some(chain), |w| {
            w.text(1, &table.name);
            w.text(2, chain);
            w.be64(3, handle);
        })
    }

    fn message(
        &mut self,
        kind: u16,
        flags: u16,
        verb: &'static str,
        table: &Table,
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
        self.writer.start(SUBSYSTEM << 8 | kind, F_REQUEST | flags, sequence, table.family.number(), 0);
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
            return Err(Error::TooLong { what: what.clone() });
        }
        if self.bytes() > MAX_BATCH {
            return Err(Error::TooLarge { bytes: self.bytes() });
        }
        let last_sequence = u32::try_from(self.messages.len()).unwrap_or(u32::MAX);
        let request = self.request(last, last_sequence);
        let fail = |e| Error::from_netlink("commit", e);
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
                let position = usize::try_from(sequence).ok().and_then(|s| s.checked_sub(1));
                let what =
                    position.and_then(|p| self.messages.get(p)).map_or_else(|| "commit".to_owned(), Message::what);
                Err(Error::Refused { what, position, errno, text, refused })
            }
            (None, Err(e)) => Err(fail(e)),
            (None, Ok(false)) => Err(Error::NoAnswer { what: "commit".to_owned() }),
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
    use crate::nft::{Family, Field};

    #[test]
    fn written_comments_are_read_back() {
        assert_eq!(comment_of(&user_comment("skep mesh")).as_deref(), Some("skep mesh"));
        assert_eq!(comment_of(&[]), None);
        assert_eq!(comment_of(&[0, 200, b'x']), None);
    }

    #[test]
    fn many_elements_are_split_into_several_messages() {
        let table = Table::new(Family::Ip, "t");
        let elements: Vec<Element> = (0..10_000).map(|n| Element::key(&[Field::Mark(n)])).collect();
        let mut batch = Batch::new();
        batch.add_elements(&table, "s", &elements);
        assert!(batch.len() > 1 && batch.len() < 10, "{}", batch.len());
        assert!(batch.too_long.is_none());
    }

    #[test]
    fn one_element_is_one_small_message() {
        let table = Table::new(Family::Ip, "skep");
        let element = Element::map(
            &[Field::Ipv4([10, 0, 0, 50].into()), Field::Proto(6), Field::Port(80), Field::Mark(1)],
            &[Field::Ipv4([10, 0, 0, 11].into()), Field::Port(80)],
        );
        let mut batch = Batch::new();
        batch.add_elements(&table, "endpoints", &[element]);
        assert_eq!(batch.len(), 1);
        assert!(batch.bytes() < 160, "{}", batch.bytes());
    }

    #[test]
    fn a_comment_that_is_too_long_is_an_error() {
        let mut batch = Batch::new();
        batch.add_rule(&Table::new(Family::Ip, "t"), "c", &Rule::new().comment("x".repeat(200)));
        assert!(batch.too_long.is_some());
    }
}
