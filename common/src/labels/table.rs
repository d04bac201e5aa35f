//! The table of all labels. The text of a label is its documentation here and in `docs/reference/labels.md`.

use std::num::{NonZeroU16, NonZeroUsize};
use std::time::Duration;

use super::http::number;
use super::ports::{Addresses, Subnets};
use super::socket::SocketRights;
use super::{
    CpuSet, Cron, Definition, Device, DrainOrder, Failover, FieldName, HostName, HttpAddress, ImageDelay, Label,
    LoadGoals, Missed, Names, Namespace, Object, Overlap, Period, ProbePath, ReadinessTimeout, Rebalance, ReplayPaths,
    ReplicaRange, Size, UpdatePace, Value, Verifier, Zone,
};

/// Defines a [`Label`] for each row, and [`ALL`].
macro_rules! table {
    ($(
        $(#[doc = $text:literal])+
        $label:ident: $type:ty = $name:literal, on [$($object:ident),+]
        $(, default $default:expr)? $(, needs $needs:ident)? $(, per_port $per_port:expr)?;
    )*) => {
        $(
            $(#[doc = $text])+
            pub const $label: Label<$type> = Label { name: $name, default: || or!($($default)?; None) };
        )*

        /// All labels.
        pub const ALL: &[Definition] = &[$(Definition {
            name: $name,
            objects: &[$(Object::$object),+],
            needs: or!($(Some($needs.name))?; None),
            syntax: <$type as Value>::syntax,
            default: || or!($(Some($default.to_string()))?; None),
            text: concat!($($text, "\n"),+),
            per_port: or!($($per_port)?; |_| false),
            check: |text| <$type as Value>::parse(text).map(drop),
        }),*];
    };
}

/// The expression before the semicolon if there is one, otherwise the expression after it.
macro_rules! or {
    ($given:expr; $otherwise:expr) => {
        $given
    };
    (; $otherwise:expr) => {
        $otherwise
    };
}

table! {
    /// When the runs of a job start. With six fields, the first one is for seconds. Only jobs have a schedule.
    /// Flag: `--schedule`.
    SCHEDULE: Option<Cron> = "skep.schedule", on [Service];
    /// The time zone of the job's schedule. Flag: `--time-zone`.
    TIME_ZONE: Zone = "skep.schedule.time-zone", on [Service], default Zone::utc(), needs SCHEDULE;
    /// What happens to a run that is due while the last one has not ended: it is left out, it starts as well, or it
    /// replaces the last one. Flag: `--schedule-overlap`.
    OVERLAP: Overlap = "skep.schedule.overlap", on [Service], default Overlap::Skip, needs SCHEDULE;
    /// What happens to runs that were due while the managers were down: one run makes up for them, or they are left
    /// out. Flag: `--schedule-missed`.
    MISSED: Missed = "skep.schedule.missed", on [Service], default Missed::Run, needs SCHEDULE;
    /// How long a run may take, with its restarts. It then fails, and its tasks are stopped. With `0s`, there is no
    /// limit. Flag: `--schedule-timeout`.
    RUN_TIMEOUT: Option<Period> = "skep.schedule.timeout", on [Service], needs SCHEDULE;
    /// Whether the managers spread the tasks of a replicated service again, a minute after nodes have joined or come
    /// back. Flag: `--rebalance`.
    REBALANCE: Rebalance = "skep.rebalance", on [Service], default Rebalance::Off;
    /// The range in which the managers choose the number of replicas. A new service starts with the lowest one, and the
    /// number in a request is ignored. Flag: `--replicas 2..10`.
    REPLICAS: Option<ReplicaRange> = "skep.replicas", on [Service], needs SCALE_ON;
    /// The load that each task should have: percent of its CPU limit, or of one CPU without a limit; or requests per
    /// second to the service's host names. Flag: `--scale-on`.
    SCALE_ON: Option<LoadGoals> = "skep.scale-on", on [Service], needs REPLICAS;
    /// With `auto`, an update verifies one new task before it starts further ones, and a start-first update stops the
    /// old task first if no node can run both. `skep stack deploy` sets this label when it chooses start-first.
    UPDATE: Option<UpdatePace> = "skep.update", on [Service];
    /// Any text. The update that sets or changes it is not verified with HTTP requests, so it can deploy a maintenance
    /// page. Later updates are verified again. Flag: `--no-verify`.
    NO_VERIFY: Option<String> = "skep.update.no-verify", on [Service];
    /// The managers deploy a new image of the service's tag when its registry has had it under that tag for this long.
    /// With `0s`, they do so when they find it. Not for jobs.
    IMAGE_FOLLOW: Option<ImageDelay> = "skep.image.follow", on [Service];
    /// How long balancers wait until a new task accepts connections on its published TCP ports, and answers at
    /// `skep.http.ready`. After this time the task gets traffic, unless it fails these probes and an update would
    /// replace tasks that work. With `off`, it gets traffic as soon as its process has started.
    READINESS_TIMEOUT: ReadinessTimeout = "skep.readiness.timeout", on [Service],
        default ReadinessTimeout(Some(Duration::from_secs(10)));

    /// Only these services, network aliases and groups may connect on overlay networks.
    ALLOW_CALLERS: Option<Names> = "skep.allow-callers", on [Service, Container];
    /// These services, network aliases and groups may not connect on overlay networks.
    DENY_CALLERS: Option<Names> = "skep.deny-callers", on [Service, Container];
    /// The groups that the service or container is in, for `skep.allow-callers` and `skep.deny-callers`.
    GROUPS: Option<Names> = "skep.groups", on [Service, Container];
    /// Only clients in these subnets may use the published ports and the host names. `skep.allow-from.8080` applies to
    /// the published port 8080 only.
    ALLOW_FROM: Option<Subnets> = "skep.allow-from", on [Service, Container], per_port |_| true;
    /// The ports are published on these addresses of the nodes only. `skep.allow-on.5432` applies to the published port
    /// 5432, `skep.allow-on.5432/udp` to that port of one protocol, and `skep.allow-on.target-80` to the port for
    /// container port 80 if the cluster chooses its number. The most specific label decides. Flag:
    /// `--publish 127.0.0.1:5432:5432`.
    ALLOW_ON: Option<Addresses> = "skep.allow-on", on [Service], per_port |_| true;

    /// The host names, each with an optional path prefix, at which all nodes serve the service with HTTPS.
    /// `skep.http.9001` has further names, which lead to port 9001 of the containers. A change of such a port replaces
    /// the tasks.
    HTTP: Option<Vec<HttpAddress>> = "skep.http", on [Service], needs HTTP, per_port |port| number(port).is_some();
    /// The port on which the containers serve HTTP. It may be left out if the image exposes one TCP port. A change
    /// replaces the tasks.
    HTTP_PORT: Option<NonZeroU16> = "skep.http.port", on [Service];
    /// Host names that redirect to the first name of `skep.http`.
    HTTP_REDIRECT: Option<Vec<HostName>> = "skep.http.redirect", on [Service], needs HTTP;
    /// Whether the path prefix is removed before a request reaches a task.
    HTTP_STRIP_PREFIX: bool = "skep.http.strip-prefix", on [Service], default false, needs HTTP;
    /// With `false`, the names are served with plain HTTP and get no certificate.
    HTTP_TLS: bool = "skep.http.tls", on [Service], default true, needs HTTP;
    /// The full name of a secret with a certificate chain and its key in PEM format. Without it, the managers get
    /// certificates.
    HTTP_CERTIFICATE: Option<String> = "skep.http.certificate", on [Service], needs HTTP;
    /// Whether the containers serve HTTPS instead of HTTP, on all ports that host names lead to. Their certificates are
    /// not verified. A change replaces the tasks.
    HTTP_TASK_TLS: bool = "skep.http.task-tls", on [Service], default false, needs HTTP;
    /// Whether all requests reach the tasks as HTTP/2. Requests of gRPC always do.
    HTTP_H2C: bool = "skep.http.h2c", on [Service], default false, needs HTTP;
    /// Whether a cookie keeps each client with one task.
    HTTP_STICKY: bool = "skep.http.sticky", on [Service], default false, needs HTTP;
    /// Whether responses are compressed for clients that accept it.
    HTTP_COMPRESS: bool = "skep.http.compress", on [Service], default false, needs HTTP;
    /// The largest body of a request. A larger one gets 413. 0 means no limit.
    HTTP_MAX_BODY: Option<Size> = "skep.http.max-body", on [Service], needs HTTP;
    /// The full name of a secret with the users that may send requests, as `htpasswd -B` writes them.
    HTTP_BASIC_AUTH: Option<String> = "skep.http.basic-auth", on [Service], needs HTTP;
    /// The full name of a service that decides about each request, and the path at which it does. That service needs
    /// `skep.http` or `skep.http.port`.
    HTTP_FORWARD_AUTH: Option<Verifier> = "skep.http.forward-auth", on [Service], needs HTTP;
    /// The headers of that service's response that the task gets with the request.
    HTTP_FORWARD_AUTH_HEADERS: Option<Vec<FieldName>> = "skep.http.forward-auth.headers", on [Service], needs HTTP_FORWARD_AUTH;
    /// The path at which a new task has to answer with a status below 500, or `off`. Without this label, each port is
    /// asked for its first host name, and a task with a health check is not asked.
    HTTP_READY: Option<ProbePath> = "skep.http.ready", on [Service], needs HTTP;
    /// The paths below which routers may replay a successful `GET` to verify a task, or `off`. Without this label, they
    /// may replay any.
    HTTP_REPLAY: Option<ReplayPaths> = "skep.http.replay", on [Service], needs HTTP;
    /// For how long after the loss of its last task the requests of a service wait for the next one; ten minutes
    /// at most.
    HTTP_HOLD_TIMEOUT: Period = "skep.http.hold-timeout", on [Service], default Period(Duration::from_secs(60)), needs HTTP;
    /// How long open requests delay the stop signal of a task; ten minutes at most.
    HTTP_DRAIN_TIMEOUT: Period = "skep.http.drain-timeout", on [Service], default Period(Duration::from_secs(30)), needs HTTP;
    /// Whether the node serves host names, and gets their private keys. Without this label,
    /// `skep route settings --nodes` decides.
    ROUTER: Option<bool> = "skep.router", on [Node];

    /// The containers get a socket of the API at `/var/run/docker.sock`, with this role and these further rights. A
    /// manager answers, also on a worker.
    SOCKET: Option<SocketRights> = "skep.socket", on [Service, ServiceContainer];
    /// The stacks to which that socket is limited. Without this label, it is for all stacks.
    SOCKET_STACKS: Option<Names> = "skep.socket.stacks", on [Service, ServiceContainer], needs SOCKET;
    /// The containers get the node's binary at `/skep`, read-only. With `skep.socket`, a job can run Skep's commands
    /// in any image. The node removes a container's `/tmp` when its task ends.
    PROGRAM: bool = "skep.program", on [ServiceContainer], default false;

    /// Whether the containers are privileged. The node's setting `allow-services` has to include `privileged`.
    PRIVILEGED: bool = "skep.privileged", on [ServiceContainer], default false;
    /// Devices of the node that the containers get. The node's setting `allow-services` has to include `devices`.
    DEVICES: Option<Vec<Device>> = "skep.devices", on [ServiceContainer];
    /// The containers use the PID namespace of the node. The node's setting `allow-services` has to include
    /// `namespaces`.
    PID: Option<Namespace> = "skep.pid", on [ServiceContainer];
    /// The containers use the IPC namespace of the node. The node's setting `allow-services` has to include
    /// `namespaces`.
    IPC: Option<Namespace> = "skep.ipc", on [ServiceContainer];
    /// The size of `/dev/shm`.
    SHM_SIZE: Option<Size> = "skep.shm-size", on [ServiceContainer];
    /// The CPUs on which the containers may run.
    CPUSET_CPUS: Option<CpuSet> = "skep.cpuset-cpus", on [ServiceContainer];
    /// The weight of each container when CPU time is scarce, as `--cpu-shares` of `docker run`.
    CPU_SHARES: Option<u64> = "skep.cpu-shares", on [ServiceContainer];

    /// On a volume: it has the same content on all nodes, so its tasks may move to other nodes. On the containers of a
    /// service: several of them may write to their directories of the node at a time.
    VOLUME_SHARED: bool = "skep.volume.shared", on [Volume, ServiceContainer], default false;
    /// Keeps a copy of a service's volume on a second node. It takes over when the first one is lost: by itself, or
    /// after `skep volume recover`. That loses the last seconds of writes, and slows down database writes.
    VOLUME_STANDBY: Option<Failover> = "skep.volume.standby", on [Volume];
    /// The greatest replication lag at which the standby takes over by itself. A copy that is further behind waits for
    /// `skep volume recover`. Without this label, the limit is one minute. A lag of five seconds is always accepted.
    VOLUME_STANDBY_MAX_LAG: Option<Period> = "skep.volume.standby.max-lag", on [Volume], needs VOLUME_STANDBY;
    /// The size to which a volume with a standby copy will grow. Its node reserves that space, and the standby needs
    /// it. Without this label, the volume shares the free space of the disk. It is no limit.
    VOLUME_SIZE: Option<Size> = "skep.volume.size", on [Volume], needs VOLUME_STANDBY;
    /// The repository for backups of the volume: the path of a directory, or `s3://BUCKET/PATH`.
    BACKUP_TARGET: Option<String> = "skep.backup.target", on [Volume];
    /// When backups start. Without a schedule, they are made only on request.
    BACKUP_SCHEDULE: Option<Cron> = "skep.backup.schedule", on [Volume], needs BACKUP_TARGET;
    /// The time zone of the schedule of backups.
    BACKUP_TIME_ZONE: Zone = "skep.backup.time-zone", on [Volume], default Zone::utc(), needs BACKUP_TARGET;
    /// How many snapshots are kept. Without this label, all are.
    BACKUP_KEEP: Option<NonZeroUsize> = "skep.backup.keep", on [Volume], needs BACKUP_TARGET;
    /// A command that runs in a container before its volume is read.
    BACKUP_BEFORE: Option<String> = "skep.backup.before", on [Volume];
    /// A command that runs in a container after its volume was read.
    BACKUP_AFTER: Option<String> = "skep.backup.after", on [Volume];
    /// A command that runs in a container, and writes a tar archive with a consistent copy of the volume to its
    /// standard output. The backup has that content instead of the volume's files.
    BACKUP_ARCHIVE: Option<String> = "skep.backup.archive", on [Volume];
    /// A command that runs in a container. The backup has its standard output as the additional file `skep.dump`.
    BACKUP_DUMP: Option<String> = "skep.backup.dump", on [Volume];
    /// The backups of the swarm leave the volume out. Without another copy, a recovery begins with an empty one.
    BACKUP_EXCLUDE: bool = "skep.backup.exclude", on [Volume], default false;
    /// The container or service in which the commands run. Needed if several containers use the volume.
    BACKUP_CONTAINER: Option<String> = "skep.backup.container", on [Volume];
    /// A file of the node with the repository's password and the credentials for its bucket.
    BACKUP_ENV_FILE: String = "skep.backup.env-file", on [Volume],
        default String::from("/etc/skep/backup.env"), needs BACKUP_TARGET;
    /// Set by Skep when a plan that only a worker has reported reaches another node. No backup starts until the plan
    /// is replaced.
    BACKUP_SUSPENDED: bool = "skep.backup.suspended", on [Volume], default false;

    /// A drain of the node stops tasks after their successors run, whatever their update order is, as with
    /// `skep node drain --wait`. Managers store it as a field of the node, and the API shows it as this label.
    DRAIN: Option<DrainOrder> = "skep.drain", on [Node];
    /// How long a node may be disconnected before its tasks are replaced. Managers store it as a setting of the swarm,
    /// and the API shows it as this label. Flag: `--disconnected-timeout`.
    DISCONNECTED_TIMEOUT: Period = "skep.node.disconnected", on [Swarm], default Period(Duration::from_secs(60));

    /// Set by Skep in lists and events of several nodes: the name of the object's node. It has no effect in a request.
    NODE: Option<String> = "skep.node", on [Container, Volume];
    /// Set by Skep on a former version that tasks or rollbacks still need: the name of the secret or config. The
    /// version itself is named after its id.
    VERSION_OF: Option<String> = "skep.version-of", on [Secret, Config];
    /// Set by `skep migrate` on a service that it has not started yet: its number of replicas in Docker Swarm.
    MIGRATE_REPLICAS: Option<u64> = "skep.migrate.replicas", on [Service];
    /// Set by `skep migrate` on a job that Docker Swarm has completed. The job starts only if the user names it.
    MIGRATE_COMPLETED: bool = "skep.migrate.completed", on [Service], default false;
    /// `skep migrate` keeps global services from running with the constraint `node.labels.skep.start==yes`. A node with
    /// this label runs them.
    MIGRATE_START: Option<String> = "skep.start", on [Node];
}
