//! Names of images: `[registry/]repository[:tag][@digest]`, parsed and normalised like in the Docker client: `x` means
//! `docker.io/library/x`, and is displayed as `x`. Pure.

use std::fmt;

pub use skep_common::image_name::Parts;
use skep_common::image_name::{DEFAULT_DOMAIN, looks_like_id, split_domain};

use crate::digest::Digest;

#[cfg(test)]
mod tests;

const OFFICIAL: &str = "library/";
const DEFAULT_TAG: &str = "latest";
const NAME_MAX: usize = 255;
const TAG_MAX: usize = 128;

/// A normalised name of an image. `Display` writes the full form with the registry.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Reference {
    domain: String,
    path: String,
    tag: Option<String>,
    digest: Option<Digest>,
}

/// Why a text is not a valid image name.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ParseError {
    /// The text is empty.
    #[error("the image name is empty")]
    Empty,
    /// The name without tag and digest is too long.
    #[error("the image name is longer than {NAME_MAX} characters")]
    TooLong,
    /// Repository names are lowercase.
    #[error("image name {0:?}: the repository must be lowercase")]
    Uppercase(String),
    /// The name has 64 hex digits, like an image id.
    #[error("image name {0:?} looks like an image id; choose another name")]
    LooksLikeId(String),
    /// The registry's host or port is malformed.
    #[error("image name {0:?}: the registry is not a host name with an optional port")]
    Domain(String),
    /// A component of the repository is malformed.
    #[error(
        "image name {0:?}: the repository may have lowercase letters and digits, separated by `.`, `_`, `__` or dashes"
    )]
    Path(String),
    /// The tag is malformed.
    #[error(
        "image name {0:?}: a tag has at most {TAG_MAX} letters, digits, `_`, `.` and `-`, and starts with none of the last two"
    )]
    Tag(String),
    /// The digest is malformed or of another algorithm than SHA-256.
    #[error("image name {0:?}: a digest is sha256: and 64 lowercase hex digits")]
    Digest(String),
}

impl Reference {
    /// Parses and normalises a name; a tag is not added (see [`Reference::or_latest`]).
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        if text.is_empty() {
            return Err(ParseError::Empty);
        }
        let shown = || text.chars().take(NAME_MAX).collect::<String>();
        let Parts { repository, tag, digest, .. } = Parts::of(text);
        let digest = digest.map(Digest::parse).transpose().map_err(|_| ParseError::Digest(shown()))?;
        let (domain, path) = split_domain(repository);
        let short = path.strip_prefix(OFFICIAL).unwrap_or(path);
        if domain == DEFAULT_DOMAIN && looks_like_id(short) {
            return Err(ParseError::LooksLikeId(shown()));
        }
        if path.bytes().any(|byte| byte.is_ascii_uppercase()) {
            return Err(ParseError::Uppercase(shown()));
        }
        if !valid_domain(domain) {
            return Err(ParseError::Domain(shown()));
        }
        if !path.split('/').all(valid_path_component) {
            return Err(ParseError::Path(shown()));
        }
        if tag.is_some_and(|tag| !valid_tag(tag)) {
            return Err(ParseError::Tag(shown()));
        }
        let path =
            if domain == DEFAULT_DOMAIN && !path.contains('/') { format!("{OFFICIAL}{path}") } else { path.to_owned() };
        if domain.len() + 1 + path.len() > NAME_MAX {
            return Err(ParseError::TooLong);
        }
        Ok(Self { domain: domain.to_owned(), path, tag: tag.map(str::to_owned), digest })
    }

    /// The same name with the tag `latest`, if it has neither tag nor digest.
    #[must_use]
    pub fn or_latest(mut self) -> Self {
        if self.tag.is_none() && self.digest.is_none() {
            self.tag = Some(DEFAULT_TAG.to_owned());
        }
        self
    }

    /// The same repository with this digest and without a tag.
    #[must_use]
    pub fn pinned(&self, digest: Digest) -> Self {
        Self { domain: self.domain.clone(), path: self.path.clone(), tag: None, digest: Some(digest) }
    }

    /// The same repository and tag without a digest.
    #[must_use]
    pub fn without_digest(mut self) -> Self {
        self.digest = None;
        self
    }

    /// Registry, for example `docker.io` or `registry.example:5000`.
    #[must_use]
    pub fn domain(&self) -> &str {
        &self.domain
    }

    /// Repository within the registry, for example `library/alpine`.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Tag, if the name has one.
    #[must_use]
    pub fn tag(&self) -> Option<&str> {
        self.tag.as_deref()
    }

    /// Digest, if the name has one.
    #[must_use]
    pub fn digest(&self) -> Option<&Digest> {
        self.digest.as_ref()
    }

    /// Registry and repository in full, for example `docker.io/library/alpine`.
    #[must_use]
    pub fn repository(&self) -> String {
        format!("{}/{}", self.domain, self.path)
    }

    /// Whether `other` is a name in the same repository.
    #[must_use]
    pub fn has_repository_of(&self, other: &str) -> bool {
        Self::parse(other).is_ok_and(|other| other.domain == self.domain && other.path == self.path)
    }

    /// The short form of the repository, for example `alpine`.
    #[must_use]
    pub fn familiar_repository(&self) -> String {
        if self.domain != DEFAULT_DOMAIN {
            return self.repository();
        }
        let short = self.path.strip_prefix(OFFICIAL).filter(|short| !short.contains('/'));
        let short = short.unwrap_or(&self.path);
        // `docker.io/a.b/c` has no short form, because `a.b/c` means the registry `a.b`.
        if split_domain(short).1 == short { short.to_owned() } else { self.repository() }
    }

    /// The short form of the name, for example `alpine:latest`.
    #[must_use]
    pub fn familiar(&self) -> String {
        self.with_suffix(self.familiar_repository())
    }

    fn with_suffix(&self, mut name: String) -> String {
        if let Some(tag) = &self.tag {
            name.push(':');
            name.push_str(tag);
        }
        if let Some(digest) = &self.digest {
            name.push('@');
            name.push_str(digest.as_str());
        }
        name
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.with_suffix(self.repository()))
    }
}

impl std::str::FromStr for Reference {
    type Err = ParseError;
    fn from_str(text: &str) -> Result<Self, ParseError> {
        Self::parse(text)
    }
}

/// The digest of a name, or the name if it has none.
#[must_use]
pub fn by_content(name: &str) -> &str {
    Parts::of(name).digest.unwrap_or(name)
}

/// What the store is asked for the image of a task. Anybody's registry can serve the manifest of a foreign image, so
/// the repository counts too. Names without a slash are exempt: they mean builds or Docker's official images.
#[must_use]
pub fn by_source(name: &str) -> &str {
    let is_short = Reference::parse(name).is_ok_and(|name| !name.familiar_repository().contains('/'));
    if is_short { by_content(name) } else { name }
}

fn valid_domain(domain: &str) -> bool {
    let (host, port) = match domain.strip_prefix('[') {
        Some(rest) => match rest.split_once(']') {
            Some((address, port)) => {
                if address.parse::<std::net::Ipv6Addr>().is_err() {
                    return false;
                }
                ("x", port)
            }
            None => return false,
        },
        None => match domain.find(':') {
            Some(at) => domain.split_at(at),
            None => (domain, ""),
        },
    };
    let label = |label: &str| {
        !label.is_empty()
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let port_ok = port.is_empty()
        || port.strip_prefix(':').is_some_and(|digits| {
            !digits.is_empty() && digits.len() <= 5 && digits.bytes().all(|byte| byte.is_ascii_digit())
        });
    port_ok && host.split('.').all(label)
}

/// Runs of lowercase letters and digits, joined by one `.`, one or two `_`, or any number of `-`.
fn valid_path_component(component: &str) -> bool {
    let alnum = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9');
    let bytes = component.as_bytes();
    let ends_ok = bytes.first().copied().is_some_and(alnum) && bytes.last().copied().is_some_and(alnum);
    ends_ok
        && bytes
            .split(|byte| alnum(*byte))
            .filter(|run| !run.is_empty())
            .all(|run| matches!(run, b"." | b"_" | b"__") || run.iter().all(|byte| *byte == b'-'))
}

fn valid_tag(tag: &str) -> bool {
    let word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    tag.len() <= TAG_MAX
        && tag.bytes().next().is_some_and(word)
        && tag.bytes().all(|byte| word(byte) || byte == b'.' || byte == b'-')
}
