//! Finds the line of a key, for editors. Errors name keys and no lines, because most are found in the merged files.

use serde_saphyr::granit_parser::{Event, Parser};

/// A mapping or list around the current event.
enum Nesting {
    /// With the key whose value is being read. `None`: a key comes next.
    Mapping(Option<String>),
    List,
}

/// The line, from 1, of the innermost key of a path that a YAML text has. If a value below that key is `value`, its
/// line. `None`: the text has not even the first key.
///
/// ```
/// let text = "services:\n  web:\n    ports:\n      - 80\n      - eighty\n";
/// assert_eq!(skep_compose::line_of(text, "services.web.ports", None), Some(3));
/// assert_eq!(skep_compose::line_of(text, "services.web.ports", Some("eighty")), Some(5));
/// assert_eq!(skep_compose::line_of(text, "services.web.image", None), Some(2));
/// assert_eq!(skep_compose::line_of(text, "volumes.data", None), None);
/// ```
pub fn line_of(text: &str, keys: &str, value: Option<&str>) -> Option<usize> {
    let (mut parser, mut levels) = (Parser::new_from_str(text), Vec::new());
    // The length of the longest beginning of `keys` so far, and its line.
    let mut best: Option<(usize, usize)> = None;
    while let Some(Ok((event, span))) = parser.next_event() {
        let line = span.start.line();
        match (&event, levels.last_mut()) {
            (Event::StreamEnd { .. }, _) => break,
            (Event::MappingStart { .. }, _) => levels.push(Nesting::Mapping(None)),
            (Event::SequenceStart { .. }, _) => levels.push(Nesting::List),
            (Event::Scalar { value: key, .. }, Some(Nesting::Mapping(next @ None))) => {
                *next = Some(key.to_string());
                let path = path_of(&levels);
                if begins_with(keys, &path) && best.is_none_or(|(length, _)| path.len() > length) {
                    best = Some((path.len(), line));
                }
            }
            (Event::Scalar { value: scalar, .. }, _) => {
                if value == Some(&**scalar) && begins_with(&path_of(&levels), keys) {
                    return Some(line);
                }
                end_value(&mut levels);
            }
            (Event::MappingEnd { .. } | Event::SequenceEnd { .. }, _) => {
                levels.pop();
                end_value(&mut levels);
            }
            (Event::Alias { .. }, _) => end_value(&mut levels),
            _ => {}
        }
    }
    best.map(|(_, line)| line)
}

fn end_value(levels: &mut [Nesting]) {
    if let Some(Nesting::Mapping(key)) = levels.last_mut() {
        *key = None;
    }
}

fn path_of(levels: &[Nesting]) -> String {
    let keys = levels.iter().filter_map(|level| match level {
        Nesting::Mapping(key) => key.as_deref(),
        Nesting::List => None,
    });
    keys.collect::<Vec<_>>().join(".")
}

fn begins_with(path: &str, beginning: &str) -> bool {
    path.strip_prefix(beginning).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}
