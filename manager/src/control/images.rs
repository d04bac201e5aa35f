//! Calls for the names of images.

use skep_plan::images::names;
use skep_proto::id::ImageNameId;
use skep_proto::image::tagged_name;
use skep_proto::v1::{ChangeImageNamesRequest, Empty, GetRequest, ImageName};
use tonic::Status;

use super::{Call, Control};

/// What a name means. Empty if the swarm does not know it.
pub(super) async fn get_name(control: &Control, request: GetRequest) -> Result<ImageName, Status> {
    let state = control.current().await?.state;
    let found = state.image_name(ImageNameId::new(&tagged_name(&request.reference)));
    Ok(found.map(|name| name.as_ref().clone()).unwrap_or_default())
}

/// Stores what has happened to names on a manager.
pub(super) async fn change_names(
    control: &Control,
    call: &Call,
    request: ChangeImageNamesRequest,
) -> Result<Empty, Status> {
    if request.changes.len() > names::MAX_NAMES {
        return Err(Status::invalid_argument(format!("a swarm stores at most {} image names", names::MAX_NAMES)));
    }
    let plan = |state: &skep_state::State| Ok((names::change(state, &request.changes), Empty {}));
    match control.change_current(call, plan).await {
        // Another manager has added the same name at the same time.
        Err(status) if status.code() == tonic::Code::AlreadyExists => Err(Status::unavailable(status.message())),
        changed => changed,
    }
}
