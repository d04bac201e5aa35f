//! The rights that parts of screens need.

use skep_model::access::{TokenRights, TokenRole};

/// What a part of a screen needs beyond the right to view.
#[derive(Clone, Copy, Debug, strum::Display)]
pub(crate) enum Need {
    #[strum(to_string = "the right to read logs")]
    Logs,
    #[strum(to_string = "rights for all stacks")]
    AllStacks,
    #[strum(to_string = "the role admin")]
    Admin,
    #[strum(to_string = "the role admin for all stacks")]
    SwarmAdmin,
}

impl Need {
    pub(crate) fn is_met(self, rights: &TokenRights) -> bool {
        let is_admin = rights.role == TokenRole::Admin;
        match self {
            Self::Logs => rights.logs || is_admin,
            Self::AllStacks => rights.all_stacks,
            Self::Admin => is_admin,
            Self::SwarmAdmin => is_admin && rights.all_stacks,
        }
    }
}
