//! Settings: the order of precedence, and invalid values.

use std::time::Duration;

use super::*;

#[test]
fn flags_take_precedence_over_the_file_and_the_file_over_defaults() -> Result<(), Box<dyn std::error::Error>> {
    let file: File = toml::from_str("data-dir = '/a'\nlog-level = 'debug'\nlog-format = 'json'\nkeep-logs-for = '3d'")?;
    let options = Options { log_level: Some("warn".into()), ..Options::default() };
    let config = merge(&options, file)?;
    assert_eq!(config.kept_logs.age, Duration::from_hours(72));
    assert_eq!(config.data_dir, Path::new("/a"));
    assert_eq!(config.log.level, "warn");
    assert_eq!(config.log.format, LogFormat::Json);
    assert_eq!(config.api.sockets, [PathBuf::from("/run/skep/skep.sock")]);
    Ok(())
}

const FORMER_KEY: &str = "floating-address-hook";

#[test]
fn the_former_key_of_the_floating_ip_hook_is_accepted() -> Result<(), toml::de::Error> {
    let parse = |key: &str| toml::from_str::<File>(&format!("{key} = \"/usr/local/bin/hook\""));
    assert_eq!(parse(FORMER_KEY)?, parse("floating-ip-hook")?);
    Ok(())
}

#[test]
fn the_example_file_contains_every_setting_with_its_default() -> Result<(), Box<dyn std::error::Error>> {
    let text = include_str!("../../../docs/skep.toml");
    assert_eq!(toml::from_str::<File>(text)?, File::default(), "the example sets nothing: all lines are comments");
    // A setting is a comment without a space after the `#`.
    let is_setting = |line: &&str| line.starts_with(|character: char| character.is_ascii_lowercase());
    let set: String = text
        .lines()
        .filter_map(|line| line.strip_prefix('#').filter(is_setting))
        .map(|line| format!("{line}\n"))
        .collect();
    let shown: File = toml::from_str(&set)?;
    // The error for an unknown key lists all known keys.
    let error = toml::from_str::<File>("no-such-key = 1").map(|_| ()).map_err(|error| error.message().to_owned());
    let Err(error) = error else { return Err("an unknown key is accepted".into()) };
    let known: Vec<&str> = error.split('`').skip(3).step_by(2).collect();
    assert!(known.len() > 10, "{error}");
    for key in known.into_iter().filter(|key| *key != FORMER_KEY) {
        assert!(set.contains(&format!("\n{key} = ")) || set.starts_with(&format!("{key} = ")), "{key} is missing");
    }
    let (mut config, default) = (merge(&Options::default(), shown)?, merge(&Options::default(), File::default())?);
    assert!(!config.swarm.advertise.is_empty() && !config.swarm.data_path.is_empty() && !config.labels.is_empty());
    // Settings without a fixed default have an example value in the file. Port 0 means the default port.
    config.swarm.advertise.clone_from(&default.swarm.advertise);
    config.swarm.data_path.clone_from(&default.swarm.data_path);
    config.labels.clone_from(&default.labels);
    (config.images, config.api.metrics) = (default.images, None);
    config.containers.clone_from(&default.containers);
    config.networks.clone_from(&default.networks);
    config.dns.clone_from(&default.dns);
    config.registries.mirrors.clone_from(&default.registries.mirrors);
    config.allow_services.clone_from(&default.allow_services);
    config.registries.insecure.clone_from(&default.registries.insecure);
    assert_eq!(std::mem::take(&mut config.swarm.data_path_port), 4789);
    assert_eq!(config, default);
    Ok(())
}

#[test]
fn settings_that_need_a_restart_are_listed() -> Result<(), Box<dyn std::error::Error>> {
    let now = merge(&Options::default(), File::default())?;
    let set = include_str!("../../../docs/skep.toml")
        .lines()
        .filter_map(|line| {
            line.strip_prefix('#').filter(|line| line.starts_with(|character: char| character.is_ascii_lowercase()))
        })
        .filter_map(|line| line.split_once(" = ").map(|(key, _)| key));
    for key in set {
        let value = match key {
            "data-path-port" | "reserved-pids" => "5000",
            "reserved-memory" => "'1g'",
            "remove-images-above" | "keep-logs-percent" => "50",
            "selinux" | "list-all-containers" => "true",
            "data-path" => "'plain'",
            "balancer" => "'ipvs'",
            "remove-images-unused-for" | "keep-logs-for" => "'1h'",
            "remove-leftover-images-after" => "'never'",
            "log-format" => "'json'",
            "hosts" => "['unix:///x']",
            "allow-services" => "['devices']",
            "labels" | "registry-mirrors" | "insecure-registries" | "registry-certificates" => "['a=b']",
            "gateway-subnet" | "bip" | "fixed-cidr" => "'10.9.0.0/16'",
            "default-address-pools" => "[{ base = '10.9.0.0/16', size = 24 }]",
            "default-network-opts" => "{ 'com.docker.network.driver.mtu' = '1400' }",
            "ipv6" | "keep-secrets" => "true",
            "allow-upgrade" | "manage-firewall" => "false",
            "dns" => "['10.9.9.9']",
            "dns-search" | "dns-opts" => "['a']",
            "listen-addr" | "advertise-addr" | "data-path-addr" => "'10.9.9.9'",
            "metrics-addr" => "'10.9.9.9:9323'",
            _ => "'/other'",
        };
        let other = merge(&Options::default(), toml::from_str(&format!("{key} = {value}"))?)?;
        let expected: &[&str] = match key {
            "log-level" => &[],
            // The default socket is in this directory.
            "run-dir" => &["run-dir", "hosts"],
            key => &[key],
        };
        assert_eq!(now.changes_that_need_restart(&other), expected, "{key}");
    }
    Ok(())
}

#[test]
fn errors_name_the_invalid_setting() -> Result<(), toml::de::Error> {
    assert!(toml::from_str::<File>("data-dri = '/a'").is_err(), "unknown keys are errors");
    for text in ["labels = { zone = 'a' }", "labels = 'zone=a'", "[labels]\nzone = 'a'", "labels = [1]"] {
        let error = toml::from_str::<File>(text).map(|_| ()).map_err(|error| error.to_string());
        assert!(error.as_ref().is_err_and(|error| error.contains("labels = [\"zone=a\"")), "{text}: {error:?}");
    }
    let file = toml::from_str("labels = ['zone']")?;
    let error = merge(&Options::default(), file).map(|_| ()).map_err(|error| error.to_string());
    assert!(error.as_ref().is_err_and(|error| error.contains("labels = [\"zone=a\"")), "{error:?}");
    for subnet in ["hello", "172.99.0.0/99", ""] {
        let file = toml::from_str(&format!("gateway-subnet = '{subnet}'"))?;
        let error = merge(&Options::default(), file).map(|_| ()).map_err(|error| error.to_string());
        assert!(error.as_ref().is_err_and(|error| error.contains("gateway-subnet")), "{subnet}: {error:?}");
    }
    for (text, name) in [
        ("bip = 'here'", "bip"),
        ("default-address-pools = [{ base = '10.0.0.0/16', size = 8 }]", "default-address-pools"),
        ("default-address-pools = [{ base = '10.0.0.0/16', size = 31 }]", "default-address-pools"),
        ("default-network-opts = { mtu = '1400' }", "default-network-opts"),
        ("default-network-opts = { 'com.docker.network.driver.mtu' = 'abc' }", "default-network-opts"),
        ("bip = '10.0.0.1/31'", "bip"),
        ("bip = '10.0.0.1/24'\nfixed-cidr = '10.0.1.0/24'", "fixed-cidr"),
        ("dns-opts = ['a b']", "dns-opts"),
        ("dns-search = ['']", "dns-search"),
        ("default-network-opts = { 'com.docker.network.bridge.name' = 'br0' }", "default-network-opts"),
    ] {
        let error = toml::from_str(text).map(|file| merge(&Options::default(), file).map(|_| ()));
        assert!(matches!(&error, Ok(Err(Error::Value { name: n, .. })) if *n == name), "{text}: {error:?}");
    }
    let table = [
        (Options { data_dir: Some("relative".into()), ..Options::default() }, "data-dir"),
        (Options { hosts: vec!["tcp://0.0.0.0".into()], ..Options::default() }, "host"),
        (Options { data_path_port: Some(80), ..Options::default() }, "data-path-port"),
        (Options { listen_addr: Some("10.1.1.1:99999".into()), ..Options::default() }, "listen-addr"),
        (Options { advertise_addr: Some("10.1.1".into()), ..Options::default() }, "advertise-addr"),
        (Options { data_path_addr: Some("eth 0".into()), ..Options::default() }, "data-path-addr"),
        (Options { cgroup_parent: Some("../x".into()), ..Options::default() }, "cgroup-parent"),
        (Options { run_dir: Some("/var/lib/skep".into()), ..Options::default() }, "run-dir"),
    ];
    for (options, name) in table {
        let error = merge(&options, File::default()).map(|_| ());
        assert!(matches!(&error, Err(Error::Value { name: n, .. }) if *n == name), "{options:?}: {error:?}");
    }
    Ok(())
}
