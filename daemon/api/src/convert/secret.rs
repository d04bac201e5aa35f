//! Converts secrets and configs. Responses never contain the data of a secret.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use bollard_stubs::models;
use bytes::Bytes;
use serde_json::Value;
use skep_proto::v1;

use super::{Error, annotations, created, labels_of, lossless, map_in, name_of, some_map, updated, version, write};

pub(crate) fn secret_in(mut model: models::SecretSpec) -> Result<v1::SecretSpec, Error> {
    let data = decode(model.data.take().as_deref())?;
    let given = write(&model);
    let templating = model.templating.map(driver_in);
    let spec = v1::SecretSpec { annotations: annotations(model.name, model.labels), data, templating };
    lossless::check(&given, &write(&secret_model(&spec)))?;
    Ok(spec)
}

pub(crate) fn config_in(mut model: models::ConfigSpec) -> Result<v1::ConfigSpec, Error> {
    let data = decode(model.data.take().as_deref())?;
    let given = write(&model);
    let templating = model.templating.map(driver_in);
    let spec = v1::ConfigSpec { annotations: annotations(model.name, model.labels), data, templating };
    lossless::check(&given, &write(&config_model(&spec, false)))?;
    Ok(spec)
}

fn driver_in(model: models::Driver) -> v1::Driver {
    v1::Driver { name: model.name, options: map_in(model.options) }
}

fn driver_out(driver: &v1::Driver) -> models::Driver {
    models::Driver { name: driver.name.clone(), options: some_map(&driver.options) }
}

fn decode(data: Option<&str>) -> Result<Bytes, Error> {
    let data = data.unwrap_or_default();
    // Clients use the standard alphabet, the API's documentation specifies the URL-safe one. Both are accepted.
    STANDARD
        .decode(data)
        .or_else(|_| URL_SAFE.decode(data))
        .map(Bytes::from)
        .map_err(|error| Error::value("Data", format!("invalid base64: {error}")))
}

fn secret_model(spec: &v1::SecretSpec) -> models::SecretSpec {
    models::SecretSpec {
        name: name_of(spec.annotations.as_ref()),
        labels: labels_of(spec.annotations.as_ref()),
        templating: spec.templating.as_ref().map(driver_out),
        ..Default::default()
    }
}

fn config_model(spec: &v1::ConfigSpec, data: bool) -> models::ConfigSpec {
    models::ConfigSpec {
        name: name_of(spec.annotations.as_ref()),
        labels: labels_of(spec.annotations.as_ref()),
        data: data.then(|| STANDARD.encode(&spec.data)),
        templating: spec.templating.as_ref().map(driver_out),
    }
}

/// A secret as in `GET /secrets/{id}`, without its data.
pub(crate) fn secret_out(secret: &v1::Secret) -> Value {
    let meta = secret.meta.as_ref();
    write(&models::Secret {
        id: Some(secret.id.clone()),
        version: version(meta),
        created_at: created(meta),
        updated_at: updated(meta),
        spec: secret.spec.as_ref().map(secret_model),
    })
}

/// A config as in `GET /configs/{id}`.
pub(crate) fn config_out(config: &v1::Config) -> Value {
    let meta = config.meta.as_ref();
    write(&models::Config {
        id: Some(config.id.clone()),
        version: version(meta),
        created_at: created(meta),
        updated_at: updated(meta),
        spec: config.spec.as_ref().map(|spec| config_model(spec, true)),
    })
}
