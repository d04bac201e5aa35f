//! Host names of services: which service an address leads to, which nodes run a router, and where certificates come
//! from.
//!
//! The labels of services are the only source of routes. One table is derived from them for assignments, for the orders
//! of certificates ([`certificates`]), and for what users see ([`report`]).

pub mod assignments;
pub mod certificates;
pub mod claims;
pub mod floating;
pub mod record;
pub mod report;
mod secrets;
pub mod settings;
pub mod stack_check;
mod table;
pub mod traefik;

pub use floating::with_sole_voter;
pub use table::{AppliedRoutes, acknowledgements};
pub use table::{RouteTable, router_fails_since, routers, runs_router, unattended_routers};
