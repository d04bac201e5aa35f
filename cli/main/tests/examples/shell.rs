//! Finds the simple commands in a shell script. `shlex` splits a command into words, but knows nothing about pipes,
//! redirections and `$(…)`.

/// Words after which the next word is still the name of the program.
const PREFIXES: [&str; 10] = ["sudo", "exec", "time", "if", "then", "else", "while", "until", "do", "!"];

/// A command without operators and redirections.
#[derive(Default)]
pub(super) struct SimpleCommand {
    /// The line in the script, from 0.
    pub(super) line: usize,
    pub(super) text: String,
    /// The quote that is open at the end of the text.
    quote: Option<char>,
    /// The length of the text before the first redirection.
    redirection: Option<usize>,
}

impl SimpleCommand {
    fn at(line: usize) -> Self {
        Self { line, ..Self::default() }
    }

    /// `None`: a quote is not closed.
    pub(super) fn words(&self) -> Option<Vec<String>> {
        let Some(end) = self.redirection else { return shlex::split(&self.text) };
        // The 2 in `2>` is no argument.
        shlex::split(self.text[..end].strip_suffix(" 2").unwrap_or(&self.text[..end]))
    }
}

/// The commands of a script. The output of an inner command is replaced with the word `OUTPUT`.
pub(super) fn commands(script: &str) -> Vec<SimpleCommand> {
    let script = without_here_documents(script);
    let (mut finished, mut outer) = (Vec::new(), Vec::new());
    let (mut current, mut line) = (SimpleCommand::at(0), 0);
    let mut letters = script.chars().peekable();
    while let Some(letter) = letters.next() {
        line += usize::from(letter == '\n');
        let starts_word = current.text.is_empty() || current.text.ends_with(' ');
        match (current.quote, letter) {
            (Some(quote), _) if letter == quote => {
                current.quote = None;
                current.text.push(letter);
            }
            (Some('\''), _) => current.text.push(letter),
            (_, '\\') => match letters.next() {
                Some('\n') => line += 1,
                escaped => current.text.extend(['\\'].into_iter().chain(escaped)),
            },
            (quote, '(') if quote.is_none() || current.text.ends_with('$') => {
                current.text += "OUTPUT";
                outer.push(std::mem::replace(&mut current, SimpleCommand::at(line)));
            }
            (None, ')') => finished.push(std::mem::replace(&mut current, outer.pop().unwrap_or_default())),
            (None, '|' | ';' | '&' | '\n') => finished.push(std::mem::replace(&mut current, SimpleCommand::at(line))),
            (None, '#') if starts_word => while letters.next_if(|next| *next != '\n').is_some() {},
            (None, '<' | '>') => current.redirection = current.redirection.or(Some(current.text.len())),
            (None, '\'' | '"') => {
                current.quote = Some(letter);
                current.text.push(letter);
            }
            _ => current.text.push(letter),
        }
    }
    finished.push(current);
    finished
}

/// Empties the lines from `<<END` to `END`.
fn without_here_documents(script: &str) -> String {
    let (mut result, mut end) = (String::new(), None);
    for line in script.lines() {
        if end.is_none() {
            result += line;
            let marker = line.split_once("<<").and_then(|(_, rest)| rest.split_whitespace().next());
            end = marker.filter(|marker| !marker.starts_with('<')).map(|marker| marker.trim_matches(['-', '\'', '"']));
        } else if end == Some(line.trim()) {
            end = None;
        }
        result.push('\n');
    }
    result
}

/// The script in a transcript: what follows a prompt such as `n1$ `. Lines of output become empty.
pub(super) fn typed_lines(transcript: &str) -> String {
    let mut script = String::new();
    for line in transcript.lines() {
        let is_continued = script.ends_with("\\\n");
        let typed = line.split_once("$ ").filter(|(machine, _)| machine.chars().all(char::is_alphanumeric));
        script += if is_continued { line } else { typed.map_or("", |(_, typed)| typed) };
        script.push('\n');
    }
    script
}

/// The command lines with which a command runs a program: directly, or after `--`, as in `lab exec n1 -- skep ps`.
pub(super) fn calls_of<'a>(program: &str, words: &'a [String]) -> Vec<&'a [String]> {
    let is_prefix = |word: &&String| PREFIXES.contains(&word.as_str()) || word.contains('=');
    let first = words.iter().take_while(is_prefix).count();
    let starts = (first..words.len()).filter(|index| *index == first || words[index - 1] == "--");
    starts.filter(|index| words[*index].rsplit('/').next() == Some(program)).map(|index| &words[index..]).collect()
}

#[test]
fn calls_are_found_wherever_a_shell_runs_them() {
    for (script, expected) in [
        ("# it's skep\nsudo A=b skep ps  # all", &["1: skep,ps"][..]),
        ("skep run \\\n  -e 'A=b | c' x 2>&1\nskep ps > 'a b'", &["0: skep,run,-e,A=b | c,x", "2: skep,ps"]),
        ("cat a | skep load && (skep ps; echo skep)", &["0: skep,load", "0: skep,ps"]),
        ("skep rm \"$(skep ps -q)\" '$(x)'", &["0: skep,ps,-q", "0: skep,rm,$OUTPUT,$(x)"]),
        ("skep load <<'END'\nskep isn't\nEND\nskep ps", &["0: skep,load", "3: skep,ps"]),
        ("target/skep lab exec n1 -- skep ps", &["0: target/skep,lab,exec,n1,--,skep,ps", "0: skep,ps"]),
        (&typed_lines("n1$ skep ps \\\n -a\nskep costs 5$ a\n$ skep top"), &["0: skep,ps,-a", "3: skep,top"]),
    ] {
        let mut found = Vec::new();
        for command in commands(script) {
            let words = command.words().unwrap();
            found.extend(calls_of("skep", &words).iter().map(|call| format!("{}: {}", command.line, call.join(","))));
        }
        assert_eq!(found, expected, "{script}");
    }
}
