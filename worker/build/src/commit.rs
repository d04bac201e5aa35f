//! Creates the configuration of an image from a container (`docker commit`). Pure.

use jiff::Timestamp;
use serde_json::{Map, Value};
use skep_image::Digest;

use crate::StepError;
use crate::dockerfile::{Dockerfile, Instruction};
use crate::dockerfile::{SyntaxError, words};
use crate::image::Image;

/// Why the configuration of a new image can't be made.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message of each variant describes it")]
pub enum CommitError {
    #[error("the image of the container is malformed: {0}")]
    Image(serde_json::Error),
    #[error("invalid configuration of the image: {0}")]
    Configuration(serde_json::Error),
    #[error("change {change:?}: {error}")]
    Syntax { change: String, error: SyntaxError },
    #[error("change {change:?}: {error}")]
    Variables { change: String, error: words::Error },
    #[error("{0} is not a valid change command")]
    NotAChange(&'static str),
    #[error(transparent)]
    Step(#[from] StepError),
}

/// Settings of a container, and changes for the new image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Commit {
    /// Members of the image's `config` that are replaced, such as `Cmd`. Those of `Env` are added.
    pub settings: Map<String, Value>,
    /// Dockerfile instructions that change the configuration.
    pub changes: Vec<String>,
    /// Author of the image.
    pub author: String,
    /// Comment in its history.
    pub comment: String,
}

/// Creates the new configuration. `document`: the configuration of the container's image. `layers`: diff ids of the new
/// image.
///
/// # Errors
/// A change is invalid.
pub fn commit(document: &[u8], commit: &Commit, layers: Vec<Digest>, now: Timestamp) -> Result<Vec<u8>, CommitError> {
    let mut document: Map<String, Value> = serde_json::from_slice(document).map_err(CommitError::Image)?;
    let mut config = document.get("config").and_then(Value::as_object).cloned().unwrap_or_default();
    config.extend(commit.settings.clone().into_iter().filter(|(name, _)| name != "Env"));
    document.insert("config".to_owned(), config.into());
    let image = Image::parse(Value::from(document).to_string().as_bytes());
    let mut image = image.map_err(CommitError::Configuration)?;
    let new_layer = layers.len() > image.layers();
    let texts = |name: &str| {
        commit.settings.get(name).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
    };
    let pair = |entry: &str| entry.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
    let mut instructions = vec![Instruction::Env(texts("Env").filter_map(pair).collect())];
    for change in &commit.changes {
        let step =
            Dockerfile::parse_step(change).map_err(|error| CommitError::Syntax { change: change.clone(), error })?;
        let lookup = |name: &str| image.env(name);
        instructions.push(
            step.instruction
                .expand('\\', &lookup)
                .map_err(|error| CommitError::Variables { change: change.clone(), error })?,
        );
    }
    let steps = image.steps();
    for instruction in &instructions {
        match instruction {
            Instruction::Workdir(path) => {
                let path = image.absolute(path);
                image.set_working_dir(&path);
            }
            Instruction::Run(_)
            | Instruction::Add(_)
            | Instruction::Copy(_)
            | Instruction::Arg(_)
            | Instruction::Shell(_) => {
                return Err(CommitError::NotAChange(instruction.name()));
            }
            other => image.apply(other)?,
        }
    }
    // Add one step for all changes.
    image.truncate_history(steps);
    let command = texts("Entrypoint").chain(texts("Cmd")).collect::<Vec<_>>().join(" ");
    image.add_commit(command, &commit.comment, &commit.author, now, new_layer);
    image.finish(layers, now, None).map_err(CommitError::Configuration)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_configuration_has_the_settings_of_the_container_and_the_changes() {
        let base = br#"{"os":"linux","architecture":"amd64","config":{"Env":["A=1"],"Cmd":["sh"],"User":"app"},"history":[{"created_by":"x"}]}"#;
        let own = Commit {
            settings: serde_json::from_str(r#"{"Cmd":["run","it"],"Env":["B=2"]}"#).unwrap(),
            changes: vec!["ENV C=$A".to_owned(), "EXPOSE 80".to_owned(), "WORKDIR /w".to_owned()],
            comment: "done".to_owned(),
            ..Commit::default()
        };
        let layers = vec![Digest::of(b"layer")];
        let document = commit(base, &own, layers.clone(), Timestamp::UNIX_EPOCH).unwrap();
        let image: Value = serde_json::from_slice(&document).unwrap();
        let config = &image["config"];
        assert_eq!(config["Cmd"], serde_json::json!(["run", "it"]));
        assert_eq!((config["User"].as_str(), config["WorkingDir"].as_str()), (Some("app"), Some("/w")));
        let env = config["Env"].as_array().unwrap();
        assert!(["A=1", "B=2", "C=1"].iter().all(|entry| env.contains(&Value::from(*entry))), "{env:?}");
        assert_eq!(
            (image["history"].as_array().unwrap().len(), image["history"][1]["comment"].as_str()),
            (2, Some("done"))
        );
        for (changes, cmd) in [
            (&["ENTRYPOINT [\"app\"]"][..], Value::Null),
            (&["CMD x", "ENTRYPOINT [\"app\"]"], serde_json::json!(["/bin/sh", "-c", "x"])),
        ] {
            let changes = changes.iter().map(|change| (*change).to_owned()).collect();
            let document = commit(base, &Commit { changes, ..own.clone() }, layers.clone(), Timestamp::UNIX_EPOCH);
            let image: Value = serde_json::from_slice(&document.unwrap()).unwrap();
            assert_eq!((&image["config"]["Entrypoint"], &image["config"]["Cmd"]), (&serde_json::json!(["app"]), &cmd));
        }
        let wrong = Commit { changes: vec!["RUN x".to_owned()], ..Commit::default() };
        assert!(
            commit(base, &wrong, layers, Timestamp::UNIX_EPOCH)
                .unwrap_err()
                .to_string()
                .contains("RUN is not a valid change")
        );
    }
}
