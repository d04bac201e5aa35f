//! `skep run` and `skep create`: creates a container from flags.

mod limits;
mod network;
mod privileges;
mod process;
mod storage;

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use skep_client::Client;
use skep_client::images::PullOptions;
use skep_common::image_name::Parts;
use skep_model::docker::{ContainerCreateBody, HostConfigLogConfig};

use crate::credentials;
use crate::flags::health::HealthFlags;
use crate::flags::parse;
use crate::ui::layers::{self, Report};
use crate::ui::output;
use limits::LimitFlags;
use network::NetworkFlags;
use privileges::PrivilegeFlags;
use process::ProcessFlags;
use storage::StorageFlags;

/// The flags of `run` and `create`.
#[derive(Debug, clap::Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    process: ProcessFlags,
    #[command(flatten)]
    network: NetworkFlags,
    #[command(flatten)]
    storage: StorageFlags,
    #[command(flatten)]
    limits: LimitFlags,
    #[command(flatten)]
    privileges: PrivilegeFlags,
    #[command(flatten)]
    health: HealthFlags,
    /// Logging driver for the container
    #[arg(long, default_value = "")]
    log_driver: String,
    /// Log driver options
    #[arg(long = "log-opt")]
    log_options: Vec<String>,
    /// Assign a name to the container
    #[arg(long, default_value = "")]
    name: String,
    /// Write the container ID to the file
    #[arg(long)]
    cidfile: Option<PathBuf>,
    /// Set meta data on a container
    #[arg(short, long = "label", value_parser = parse::label)]
    labels: Vec<String>,
    /// Pull image before running: always, missing, never
    #[arg(long, default_value = "missing")]
    pull: String,
    /// Automatically remove the container when it exits
    #[arg(long)]
    pub(crate) rm: bool,
    /// Restart policy to apply when a container exits
    #[arg(long, default_value = "no")]
    restart: String,
    /// Image, and the command with its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true, value_name = "IMAGE [COMMAND]")]
    image_and_args: Vec<String>,
}

impl Flags {
    /// The image reference.
    fn image(&self) -> &str {
        self.image_and_args.first().map_or("", String::as_str)
    }

    /// Whether the container's standard input is open.
    pub(crate) fn interactive(&self) -> bool {
        self.process.interactive
    }

    /// The body of the create request. `attached`: the CLI reads the container's output.
    fn body(self, attached: bool) -> Result<ContainerCreateBody> {
        // Arguments after the image belong to the container, but a "-" in front of the image is a mistyped flag.
        ensure!(!self.image().starts_with('-'), "unknown flag: {}; see skep run --help", self.image());
        let mut body = ContainerCreateBody {
            image: Some(self.image().to_owned()),
            cmd: Some(self.image_and_args.into_iter().skip(1).collect()),
            labels: Some(parse::pairs(&self.labels)),
            ..ContainerCreateBody::default()
        };
        self.network.apply(&mut body)?;
        self.health.apply(&mut body.healthcheck)?;
        self.process.apply(&mut body, attached)?;
        self.storage.apply(&mut body)?;
        let host = body.host_config.get_or_insert_default();
        host.auto_remove = Some(self.rm);
        host.restart_policy = Some(parse::restart_policy(&self.restart)?);
        let config = Some(parse::pairs(&self.log_options));
        host.log_config = Some(HostConfigLogConfig { typ: Some(self.log_driver), config });
        self.privileges.apply(host)?;
        self.limits.apply(host)?;
        Ok(body)
    }
}

/// Creates a container and returns its id. Pulls the image if it is missing. `attached`: the CLI reads the
/// container's output.
pub(super) async fn container(client: &Client, flags: Flags, attached: bool) -> Result<String> {
    let (image, name) = (&flags.image().to_owned(), &flags.name.clone());
    let (policy, cidfile) = (flags.pull.clone(), flags.cidfile.clone());
    let body = flags.body(attached)?;
    if let Some(file) = cidfile.as_ref().filter(|file| file.exists()) {
        bail!("container ID file found, make sure the other container isn't running or delete {}", file.display());
    }
    if policy == "always" {
        pull(client, image).await?;
    }
    let created = match client.containers().create(name, &body).await {
        Err(error) if error.is_not_found() && policy == "missing" => {
            output::note(format!("Unable to find image '{}' locally", parse::image(image)));
            pull(client, image).await?;
            client.containers().create(name, &body).await?
        }
        created => created?,
    };
    created.warnings.iter().for_each(|text| output::warning(text));
    if let Some(file) = &cidfile {
        std::fs::write(file, &created.id).with_context(|| file.display().to_string())?;
    }
    Ok(created.id)
}

async fn pull(client: &Client, image: &str) -> Result<()> {
    let options = PullOptions { image, tag: Parts::of(image).needs_tag().then_some("latest"), platform: "" };
    let client = client.with_credentials(credentials::for_image(image)?);
    layers::follow(client.images().pull(options).await?, Report::Transient).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::Parser;
    use serde_json::{Value, json};

    use super::*;

    #[derive(Debug, Parser)]
    #[command(disable_help_flag = true)]
    struct Line {
        #[command(flatten)]
        flags: Flags,
    }

    fn body(line: &str) -> Value {
        json!(Line::try_parse_from(format!("run {line}").split(' ')).unwrap().flags.body(true).unwrap())
    }

    #[test]
    fn flags_are_converted_to_api_fields() {
        for (line, pointer, expected) in [
            ("img sh -c x", "/Cmd", json!(["sh", "-c", "x"])),
            ("-it img", "/OpenStdin", json!(true)),
            ("-v data:/d -v /anon img", "/HostConfig/Binds", json!(["data:/d"])),
            ("-v data:/d -v /anon img", "/Volumes", json!({"/anon": {}})),
            (
                "-p 127.0.0.1:8080:80 img",
                "/HostConfig/PortBindings/80~1tcp/0",
                json!({"HostIp": "127.0.0.1", "HostPort": "8080"}),
            ),
            ("-p 53:53/udp img", "/ExposedPorts", json!({"53/udp": {}})),
            ("-m 64m img", "/HostConfig/Memory", json!(64 << 20)),
            ("--cpus 1.5 img", "/HostConfig/NanoCpus", json!(1_500_000_000)),
            (
                "--restart on-failure:3 img",
                "/HostConfig/RestartPolicy",
                json!({"Name": "on-failure", "MaximumRetryCount": 3}),
            ),
            ("--device /dev/fuse:r img", "/HostConfig/Devices/0/CgroupPermissions", json!("r")),
            ("--health-cmd true --health-interval 2s img", "/Healthcheck/Interval", json!(2_000_000_000)),
            ("--network app --network-alias db img", "/NetworkingConfig/EndpointsConfig/app/Aliases", json!(["db"])),
            (
                "--network app --ip 10.9.0.7 img",
                "/NetworkingConfig/EndpointsConfig/app/IPAMConfig/IPv4Address",
                json!("10.9.0.7"),
            ),
            ("img --name x", "/Cmd", json!(["--name", "x"])),
        ] {
            assert_eq!(body(line).pointer(pointer), Some(&expected), "{line}");
        }
        assert_eq!(body("img").get("Healthcheck"), None);
    }

    #[cfg(unix)]
    #[test]
    fn relative_sources_of_mounts_become_absolute() {
        let here = std::env::current_dir().unwrap();
        for (line, pointer, expected) in [
            ("-v ./app:/app:ro img", "/HostConfig/Binds/0", json!(format!("{}/app:/app:ro", here.display()))),
            ("-v .:/app img", "/HostConfig/Binds/0", json!(format!("{}:/app", here.display()))),
            (
                "--mount type=bind,src=../app,dst=/a img",
                "/HostConfig/Mounts/0/Source",
                json!(here.with_file_name("app")),
            ),
        ] {
            assert_eq!(body(line).pointer(pointer), Some(&expected), "{line}");
        }
    }

    #[test]
    fn values_that_the_docker_command_refuses_are_refused() {
        for (flag, valid, invalid) in [
            ("--label", ["a", "a=", "a=b c"], ["=x", "", "a b=x"]),
            ("--dns-search", [".", "a-b.example.", "1.a"], ["a..b", "a.-b", "1.2"]),
            ("--volume", ["/x", "a:/x", "/tmp:/x:ro"], ["/tmp:/x:", "/x:", ":/x"]),
        ] {
            let is_accepted = |value: &str| Line::try_parse_from(["run", flag, value, "img"]).is_ok();
            assert_eq!((valid.map(is_accepted), invalid.map(is_accepted)), ([true; 3], [false; 3]), "{flag}");
        }
    }
}
