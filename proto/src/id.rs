//! Ids of objects: 25 characters of base 36, as in Docker Swarm. The proposer of a change generates them.

use rand::Rng;
use sha2::{Digest as _, Sha256};

/// Length of an id in characters: 36^25 is just above 2^128.
pub const LENGTH: usize = 25;

/// A new random id.
pub fn new() -> String {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    let mut rng = rand::rng();
    (0..LENGTH).map(|_| char::from(DIGITS[rng.random_range(0..DIGITS.len())])).collect()
}

/// Whether a text has the form of an id.
///
/// ```
/// use skep_proto::id;
///
/// assert!(id::is_id(&id::new()));
/// assert!(!id::is_id("web"));
/// ```
pub fn is_id(text: &str) -> bool {
    text.len() == LENGTH && text.bytes().all(|b| b.is_ascii_digit() || b.is_ascii_lowercase())
}

/// Id of a task's container: 64 hexadecimal digits, the same on every attempt. Managers compute it too, so a node can't
/// choose it.
pub fn task_container_id(task_id: &str) -> String {
    format!("{:x}", Sha256::digest(format!("skep container {task_id}")))
}

/// Whether a text has the form of the id of a container, or of a process in a container.
pub fn is_container_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_ids_have_the_form_and_differ() {
        let (a, b) = (new(), new());
        assert!(is_id(&a), "{a}");
        assert!(is_id(&b), "{b}");
        assert_ne!(a, b);
        assert!(!is_id("short"));
        assert!(!is_id(&"A".repeat(LENGTH)));
    }
}
