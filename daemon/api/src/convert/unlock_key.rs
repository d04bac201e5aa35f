//! The text format of the unlock key for managers, `SWMKEY-1-…`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;

/// The unlock key of a swarm.
pub type Key = [u8; 32];

/// Prefix of every unlock key.
const PREFIX: &str = "SWMKEY-1-";

/// Formats an unlock key. Returns an empty string if managers are not locked.
#[must_use]
pub fn text(unlock_key: &[u8]) -> String {
    if unlock_key.is_empty() { String::new() } else { format!("{PREFIX}{}", STANDARD_NO_PAD.encode(unlock_key)) }
}

/// Parses an unlock key; surrounding white space is ignored.
#[must_use]
pub fn parse(text: &str) -> Option<Key> {
    STANDARD_NO_PAD.decode(text.trim().strip_prefix(PREFIX)?).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlock_keys_have_docker_s_format() {
        let shown = text(&[7; 32]);
        assert!(shown.starts_with(PREFIX) && shown.len() == PREFIX.len() + 43, "{shown}");
        assert_eq!(parse(&format!(" {shown}\n")), Some([7; 32]));
        for wrong in ["", "SWMKEY-1-", "SWMKEY-1-AAAA", &shown[1..], &shown[..shown.len() - 1]] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
        assert_eq!(text(&[]), "");
    }
}
