//! The types of scalars without quotation marks. Compose has the booleans of YAML 1.2, so `NO` and `on` are texts, and
//! the numbers and dates of YAML 1.1, so `0444` is octal.

use jiff::civil::{Date, DateTime};

use super::Yaml;

/// The value of a plain scalar.
pub(super) fn resolve(text: &str) -> Yaml {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Yaml::Null,
        "true" | "True" | "TRUE" => Yaml::Bool(true),
        "false" | "False" | "FALSE" => Yaml::Bool(false),
        _ if text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) => {
            time(text).map(Yaml::Text).or_else(|| number(&text.replace('_', ""))).unwrap_or_else(|| text.into())
        }
        _ => text.into(),
    }
}

fn number(text: &str) -> Option<Yaml> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text).to_ascii_lowercase();
    let prefixes = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)];
    let (digits, radix) = prefixes.into_iter().find_map(|(prefix, radix)| {
        Some((unsigned.strip_prefix(prefix).filter(|digits| !digits.is_empty())?, radix))
    })?;
    if let Ok(value) = u64::from_str_radix(digits, radix)
        && !digits.starts_with('+')
    {
        let value = if text.starts_with('-') { -i128::from(value) } else { i128::from(value) };
        return Some(i64::try_from(value).map_or_else(|_| Yaml::Text(value.to_string()), Yaml::Integer));
    }
    text.parse().ok().filter(|number: &f64| number.is_finite()).map(Yaml::Float)
}

/// A date or time, in the form in which Compose passes it to a container.
fn time(text: &str) -> Option<String> {
    text.split_once('-').filter(|(year, _)| year.len() == 4 && year.bytes().all(|byte| byte.is_ascii_digit()))?;
    let (local, zone) = match text.split_once(['T', 't']) {
        None => (text.to_owned(), ""),
        Some((date, rest)) => {
            let (clock, zone) = rest.split_at(rest.find(['Z', '+', '-'])?);
            (format!("{date} {clock}"), zone)
        }
    };
    let local = DateTime::strptime("%Y-%m-%d %H:%M:%S%.f", &local)
        .or_else(|_| Date::strptime("%Y-%m-%d", &local).map(DateTime::from))
        .ok()?;
    let zone = match zone {
        "" | "Z" | "+00:00" => "+0000 UTC".to_owned(),
        offset if offset.len() == "+02:00".len() => format!("{0} {0}", offset.replace(':', "")),
        _ => return None,
    };
    Some(format!("{} {zone}", local.strftime("%Y-%m-%d %H:%M:%S%.f")))
}

/// A fraction as Go writes it: with an exponent of two digits if it is very small or has more than six digits.
pub(super) fn float_text(number: f64) -> String {
    let scientific = format!("{number:e}");
    let parts = scientific.split_once('e').and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?)));
    match parts {
        Some((digits, exponent)) if !(-4..6).contains(&exponent) => format!("{digits}e{exponent:+03}"),
        _ => number.to_string(),
    }
}
