//! The result of a build as a definition of BuildKit. Clients keep it, and send it back when another build uses that
//! result as its context: `target:` in bake files. Pure.

use std::collections::HashMap;

use bollard_buildkit_proto::pb::{Definition, Input, Op, OpMetadata, SourceOp, op};
use prost::Message;
use skep_image::Digest;
use tonic::Status;

/// How definitions name an image of this node.
const IMAGE: &str = "docker-image://";
/// How attributes refer to a definition.
const INPUT: &str = "input:";

/// The definition of an image.
pub(super) fn of_image(id: &str) -> Definition {
    let source = SourceOp { identifier: format!("{IMAGE}{id}"), ..SourceOp::default() };
    let source = Op { op: Some(op::Op::Source(source)), ..Op::default() }.encode_to_vec();
    let input = Input { digest: Digest::of(&source).to_string(), index: 0 };
    // The last operation only names the result.
    let last = Op { inputs: vec![input], ..Op::default() }.encode_to_vec();
    // Clients refuse an operation without metadata.
    let metadata = [&source, &last].map(|operation| (Digest::of(operation).to_string(), OpMetadata::default())).into();
    Definition { metadata, def: vec![source, last], ..Definition::default() }
}

/// The image that a definition names.
fn image(definition: &Definition) -> Option<String> {
    definition.def.iter().find_map(|operation| match Op::decode(operation.as_slice()).ok()?.op? {
        op::Op::Source(source) => source.identifier.starts_with(IMAGE).then_some(source.identifier),
        _ => None,
    })
}

/// Replaces definitions in the attributes of a build by the images that they name.
///
/// # Errors
/// The definition of an attribute is missing, or names no image.
pub(super) fn resolve(
    attributes: &mut HashMap<String, String>,
    inputs: &HashMap<String, Definition>,
) -> Result<(), Status> {
    for (name, value) in attributes.iter_mut().filter(|(name, _)| name.starts_with("context:")) {
        if let Some(input) = value.strip_prefix(INPUT) {
            let unknown = || {
                Status::invalid_argument(format!(
                    "can't use {name}: a build context that comes from another build must be built on this node"
                ))
            };
            *value = inputs.get(input).and_then(image).ok_or_else(unknown)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_becomes_the_context_of_another_build() {
        let attributes = |value: &str| HashMap::from([("context:app".to_owned(), value.to_owned())]);
        let inputs = HashMap::from([("context:app".to_owned(), of_image("sha256:1"))]);
        for (given, resolved) in [
            ("input:context:app", Some("docker-image://sha256:1")),
            ("input:context:other", None),
            ("local:dir", Some("local:dir")),
        ] {
            let mut found = attributes(given);
            let done = resolve(&mut found, &inputs).is_ok();
            assert_eq!(done.then(|| found["context:app"].as_str()), resolved, "{given}");
        }
    }
}
