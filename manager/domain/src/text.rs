//! Parts of messages that deployments and conditions share.

use std::collections::BTreeSet;

use skep_proto::v1::ConditionKind;

/// Names for a sentence: `n1, n2, n3 and 4 more`.
pub fn names<T: AsRef<str>>(all: impl IntoIterator<Item = T>) -> String {
    const SHOWN: usize = 3;
    let all: Vec<T> = all.into_iter().collect();
    let sorted: BTreeSet<&str> = all.iter().map(AsRef::as_ref).collect();
    let shown = sorted.iter().copied().take(SHOWN).collect::<Vec<_>>().join(", ");
    match sorted.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// The name of a kind for clients.
///
/// ```
/// use skep_proto::v1::ConditionKind;
///
/// assert_eq!(skep_domain::text::kind_name(ConditionKind::DiskFull), "disk-full");
/// ```
pub fn kind_name(kind: ConditionKind) -> String {
    kind.as_str_name().trim_start_matches("CONDITION_KIND_").to_lowercase().replace('_', "-")
}
