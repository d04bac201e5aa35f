//! Specifications of containers and services, as clients send them.
#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_api::convert::{local_container, service};

fuzz_target!(|bytes: &[u8]| {
    if let Ok(model) = serde_json::from_slice(bytes) {
        let _ = local_container::from_model("name", model);
    }
    let Ok(spec) = serde_json::from_slice(bytes).map(service::spec_in) else { return };
    let Ok(spec) = spec else { return };
    // What the API shows is what clients send back with their next update.
    let Ok(shown) = serde_json::to_value(service::spec_out(&spec)) else { return };
    let again = serde_json::from_value(shown.clone()).map(service::spec_in);
    assert!(matches!(again, Ok(Ok(_))), "{shown} is refused: {again:?}");
});
