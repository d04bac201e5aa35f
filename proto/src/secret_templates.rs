//! The values of `{{secret "x"}}`, `{{config "x"}}` and `{{env "X"}}` in templates of secrets and configs. Pure.

use crate::id::{ConfigId, SecretId};
use crate::v1::ContainerSpec;

/// Why a function call has no value.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The service does not have the secret or config.
    #[error("the template uses {call} {argument:?}, which the service does not have")]
    Missing {
        /// `secret` or `config`.
        call: String,
        /// The name of the file.
        argument: String,
    },
    /// Its content can't be inserted.
    #[error("the template uses {call} {argument:?}, which is not UTF-8 text")]
    Binary {
        /// `secret` or `config`.
        call: String,
        /// The name of the file.
        argument: String,
    },
}

/// The value of a function call. Secrets and configs are identified by their file names in the container. `secret` and
/// `config` return their content.
///
/// # Errors
/// The file is missing, or is no text.
pub fn value(
    secret: impl Fn(&SecretId) -> Option<Vec<u8>>,
    config: impl Fn(&ConfigId) -> Option<Vec<u8>>,
    spec: &ContainerSpec,
    call: &str,
    argument: &str,
) -> Result<String, Error> {
    let missing = || Error::Missing { call: call.to_owned(), argument: argument.to_owned() };
    let named = |file: Option<&str>, name: &str| file.filter(|file| !file.is_empty()).unwrap_or(name) == argument;
    let bytes = match call {
        "env" => {
            let found = spec.env.iter().rev().filter_map(|entry| entry.split_once('='));
            return Ok(found.clone().find(|(name, _)| *name == argument).map_or("", |(_, value)| value).to_owned());
        }
        "secret" => {
            let found = spec
                .secrets
                .iter()
                .find(|secret| named(secret.file.as_ref().map(|file| file.name.as_str()), &secret.secret_name));
            secret(found.ok_or_else(missing)?.secret_id())
        }
        _ => {
            let found = spec
                .configs
                .iter()
                .find(|config| named(config.file.as_ref().map(|file| file.name.as_str()), &config.config_name));
            config(found.ok_or_else(missing)?.config_id())
        }
    };
    String::from_utf8(bytes.ok_or_else(missing)?)
        .map_err(|_| Error::Binary { call: call.to_owned(), argument: argument.to_owned() })
}
