//! Calls for secrets and configs. Other data makes a new version of the object. This API never returns the data of a
//! secret.

use skep_admission::validate;
use skep_plan::secret_versions;
use skep_proto::v1::{
    Action, Config, CreateConfigRequest, CreateSecretRequest, Empty, GetRequest, ListConfigsRequest,
    ListConfigsResponse, ListSecretsRequest, ListSecretsResponse, ObjectKind, Secret, UpdateConfigRequest,
    UpdateSecretRequest,
};
use skep_state::State;
use tonic::Status;

use super::{Call, Control, errors};

fn without_data(secret: &Secret) -> Secret {
    let mut shown = secret.clone();
    if let Some(spec) = &mut shown.spec {
        spec.data = prost::bytes::Bytes::new();
    }
    shown
}

/// The handlers for one kind of object. Secrets and configs differ only in names, and in whether the data is returned.
macro_rules! handlers {
    (
        $object:ident, $create:ident($create_request:ident), $get:ident,
        $list:ident($list_request:ident) -> $list_response:ident.$field:ident,
        $update:ident($update_request:ident), $remove:ident;
        $validate:path, $validate_update:path, $replace:path, $validate_removal:path, $removal:path, $find:ident, $all:ident, $visible:expr
    ) => {
        /// Creates an object.
        pub(super) async fn $create(
            control: &Control,
            call: &Call,
            request: $create_request,
        ) -> Result<$object, Status> {
            let spec = request.spec.ok_or_else(|| Status::invalid_argument("the request has no spec"))?;
            if let Some(permit) = call.permit() {
                permit.check_file(ObjectKind::$object, spec.annotations()).map_err(errors::denied)?;
            }
            let spec = $validate(&call.view.state, spec).map_err(errors::invalid)?;
            let answer = $object { id: request.id, ..$object::default() };
            let object = $object { spec: Some(spec), ..answer.clone() };
            control.change(call, vec![Action::put(object)], answer).await
        }

        /// Returns the object with the given id, prefix of the id, or name.
        pub(super) async fn $get(control: &Control, request: GetRequest) -> Result<$object, Status> {
            let view = control.current().await?;
            let found = view.state.$find(&request.reference);
            let found = found.map_err(|e| errors::find(ObjectKind::$object, &request.reference, &e))?;
            Ok($visible(found.as_ref()))
        }

        /// Returns all objects.
        pub(super) async fn $list(control: &Control, _: $list_request) -> Result<$list_response, Status> {
            let view = control.current().await?;
            Ok($list_response { $field: view.state.$all().map(|o| $visible(o.as_ref())).collect() })
        }

        /// Changes the labels, or replaces the object if it gets other data.
        pub(super) async fn $update(
            control: &Control,
            call: &Call,
            request: $update_request,
        ) -> Result<$object, Status> {
            let given = request.spec.ok_or_else(|| Status::invalid_argument("the request has no spec"))?;
            // Repeated if a service that uses the object has changed at the same time.
            let plan = |state: &State| {
                let found = state.$find(&request.reference);
                let found = found.map_err(|e| errors::find(ObjectKind::$object, &request.reference, &e))?;
                errors::versioned(ObjectKind::$object, &request.reference, found.meta.as_ref(), request.version)?;
                let spec = $validate_update(state, &found, given.clone()).map_err(errors::invalid)?;
                if spec.data != found.spec().data {
                    let actions = $replace(state, &found, spec, &call.id, &call.author);
                    let actions = actions.map_err(errors::invalid)?;
                    return Ok((actions, $object { id: call.id.clone(), ..$object::default() }));
                }
                let next = $object { spec: Some(spec), ..found.as_ref().clone() };
                let answer = $object { id: next.id.clone(), ..$object::default() };
                // Without a change, the version stays, so that clients can tell.
                let actions = if next == *found { Vec::new() } else { vec![Action::put(next)] };
                Ok((actions, answer))
            };
            control.change_current(call, plan).await
        }

        /// Removes an object that no service uses.
        pub(super) async fn $remove(control: &Control, call: &Call, request: GetRequest) -> Result<Empty, Status> {
            let plan = |state: &State| {
                let found = state.$find(&request.reference);
                let found = found.map_err(|e| errors::find(ObjectKind::$object, &request.reference, &e))?;
                $validate_removal(state, &found).map_err(errors::invalid)?;
                Ok((vec![$removal(state, &found)], Empty {}))
            };
            control.change_current(call, plan).await
        }
    };
}

handlers! {
    Secret, create_secret(CreateSecretRequest), get_secret,
    list_secrets(ListSecretsRequest) -> ListSecretsResponse.secrets,
    update_secret(UpdateSecretRequest), remove_secret;
    validate::secret, validate::secret_update, secret_versions::replace_secret, validate::secret_removal,
    secret_versions::remove_secret, find_secret, secrets, without_data
}

handlers! {
    Config, create_config(CreateConfigRequest), get_config,
    list_configs(ListConfigsRequest) -> ListConfigsResponse.configs,
    update_config(UpdateConfigRequest), remove_config;
    validate::config, validate::config_update, secret_versions::replace_config, validate::config_removal,
    secret_versions::remove_config, find_config, configs, Config::clone
}
