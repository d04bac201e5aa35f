//! Patterns of file names: wildcards of `COPY` and `ADD`, `--exclude`, the lines of `.dockerignore`, and image filters.
//! Pure. The builder and the client share them, so that both leave out the same files.
#![forbid(unsafe_code)]

/// A pattern that can't be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid pattern {0:?}")]
pub struct InvalidPattern(pub String);

/// A pattern with `*`, `?`, `[a-z]` and escapes. `**` matches any number of directories, if it is enabled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pattern(Vec<PatternToken>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum PatternToken {
    /// This character.
    One(char),
    /// `?`: any character except a slash.
    Any,
    /// `*`: any number of characters except slashes.
    Star,
    /// `**/`: any number of directories.
    Directories,
    /// `**` at the end: everything.
    Rest,
    /// `[a-z]`, `[^a-z]`.
    Class(Vec<(char, char)>, bool),
}

impl Pattern {
    /// Parses a pattern. `None` if it is invalid. `directories`: enables `**`.
    pub fn parse(text: &str, directories: bool) -> Option<Self> {
        let mut chars = text.chars().peekable();
        let mut tokens = Vec::new();
        while let Some(c) = chars.next() {
            skep_budget::checkpoint();
            tokens.push(match c {
                '*' if chars.next_if_eq(&'*').is_some() => {
                    while chars.next_if_eq(&'*').is_some() {}
                    match (directories, chars.peek()) {
                        (true, Some('/')) => {
                            chars.next();
                            if chars.peek().is_none() { PatternToken::Rest } else { PatternToken::Directories }
                        }
                        (true, _) => PatternToken::Rest,
                        (false, _) => PatternToken::Star,
                    }
                }
                '*' => PatternToken::Star,
                '?' => PatternToken::Any,
                '\\' => PatternToken::One(chars.next()?),
                '[' => {
                    let negated = chars.next_if(|character| *character == '^' || *character == '!').is_some();
                    let mut ranges = Vec::new();
                    loop {
                        let mut one = || match chars.next()? {
                            '\\' => chars.next().map(|character| (character, true)),
                            c => Some((c, false)),
                        };
                        let (low, escaped) = one()?;
                        if low == ']' && !escaped && !ranges.is_empty() {
                            break;
                        }
                        let high = if chars.next_if_eq(&'-').is_some() { chars.next()? } else { low };
                        ranges.push((low, high));
                    }
                    PatternToken::Class(ranges, negated)
                }
                c => PatternToken::One(c),
            });
        }
        Some(Self(tokens))
    }

    /// Whether the complete path matches. The time is proportional to the product of both lengths.
    pub fn matches(&self, path: &str) -> bool {
        skep_budget::checkpoint();
        // Patterns come from clients. This check limits the work for a pattern that is much longer than the path.
        let single = self
            .0
            .iter()
            .filter(|token| matches!(token, PatternToken::One(_) | PatternToken::Any | PatternToken::Class(..)));
        if single.count() > path.len() {
            return false;
        }
        let last = self.0.len();
        let mut at = vec![false; last + 1];
        self.enter(&mut at, 0);
        for c in path.chars() {
            if !at.contains(&true) {
                return false;
            }
            skep_budget::checkpoint();
            let mut next = vec![false; last + 1];
            for (index, token) in self.0.iter().enumerate().filter(|(index, _)| at[*index]) {
                let passed = match token {
                    PatternToken::One(one) => *one == c,
                    PatternToken::Any => c != '/',
                    PatternToken::Star if c != '/' => {
                        self.enter(&mut next, index);
                        false
                    }
                    PatternToken::Star => false,
                    PatternToken::Rest => {
                        self.enter(&mut next, index);
                        false
                    }
                    PatternToken::Directories => {
                        // Inside of a directory name until the next slash.
                        next[index] = true;
                        c == '/'
                    }
                    PatternToken::Class(ranges, negated) => {
                        let within = ranges.iter().any(|(low, high)| (*low..=*high).contains(&c));
                        within != *negated && c != '/'
                    }
                };
                if passed {
                    self.enter(&mut next, index + 1);
                }
            }
            at = next;
        }
        at[last]
    }

    /// Marks a token as possible next one, and the following ones as long as tokens can match nothing.
    fn enter(&self, at: &mut [bool], mut index: usize) {
        at[index] = true;
        while let Some(PatternToken::Star | PatternToken::Rest | PatternToken::Directories) = self.0.get(index) {
            skep_budget::checkpoint();
            index += 1;
            at[index] = true;
        }
    }
}

/// Whether the text has wildcards.
pub fn has_wildcards(text: &str) -> bool {
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => drop(chars.next()),
            '*' | '?' | '[' => return true,
            _ => {}
        }
    }
    false
}

/// Exclusion patterns. The last matching pattern decides; a pattern with `!` includes files again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Excluded(Vec<(Pattern, bool)>);

impl Excluded {
    /// The patterns of a `.dockerignore` file, relative to the root of the context, without leading and trailing
    /// slashes.
    pub fn lines(text: &str) -> Vec<String> {
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let lines = text.lines().filter(|line| !line.starts_with('#')).map(str::trim);
        let clean = |text: &str| skep_common::path::clean(text.trim()).trim_start_matches('/').to_owned();
        let lines =
            lines.map(|line| line.strip_prefix('!').map_or_else(|| clean(line), |rest| format!("!{}", clean(rest))));
        lines.filter(|line| !line.is_empty()).inspect(|_| skep_budget::checkpoint()).collect()
    }

    /// Parses a `.dockerignore` file.
    ///
    /// # Errors
    /// A pattern is invalid.
    pub fn parse(text: &str) -> Result<Self, InvalidPattern> {
        Self::new(Self::lines(text).iter().map(String::as_str))
    }

    /// Parses a list of patterns.
    ///
    /// # Errors
    /// A pattern is invalid.
    pub fn new<'a>(patterns: impl IntoIterator<Item = &'a str>) -> Result<Self, InvalidPattern> {
        let mut all = Vec::new();
        for line in patterns {
            let line = line.trim();
            let (text, exclude) = line.strip_prefix('!').map_or((line, true), |rest| (rest.trim(), false));
            // Relative to the root, without leading and trailing slashes.
            let text = skep_common::path::clean(text);
            let text = text.trim_start_matches('/');
            if line.is_empty() || (text.is_empty() && line != "!") {
                continue;
            }
            let pattern = Pattern::parse(text, true).filter(|_| !text.is_empty());
            all.push((pattern.ok_or_else(|| InvalidPattern(line.to_owned()))?, exclude));
        }
        Ok(Self(all))
    }

    /// Whether a file or directory is excluded: it matches, or one of its parent directories does.
    pub fn contains(&self, path: &str) -> bool {
        let parents = path.match_indices('/').map(|(at, _)| &path[..at]);
        let candidates: Vec<&str> = parents.chain([path]).collect();
        let mut excluded = false;
        for (pattern, exclude) in &self.0 {
            if excluded != *exclude && candidates.iter().any(|path| pattern.matches(path)) {
                excluded = *exclude;
            }
        }
        excluded
    }

    /// Whether a pattern can include files below an excluded directory again.
    pub fn has_exceptions(&self) -> bool {
        self.0.iter().any(|(_, exclude)| !exclude)
    }

    /// Whether a walk can skip an entry. It must enter an excluded directory if there are exceptions.
    pub fn leaves_out(&self, path: &str, is_directory: bool) -> bool {
        skep_budget::checkpoint();
        self.contains(path) && !(is_directory && self.has_exceptions())
    }

    /// Whether there are no patterns.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn patterns_follow_the_rules_for_paths() {
        for (pattern, text, expected) in [
            ("busybox", "busybox", true),
            ("busy*", "busybox:latest", true),
            ("*box*", "busybox:latest", true),
            ("*", "my/app", false),
            ("*/*", "my/app", true),
            ("my/*:1.?", "my/app:1.2", true),
            ("my/*:1.?", "my/app:1.22", false),
            ("?", "/", false),
            ("app:[0-9]", "app:7", true),
            ("app:[^0-9]", "app:7", false),
            ("app:[a\\-z]", "app:-", true),
            ("\\*", "*", true),
            ("\\*", "a", false),
            ("", "", true),
            ("**", "", true),
            ("a*b*c", "a-b-b-c", true),
            ("a*b*c", "a-b-b-", false),
        ] {
            assert_eq!(
                Pattern::parse(pattern, false).is_some_and(|glob| glob.matches(text)),
                expected,
                "{pattern} {text}"
            );
        }
        for pattern in ["[", "[a", "[a-", "a\\", "[^"] {
            assert!(Pattern::parse(pattern, false).is_none(), "{pattern}");
        }
    }

    #[test]
    fn many_stars_do_not_slow_matching_down() {
        let pattern = "*a".repeat(200) + "b";
        assert!(!Pattern::parse(&pattern, false).is_some_and(|glob| glob.matches(&"a".repeat(400))));
    }

    #[test]
    fn patterns_match_like_in_a_shell() {
        for (pattern, path, fits) in [
            ("*.txt", "a.txt", true),
            ("*.txt", "a/b.txt", false),
            ("a/*/c", "a/b/c", true),
            ("a/*/c", "a/b/x/c", false),
            ("?", "a", true),
            ("?", "/", false),
            ("[a-c]x", "bx", true),
            ("[^a-c]x", "bx", false),
            ("[]a]", "]", true),
            ("a\\*", "a*", true),
            ("a\\*", "ab", false),
            ("**/x", "x", true),
            ("**/x", "a/b/x", true),
            ("**/x", "ax", false),
            ("a/**/x", "a/x", true),
            ("a/**/x", "a/b/c/x", true),
            ("a/**", "a/b/c", true),
            ("**/*.go", "a/b.go", true),
            ("**", "a/b", true),
            ("a*", "a", true),
            ("*a*b*", "xaxxbx", true),
        ] {
            assert_eq!(Pattern::parse(pattern, true).unwrap().matches(path), fits, "{pattern} {path}");
        }
        assert!(!Pattern::parse("**/x", false).unwrap().matches("a/b/x"));
        assert_eq!(Pattern::parse("[a", true), None);
    }

    #[test]
    fn the_last_matching_pattern_decides() {
        let excluded =
            Excluded::parse("# comment\n/node_modules/\n*.md\n!README.md\n**/*.log\ntmp/**\n!tmp/keep\n").unwrap();
        for (path, expected) in [
            ("node_modules", true),
            ("node_modules/a/b", true),
            ("sub/node_modules", false),
            ("a.md", true),
            ("README.md", false),
            ("sub/a.md", false),
            ("x.log", true),
            ("a/b/x.log", true),
            ("tmp/a", true),
            ("tmp/keep", false),
            ("src/main.rs", false),
        ] {
            assert_eq!(excluded.contains(path), expected, "{path}");
        }
    }
}
