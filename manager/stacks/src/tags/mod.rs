//! Decides when a service with the label `skep.image.follow` gets a new digest of its tag.
//!
//! # Walk: an image follows its tag
//!
//! 1. The leader asks [`TagPolls`] which tags are due for a poll (`manager/src/leader/tags.rs`). Its daemon asks the
//!    registry, within the limits of a token if one has changed the service (`daemon/api/src/images/tags.rs`).
//! 2. [`record`] stores the answer in the services, if it is news. So a new leader knows since when a digest waits,
//!    which ones are not deployed again, and how long a registry wants no request.
//! 3. A digest is deployed right after a poll that has confirmed it: [`deploy`] makes an update of the service, or a
//!    revision of its stack (`manager/stacks/src/stack/automatic_revision.rs`). The same command marks the digest as
//!    used, until that attempt turns out not to count (`manager/domain/src/tags/attempts.rs`).
//! 4. What waits or fails is a condition (`manager/health/src/conditions/tags.rs`).

mod deployment;
pub mod following;
mod polls;

pub use deployment::{deploy, due};
pub use polls::{TagPolls, known_images, record};
