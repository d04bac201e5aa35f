//! The types of a service, without its `deploy`.

use std::collections::BTreeMap;

use super::{ByteSize, ComposeDuration, DeploySettings, FileMode, TextMap};

mappings! {
    struct ComposeService ["a service"] {
        image: String,
        build: Option<ServiceBuild>,
        platform: String,
        pull_policy: String,
        profiles: Vec<String>,
        depends_on: BTreeMap<String, ComposeDependency>,
        deploy: DeploySettings,
        scale: Option<u32>,
        restart: String,

        entrypoint: Option<Vec<String>>,
        command: Option<Vec<String>>,
        /// `None`: the container does not have the variable, even if its image has.
        environment: BTreeMap<String, Option<String>>,
        env_file: Vec<EnvFileReference>,
        labels: TextMap,
        label_file: Vec<String>,
        working_dir: String,
        user: String,
        group_add: Vec<String>,
        init: Option<bool>,
        tty: bool,
        stdin_open: bool,
        stop_signal: String,
        stop_grace_period: Option<ComposeDuration>,
        healthcheck: Option<ServiceHealthcheck>,
        logging: ServiceLogging,

        networks: BTreeMap<String, ServiceNetwork>,
        network_mode: String,
        ports: Vec<ComposePort>,
        container_name: String,
        links: Vec<String>,
        hostname: String,
        /// `name=address`.
        extra_hosts: Vec<String>,
        dns: Vec<String>,
        dns_search: Vec<String>,
        dns_opt: Vec<String>,

        volumes: Vec<ServiceMount>,
        tmpfs: Vec<String>,
        shm_size: ByteSize,
        secrets: Vec<DataReference>,
        configs: Vec<DataReference>,
        read_only: bool,

        cpus: f64,
        cpu_quota: i64,
        cpu_period: u32,
        cpu_shares: u32,
        cpuset: String,
        mem_limit: ByteSize,
        mem_reservation: ByteSize,
        memswap_limit: ByteSize,
        pids_limit: i64,
        oom_score_adj: i64,
        ulimits: BTreeMap<String, ServiceUlimit>,
        sysctls: TextMap,

        cap_add: Vec<String>,
        cap_drop: Vec<String>,
        security_opt: Vec<String>,
        privileged: bool,
        devices: Vec<ServiceDevice>,
        gpus: Vec<super::RequestedDevices>,
        pid: String,
        ipc: String,
        userns_mode: String,
        runtime: String,
        isolation: String,
    }

    struct ServiceBuild ["build"] {
        context: String,
        dockerfile: String,
        dockerfile_inline: String,
        target: String,
        args: BTreeMap<String, Option<String>>,
        labels: TextMap,
        tags: Vec<String>,
        network: String,
        no_cache: bool,
        pull: bool,
        platforms: Vec<String>,
        extra_hosts: Vec<String>,
        entitlements: Vec<String>,
        secrets: Vec<DataReference>,
        /// Sockets of agents by their ids. Empty: the user's agent.
        ssh: TextMap,
    }

    struct ComposeDependency ["depends_on"] {
        condition: Option<ComposeCondition>,
        required: Option<bool>,
    }

    struct EnvFileReference ["env_file"] {
        path: String,
        required: Option<bool>,
        format: Option<EnvFileFormat>,
    }

    struct ServiceHealthcheck ["healthcheck"] {
        test: Vec<String>,
        disable: bool,
        interval: Option<ComposeDuration>,
        timeout: Option<ComposeDuration>,
        retries: Option<u32>,
        start_period: Option<ComposeDuration>,
        start_interval: Option<ComposeDuration>,
    }

    struct ServiceLogging ["logging"] {
        driver: String,
        options: TextMap,
    }

    struct ServiceNetwork ["networks of a service"] {
        aliases: Vec<String>,
        driver_opts: TextMap,
    }

    struct ComposePort ["ports"] {
        target: u16,
        /// A port or a range. Empty or 0: the cluster chooses one.
        published: String,
        host_ip: String,
        protocol: Option<PortProtocol>,
        mode: Option<PortPublishMode>,
        /// This key and the next one only document the port.
        name: String,
        app_protocol: String,
    }

    struct ServiceMount ["volumes of a service"] {
        r#type: Option<ComposeMountType>,
        source: String,
        /// Whether the file has named the source of a bind mount by a relative path.
        #[serde(rename = "x-skep-relative")]
        is_relative: bool,
        target: String,
        /// `Some(false)`: the file asks for a writable mount, as with `:rw`.
        read_only: Option<bool>,
        /// The short form has it, and with it the default of `create_host_path`.
        bind: Option<BindSettings>,
        volume: VolumeSettings,
        tmpfs: TmpfsSettings,
        image: ImageMountSettings,
    }

    struct BindSettings ["bind"] {
        propagation: String,
        create_host_path: Option<bool>,
    }

    struct VolumeSettings ["volume"] {
        nocopy: bool,
        subpath: String,
        labels: TextMap,
    }

    struct TmpfsSettings ["tmpfs"] {
        size: ByteSize,
        mode: Option<u32>,
    }

    struct ImageMountSettings ["image"] {
        subpath: String,
    }

    /// A secret or config of a service.
    struct DataReference ["secrets and configs of a service"] {
        source: String,
        target: String,
        uid: String,
        gid: String,
        mode: Option<FileMode>,
    }

    struct ServiceUlimit ["ulimits"] {
        soft: Option<i64>,
        hard: Option<i64>,
    }

    struct ServiceDevice ["devices"] {
        source: String,
        target: String,
        permissions: String,
    }
}

keywords! {
    #[expect(clippy::enum_variant_names, reason = "they are the words of the specification")]
    enum ComposeCondition ["snake_case"] { ServiceStarted, ServiceHealthy, ServiceCompletedSuccessfully }
    enum EnvFileFormat ["lowercase"] { Raw }
    enum PortProtocol ["lowercase"] { Tcp, Udp, Sctp }
    enum PortPublishMode ["lowercase"] { Ingress, Host }
    enum ComposeMountType ["lowercase"] { Volume, Bind, Tmpfs, Image }
}

/// The service and the name of an entry of `links`: `SERVICE[:NAME]`.
pub(crate) fn split_link(link: &str) -> (&str, &str) {
    link.split_once(':').unwrap_or((link, link))
}

/// Name and value of an entry of `security_opt`. Either `=` or `:` separates them.
pub(crate) fn split_security_option(option: &str) -> (&str, &str) {
    option.split_once(['=', ':']).unwrap_or((option, ""))
}

/// The file of the seccomp profile, if an entry of `security_opt` names one.
pub(crate) fn seccomp_file(option: &str) -> Option<&str> {
    match split_security_option(option) {
        ("seccomp", file) if !["", "unconfined", "builtin"].contains(&file) => Some(file),
        _ => None,
    }
}

/// Whether the context of a build is the address of a repository or an archive, and not a path.
pub fn is_remote(context: &str) -> bool {
    context.contains("://") || context.starts_with("git@") || context.starts_with("github.com/")
}
