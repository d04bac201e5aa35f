//! Normalises paths, and compares them with prefixes.

use std::borrow::Cow;

/// Decodes unreserved characters, and removes the segments `.` and `..` (RFC 3986, 6.2.2). All else stays, also `%2F`.
/// `None`: the path is not absolute, or has an invalid escape or a null byte.
pub(super) fn normalise(path: &str) -> Option<Cow<'_, str>> {
    let relative = path.strip_prefix('/')?;
    if !path.contains('%') && !path.contains("/.") {
        return Some(path.into());
    }
    let decoded = decode_unreserved(relative)?;
    let mut segments = Vec::new();
    for segment in decoded.split('/') {
        match segment {
            "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    if matches!(decoded.rsplit('/').next(), Some("." | "..")) {
        segments.push("");
    }
    Some(format!("/{}", segments.join("/")).into())
}

fn decode_unreserved(path: &str) -> Option<String> {
    let mut parts = path.split('%');
    let mut decoded = parts.next()?.to_owned();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        match <[u8; 1] as hex::FromHex>::from_hex(digits).ok()? {
            [0] => return None,
            [byte] if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => decoded.push(byte.into()),
            _ => decoded.extend(["%", digits]),
        }
        decoded.push_str(rest);
    }
    Some(decoded)
}

/// What follows `prefix` in `path`. A prefix ends at a segment, and repeated slashes count as one.
pub(super) fn after<'a>(prefix: &str, path: &'a str) -> Option<&'a str> {
    prefix.split('/').skip(1).try_fold(path, |path, segment| {
        path.trim_start_matches('/').strip_prefix(segment).filter(|rest| rest.is_empty() || rest.starts_with('/'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_normalised_path_has_no_dot_segments_and_does_not_change_again(path in "/(/|\\.|%2e|%2F|%25|%|%32|2|e|é){0,12}") {
            if let Some(once) = normalise(&path) {
                assert!(!once.split('/').any(|segment| matches!(segment, "." | "..")));
                assert_eq!(normalise(&once), Some(once.clone()));
            }
        }
    }
}
