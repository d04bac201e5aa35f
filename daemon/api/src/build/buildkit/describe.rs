//! Answers questions about a Dockerfile without a build: `docker build --check`, and `--call` with `outline` or
//! `targets`.

use std::collections::HashMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use skep_build::dockerfile::{self, Warning};
use skep_build::{Dockerfile, Input, Options, Outline, Plan};
use tonic::Status;

use super::options;
use super::state::Build;
use crate::build::builder::Builder;

/// The version of all answers.
const VERSION: &str = "1.0.0";
/// Names and descriptions of the subrequests.
const QUESTIONS: [(&str, &str); 4] = [
    ("frontend.subrequests.describe", "List the questions that can be asked"),
    ("frontend.outline", "List the build arguments, secrets and caches of a target"),
    ("frontend.targets", "List the targets"),
    ("frontend.lint", "Check the Dockerfile"),
];

/// The answer as metadata of a result.
pub(super) async fn answer(
    builder: &Builder,
    build: &Build,
    attributes: &HashMap<String, String>,
    question: &str,
) -> Result<HashMap<String, Vec<u8>>, Status> {
    let request = options::read(attributes, "")?;
    let (options, file) = (request.options.clone(), request.file.clone());
    let invalid = |error: &dyn std::error::Error| Status::invalid_argument(error.to_string());
    let text = if question == QUESTIONS[0].0 { String::new() } else { build.dockerfile(builder, request).await? };
    let parse = || Dockerfile::parse(&text).map_err(|error| invalid(&error));
    let mut more = HashMap::new();
    let (shown, value) = match question {
        "frontend.subrequests.describe" => questions(),
        "frontend.outline" => {
            let plan = skep_budget::aside(|| Plan::read(&text, &options)).map_err(|error| invalid(&error))?;
            outline(&plan.outline(&options))
        }
        "frontend.targets" => targets(&parse()?, &options),
        "frontend.lint" => {
            let warnings = dockerfile::lint(&text).map_err(|error| invalid(&error))?;
            more.insert("result.statuscode".to_owned(), u8::from(!warnings.is_empty()).to_string().into_bytes());
            lint(&file, &text, &warnings)
        }
        other => return Err(Status::unimplemented(format!("Skep does not support the build request {other}"))),
    };
    more.insert("result.json".to_owned(), value.to_string().into_bytes());
    more.insert("result.txt".to_owned(), shown.into_bytes());
    more.insert("version".to_owned(), VERSION.as_bytes().to_vec());
    Ok(more)
}

fn questions() -> (String, Value) {
    let text = QUESTIONS.iter().map(|(name, use_)| format!("{name}  {use_}\n")).collect();
    let question = |(name, text): &(&str, &str)| {
        let results = [json!({ "name": "result.json" }), json!({ "name": "result.txt" })];
        json!({ "name": name, "version": VERSION, "type": "rpc", "description": text, "metadata": results })
    };
    (text, QUESTIONS.iter().map(question).collect())
}

fn outline(outline: &Outline) -> (String, Value) {
    let inputs = |inputs: &[Input]| -> Vec<Value> {
        inputs.iter().map(|input| json!({ "name": input.id, "required": input.required })).collect()
    };
    let args: Vec<_> = outline.args.iter().map(|(name, value)| json!({ "name": name, "value": value })).collect();
    let caches: Vec<_> = outline.caches.iter().map(|id| json!({ "ID": id })).collect();
    let text = outline.args.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
    let value = json!({
        "name": outline.target, "args": args, "secrets": inputs(&outline.secrets), "ssh": inputs(&outline.agents),
        "cache": caches,
    });
    (text, value)
}

fn targets(file: &Dockerfile, options: &Options) -> (String, Value) {
    let last = file.stages.len() - 1;
    let target = |(index, stage): (usize, &dockerfile::Stage)| {
        let platform = stage.platform.as_ref().unwrap_or(&options.platform);
        json!({ "name": stage.name, "default": index == last, "base": stage.base, "platform": platform })
    };
    let text = file.stages.iter().map(|stage| format!("{} ({})\n", stage.name.as_deref().unwrap_or("-"), stage.base));
    (text.collect(), json!({ "targets": file.stages.iter().enumerate().map(target).collect::<Vec<_>>() }))
}

fn lint(file: &str, text: &str, warnings: &[Warning]) -> (String, Value) {
    let shown =
        warnings.iter().map(|warning| format!("{file}:{} {}: {}\n", warning.line, warning.rule, warning.detail));
    let warning = |warning: &Warning| {
        let position = json!({ "line": warning.line, "character": 0 });
        let location = json!({ "sourceIndex": 0, "ranges": [{ "start": position, "end": position }] });
        json!({ "ruleName": warning.rule, "detail": warning.detail, "location": location })
    };
    let value = json!({
        "warnings": warnings.iter().map(warning).collect::<Vec<_>>(),
        "sources": [{ "fileName": file, "language": "Dockerfile", "definition": null, "data": STANDARD.encode(text) }],
    });
    (shown.collect(), value)
}
