//! Splits a Dockerfile into instructions: handles parser directives, comments, continued lines and here-documents.
//! Pure.

use super::syntax::SyntaxError;

use super::words;

/// An instruction with continued lines joined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Line {
    /// Number of its first line, from 1.
    pub(super) number: usize,
    pub(super) text: String,
    pub(super) heredocs: Vec<Heredoc>,
}

/// A here-document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heredoc {
    /// The word that ends it.
    pub name: String,
    /// Its lines.
    pub content: String,
    /// Whether variables are expanded: true if the word is not quoted.
    pub expand: bool,
    /// `<<-`: remove leading tabs.
    pub strip_tabs: bool,
}

/// The error has the number of the line and the reason.
pub(super) type Result<T> = std::result::Result<T, (usize, SyntaxError)>;

/// The most bytes of an instruction without its here-documents: twice what the kernel allows for a shell command. It
/// limits the work between two checkpoints.
const MAX_INSTRUCTION: usize = 256 << 10;

/// Instructions that support here-documents.
const WITH_HEREDOCS: [&str; 3] = ["add", "copy", "run"];

/// Returns the escape character and the instructions.
pub(super) fn read(text: &str) -> Result<(char, Vec<Line>)> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let escape = directives(text)?;
    let mut lines = text.split_inclusive('\n').zip(1..);
    let mut found = Vec::new();
    while let Some((first, number)) = lines.next() {
        skep_budget::checkpoint();
        if is_comment(first) || first.trim().is_empty() {
            continue;
        }
        let (mut joined, mut ended) = part(first.trim_start(), escape);
        while !ended {
            let Some((next, _)) = lines.next() else { break };
            if is_comment(next) || next.trim().is_empty() {
                continue;
            }
            let (text, last) = part(next, escape);
            joined.push_str(&text);
            ended = last;
        }
        if joined.trim().is_empty() {
            continue;
        }
        if joined.len() > MAX_INSTRUCTION {
            return Err((number, SyntaxError::TooLong(MAX_INSTRUCTION)));
        }
        let mut heredocs = heredocs_of(&joined, escape);
        for heredoc in &mut heredocs {
            let ended = lines.by_ref().any(|(line, _)| {
                let end = line.trim_end_matches(['\n', '\r']);
                let end = if heredoc.strip_tabs { end.trim_start_matches('\t') } else { end };
                if end == heredoc.name {
                    return true;
                }
                heredoc.content.push_str(line);
                false
            });
            if !ended {
                return Err((number, SyntaxError::OpenHeredoc));
            }
        }
        found.push(Line { number, text: joined, heredocs });
    }
    Ok((escape, found))
}

/// Parses `# name=value` at the start of the file. Returns the escape character; the other directives have no effect.
fn directives(text: &str) -> Result<char> {
    let mut escape = '\\';
    let mut seen: Vec<String> = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        let Some((name, value)) = line.trim().strip_prefix('#').and_then(|rest| rest.split_once('=')) else { break };
        let (name, value) = (name.trim().to_ascii_lowercase(), value.trim());
        let is_name = name.starts_with(|character: char| character.is_ascii_alphabetic())
            && name.chars().all(|character| character.is_ascii_alphanumeric());
        if !is_name || value.is_empty() || !["escape", "syntax", "check"].contains(&name.as_str()) {
            break;
        }
        if seen.contains(&name) {
            return Err((number, SyntaxError::DuplicateDirective(name.to_owned())));
        }
        match (name.as_str(), value) {
            ("escape", "\\" | "`") => escape = if value == "`" { '`' } else { '\\' },
            ("escape", _) => return Err((number, SyntaxError::Escape(value.to_owned()))),
            _ => {}
        }
        seen.push(name);
    }
    Ok(escape)
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with('#')
}

/// Returns the text of a line, and whether the instruction ends there. An escape character at the end continues the
/// instruction, unless it is escaped.
fn part(line: &str, escape: char) -> (String, bool) {
    let line = line.trim_end_matches(['\n', '\r']);
    match line.trim_end_matches([' ', '\t']).strip_suffix(escape) {
        Some(rest) if !rest.ends_with(escape) => (rest.to_owned(), false),
        _ => (line.to_owned(), true),
    }
}

/// The here-documents that an instruction declares, without content.
fn heredocs_of(line: &str, escape: char) -> Vec<Heredoc> {
    if !line.contains("<<") {
        return Vec::new();
    }
    let mut all = words::split(line, escape).into_iter();
    let mut command = all.next().unwrap_or_default().to_ascii_lowercase();
    if command == "onbuild" {
        command = all.next().unwrap_or_default().to_ascii_lowercase();
    }
    let mut rest = all.skip_while(|word| word.starts_with("--")).peekable();
    let is_json = rest.peek().is_some_and(|word| word.starts_with('['));
    if is_json || !WITH_HEREDOCS.contains(&command.as_str()) {
        return Vec::new();
    }
    rest.filter_map(|word| heredoc(&word)).collect()
}

/// Parses the start of a here-document: `<<EOF`, `<<-EOF`, `3<<"EOF"`.
pub(super) fn heredoc(word: &str) -> Option<Heredoc> {
    let rest = word.trim_start_matches(|character: char| character.is_ascii_digit()).strip_prefix("<<")?;
    let (rest, strip_tabs) = rest.strip_prefix('-').map_or((rest, false), |rest| (rest, true));
    if rest.is_empty() || rest.contains('<') {
        return None;
    }
    // Do not expand variables in the word.
    let named = |name: &str| Some(format!("${name}"));
    let name = words::expand(rest, '\\', &named).ok()?;
    let one = !name.is_empty() && !name.contains(char::is_whitespace);
    one.then(|| Heredoc { expand: name == rest, name, content: String::new(), strip_tabs })
}

/// A text followed by its here-documents, as they are written.
pub(super) fn with_heredocs(text: &str, heredocs: &[Heredoc]) -> String {
    heredocs.iter().fold(text.to_owned(), |whole, heredoc| whole + "\n" + &heredoc.content + &heredoc.name)
}

impl Heredoc {
    /// The content, without leading tabs if they are to be removed.
    pub(super) fn text(&self) -> String {
        if !self.strip_tabs {
            return self.content.clone();
        }
        self.content.split_inclusive('\n').map(|line| line.trim_start_matches('\t')).collect()
    }
}
