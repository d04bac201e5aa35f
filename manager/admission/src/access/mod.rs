//! Decides what a caller with limited rights may see and change: the holder of a token, or a task with a socket.
//!
//! A [`Permit`] joins the rights with a state. The Engine API uses it to resolve the object of a request. The cluster
//! API passes each answer through [`Visible`], and each command through [`admit`]. The steps of a stack's deployment
//! are checked when they are taken. Everything that these functions do not list is refused.

mod actions;
pub(crate) mod admission;
pub mod audit;
mod claims;
mod denial;
mod fields;
pub mod grants;
mod images;
mod lookup;
mod owners;
mod permit;
pub mod quotas;
mod records;
pub mod revoked;
pub(crate) mod squatting;
pub mod tokens;
mod visible;

pub use admission::admit;
pub use claims::restrict_volumes;
pub use denial::{Denial, Right};
pub use images::{ImageSource, image_trust, repository};
pub use lookup::{Resolved, task_for_exec};
pub use permit::{Permit, is_unlimited};
pub use visible::{HIDDEN, Visible, hide_variable};
