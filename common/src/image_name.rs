//! Splits the names of images, for clients and for the image store, which also checks them.

/// The registry of a name that has none.
pub const DEFAULT_DOMAIN: &str = "docker.io";
const LEGACY_DOMAIN: &str = "index.docker.io";

/// The parts of a name as it is written, neither checked nor normalised: for what is shown, or passed on to a node that
/// checks it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parts<'a> {
    /// Everything before the digest: `registry:5000/web:1`.
    pub name: &'a str,
    /// Everything before the tag: `registry:5000/web`.
    pub repository: &'a str,
    /// The tag, without its colon.
    pub tag: Option<&'a str>,
    /// The digest, without its `@`.
    pub digest: Option<&'a str>,
}

impl<'a> Parts<'a> {
    /// Splits a name.
    #[must_use]
    pub fn of(text: &'a str) -> Self {
        let (name, digest) = text.split_once('@').map_or((text, None), |(name, digest)| (name, Some(digest)));
        // A colon in the registry is that of its port.
        let tag = split_domain(name).1.split_once(':').map(|(_, tag)| tag);
        let repository = tag.map_or(name, |tag| &name[..name.len() - tag.len() - 1]);
        Self { name, repository, tag, digest }
    }

    /// The registry; `docker.io` if the name has none.
    #[must_use]
    pub fn domain(&self) -> &'a str {
        split_domain(self.repository).0
    }

    /// Whether the name means the tag `latest`: it has neither tag nor digest, and is not an id.
    #[must_use]
    pub fn needs_tag(&self) -> bool {
        self.tag.is_none() && self.digest.is_none() && !self.name.is_empty() && !looks_like_id(self.name)
    }
}

/// Splits text into registry and repository. The first component is a registry if it can't be part of a repository
/// name.
pub fn split_domain(text: &str) -> (&str, &str) {
    match text.split_once('/') {
        Some((first, rest))
            if first == "localhost"
                || first.contains(['.', ':'])
                || first.bytes().any(|byte| byte.is_ascii_uppercase()) =>
        {
            (if first == LEGACY_DOMAIN { DEFAULT_DOMAIN } else { first }, rest)
        }
        _ => (DEFAULT_DOMAIN, text),
    }
}

/// Whether a text has the form of the id of an image.
pub fn looks_like_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_split_as_they_are_written() {
        for (text, repository, tag, digest, domain) in [
            ("web", "web", None, None, "docker.io"),
            ("a/Web:1", "a/Web", Some("1"), None, "docker.io"),
            ("localhost:5000/web", "localhost:5000/web", None, None, "localhost:5000"),
            ("r.example:5000/a/web:1", "r.example:5000/a/web", Some("1"), None, "r.example:5000"),
            ("index.docker.io/a/web:1@sha256:12", "index.docker.io/a/web", Some("1"), Some("sha256:12"), "docker.io"),
        ] {
            let parts = Parts::of(text);
            assert_eq!((parts.repository, parts.tag, parts.digest, parts.domain()), (repository, tag, digest, domain));
        }
    }
}
