//! Go's `printf` with the verbs `%v %s %q %t %d %o %x %X %f`, the flags `-`, `+` and `0`, a width and a precision.

use serde_json::Value;

use super::Error;
use super::budget::Budget;
use super::values::text;

/// What is between `%` and the verb.
struct Modifiers<'a> {
    flags: &'a str,
    width: usize,
    precision: Option<usize>,
}

/// As in Go, an argument that is missing or does not fit is reported in the output: `%!d(MISSING)`.
pub(super) fn printf(format: &str, arguments: &[Value], budget: &mut Budget) -> Result<String, Error> {
    let (mut out, mut rest, mut arguments) = (String::new(), format, arguments.iter());
    while let Some((before, directive)) = rest.split_once('%') {
        out.push_str(before);
        let (options, after) = Modifiers::parse(directive)?;
        budget.spend(options.width + options.precision.unwrap_or(0))?;
        let mut characters = after.chars();
        out += &match characters.next() {
            None => "%!(NOVERB)".to_owned(),
            Some('%') => "%".to_owned(),
            Some(verb) => match arguments.next() {
                None => format!("%!{verb}(MISSING)"),
                Some(value) => options.format(verb, value).unwrap_or_else(|| format!("%!{verb}({})", text(value))),
            },
        };
        rest = characters.as_str();
    }
    Ok(out + rest)
}

impl<'a> Modifiers<'a> {
    /// Also returns the text from the verb on.
    fn parse(text: &'a str) -> Result<(Self, &'a str), Error> {
        let rest = text.trim_start_matches(['-', '+', '0']);
        let flags = &text[..text.len() - rest.len()];
        let (width, rest) = number(rest)?;
        let (precision, rest) = match rest.strip_prefix('.') {
            Some(rest) => number(rest).map(|(precision, rest)| (Some(precision), rest))?,
            None => (None, rest),
        };
        Ok((Self { flags, width, precision }, rest))
    }

    fn format(&self, verb: char, value: &Value) -> Option<String> {
        let Value::Number(number) = value else {
            let cut: String = text(value).chars().take(self.precision.unwrap_or(usize::MAX)).collect();
            let formatted = match verb {
                'v' | 's' => cut,
                't' if value.is_boolean() => cut,
                'q' => Value::from(cut).to_string(),
                'x' => cut.bytes().map(|byte| format!("{byte:02x}")).collect(),
                _ => return None,
            };
            return Some(self.pad("", &formatted));
        };
        let (float, whole) = (number.as_f64()?, number.as_i128().map(i128::unsigned_abs));
        let digits = match verb {
            'v' | 's' => text(value).trim_start_matches('-').to_owned(),
            'd' => whole?.to_string(),
            'o' => format!("{:o}", whole?),
            'x' => format!("{:x}", whole?),
            'X' => format!("{:X}", whole?),
            'f' => format!("{:.*}", self.precision.unwrap_or(6), float.abs()),
            _ => return None,
        };
        let plus = if self.flags.contains('+') { "+" } else { "" };
        Some(self.pad(if float < 0.0 { "-" } else { plus }, &digits))
    }

    fn pad(&self, sign: &str, text: &str) -> String {
        let missing = self.width.saturating_sub(sign.len() + text.chars().count());
        if self.flags.contains('-') {
            [sign, text, &" ".repeat(missing)].concat()
        } else if self.flags.contains('0') {
            [sign, &"0".repeat(missing), text].concat()
        } else {
            [&" ".repeat(missing), sign, text].concat()
        }
    }
}

/// Parses leading digits; none are 0. The limit is that of a precision in `format!`.
fn number(text: &str) -> Result<(usize, &str), Error> {
    let rest = text.trim_start_matches(|character: char| character.is_ascii_digit());
    match &text[..text.len() - rest.len()] {
        "" => Ok((0, rest)),
        digits => digits.parse::<u16>().map(|number| (number.into(), rest)).map_err(|_| Error::TooLarge),
    }
}
