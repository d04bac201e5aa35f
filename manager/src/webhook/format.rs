//! The requests that targets get. Conditions contain the errors of tasks and nodes, so no format lets them mention
//! people or hide links.

use serde_json::{Value, json};
use skep_common::shortened;
use skep_domain::text::kind_name;
use skep_proto::v1::{Notification, NotificationEvent as Event, NotificationFormat, Severity};

/// Discord refuses more than 2,000 characters.
const MAX_CHARS: usize = 1900;
/// ntfy turns more than 4,096 bytes into an attachment.
const MAX_NTFY_BYTES: usize = 4096;

/// A request without its address.
pub(crate) struct Payload {
    pub(crate) headers: Vec<(&'static str, &'static str)>,
    pub(crate) body: String,
}

/// `sender`: the name of this manager.
pub(crate) fn payload(format: NotificationFormat, message: &Notification, sender: &str) -> Payload {
    let json = |body: Value| Payload { headers: vec![("content-type", "application/json")], body: body.to_string() };
    let (title, mut text) = (title(message), text(message, sender));
    match format {
        NotificationFormat::Webhook => json(document(message, sender)),
        NotificationFormat::Slack => {
            let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            json(json!({ "text": format!("{title}: {text}"), "mrkdwn": false, "unfurl_links": false }))
        }
        NotificationFormat::Discord => {
            let text = shortened(&text.chars().flat_map(escape_markdown).collect::<String>(), MAX_CHARS);
            json(json!({ "content": format!("**{title}**: {text}"), "allowed_mentions": { "parse": [] } }))
        }
        NotificationFormat::Ntfy => {
            let (priority, tag) = match (message.event(), message.condition().severity()) {
                (Event::Test | Event::Ended, _) => ("default", "white_check_mark"),
                (_, Severity::Critical) => ("high", "rotating_light"),
                (_, Severity::Warning | Severity::Notice) => ("default", "warning"),
            };
            text.truncate(text.floor_char_boundary(MAX_NTFY_BYTES));
            Payload { headers: vec![("title", title), ("priority", priority), ("tags", tag)], body: text }
        }
    }
}

fn title(message: &Notification) -> &'static str {
    match (message.event(), message.condition().severity()) {
        (Event::Test, _) => "Test",
        (Event::DeploymentFailed, _) => "Deployment failed",
        (Event::Ended, _) => "Ended",
        (Event::Worsened, _) => "Now critical",
        (Event::Began, Severity::Critical) => "Critical",
        (Event::Began, Severity::Warning | Severity::Notice) => "Warning",
    }
}

fn text(message: &Notification, sender: &str) -> String {
    let condition = message.condition();
    let mut lines = vec![condition.message.clone()];
    lines.extend(message.effects.iter().map(|effect| format!("- {effect}")));
    lines.extend((!condition.hint.is_empty()).then(|| format!("Hint: {}", condition.hint)));
    lines.push(format!("From {sender} at {}", time(message.at_ns)));
    lines.join("\n")
}

/// Members have the names and values of those in `GET /conditions`.
fn document(message: &Notification, sender: &str) -> Value {
    let word = |name: &str, prefix| name.trim_start_matches(prefix).to_lowercase().replace('_', "-");
    let (condition, subject) = (message.condition(), message.condition().subject());
    let has_kind = !matches!(message.event(), Event::Test | Event::DeploymentFailed);
    json!({
        "ID": message.id,
        "At": time(message.at_ns),
        "Sender": sender,
        "Event": word(message.event().as_str_name(), "NOTIFICATION_EVENT_"),
        "Kind": has_kind.then(|| kind_name(condition.kind())),
        "Severity": word(condition.severity().as_str_name(), "SEVERITY_"),
        "Object": {
            "Kind": word(subject.kind().as_str_name(), "SUBJECT_KIND_"),
            "ID": subject.id,
            "Name": subject.name,
            "Stack": subject.stack,
        },
        "Since": (condition.since_ns != 0).then(|| time(condition.since_ns)),
        "Message": condition.message,
        "Hint": condition.hint,
        "Effects": message.effects,
    })
}

fn time(ns: i64) -> String {
    format!("{:.0}", jiff::Timestamp::from_nanosecond(ns.into()).unwrap_or_default())
}

fn escape_markdown(c: char) -> impl Iterator<Item = char> {
    "\\*_~`|[]<>".contains(c).then_some('\\').into_iter().chain([c])
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::Condition;

    use super::*;

    #[test]
    fn the_error_of_a_task_stays_text_in_each_format() {
        let condition = Condition {
            severity: Severity::Critical.into(),
            message: "<!channel> [a](b)".to_owned(),
            hint: "wait".to_owned(),
            ..Condition::default()
        };
        let (event, effects) = (Event::Began.into(), vec!["x".to_owned()]);
        let mut message = Notification { event, condition: Some(condition), effects, ..Notification::default() };
        let rest = "\n- x\nHint: wait\nFrom n1 at 1970-01-01T00:00:00Z";
        let member = |format, message: &Notification, pointer: &str| {
            let body: Value = serde_json::from_str(&payload(format, message, "n1").body).unwrap_or_default();
            body.pointer(pointer).cloned().unwrap_or_default()
        };
        for (format, pointer, expected) in [
            (NotificationFormat::Slack, "/text", json!(format!("Critical: &lt;!channel&gt; [a](b){rest}"))),
            (NotificationFormat::Discord, "/content", json!(format!(r"**Critical**: \<!channel\> \[a\](b){rest}"))),
            (NotificationFormat::Discord, "/allowed_mentions/parse", json!([])),
            (NotificationFormat::Webhook, "/Event", json!("began")),
            (NotificationFormat::Webhook, "/Object/Kind", json!("swarm")),
        ] {
            assert_eq!(member(format, &message, pointer), expected);
        }
        let ntfy = payload(NotificationFormat::Ntfy, &message, "n1");
        assert_eq!(ntfy.headers, [("title", "Critical"), ("priority", "high"), ("tags", "rotating_light")]);
        assert_eq!(ntfy.body, format!("<!channel> [a](b){rest}"));

        message.effects = vec!["*€".repeat(2000)];
        let content = member(NotificationFormat::Discord, &message, "/content");
        assert!(content.as_str().is_some_and(|text| text.chars().count() <= 2000));
        assert!(payload(NotificationFormat::Ntfy, &message, "n1").body.len() <= MAX_NTFY_BYTES);
    }
}
