//! What all forms share: their frame, their fields, and the answers that `web/assets/forms.js` acts on.
//!
//! | in an answer | the browser |
//! |---|---|
//! | `data-for` | shows an error beside that field |
//! | `data-new-field` | adds a field to the form, unless it has that one |
//! | `data-confirm` | shows a plan; the next request has its fingerprint as `seen`, until a field changes |
//! | `data-next` | goes to that screen |

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use maud::{Markup, html};
use serde::Serialize;

use crate::error::{Error, Result};
use crate::view::parts::{Tone, note};

/// The content of a dialog or of a form on a screen.
pub(crate) struct Question {
    pub(crate) title: String,
    pub(crate) body: Markup,
    /// A `var` element shows the value of the field that it names. Empty: the plan has the command.
    pub(crate) command: Markup,
    pub(crate) verb: &'static str,
}

impl Question {
    /// The verb of a form whose first request returns a plan.
    pub(crate) const REVIEW: &str = "Review";

    pub(crate) fn dialog(&self, url: &str) -> Markup {
        self.form(url, html! { h2 { (self.title) } }, html! { button type="button" data-close { "Cancel" } })
    }

    pub(crate) fn on_screen(&self, url: &str) -> Markup {
        html! { div.panel.editor { (self.form(url, html! {}, html! {})) } }
    }

    fn form(&self, url: &str, heading: Markup, cancel: Markup) -> Markup {
        html! {
            form method="post" data-post=(url) aria-label=(self.title) autocomplete="off" novalidate {
                (heading)
                div.fields { (self.body) }
                div.outcome tabindex="-1" aria-live="polite" {}
                @if !self.command.0.is_empty() { (equivalent(&self.command)) }
                footer { (cancel) button.primary data-verb=(self.verb) { (self.verb) } }
            }
        }
    }
}

pub(crate) fn equivalent(command: &Markup) -> Markup {
    html! { div.equivalent { span.faint { "The same in a terminal" } code.command { (command) } } }
}

/// A field with its label, and a line of help below it.
#[derive(Clone, Copy, Default)]
pub(crate) struct FormField<'a> {
    pub(crate) name: &'a str,
    pub(crate) label: &'a str,
    pub(crate) help: &'a str,
    pub(crate) value: &'a str,
    pub(crate) placeholder: &'a str,
    pub(crate) is_required: bool,
}

impl<'a> FormField<'a> {
    pub(crate) fn new(name: &'a str, label: &'a str) -> Self {
        Self { name, label, ..Self::default() }
    }

    pub(crate) fn help(self, help: &'a str) -> Self {
        Self { help, ..self }
    }

    pub(crate) fn value(self, value: &'a str) -> Self {
        Self { value, ..self }
    }

    pub(crate) fn example(self, placeholder: &'a str) -> Self {
        Self { placeholder, ..self }
    }

    pub(crate) fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    /// `kind`: the type of the input element.
    pub(crate) fn input(self, kind: &str) -> Markup {
        // Browsers ignore `off` for passwords, and would enter the token of the login.
        let complete = if kind == "password" { "new-password" } else { "off" };
        let control = html! {
            input id=(self.id()) type=(kind) name=(self.name) value=(self.value) placeholder=(self.placeholder)
                required[self.is_required] autocomplete=(complete) autocapitalize="off" spellcheck="false";
        };
        self.framed(html! {}, control)
    }

    /// Several lines of text.
    pub(crate) fn text(self, rows: usize) -> Markup {
        self.framed(html! {}, self.text_area(rows))
    }

    /// The content of a file, with line numbers and a button that loads one from the user's computer.
    pub(crate) fn file(self, rows: usize) -> Markup {
        let upload = html! { label.button.small.upload { "Upload" input.hidden type="file" aria-label={ "Upload " (self.label) }; } };
        self.framed(upload, html! { div.code { div.gutter aria-hidden="true" {} (self.text_area(rows)) } })
    }

    fn text_area(self, rows: usize) -> Markup {
        html! {
            // The parser drops the first line break of the element.
            textarea id=(self.id()) name=(self.name) rows=(rows) placeholder=(self.placeholder) required[self.is_required]
                wrap="off" autocapitalize="off" spellcheck="false" { "\n" (self.value) }
        }
    }

    fn framed(self, beside: Markup, control: Markup) -> Markup {
        html! { div.field {
            div.line { label for=(self.id()) { (self.label) } (beside) }
            (control)
            @if !self.help.is_empty() { small { (self.help) } }
        } }
    }

    fn id(self) -> String {
        format!("field-{}", form_urlencoded::byte_serialize(self.name.as_bytes()).collect::<String>())
    }
}

/// A checkbox or radio button. The values of checkboxes with one name arrive with commas between them.
pub(crate) fn choice(kind: &str, name: &str, value: &str, is_checked: bool, label: Markup) -> Markup {
    html! { label.choice { input type=(kind) name=(name) value=(value) checked[is_checked]; span { (label) } } }
}

pub(crate) fn choices(legend: &str, all: Markup) -> Markup {
    html! { fieldset.field { legend { (legend) } div.choices { (all) } } }
}

pub(crate) fn hidden(name: &str, value: impl ToString) -> Markup {
    html! { input type="hidden" name=(name) value=(value.to_string()); }
}

/// Changes with what a user has seen, so that a confirmation applies only to that.
pub(crate) fn fingerprint(shown: &impl Serialize) -> String {
    // A `Value` has its members sorted.
    let text = serde_json::to_value(shown).unwrap_or_default().to_string();
    BuildHasherDefault::<DefaultHasher>::default().hash_one(text).to_string()
}

/// Asks for the confirmation of a plan, unless the user has `seen` this one.
pub(crate) fn unconfirmed(seen: Option<&str>, fingerprint: &str, verb: &str, plan: Markup) -> Option<Markup> {
    (seen != Some(fingerprint)).then(|| {
        html! { div.plan data-confirm=(verb) {
            (hidden("seen", fingerprint))
            @if seen.is_some() { (note(Tone::Warning, "nothing was changed, because the plan is different now; review it again")) }
            (plan)
        } }
    })
}

/// Checks the field `confirmation`, in which a user repeats the name of what is removed.
pub(crate) fn require_name(entered: Option<&str>, name: &str) -> Result<()> {
    if entered == Some(name) { Ok(()) } else { Err(Error::field("confirmation", format!("Enter {name} to confirm."))) }
}

/// The answer to an action whose result another screen shows.
pub(crate) fn continue_at(url: &str) -> Markup {
    html! { a href=(url) data-next { "Continue" } }
}

/// The answer to an action that the managers now carry out.
pub(crate) fn begun(what: &str) -> Markup {
    note(Tone::Busy, &format!("{what} You can close this tab."))
}

/// Quotes a text for a shell.
pub(crate) fn word(text: &str) -> String {
    shlex::try_quote(text).unwrap_or_default().into_owned()
}
