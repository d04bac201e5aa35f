//! Parses a template by recursive descent.

use std::ops::Range;
use std::str::Chars;

use serde_json::Value;

use super::functions::Builtin;
use super::{Block, Command, Keyword, Node, Operand, Pipeline, Problem, Reference, SyntaxError, Template};

/// The limit for nested blocks and parentheses, which keeps the stack small, and for variables, which are searched one
/// by one.
pub(super) const MAX_DEPTH: usize = 64;

pub(super) fn template(text: &str, functions: &[&'static str]) -> Result<Template, SyntaxError> {
    let (variables, references) = (vec!["$"], Vec::new());
    let mut parser = Parser { text, functions, at: 0, action: 0..0, rest: "", depth: 0, variables, references };
    let problem = match parser.nodes(true) {
        Ok((nodes, End::Text)) => return Ok(Template { nodes, references: parser.references }),
        Ok(_) => Problem::UnexpectedAction(text[parser.action.clone()].to_owned()),
        Err(problem) => problem,
    };
    Err(SyntaxError { problem, action: text[parser.action].to_owned() })
}

/// What has ended a list of nodes.
#[derive(PartialEq, Eq)]
enum End {
    Text,
    Else,
    Block,
}

/// In its methods, `is_root` says whether the dot is still the data, and not a value of `with` or `range`.
struct Parser<'a> {
    text: &'a str,
    functions: &'a [&'static str],
    /// The position after the current action.
    at: usize,
    /// The position of the current action, without its braces.
    action: Range<usize>,
    /// What is left of the current action.
    rest: &'a str,
    depth: usize,
    /// The variables in scope, in the order of the renderer's stack.
    variables: Vec<&'a str>,
    references: Vec<Reference>,
}

impl<'a> Parser<'a> {
    fn nodes(&mut self, is_root: bool) -> Result<(Vec<Node>, End), Problem> {
        let (mut nodes, scope) = (Vec::new(), self.variables.len());
        let end = loop {
            let (text, has_action) = self.advance()?;
            if !text.is_empty() {
                nodes.push(Node::Text(text.to_owned()));
            }
            if !has_action {
                break End::Text;
            } else if self.rest == "end" {
                break End::Block;
            } else if self.take_word("else") {
                break End::Else;
            } else if let Some(keyword) = self.keyword() {
                nodes.push(self.nested(|parser| parser.block(keyword, is_root))?);
            } else if !self.rest.starts_with("/*") {
                nodes.push(self.statement(is_root)?);
            }
        };
        self.variables.truncate(scope);
        Ok((nodes, end))
    }

    /// Moves to the next action. Returns the text before it, and whether there is one.
    fn advance(&mut self) -> Result<(&'a str, bool), Problem> {
        let remaining = &self.text[self.at..];
        let Some((mut before, mut inner)) = remaining.split_once("{{") else {
            self.at = self.text.len();
            return Ok((remaining, false));
        };
        self.action = self.at..self.text.len();
        if let Some(trimmed) = inner.strip_prefix('-').filter(|rest| rest.starts_with(char::is_whitespace)) {
            (before, inner) = (before.trim_end(), trimmed);
        }
        let inner = inner.trim_start();
        let (mut action, after) = inner.split_at(action_length(inner)?);
        let mut after = &after["}}".len()..];
        if let Some(trimmed) = action.strip_suffix('-').filter(|rest| rest.ends_with(char::is_whitespace)) {
            (action, after) = (trimmed, after.trim_start());
        }
        let start = self.text.len() - inner.len();
        self.rest = action.trim_end();
        self.action = start..start + self.rest.len();
        self.at = self.text.len() - after.len();
        Ok((before, true))
    }

    /// Parses a block from after its keyword to its `end`.
    fn block(&mut self, keyword: Keyword, is_root: bool) -> Result<Node, Problem> {
        let scope = self.variables.len();
        let names = self.declared_names(if keyword == Keyword::Range { 2 } else { 1 });
        let pipeline = self.whole_pipeline(is_root)?;
        self.declare(&names)?;
        let (body, mut end) = self.nodes(is_root && keyword == Keyword::If)?;
        let mut otherwise = Vec::new();
        if end == End::Else {
            (otherwise, end) = match self.keyword() {
                // The block of `else if` ends with the same `end`.
                Some(keyword) => (vec![self.nested(|parser| parser.block(keyword, is_root))?], End::Block),
                None => self.expect_end().and_then(|()| self.nodes(is_root))?,
            };
        }
        self.variables.truncate(scope);
        match end {
            End::Block => Ok(Node::Block(Block { keyword, variables: names.len(), pipeline, body, otherwise })),
            End::Else => Err(Problem::UnexpectedAction("else".to_owned())),
            End::Text => Err(Problem::MissingEnd),
        }
    }

    /// Parses an action that prints a value or stores it in a variable.
    fn statement(&mut self, is_root: bool) -> Result<Node, Problem> {
        if let Some((name, value)) = self.rest.split_once('=')
            && is_variable(name.trim_end())
        {
            self.rest = value;
            return Ok(Node::Assign(self.variable(name.trim_end())?, self.whole_pipeline(is_root)?));
        }
        let names = self.declared_names(1);
        let pipeline = self.whole_pipeline(is_root)?;
        self.declare(&names)?;
        Ok(if names.is_empty() { Node::Print(pipeline) } else { Node::Declare(pipeline) })
    }

    /// Takes `$a, $b :=`, if it has at most `limit` names.
    fn declared_names(&mut self, limit: usize) -> Vec<&'a str> {
        let Some((names, value)) = self.rest.split_once(":=") else { return Vec::new() };
        let names: Vec<&str> = names.splitn(limit, ',').map(str::trim).collect();
        if !names.iter().all(|name| is_variable(name)) {
            return Vec::new();
        }
        self.rest = value;
        names
    }

    fn declare(&mut self, names: &[&'a str]) -> Result<(), Problem> {
        self.variables.extend(names);
        if self.variables.len() > MAX_DEPTH { Err(Problem::TooDeep) } else { Ok(()) }
    }

    fn variable(&self, name: &str) -> Result<usize, Problem> {
        let position = self.variables.iter().rposition(|known| *known == name);
        position.ok_or_else(|| Problem::UnknownVariable(name.to_owned()))
    }

    fn whole_pipeline(&mut self, is_root: bool) -> Result<Pipeline, Problem> {
        let pipeline = self.pipeline(is_root)?;
        self.expect_end().map(|()| pipeline)
    }

    fn pipeline(&mut self, is_root: bool) -> Result<Pipeline, Problem> {
        let mut commands = vec![self.command(is_root)?];
        while self.take('|') {
            commands.push(self.command(is_root)?);
        }
        Ok(commands)
    }

    fn command(&mut self, is_root: bool) -> Result<Command, Problem> {
        let (mut operands, first_reference) = (Vec::new(), self.references.len());
        while !matches!(self.rest.trim_start().chars().next(), None | Some('|' | ')')) {
            operands.push(self.operand(is_root)?);
        }
        if let [Operand::Builtin(Builtin::INDEX), Operand::Dot(_) | Operand::Variable(..), Operand::Literal(key)] =
            &operands[..]
            && let Some(reference) = self.references.get_mut(first_reference)
        {
            reference.key = key.as_str().map(str::to_owned);
        }
        if operands.is_empty() { Err(Problem::MissingValue) } else { Ok(operands) }
    }

    fn operand(&mut self, is_root: bool) -> Result<Operand, Problem> {
        if self.take('(') {
            let pipeline = self.nested(|parser| parser.pipeline(is_root))?;
            if !self.take(')') {
                return Err(Problem::UnclosedParenthesis);
            }
            let fields = if self.rest.starts_with('.') { self.word() } else { "" };
            return Ok(Operand::Nested(pipeline, path(fields)));
        }
        if self.rest.starts_with(['"', '`']) {
            let (text, rest) = quoted(self.rest)?;
            self.rest = rest;
            return Ok(Operand::Literal(text.into()));
        }
        let word = self.word();
        if let Some(function) = self.functions.iter().find(|name| **name == word) {
            return Ok(Operand::Function(function));
        }
        if !word.starts_with(['.', '$']) {
            return constant(word).ok_or_else(|| Problem::UnknownFunction(word.to_owned()));
        }
        let (name, fields) = word.split_once('.').unwrap_or((word, ""));
        if name == "$" || name.is_empty() && is_root {
            self.references.push(Reference { path: path(fields), key: None, action: self.action.clone() });
        }
        Ok(match name {
            "" => Operand::Dot(path(fields)),
            _ => Operand::Variable(self.variable(name)?, path(fields)),
        })
    }

    fn nested<T>(&mut self, parse: impl FnOnce(&mut Self) -> Result<T, Problem>) -> Result<T, Problem> {
        if self.depth == MAX_DEPTH {
            return Err(Problem::TooDeep);
        }
        self.depth += 1;
        let parsed = parse(self);
        self.depth -= 1;
        parsed
    }

    fn keyword(&mut self) -> Option<Keyword> {
        let keywords = [("if", Keyword::If), ("with", Keyword::With), ("range", Keyword::Range)];
        keywords.into_iter().find(|(word, _)| self.take_word(word)).map(|(_, keyword)| keyword)
    }

    fn word(&mut self) -> &'a str {
        let length = self.rest.find(ends_word).unwrap_or(self.rest.len());
        let word;
        (word, self.rest) = self.rest.split_at(length);
        word
    }

    fn take_word(&mut self, word: &str) -> bool {
        let rest = self.rest.strip_prefix(word).filter(|rest| rest.chars().next().is_none_or(ends_word));
        rest.map(|rest| self.rest = rest.trim_start()).is_some()
    }

    /// Skips white space, and takes the next character if it is this one.
    fn take(&mut self, character: char) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(character).map(|rest| self.rest = rest).is_some()
    }

    fn expect_end(&self) -> Result<(), Problem> {
        if self.rest.is_empty() { Ok(()) } else { Err(Problem::UnexpectedText(self.rest.to_owned())) }
    }
}

/// The length of an action up to its closing braces. Those in strings and comments do not count.
fn action_length(text: &str) -> Result<usize, Problem> {
    let mut rest = text;
    if let Some(comment) = text.strip_prefix("/*") {
        rest = comment.split_once("*/").ok_or(Problem::UnclosedAction)?.1;
    }
    while !rest.starts_with("}}") {
        let mut characters = rest.chars();
        rest = match characters.next() {
            Some('"' | '`') => quoted(rest)?.1,
            Some(_) => characters.as_str(),
            None => return Err(Problem::UnclosedAction),
        };
    }
    Ok(text.len() - rest.len())
}

/// Parses the string whose quote starts the text. Also returns the text after it.
fn quoted(text: &str) -> Result<(String, &str), Problem> {
    let (mut content, mut characters) = (String::new(), text.chars());
    let quote = characters.next();
    loop {
        match characters.next().ok_or(Problem::UnclosedString)? {
            '\\' if quote == Some('"') => content.push(escaped(&mut characters)?),
            character if Some(character) == quote => return Ok((content, characters.as_str())),
            character => content.push(character),
        }
    }
}

/// Takes what follows a backslash. Texts are UTF-8, so the escapes for single bytes are limited to ASCII.
fn escaped(characters: &mut Chars<'_>) -> Result<char, Problem> {
    let first = characters.next().ok_or(Problem::UnclosedString)?;
    let character = match first {
        '\\' | '"' => Some(first),
        'a' => Some('\x07'),
        'b' => Some('\x08'),
        'f' => Some('\x0c'),
        'n' => Some('\n'),
        'r' => Some('\r'),
        't' => Some('\t'),
        'v' => Some('\x0b'),
        'x' => numbered(characters, 2, 16).filter(char::is_ascii),
        'u' => numbered(characters, 4, 16),
        'U' => numbered(characters, 8, 16),
        '0' | '1' => numbered(&mut std::iter::once(first).chain(characters), 3, 8),
        _ => None,
    };
    character.ok_or(Problem::Escape)
}

/// Takes `length` digits, and returns the character with that number.
fn numbered(digits: &mut impl Iterator<Item = char>, length: usize, radix: u32) -> Option<char> {
    let mut number = 0;
    for _ in 0..length {
        number = number * radix + digits.next()?.to_digit(radix)?;
    }
    char::from_u32(number)
}

/// A number, a truth value or a built-in function.
fn constant(word: &str) -> Option<Operand> {
    match serde_json::from_str(word) {
        Ok(value @ (Value::Number(_) | Value::Bool(_))) => Some(Operand::Literal(value)),
        _ => Builtin::named(word).map(Operand::Builtin),
    }
}

fn ends_word(character: char) -> bool {
    character.is_whitespace() || matches!(character, '|' | '(' | ')')
}

fn is_variable(word: &str) -> bool {
    word.strip_prefix('$').is_some_and(|name| {
        !name.is_empty() && name.chars().all(|character| character.is_alphanumeric() || character == '_')
    })
}

fn path(text: &str) -> Vec<String> {
    text.split('.').filter(|name| !name.is_empty()).map(str::to_owned).collect()
}
