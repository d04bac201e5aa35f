//! What a node checks before a task may start, while its predecessor still runs. Managers make the same checks before
//! they accept a deployment.

use std::path::Path;

use skep_common::labels::HTTP_PORT;
use skep_common::{Hinted, text};
use skep_image::ImageConfig;
use skep_proto::v1::{ContainerSpec, PortConfig, Protocol, PublishMode};

use crate::container::spec;

/// The most volumes that the image of a task declares. Each becomes a mount, a directory and a record.
const MAX_IMAGE_VOLUMES: usize = 64;
/// The most ports that a message names.
const MAX_NAMED_PORTS: usize = 10;
/// The most characters of a message about values of an image.
const MAX_MESSAGE: usize = 400;
/// Has a file for each interpreter that the kernel knows.
const BINFMT_MISC: &str = "/proc/sys/fs/binfmt_misc";
/// How the names of those files begin for CPU emulators.
const EMULATORS: [&str; 2] = ["qemu", "rosetta"];

/// Checks that a task can run with an image. `needs_port`: the service has a host name, and no label with its port.
///
/// # Errors
/// The first reason why each node would reject the task.
pub fn check_image(container: &ContainerSpec, image: &ImageConfig, needs_port: bool) -> Result<(), Hinted> {
    let name = &container.image;
    if image.volumes.len() > MAX_IMAGE_VOLUMES {
        let why = format!("image {name} declares more than {MAX_IMAGE_VOLUMES} volumes");
        return Err(Hinted::new(why, "build it with fewer"));
    }
    let process = spec::process(container, image).map_err(|error| {
        Hinted::new(format!("{error}: image {name} has neither ENTRYPOINT nor CMD"), "give the service a command")
    })?;
    let minimal = skep_runtime::ContainerSpec::new("task", vec!["/".into()], Vec::new());
    skep_runtime::ContainerSpec { process, ..minimal }.validate().map_err(|error| {
        let why = text::line(&format!("image {name}: {error}"), MAX_MESSAGE);
        Hinted::new(why, "correct the image, or give the service a value of its own")
    })?;
    if needs_port { check_http_port(image) } else { Ok(()) }
}

/// Checks that a node can execute the binaries of an image. A registry sends an image without an index to nodes of any
/// architecture. Both architectures have their OCI names.
pub(super) fn check_architecture(
    name: &str,
    of_image: &str,
    of_node: &str,
    has_emulator: impl FnOnce() -> bool,
) -> Result<(), Hinted> {
    let is_32_bit_variant = matches!((of_image, of_node), ("386", "amd64") | ("arm", "arm64"));
    if of_image.is_empty() || of_image == of_node || is_32_bit_variant || has_emulator() {
        return Ok(());
    }
    let why = text::line(&format!("image {name} is for {of_image}, but this node is {of_node}"), MAX_MESSAGE);
    Err(Hinted::new(why, format!("build it with --platform linux/{of_node}")))
}

/// Whether this node's kernel runs the binaries of other architectures with an emulator.
pub(super) fn has_emulator() -> bool {
    let is_emulator = |name: &str| EMULATORS.iter().any(|emulator| name.starts_with(emulator));
    let mut interpreters = std::fs::read_dir(BINFMT_MISC).into_iter().flatten().flatten();
    interpreters.any(|entry| entry.file_name().to_str().is_some_and(is_emulator))
}

/// Checks that an image names the port for a host name.
///
/// # Errors
/// It does not expose exactly one TCP port.
pub fn check_http_port(image: &ImageConfig) -> Result<(), Hinted> {
    let tcp = exposed_ports(image).filter(|port| port.protocol() == Protocol::Tcp);
    let ports: Vec<String> = tcp.take(MAX_NAMED_PORTS).map(|port| port.target_port.to_string()).collect();
    let exposed = match ports.len() {
        0 => "no TCP port".to_owned(),
        1 => return Ok(()),
        _ => format!("several TCP ports: {}", ports.join(", ")),
    };
    Err(Hinted::new(
        format!("can't choose a port for the service's HTTP route: the image exposes {exposed}"),
        format!("give the service the label {HTTP_PORT}"),
    ))
}

/// Those of the paths that do not exist on this node.
pub async fn missing_paths(mut paths: Vec<String>) -> Vec<String> {
    if paths.is_empty() {
        return paths;
    }
    let look = move || {
        paths.retain(|path| !Path::new(path).exists());
        paths
    };
    tokio::task::spawn_blocking(look).await.unwrap_or_default()
}

/// The ports that an image exposes, such as `80/tcp`.
pub(super) fn exposed_ports(image: &ImageConfig) -> impl Iterator<Item = PortConfig> {
    image.exposed_ports.iter().filter_map(|port| {
        let (number, protocol) = port.split_once('/')?;
        let protocol = Protocol::from_str_name(&format!("PROTOCOL_{}", protocol.to_uppercase()))?;
        let (protocol, mode) = (protocol.into(), PublishMode::Host.into());
        Some(PortConfig { protocol, target_port: number.parse::<u16>().ok()?.into(), mode, ..PortConfig::default() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_for_another_architecture_needs_an_emulator() {
        for (of_image, is_native) in [("amd64", true), ("386", true), ("", true), ("arm64", false), ("arm", false)] {
            assert_eq!(check_architecture("web", of_image, "amd64", || false).is_ok(), is_native, "{of_image}");
            assert!(check_architecture("web", of_image, "amd64", || true).is_ok(), "{of_image}");
        }
    }

    #[test]
    fn images_that_no_task_can_run_with_are_refused() {
        type Change = fn(&mut ImageConfig);
        let table: [(Change, bool, &str); 7] = [
            (|image| image.exposed_ports = ["80/tcp".into(), "53/udp".into()].into(), true, ""),
            (|image| image.exposed_ports = ["80/tcp".into(), "443/tcp".into()].into(), true, "TCP ports: 443, 80"),
            (|_| {}, true, "exposes no TCP port"),
            (|_| {}, false, ""),
            (|image| image.cmd = None, false, "No command specified"),
            (
                |image| image.volumes = (0..65).map(|number| format!("/{number}")).collect(),
                false,
                "more than 64 volumes",
            ),
            (|image| image.stop_signal = Some("SIGNOPE".into()), false, "stop signal"),
        ];
        for (change, needs_port, expected) in table {
            let mut image = ImageConfig { cmd: Some(vec!["serve".into()]), ..ImageConfig::default() };
            change(&mut image);
            let refusal = check_image(&ContainerSpec::default(), &image, needs_port).err().map(String::from);
            assert!(
                refusal
                    .as_ref()
                    .map_or(expected.is_empty(), |refusal| !expected.is_empty() && refusal.contains(expected)),
                "{expected}: {refusal:?}"
            );
        }
    }
}
