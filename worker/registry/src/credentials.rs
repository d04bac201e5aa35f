//! Registry credentials in requests of the Engine API.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde::Deserialize;

/// User name and password, or a token. All fields are empty for anonymous access.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "lowercase")]
pub struct Credentials {
    /// User name.
    pub username: String,
    /// Password.
    pub password: String,
    /// An identity token, which is used instead of a password to get access tokens.
    pub identitytoken: String,
    /// An access token for the registry.
    pub registrytoken: String,
    /// The registry of these credentials.
    pub serveraddress: String,
}

/// The header can't be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the registry credentials of the request are not JSON in base64")]
pub struct Malformed;

impl Credentials {
    /// Parses the header `X-Registry-Auth`: JSON in base64, with the standard or the URL-safe alphabet.
    pub fn from_header(text: &str) -> Result<Self, Malformed> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        decode::<Option<Self>>(text).map(Option::unwrap_or_default)
    }

    /// Parses the header `X-Registry-Config`: credentials by registry.
    pub fn all_from_header(text: &str) -> Result<BTreeMap<String, Self>, Malformed> {
        if text.is_empty() { Ok(BTreeMap::new()) } else { decode(text) }
    }

    /// The host and port that a login connects to.
    #[must_use]
    pub fn registry(&self) -> &str {
        crate::endpoint::registry_of_login(&self.serveraddress)
    }

    /// Whether there are no credentials.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.username.is_empty() && self.identitytoken.is_empty() && self.registrytoken.is_empty()
    }
}

fn decode<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, Malformed> {
    let config = GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    let alphabet = if text.contains(['+', '/']) { STANDARD } else { URL_SAFE };
    let json = GeneralPurpose::new(&alphabet, config).decode(text).map_err(|_| Malformed)?;
    serde_json::from_slice(&json).map_err(|_| Malformed)
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("username", &self.username).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn headers_of_all_clients_are_parsed() {
        let json = r#"{"username":"ann","password":"a>b?c","serveraddress":"r:5000","email":"x"}"#;
        let config = GeneralPurposeConfig::new().with_encode_padding(false);
        for text in [
            base64::prelude::BASE64_STANDARD.encode(json),
            base64::prelude::BASE64_URL_SAFE.encode(json),
            GeneralPurpose::new(&URL_SAFE, config).encode(json),
        ] {
            let read = Credentials::from_header(&text).unwrap();
            assert_eq!((read.username.as_str(), read.password.as_str()), ("ann", "a>b?c"), "{text}");
            assert!(!format!("{read:?}").contains("a>b"));
        }
        for anonymous in ["", "e30=", "bnVsbA=="] {
            assert!(Credentials::from_header(anonymous).unwrap().is_empty(), "{anonymous}");
        }
        assert_eq!(Credentials::from_header("{}"), Err(Malformed));
        assert_eq!(Credentials::from_header("MTIz"), Err(Malformed));
    }
}
