//! Parses `--chmod`: an octal number, or symbolic permissions as in `chmod`. Pure.

use crate::step_error::StepError;

/// A change of permissions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ModeChange {
    /// These permissions.
    Exactly(u32),
    /// `u=rwX,go+r`: clauses in order.
    Clauses(Vec<Clause>),
}

/// `go+rX`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Clause {
    /// Mode bits that belong to the selected users.
    who: u32,
    operator: char,
    permissions: String,
}

impl ModeChange {
    /// Parses the value of `--chmod`.
    pub(crate) fn parse(text: &str) -> Result<Self, StepError> {
        let invalid = || StepError::Mode(text.to_owned());
        if text.starts_with(|character: char| character.is_ascii_digit()) {
            let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777);
            return mode.map(Self::Exactly).ok_or_else(invalid);
        }
        let clause = |clause: &str| {
            let at = clause.find(['+', '-', '=']).ok_or_else(invalid)?;
            let (who, rest) = clause.split_at(at);
            let who = who.chars().try_fold(0, |bits, character| match character {
                'u' => Some(bits | 0o4700),
                'g' => Some(bits | 0o2070),
                'o' => Some(bits | 0o1007),
                'a' => Some(bits | 0o7777),
                _ => None,
            });
            let who = who.map(|who| if who == 0 { 0o7777 } else { who }).ok_or_else(invalid)?;
            let (operator, permissions) = rest.split_at(1);
            if !permissions.chars().all(|character| "rwxXst".contains(character)) {
                return Err(invalid());
            }
            Ok(Clause { who, operator: operator.chars().next().unwrap_or('='), permissions: permissions.to_owned() })
        };
        text.split(',').map(clause).collect::<Result<_, _>>().map(Self::Clauses)
    }

    /// The new permissions of a file.
    pub(crate) fn apply(&self, mode: u32, directory: bool) -> u32 {
        let clauses = match self {
            Self::Exactly(mode) => return *mode,
            Self::Clauses(clauses) => clauses,
        };
        clauses.iter().fold(mode & 0o7777, |mode, clause| {
            let bits = clause.permissions.chars().fold(0, |bits, character| match character {
                'r' => bits | 0o444,
                'w' => bits | 0o222,
                'x' => bits | 0o111,
                'X' if directory || mode & 0o111 != 0 => bits | 0o111,
                's' => bits | 0o6000,
                't' => bits | 0o1000,
                _ => bits,
            });
            let bits = bits & clause.who;
            match clause.operator {
                '+' => mode | bits,
                '-' => mode & !bits,
                _ => (mode & !(clause.who & 0o777)) | bits,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn permissions_are_numbers_or_clauses() {
        for (text, mode, directory, expected) in [
            ("644", 0o755, false, 0o644),
            ("0755", 0o600, true, 0o755),
            ("4755", 0o600, false, 0o4755),
            ("u=rwX,go=rX", 0o600, false, 0o644),
            ("u=rwX,go=rX", 0o700, true, 0o755),
            ("+x", 0o644, false, 0o755),
            ("go-w", 0o666, false, 0o644),
            ("a=r", 0o777, false, 0o444),
            ("u+s", 0o755, false, 0o4755),
        ] {
            assert_eq!(ModeChange::parse(text).unwrap().apply(mode, directory), expected, "{text} {mode:o}");
        }
        for text in ["", "8", "77777", "z+x", "u?x", "u+q"] {
            assert!(ModeChange::parse(text).is_err(), "{text}");
        }
    }
}
