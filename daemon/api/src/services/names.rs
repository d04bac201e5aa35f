//! Generates names for services that are created without one, as in `docker service create IMAGE`.

/// Number of characters of the id at the end of a name, which make it unique.
const SUFFIX_LEN: usize = 5;

/// Derives a name from a random id: two words and the end of the id.
pub(crate) fn from_id(id: &str) -> String {
    let number = id.bytes().fold(0_u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    let suffix: String = id.chars().rev().take(SUFFIX_LEN).collect();
    format!("{}_{suffix}", skep_common::names::from_number(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_differ_and_are_valid() {
        let names: std::collections::BTreeSet<String> = (0..200).map(|_| from_id(&skep_proto::id::new())).collect();
        assert_eq!(names.len(), 200);
        for name in &names {
            assert!(
                name.len() <= 63 && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'),
                "{name}"
            );
        }
        assert!(names.iter().map(|name| name.split('_').next()).collect::<std::collections::BTreeSet<_>>().len() > 12);
    }
}
