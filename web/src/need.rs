//! The rights that parts of screens and buttons need. The API enforces them; the dashboard only leaves out what would
//! be refused.

use skep_model::access::{TokenRights, TokenRole};

/// What something needs beyond the right to view.
#[derive(Clone, Copy, Debug, strum::Display, strum::VariantArray)]
pub(crate) enum Need {
    #[strum(to_string = "the right to read logs")]
    Logs,
    #[strum(to_string = "the right to read the logs of all stacks")]
    AllLogs,
    #[strum(to_string = "the right to run commands")]
    Exec,
    #[strum(to_string = "rights for all stacks")]
    AllStacks,
    #[strum(to_string = "the role deploy")]
    Deploy,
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
            Self::AllLogs => Self::Logs.is_met(rights) && rights.all_stacks,
            Self::Exec => rights.exec || is_admin,
            Self::AllStacks => rights.all_stacks,
            Self::Deploy => rights.role != TokenRole::View,
            Self::Admin => is_admin,
            Self::SwarmAdmin => is_admin && rights.all_stacks,
        }
    }

    /// The value of an element's `data-needs`. The style sheet hides it if the body has that word in `data-lacks`.
    pub(crate) fn word(self) -> String {
        format!("{self:?}")
    }

    /// The value of `data-lacks`.
    pub(crate) fn lacking(rights: &TokenRights) -> String {
        let all = <Self as strum::VariantArray>::VARIANTS.iter();
        all.filter(|need| !need.is_met(rights)).map(|need| need.word()).collect::<Vec<_>>().join(" ")
    }
}
