//! `/secrets` and `/configs`, which have the same requests. Responses never contain the data of a secret.

use axum::Json;
use bollard_stubs::models;
use http::StatusCode;
use serde_json::{Value, json};
use skep_common::labels::VERSION_OF;
use skep_proto::v1;

use super::convert::secret as convert;
use super::{ApiError, Swarm};
use crate::protocol::body::JsonBody;
use crate::protocol::filters::Filters;
use crate::protocol::params::{Params, Path};

const FILTERS: [&str; 4] = ["id", "label", "name", "names"];

fn matches_filters(id: &str, annotations: Option<&v1::Annotations>, filters: &Filters) -> bool {
    let annotations = annotations.cloned().unwrap_or_default();
    // Former versions are listed only if the client filters by their label.
    (filters.get("label").iter().any(|label| label.starts_with(VERSION_OF.name)) || !annotations.is_former_version())
        && filters.prefix("id", id)
        && filters.prefix("name", &annotations.name)
        && filters.exact("names", &annotations.name)
        && filters.labels("label", &annotations.labels)
}

/// Defines the handlers of one resource, from the methods of the cluster's API and the functions that convert its
/// objects.
macro_rules! resource_routes {
    (
        $kind:ident at $path:literal: $list:ident($list_request:ident), $create:ident($create_request:ident), $get:ident,
        $update:ident($update_request:ident), $remove:ident; $model:ty => $spec_in:path, $out:path
    ) => {
        #[doc = concat!("`", $path, "`.")]
        pub(crate) mod $kind {
            use super::*;

            pub(crate) async fn list(
                swarm: Swarm,
                params: Params,
            ) -> Result<Json<Vec<Value>>, ApiError> {
                let filters = params.filters(&FILTERS)?;
                let answer = swarm.control().await?.$list(swarm.call(v1::$list_request {})).await?.into_inner();
                let chosen = answer
                    .$kind
                    .iter()
                    .filter(|o| matches_filters(&o.id, o.spec().annotations.as_ref(), &filters));
                Ok(Json(chosen.map($out).collect()))
            }

            pub(crate) async fn create(
                swarm: Swarm,
                JsonBody(body): JsonBody<$model>,
            ) -> Result<(StatusCode, Json<Value>), ApiError> {
                let control = swarm.control().await?;
                let mut spec = $spec_in(body)?;
                swarm.adopt(&mut spec.annotations);
                let request = v1::$create_request { spec: Some(spec), id: skep_proto::id::new() };
                let request = swarm.deciding_call(request, StatusCode::CREATED);
                let created = control.$create(request).await?.into_inner();
                Ok((StatusCode::CREATED, Json(json!({ "ID": created.id }))))
            }

            pub(crate) async fn inspect(
                swarm: Swarm,
                Path(reference): Path,
            ) -> Result<Json<Value>, ApiError> {
                let found = swarm.control().await?.$get(swarm.call(v1::GetRequest { reference })).await?.into_inner();
                Ok(Json($out(&found)))
            }

            pub(crate) async fn update(
                swarm: Swarm,
                Path(reference): Path,
                params: Params,
                JsonBody(body): JsonBody<$model>,
            ) -> Result<StatusCode, ApiError> {
                let control = swarm.control().await?;
                let (version, spec) = (params.number("version")?, Some($spec_in(body)?));
                // Services that use the object change as well.
                let request = v1::$update_request { reference, version, spec };
                let request = swarm.deciding_call(request, StatusCode::OK);
                control.$update(request).await?;
                Ok(StatusCode::OK)
            }

            pub(crate) async fn remove(
                swarm: Swarm,
                Path(reference): Path,
            ) -> Result<StatusCode, ApiError> {
                let (control, request) = (swarm.control().await?, v1::GetRequest { reference });
                swarm.retry_during_removal(|| control.$remove(swarm.call(request.clone()))).await?;
                Ok(StatusCode::NO_CONTENT)
            }
        }
    };
}

resource_routes! {
    secrets at "/secrets": list_secrets(ListSecretsRequest), create_secret(CreateSecretRequest), get_secret,
    update_secret(UpdateSecretRequest), remove_secret; models::SecretSpec => convert::secret_in, convert::secret_out
}

resource_routes! {
    configs at "/configs": list_configs(ListConfigsRequest), create_config(CreateConfigRequest), get_config,
    update_config(UpdateConfigRequest), remove_config; models::ConfigSpec => convert::config_in, convert::config_out
}
