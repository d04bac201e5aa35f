//! Validates names of containers and networks, and generates names for containers without one.

use skep_common::names::from_number;

use crate::error::{Error, Result};

/// A random name that is not taken.
pub(crate) fn random(taken: impl Fn(&str) -> bool) -> String {
    let mut name = String::new();
    for attempt in 0_u32..1000 {
        name = from_number(rand::random());
        if attempt >= 10 {
            name.push_str(&attempt.to_string());
        }
        if !taken(&name) {
            break;
        }
    }
    name
}

/// Maximum length of a name in bytes.
const MAX_NAME: usize = 255;

/// Checks the name of a network: any text that can be part of a path. Its names in the kernel follow from its id.
pub(crate) fn check_network(name: &str) -> Result<()> {
    if name.trim().is_empty()
        || name.len() > MAX_NAME
        || name.chars().any(|character| character == '/' || character.is_control())
    {
        let text = format!("Invalid network name ({name:?}): use 1 to {MAX_NAME} printable characters without /");
        return Err(Error::Invalid(text));
    }
    Ok(())
}

/// Checks the name of a container or volume.
pub(crate) fn check(kind: &str, name: &str) -> Result<()> {
    let valid = (2..=MAX_NAME).contains(&name.len())
        && name.starts_with(|character: char| character.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    if valid {
        return Ok(());
    }
    Err(Error::Invalid(format!("Invalid {kind} name ({name}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked_and_new_ones_are_free() {
        for (name, valid) in
            [("web", true), ("a.b_c-1", true), ("a", false), ("-a", false), ("a b", false), ("", false)]
        {
            assert_eq!(check("container", name).is_ok(), valid, "{name}");
        }
        for (name, valid) in
            [("a", true), ("a b+ä", true), ("a/b", false), (".", true), ("", false), (" ", false), ("a\n", false)]
        {
            assert_eq!(check_network(name).is_ok(), valid, "{name:?}");
        }
        let name = random(|name| !name.ends_with(|character: char| character.is_ascii_digit()));
        assert!(
            check("container", &name).is_ok() && name.ends_with(|character: char| character.is_ascii_digit()),
            "{name}"
        );
    }
}
