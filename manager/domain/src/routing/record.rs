//! Reads the swarm's one record for routing.

use std::sync::Arc;

use skep_proto::id::RoutingId;
use skep_proto::v1::Routing;
use skep_state::State;

/// The key of the only record.
const KEY: &str = "default";

/// The stored record, or one that a put creates.
pub fn stored(state: &State) -> Arc<Routing> {
    state.routing(RoutingId::new(KEY)).unwrap_or_else(|| Arc::new(Routing { id: KEY.to_owned(), ..Routing::default() }))
}
