//! The values of `{{secret "x"}}`, `{{config "x"}}` and `{{env "X"}}` in templates of secrets and configs. Pure.

use skep_proto::v1::ContainerSpec;

use crate::assignments::Assignments;

/// Why a function call has no value.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the service has no {call} {argument:?}")]
    Missing { call: String, argument: String },
    #[error("{call} {argument:?} is not UTF-8 text")]
    Binary { call: String, argument: String },
}

/// The value of a function call. Secrets and configs are identified by their file names in the container.
pub(crate) fn value(
    assignments: &Assignments,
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
            let found = spec.secrets.iter().find(|s| named(s.file.as_ref().map(|f| f.name.as_str()), &s.secret_name));
            let secret = assignments.secret(found.ok_or_else(missing)?.secret_id());
            secret.and_then(|secret| secret.spec.as_ref()).map(|spec| spec.data.to_vec())
        }
        _ => {
            let found = spec.configs.iter().find(|c| named(c.file.as_ref().map(|f| f.name.as_str()), &c.config_name));
            let config = assignments.config(found.ok_or_else(missing)?.config_id());
            config.and_then(|config| config.spec.as_ref()).map(|spec| spec.data.to_vec())
        }
    };
    String::from_utf8(bytes.ok_or_else(missing)?)
        .map_err(|_| Error::Binary { call: call.to_owned(), argument: argument.to_owned() })
}
