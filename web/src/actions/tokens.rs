//! Creates and revokes tokens.

use maud::{Markup, html};
use serde::{Deserialize, Serialize};
use skep_client::Client;
use skep_model::access::{TokenRequest, TokenRights, TokenRole};

use crate::error::{Error, Result, change};
use crate::form::{FormField, Question, choice, choices, word};
use crate::view::parts::{Tone, ago, note};

const MAX_DAYS: u64 = 3650;
const ROLES: [(TokenRole, &str); 3] = [
    (TokenRole::View, "sees everything but the values of variables"),
    (TokenRole::Deploy, "also deploys, without access to the nodes"),
    (TokenRole::Admin, "may do everything"),
];

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct TokenForm {
    name: Option<String>,
    role: Option<TokenRole>,
    /// With commas or spaces. Empty: all stacks.
    stacks: Option<String>,
    logs: Option<String>,
    exec: Option<String>,
    days: Option<String>,
}

pub(super) fn ask_create() -> Question {
    let roles = html! { @for (role, meaning) in ROLES {
        (choice("radio", "role", &role.to_string(), role == TokenRole::View, html! { (role) " " span.faint { (meaning) } }))
    } };
    let body = html! {
        (FormField::new("name", "Name").example("anna").required().input("text"))
        (choices("Role", roles))
        (choices("Also allow", html! {
            (choice("checkbox", "logs", "--logs", false, html! { "Reading logs" }))
            (choice("checkbox", "exec", "--exec", false, html! { "Shells and commands in containers" }))
        }))
        (FormField::new("stacks", "Stacks").example("shop,blog").help("Leave it empty for all stacks.").input("text"))
        (FormField::new("days", "Days until it expires").value("90").required().input("number"))
    };
    let command = html! {
        "skep token create --role " var data-field="role" {} var data-field="logs" data-prefix=" " {} var data-field="exec" data-prefix=" " {}
        var data-field="stacks" data-prefix=" --stack " {} " --expires " var data-field="days" {} "d " var data-field="name" {}
    };
    Question { title: "Create a token".to_owned(), body, command, verb: "Create" }
}

pub(super) async fn create(client: &Client, form: TokenForm) -> Result<Markup> {
    let days = form.days.unwrap_or_default().parse::<u64>().ok().filter(|days| (1..=MAX_DAYS).contains(days));
    let days = days.ok_or_else(|| Error::field("days", format!("Enter a whole number from 1 to {MAX_DAYS}.")))?;
    let given = form.stacks.unwrap_or_default();
    let stacks: Vec<String> = given.split([',', ' ']).filter(|name| !name.is_empty()).map(str::to_owned).collect();
    let (logs, exec, all_stacks) = (form.logs.is_some(), form.exec.is_some(), stacks.is_empty());
    let rights = TokenRights { role: form.role.unwrap_or_default(), all_stacks, stacks, logs, exec };
    let request = TokenRequest { name: form.name.unwrap_or_default(), rights, lifetime: Some(days * 86_400) };
    let created = change(client.access().create_token(&request)).await;
    let created = created.map_err(|error| error.beside_by_word(&[("stack", "stacks")], "name"))?;
    Ok(html! {
        (note(Tone::Good, "The token is created. Copy it now: it is not shown again."))
        code #token.secret { (created.token) }
        p.faint { "It expires " (ago(&created.expires_at)) ". Log in with it here, or use it as " code { "SKEP_TOKEN" } "." }
    })
}

pub(super) fn ask_revoke(name: &str) -> Question {
    Question {
        title: format!("Revoke the token {name}"),
        body: html! { p { "It stops working at once, also in open browsers. The tokens that it has created are revoked too." } },
        command: html! { "skep token revoke " (word(name)) },
        verb: "Revoke",
    }
}

pub(super) async fn revoke(client: &Client, name: &str) -> Result<Markup> {
    change(client.access().revoke_token(name)).await?;
    Ok(note(Tone::Good, "The token is revoked."))
}
