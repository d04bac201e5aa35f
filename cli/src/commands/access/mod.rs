//! `skep token`, `skep grant` and `skep audit`.

pub(crate) mod audit;
pub(crate) mod grant;
pub(crate) mod token;
