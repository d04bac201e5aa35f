//! The flag `--no-verify` of `stack deploy` and `service update`.

use skep_common::labels::{HTTP, NO_VERIFY};
use skep_model::docker::ServiceSpec;

/// Gives a service with a host name a new value of the label, so that the managers do not verify this update.
pub(crate) fn skip_verification(spec: &mut ServiceSpec) {
    if let Some(labels) = spec.labels.as_mut().filter(|labels| labels.contains_key(HTTP.name)) {
        labels.insert(NO_VERIFY.name.to_owned(), format!("{:.3}", jiff::Timestamp::now()));
    }
}
