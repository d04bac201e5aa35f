//! Parses the header `WWW-Authenticate`, which describes how to authenticate. Pure.

use std::collections::BTreeMap;

/// An authentication method.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Challenge {
    /// User name and password in each request.
    Basic,
    /// A token.
    Bearer {
        /// URL of the token service.
        realm: String,
        /// Name of the registry at the token service.
        service: String,
    },
}

impl Challenge {
    /// Parses a header. `None` if the method is not supported.
    pub fn parse(header: &str) -> Option<Self> {
        let (scheme, parameters) = header.trim().split_once(' ').unwrap_or((header.trim(), ""));
        if scheme.eq_ignore_ascii_case("basic") {
            return Some(Self::Basic);
        }
        if !scheme.eq_ignore_ascii_case("bearer") {
            return None;
        }
        let mut parameters = parse_parameters(parameters);
        let realm = parameters.remove("realm")?;
        Some(Self::Bearer { realm, service: parameters.remove("service").unwrap_or_default() })
    }
}

/// Parses `name="value",name=value`. A backslash escapes the next character in quotes.
fn parse_parameters(text: &str) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    let mut rest = text.chars().peekable();
    loop {
        let name: String = std::iter::from_fn(|| rest.next_if(|character| *character != '=')).collect();
        if rest.next().is_none() {
            return found;
        }
        let mut value = String::new();
        if rest.next_if_eq(&'"').is_some() {
            while let Some(c) = rest.next().filter(|character| *character != '"') {
                value.extend(if c == '\\' { rest.next() } else { Some(c) });
            }
        }
        value.extend(std::iter::from_fn(|| rest.next_if(|character| *character != ',')));
        rest.next();
        found.insert(name.trim().to_ascii_lowercase(), value.trim().to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn challenges_of_known_registries_are_parsed() {
        let bearer = |realm: &str, service: &str| {
            Some(Challenge::Bearer { realm: realm.to_owned(), service: service.to_owned() })
        };
        for (header, expected) in [
            (r#"Basic realm="Registry Realm""#, Some(Challenge::Basic)),
            ("basic", Some(Challenge::Basic)),
            (
                r#"Bearer realm="https://auth.docker.io/token",service="registry.docker.io",scope="repository:a/b:pull,push""#,
                bearer("https://auth.docker.io/token", "registry.docker.io"),
            ),
            (r#"bearer service=a, realm="https://b/c?d=\"e\"""#, bearer(r#"https://b/c?d="e""#, "a")),
            (r#"Bearer service="a""#, None),
            ("Negotiate", None),
            ("", None),
        ] {
            assert_eq!(Challenge::parse(header), expected, "{header}");
        }
    }

    proptest! {
        #[test]
        fn parsing_ends_for_any_header(header in "(Bearer )?[a-z=\", \\\\]{0,60}") {
            let _ = Challenge::parse(&header);
        }
    }
}
