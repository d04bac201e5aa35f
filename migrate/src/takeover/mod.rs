//! Changes this machine: gives Docker's images and volumes to Skep, and removes what a stopped engine leaves behind.
//!
//! Docker's own files stay complete, except for the content of volumes, which is renamed. [`Journal`] records that, so
//! that it can be undone.

mod firewall;
mod images;
mod journal;
mod links;
mod processes;
mod volumes;

pub use firewall::{Firewall, remove_firewall};
pub use images::{adopt_image, load_image, open_store};
pub use journal::{Journal, MovedVolume};
pub use links::remove_links;
pub use processes::{RunningContainer, end, running};
pub use volumes::{move_back, move_volume};
