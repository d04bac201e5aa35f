//! Go's templates, for `--format`, for placeholders in services, and for secrets and configs. Pure.
//!
//! There are pipelines, variables, comments, `if`, `with` and `range`, and the functions of Go and Docker that format
//! data. There is no `define`, so a template can't call itself. Users write the templates that managers and workers
//! render, so the depth of a template and the work to render it are limited.

mod budget;
mod functions;
mod parse;
mod placeholders;
mod printf;
mod render;
#[cfg(test)]
mod tests;
mod values;

use std::ops::Range;

use serde_json::Value;

use budget::Budget;
use functions::Builtin;
pub use placeholders::{Field, PlaceholderError, expand, expand_file, expand_variable};
use render::Renderer;

/// Answers a call of a function that [`Template::parse_with`] has named, given its name and its one argument.
pub type Functions<'a> = &'a dyn Fn(&str, &str) -> Result<String, Error>;

/// A parsed template.
///
/// ```
/// let template = skep_common::template::Template::parse(r#"{{with .Name}}{{printf "%-5s|" .}}{{end}}"#).unwrap();
/// assert_eq!(template.render(&serde_json::json!({ "Name": "web" })).unwrap(), "web  |");
/// ```
#[derive(Debug)]
pub struct Template {
    nodes: Vec<Node>,
    references: Vec<Reference>,
}

/// Why a text is not a template.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("template parsing error: {problem}{}", if problem.is_of_action() { format!(" in {action:?}") } else { String::new() })]
pub struct SyntaxError {
    problem: Problem,
    /// The text between the braces, or the rest of the template if they are not closed.
    action: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum Problem {
    #[error("unclosed action")]
    UnclosedAction,
    #[error("unclosed left paren")]
    UnclosedParenthesis,
    #[error("unterminated quoted string")]
    UnclosedString,
    #[error("invalid or unsupported escape")]
    Escape,
    #[error("missing value")]
    MissingValue,
    #[error("unexpected {0:?}")]
    UnexpectedText(String),
    #[error("unexpected {{{{{0}}}}}")]
    UnexpectedAction(String),
    #[error("unexpected EOF, an {{{{end}}}} is missing")]
    MissingEnd,
    #[error("function {0:?} not defined")]
    UnknownFunction(String),
    #[error("undefined variable {0:?}")]
    UnknownVariable(String),
    #[error("more than {} nested levels or variables", parse::MAX_DEPTH)]
    TooDeep,
}

/// Why a template can't be rendered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A field of something that is not an object was asked for.
    #[error("template: can't evaluate field {field} in {value}")]
    NoObject {
        /// The name of the field.
        field: String,
        /// The value, formatted.
        value: String,
    },
    /// `range` got this value, which is neither a list nor an object.
    #[error("template: range can't iterate over {0}")]
    NoCollection(String),
    /// Something that is not a function has arguments.
    #[error("template: a value can't be called like a function")]
    NoFunction,
    /// The arguments do not fit this function.
    #[error("template: wrong arguments for {0}")]
    Arguments(String),
    /// `index` got a position that the list does not have.
    #[error("template: index out of range")]
    Index,
    /// The template needs more steps or memory than it may use.
    #[error("template: it repeats too often, or its result is too large")]
    TooLarge,
    /// One of the caller's [`Functions`] failed with this message.
    #[error("{0}")]
    Call(String),
}

#[derive(Debug)]
enum Node {
    Text(String),
    Print(Pipeline),
    /// `$x := …`
    Declare(Pipeline),
    /// `$x = …`, with the variable's position on the stack.
    Assign(usize, Pipeline),
    Block(Block),
}

#[derive(Debug)]
struct Block {
    keyword: Keyword,
    /// How many variables the first action declares: `range $key, $value := …`.
    variables: usize,
    pipeline: Pipeline,
    body: Vec<Node>,
    otherwise: Vec<Node>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Keyword {
    If,
    With,
    Range,
}

/// Commands; the result of each is the last argument of the next.
type Pipeline = Vec<Command>;

/// A value, or a function with its arguments.
type Command = Vec<Operand>;

#[derive(Debug)]
enum Operand {
    /// The dot, and the path of a field in it.
    Dot(Vec<String>),
    /// A position on the stack of variables, where `$` is the first, and the path of a field.
    Variable(usize, Vec<String>),
    /// A pipeline in parentheses, and the path of a field.
    Nested(Pipeline, Vec<String>),
    Literal(Value),
    Builtin(Builtin),
    /// One of the caller's [`Functions`].
    Function(&'static str),
}

/// A use of the data. Fields of a dot that `with` or `range` has moved are not among them.
#[derive(Debug)]
struct Reference {
    path: Vec<String>,
    /// The key in `index .Path "key"`.
    key: Option<String>,
    /// The position of the action in the template's text.
    action: Range<usize>,
}

impl Template {
    /// Parses a template.
    ///
    /// # Errors
    /// The text is not a template, or it uses unknown functions or variables.
    pub fn parse(text: &str) -> Result<Self, SyntaxError> {
        Self::parse_with(text, &[])
    }

    /// Parses a template that may call further functions, such as `secret`, or methods of the data, such as `.Label`.
    ///
    /// # Errors
    /// See [`Self::parse`].
    pub fn parse_with(text: &str, functions: &[&'static str]) -> Result<Self, SyntaxError> {
        parse::template(text, functions)
    }

    /// Renders the template with a generous limit, for the user's own. The case of a field's name may differ, and a
    /// missing field has no value.
    ///
    /// # Errors
    /// A value does not fit what the template does with it, or the result is too large.
    pub fn render(&self, data: &Value) -> Result<String, Error> {
        self.render_with(data, &|name, _| Err(Error::Arguments(name.to_owned())))
    }

    /// Like [`Self::render`], with the functions that [`Self::parse_with`] has named.
    ///
    /// # Errors
    /// See [`Self::render`].
    pub fn render_with(&self, data: &Value, functions: Functions<'_>) -> Result<String, Error> {
        Renderer::run(&self.nodes, data, functions, Budget::generous(data))
    }

    /// The top-level fields of the data that the template uses, in any branch.
    pub fn used_fields(&self) -> Vec<&str> {
        self.references.iter().filter_map(|reference| reference.path.first()).map(String::as_str).collect()
    }

    /// For the headers of a table: the name of the field that each action outside of blocks prints.
    pub fn printed_fields(&self) -> Vec<&str> {
        let printed =
            self.nodes.iter().filter_map(|node| if let Node::Print(pipeline) = node { Some(pipeline) } else { None });
        printed.map(|pipeline| first_field(pipeline).unwrap_or_default()).collect()
    }
}

impl Problem {
    /// Whether the message needs the action to be understood.
    fn is_of_action(&self) -> bool {
        !matches!(self, Self::UnexpectedAction(_) | Self::MissingEnd | Self::UnknownFunction(_) | Self::TooDeep)
    }
}

fn first_field(pipeline: &[Command]) -> Option<&str> {
    pipeline.iter().find_map(|command| {
        if let [Operand::Function(_), Operand::Literal(Value::String(name))] = &command[..] {
            return name.rsplit('.').next();
        }
        command.iter().find_map(|operand| match operand {
            Operand::Dot(path) => path.last().map(String::as_str),
            Operand::Nested(inner, path) => path.last().map(String::as_str).or_else(|| first_field(inner)),
            _ => None,
        })
    })
}
