//! Turns the input of a terminal into keys. The parser of `termion` panics on incomplete escape sequences.

/// A key that has a meaning in `skep top`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyPress {
    Char(char),
    /// A lower-case letter with the control key.
    Control(char),
    Enter,
    Escape,
    Backspace,
    Tab,
    BackTab,
    Up,
    Down,
    Left,
    Right,
    PageUp,
    PageDown,
    Home,
    End,
}

/// The keys of one read. Unknown sequences are dropped.
pub(crate) fn parse(input: &str) -> Vec<KeyPress> {
    let (mut chars, mut keys) = (input.chars().peekable(), Vec::new());
    while let Some(first) = chars.next() {
        keys.extend(match first {
            '\x1b' if chars.next_if(|next| matches!(next, '[' | 'O')).is_some() => {
                let parameters: String =
                    std::iter::from_fn(|| chars.next_if(|character| (' '..='?').contains(character))).collect();
                chars.next().and_then(|last| of_sequence(&parameters, last))
            }
            '\x1b' => Some(KeyPress::Escape),
            '\r' | '\n' => Some(KeyPress::Enter),
            '\t' => Some(KeyPress::Tab),
            '\x08' | '\x7f' => Some(KeyPress::Backspace),
            '\x01'..='\x1a' => char::from_u32(u32::from(first) + 0x60).map(KeyPress::Control),
            _ => skep_common::text::is_printable(first).then_some(KeyPress::Char(first)),
        });
    }
    keys
}

fn of_sequence(parameters: &str, last: char) -> Option<KeyPress> {
    Some(match (parameters, last) {
        (_, 'A') => KeyPress::Up,
        (_, 'B') => KeyPress::Down,
        (_, 'C') => KeyPress::Right,
        (_, 'D') => KeyPress::Left,
        (_, 'Z') => KeyPress::BackTab,
        (_, 'H') | ("1" | "7", '~') => KeyPress::Home,
        (_, 'F') | ("4" | "8", '~') => KeyPress::End,
        ("5", '~') => KeyPress::PageUp,
        ("6", '~') => KeyPress::PageDown,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::KeyPress::*;
    use super::*;

    #[test]
    fn input_becomes_keys() {
        for (input, keys) in [
            ("aé\r\t\x7f\x03", &[Char('a'), Char('é'), Enter, Tab, Backspace, Control('c')][..]),
            ("\x1b[A\x1bOB\x1b[1;5C\x1b[6~\x1b[4~", &[Up, Down, Right, PageDown, End]),
            ("\x1b\x1bq", &[Escape, Escape, Char('q')]),
            ("\x1b[15~\u{9b}x\x1b[M\x1b[1", &[Char('x')]),
        ] {
            assert_eq!(parse(input), keys, "{input:?}");
        }
    }
}
