//! `skep token`, `skep grant`, `skep quota` and `skep audit`.

pub(crate) mod audit;
pub(crate) mod grant;
pub(crate) mod quota;
pub(crate) mod token;
