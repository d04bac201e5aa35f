//! Placeholders such as `{{.Node.Hostname}}` in the specification of a service. Managers validate them, and workers
//! replace them with the values of each task.

use std::borrow::Cow;
use std::fmt::Display;

use serde_json::Value;

use super::budget::Budget;
use super::render::Renderer;
use super::{Error, Functions, Problem, Reference, SyntaxError, Template};

/// The most work that any template may cause, in bytes.
const MAX_BUDGET: usize = 16 << 20;
/// The work that a byte of a text or of a placeholder's value allows. So many small texts cost no more than one large
/// text.
const BUDGET_PER_BYTE: usize = 64;

/// The value that replaces a placeholder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Field {
    /// `.Service.ID`
    ServiceId,
    /// `.Service.Name`
    ServiceName,
    /// `.Service.Labels.name` or `index .Service.Labels "name"`
    ServiceLabel(String),
    /// `.Node.ID`
    NodeId,
    /// `.Node.Hostname`
    NodeHostname,
    /// `.Node.Platform.OS`
    NodeOs,
    /// `.Node.Platform.Architecture`
    NodeArchitecture,
    /// `.Task.ID`
    TaskId,
    /// `.Task.Name`
    TaskName,
    /// `.Task.Slot`
    TaskSlot,
}

/// Why a text is not valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlaceholderError {
    /// The closing braces are missing.
    #[error("`{{{{` is not closed by `}}}}`; to have the braces themselves, write {{{{\"{{{{\"}}}}")]
    Open,
    /// There is no such placeholder.
    #[error(
        "placeholder `{{{{{0}}}}}` is unknown: use .Service.ID, .Service.Name, .Service.Labels.NAME, .Node.ID, \
         .Node.Hostname, .Node.Platform.OS, .Node.Platform.Architecture, .Task.ID, .Task.Name or .Task.Slot; to have \
         the braces themselves, write {{{{\"{{{{\"}}}}"
    )]
    Unknown(String),
    /// The text is not a template.
    #[error(transparent)]
    Syntax(SyntaxError),
    /// The template does not work with these values.
    #[error(transparent)]
    Render(#[from] Error),
}

impl From<SyntaxError> for PlaceholderError {
    /// Braces are often not meant as a template, so the likely errors say how to write them.
    fn from(error: SyntaxError) -> Self {
        let action = shortened(&error.action);
        match error.problem {
            Problem::UnclosedAction | Problem::UnclosedString => Self::Open,
            Problem::UnknownFunction(_) | Problem::MissingValue => Self::Unknown(action),
            problem => Self::Syntax(SyntaxError { problem, action }),
        }
    }
}

/// Replaces all placeholders in a text. `value` is called for each one, also in branches that are not taken.
///
/// ```
/// let text = skep_common::template::expand("web-{{.Task.Slot}}", |_| "3".to_owned()).unwrap();
/// assert_eq!(text, "web-3");
/// ```
///
/// # Errors
/// The text is not a valid template, a placeholder is unknown, or the result is too large.
pub fn expand(text: &str, value: impl Fn(&Field) -> String) -> Result<Cow<'_, str>, PlaceholderError> {
    if !text.contains("{{") {
        return Ok(Cow::Borrowed(text));
    }
    let template = Template::parse(text)?;
    let (data, bytes) = data(&template, text, &value)?;
    let budget = Budget((text.len() + bytes).saturating_mul(BUDGET_PER_BYTE).min(MAX_BUDGET));
    let no_functions: Functions<'_> = &|name, _| Err(Error::Arguments(name.to_owned()));
    Ok(Renderer::run(&template.nodes, &data, no_functions, budget)?.into())
}

/// Like [`expand`], for the value of a variable. Many programs have templates of their own, so braces that name none of
/// `.Service.`, `.Node.` and `.Task.` stay as they are.
///
/// ```
/// use skep_common::template::expand_variable;
/// let text = expand_variable("Hello {{name}} from {{.Task.Slot}}", |_| "3".to_owned()).unwrap();
/// assert_eq!(text, "Hello {{name}} from 3");
/// ```
///
/// # Errors
/// Braces that name one of these are not valid, or the result is too large.
pub fn expand_variable(text: &str, value: impl Fn(&Field) -> String) -> Result<Cow<'_, str>, PlaceholderError> {
    if !has_foreign_braces(text) {
        return expand(text, value);
    }
    let mut out = String::new();
    for part in text.split_inclusive("}}") {
        let action = part.rfind("{{").map(|start| part.split_at(start));
        match action.filter(|(_, action)| action.ends_with("}}") && names_placeholder(action)) {
            Some((before, action)) => out.extend([before, &expand(action, &value)?]),
            None => out.push_str(part),
        }
        if out.len() > MAX_BUDGET {
            return Err(Error::TooLarge.into());
        }
    }
    Ok(out.into())
}

/// Whether a text has braces and is not, as a whole, a template for placeholders.
fn has_foreign_braces(text: &str) -> bool {
    // Without a placeholder, only strings are meant for Swarm: `{{"{{"}}`, but not `{{1}}` or `{{title}}`.
    let is_own = |template: Template| match &template.references[..] {
        [] => is_plain(text),
        references => references.iter().all(|reference| field(reference).is_some()),
    };
    text.contains("{{") && !Template::parse(text).is_ok_and(is_own)
}

fn names_placeholder(action: &str) -> bool {
    let mut words = action.split(|character: char| !character.is_alphanumeric() && !"._".contains(character));
    words.any(|word| [".Service.", ".Node.", ".Task."].iter().any(|root| word.starts_with(root)))
}

/// Like [`expand`], for a secret or config. It may also call `secret`, `config` and `env`; `call` gets the function's
/// name and its argument. Inserted values are not expanded again.
///
/// # Errors
/// See [`expand`]; or `call` fails.
pub fn expand_file<E: Display>(
    text: &str,
    value: impl Fn(&Field) -> String,
    call: impl Fn(&str, &str) -> Result<String, E>,
) -> Result<String, PlaceholderError> {
    let template = Template::parse_with(text, &["secret", "config", "env"])?;
    let (data, _) = data(&template, text, &value)?;
    let functions = |name: &str, argument: &str| call(name, argument).map_err(|error| Error::Call(error.to_string()));
    Ok(Renderer::run(&template.nodes, &data, &functions, Budget(MAX_BUDGET))?)
}

/// Whether each action of a text is one placeholder, one string without escapes, or a call with such a string.
fn is_plain(text: &str) -> bool {
    let mut rest = text;
    while let Some((_, action)) = rest.split_once("{{") {
        let Some(after) = after_plain_action(action.trim_start()) else { return false };
        rest = after;
    }
    true
}

/// The text after the closing braces of a plain action.
fn after_plain_action(action: &str) -> Option<&str> {
    let rest = if action.starts_with('.') {
        action.trim_start_matches(|character: char| character.is_alphanumeric() || "._".contains(character))
    } else {
        let calls = ["index .Service.Labels ", "secret ", "config ", "env "];
        let argument = calls.iter().find_map(|call| action.strip_prefix(call)).unwrap_or(action).trim_start();
        let quoted = |quote: char| argument.strip_prefix(quote)?.split_once(quote);
        quoted('"').filter(|(string, _)| !string.contains('\\')).or_else(|| quoted('`'))?.1
    };
    rest.trim_start().strip_prefix("}}")
}

/// The values that a template uses, and the sum of their lengths.
fn data(template: &Template, text: &str, value: &dyn Fn(&Field) -> String) -> Result<(Value, usize), PlaceholderError> {
    let (mut data, mut bytes) = (Value::Null, 0);
    for reference in &template.references {
        let unknown = || PlaceholderError::Unknown(shortened(&text[reference.action.clone()]));
        let value = value(&field(reference).ok_or_else(unknown)?);
        bytes += value.len();
        if bytes > MAX_BUDGET {
            return Err(Error::TooLarge.into());
        }
        // No placeholder's path starts with that of another, so each step finds an object or creates it.
        let place = reference.path.iter().chain(&reference.key).fold(&mut data, |data, name| &mut data[name]);
        *place = value.into();
    }
    Ok((data, bytes))
}

fn field(reference: &Reference) -> Option<Field> {
    let path: Vec<&str> = reference.path.iter().map(String::as_str).collect();
    let is_name = |name: &str| name.chars().all(|character| character.is_alphanumeric() || character == '_');
    Some(match (&path[..], &reference.key) {
        (["Service", "ID"], None) => Field::ServiceId,
        (["Service", "Name"], None) => Field::ServiceName,
        (["Service", "Labels"], Some(name)) => Field::ServiceLabel(name.clone()),
        (["Service", "Labels", name], None) if is_name(name) => Field::ServiceLabel((*name).to_owned()),
        (["Node", "ID"], None) => Field::NodeId,
        (["Node", "Hostname"], None) => Field::NodeHostname,
        (["Node", "Platform", "OS"], None) => Field::NodeOs,
        (["Node", "Platform", "Architecture"], None) => Field::NodeArchitecture,
        (["Task", "ID"], None) => Field::TaskId,
        (["Task", "Name"], None) => Field::TaskName,
        (["Task", "Slot"], None) => Field::TaskSlot,
        _ => return None,
    })
}

fn shortened(action: &str) -> String {
    action.chars().take(80).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn shown(text: &str) -> Result<String, PlaceholderError> {
        expand(text, |field| format!("<{field:?}>")).map(Cow::into_owned)
    }

    #[test]
    fn placeholders_are_replaced() {
        for (text, expected) in [
            ("", ""),
            ("plain {x} }}", "plain {x} }}"),
            ("{{.Node.Hostname}}", "<NodeHostname>"),
            ("a-{{ .Service.Name }}-{{.Task.Slot}}.b", "a-<ServiceName>-<TaskSlot>.b"),
            ("{{.Service.ID}}{{.Node.ID}}{{.Task.ID}}{{.Task.Name}}", "<ServiceId><NodeId><TaskId><TaskName>"),
            ("{{.Node.Platform.OS}}/{{.Node.Platform.Architecture}}", "<NodeOs>/<NodeArchitecture>"),
            ("{{.Service.Labels.tier}}", "<ServiceLabel(\"tier\")>"),
            ("{{index .Service.Labels \"a.b-c\"}}", "<ServiceLabel(\"a.b-c\")>"),
            ("F={{\"{{\"}}.Names}}", "F={{.Names}}"),
            ("{{ `}}` }}", "}}"),
            ("é{{.Task.Slot}}é", "é<TaskSlot>é"),
            ("{{if eq .Task.Slot \"1\"}}first{{else}}{{lower .Node.ID}}{{end}}", "<nodeid>"),
        ] {
            assert_eq!(shown(text).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn invalid_placeholders_are_errors() {
        for text in ["{{", "a{{.Task.ID", "{{.Task.ID}", "{{\"x\""] {
            assert_eq!(shown(text), Err(PlaceholderError::Open), "{text}");
        }
        for (text, name) in [
            ("{{}}", ""),
            ("{{.Node}}", ".Node"),
            ("{{.node.hostname}}", ".node.hostname"),
            ("{{.Service.Labels.}}", ".Service.Labels."),
            ("{{.Service.Labels.a-b}}", ".Service.Labels.a-b"),
            ("{{index .Service.Labels}}", "index .Service.Labels"),
            ("{{if false}}{{.Nope}}{{end}}", ".Nope"),
            ("{{index .Task.ID \"x\"}}", "index .Task.ID \"x\""),
            ("{{secret \"x\"}}", "secret \"x\""),
            ("{{range .x}}{{end}}", "range .x"),
            ("{{\"a\" b}}", "\"a\" b"),
        ] {
            assert_eq!(shown(text), Err(PlaceholderError::Unknown(name.to_owned())), "{text}");
        }
        assert!(shown("{{.X}}").unwrap_err().to_string().starts_with("placeholder `{{.X}}` is unknown"));
    }

    #[test]
    fn a_variable_keeps_the_braces_of_other_programs() {
        let shown = |text| expand_variable(text, |field| format!("<{field:?}>")).map(Cow::into_owned);
        for text in [
            "Hello {{name}}",
            "{{",
            "{{}}",
            "{{1}}",
            "{{title}}",
            "{{ .Name }}",
            "{{.Values.Node.ID}}",
            r#"{"a":{"b":{}}}"#,
        ] {
            assert_eq!(shown(text).unwrap(), text);
        }
        for (text, expected) in [
            ("{{a}}-{{ .Task.Slot }}-{{b", "{{a}}-<TaskSlot>-{{b"),
            ("{{ {{{lower .Node.ID}}}", "{{ {<nodeid>}"),
            ("{{if .Task.Slot}}a{{end}}", "a"),
            ("{{\"{{\"}}name}}", "{{name}}"),
        ] {
            assert_eq!(shown(text).unwrap(), expected, "{text}");
        }
        assert_eq!(shown("{{a}}{{.Node.Name}}"), Err(PlaceholderError::Unknown(".Node.Name".to_owned())));
    }

    #[test]
    fn only_single_placeholders_and_strings_are_plain() {
        for (text, expected) in [
            ("no action }}", true),
            ("{{ .Service.Labels.a_b }}-{{.Task.Slot}}", true),
            ("{{index .Service.Labels \"a.b\"}}{{secret `x`}}", true),
            ("{{\"{{\"}}if}}", true),
            ("{{.Task.ID}}{{if .Task.Slot}}a{{end}}", false),
            ("{{printf \"%s\" .Task.ID}}", false),
            ("{{.Task.ID | upper}}", false),
            ("{{.Task.ID -}} a", false),
            ("{{\"a\\tb\"}}", false),
        ] {
            assert_eq!(is_plain(text), expected, "{text}");
        }
    }

    #[test]
    fn the_work_of_a_template_is_limited() {
        let list = "{{$l := split \"0123456789\" \"\"}}";
        let loops = [list, &"{{range $l}}".repeat(20), &"{{end}}".repeat(20)].concat();
        let doubling = ["{{$a := \"x\"}}", &"{{$a = print $a $a}}".repeat(60)].concat();
        for text in [&loops, &doubling, "{{printf \"%60000s\" .Task.ID}}"] {
            assert_eq!(shown(text), Err(Error::TooLarge.into()), "{text}");
        }
    }

    #[test]
    fn function_calls_in_files_are_replaced_once() {
        let call = |name: &str, argument: &str| match argument {
            "absent" => Err("there is none"),
            _ => Ok(format!("<{name} {{{{env \"{argument}\"}}}}>")),
        };
        let shown = |text| expand_file(text, |_| "2".to_owned(), call).map_err(|error| error.to_string());
        for (text, expected) in [
            ("a={{secret \"x\"}}, {{.Task.Slot}}", "a=<secret {{env \"x\"}}>, 2"),
            ("{{ config `y z` }}{{env \"Q\"}}", "<config {{env \"y z\"}}><env {{env \"Q\"}}>"),
            ("{{secret (printf \"key-%s\" .Task.Slot)}}", "<secret {{env \"key-2\"}}>"),
        ] {
            assert_eq!(shown(text).unwrap(), expected, "{text}");
        }
        assert_eq!(shown("{{secret \"absent\"}}").unwrap_err(), "there is none");
    }
}
