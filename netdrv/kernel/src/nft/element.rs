//! Encodes and decodes the types of sets and their elements.

use super::encode::{DATA_VALUE, DATA_VERDICT, LIST_ELEMENT, read_verdict, write_verdict};
use super::{Element, Type, Value};
use crate::netlink::{Attributes, Writer};

/// `NFT_DATA_VERDICT`.
pub(super) const DATA_TYPE_VERDICT: u32 = 0xffff_ff00;
const ELEMENT_KEY: u16 = 1;
const ELEMENT_DATA: u16 = 2;

/// Length in bytes and type number of a field or a concatenation of fields. The kernel uses only the length; the `nft`
/// program displays the type by its number.
pub(super) fn layout(types: &[Type]) -> (u32, u32) {
    let of_field = |field: &Type| -> (u32, u32) {
        match field {
            Type::Ipv4 => (4, 7),
            Type::Ipv6 => (16, 8),
            Type::Proto => (1, 12),
            Type::Port => (2, 13),
            Type::Mark => (4, 19),
            Type::LinkName => (16, 41),
            Type::Mac => (6, 9),
        }
    };
    match types {
        [one] => of_field(one),
        many => many
            .iter()
            .map(of_field)
            .fold((0, 0), |all, field| (all.0 + field.0.next_multiple_of(4), all.1 << 6 | field.1)),
    }
}

/// Upper limit of an element's size in a message, in bytes.
pub(super) fn size((key, value): &Element) -> usize {
    let data = match value {
        Value::None => 0,
        Value::Bytes(bytes) => bytes.len() + 12,
        Value::Verdict(verdict) => verdict.target().map_or(0, |chain| chain.len() + 8) + 24,
    };
    key.len() + 20 + data
}

/// Writes an element, or only its key (for a deletion).
pub(super) fn write(w: &mut Writer, (key, value): &Element, key_only: bool) {
    w.nest(LIST_ELEMENT, |writer| {
        writer.nest(ELEMENT_KEY, |writer| writer.attribute(DATA_VALUE, key));
        match value {
            Value::Bytes(bytes) if !key_only => writer.nest(ELEMENT_DATA, |writer| writer.attribute(DATA_VALUE, bytes)),
            Value::Verdict(verdict) if !key_only => writer.nest(ELEMENT_DATA, |writer| write_verdict(writer, verdict)),
            _ => {}
        }
    });
}

pub(super) fn read(attributes: Attributes<'_>) -> Option<Element> {
    let key = attributes.inside(ELEMENT_KEY).get(DATA_VALUE)?.to_vec();
    let data = attributes.inside(ELEMENT_DATA);
    let bytes = data.get(DATA_VALUE).map(|bytes| Value::Bytes(bytes.to_vec()));
    let value = bytes.or_else(|| read_verdict(data.inside(DATA_VERDICT)).map(Value::Verdict));
    Some((key, value.unwrap_or(Value::None)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;
    use crate::nft::{Field, Verdict, concatenate};

    #[test]
    fn layouts_match_the_length_of_values() {
        for types in [
            &[Type::Port][..],
            &[Type::Ipv4, Type::Proto, Type::Port, Type::Mark],
            &[Type::Ipv6, Type::Port],
            &[Type::LinkName, Type::Mac],
        ] {
            let fields: Vec<Field> = types
                .iter()
                .map(|kind| match kind {
                    Type::Ipv4 => Field::Address(Ipv4Addr::LOCALHOST.into()),
                    Type::Ipv6 => Field::Address(Ipv6Addr::LOCALHOST.into()),
                    Type::Proto => Field::Proto(6),
                    Type::Port => Field::Port(1),
                    Type::Mark => Field::Mark(1),
                    Type::LinkName => Field::LinkName([1; 16]),
                    Type::Mac => Field::Mac([1; 6]),
                })
                .collect();
            assert_eq!(layout(types).0 as usize, concatenate(&fields).len(), "{types:?}");
        }
        // The type number of `ipv4_addr . inet_service` in the nft program.
        assert_eq!(layout(&[Type::Ipv4, Type::Port]), (8, 7 << 6 | 13));
    }

    #[test]
    fn written_elements_are_read_back() {
        let endpoint = concatenate(&[Field::Address(Ipv4Addr::LOCALHOST.into()), Field::Port(8080)]);
        let elements = [
            (concatenate(&[Field::Port(80)]), Value::None),
            (concatenate(&[Field::Port(80), Field::Mark(1)]), Value::Bytes(endpoint)),
            (concatenate(&[Field::Mark(3)]), Value::Verdict(Verdict::Goto("three".into()))),
            (concatenate(&[Field::Mark(3)]), Value::Verdict(Verdict::Drop)),
        ];
        for element in elements {
            let mut w = Writer::default();
            write(&mut w, &element, false);
            assert!(w.len() <= size(&element), "{element:?}: {} > {}", w.len(), size(&element));
            assert_eq!(read(Attributes(w.bytes()).inside(LIST_ELEMENT)).unwrap(), element);
        }
    }
}
