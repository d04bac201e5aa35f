//! The table of all labels. The text of a label is its documentation here and in `docs/reference/labels.md`.
//! That page has the rows in this order, and `reference.rs` names the first row of each of its topics.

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

/// Defines a [`Label`] for each row, and [`ALL`]. A row has either a `default` value, or `unset` with what happens
/// without the label. Its `example` is a valid value, optionally `with` another label that makes the example useful.
macro_rules! table {
    ($(
        $(#[doc = $text:literal])+
        $label:ident: $type:ty = $name:literal, on [$($object:ident),+]
        $(, default $default:expr)? $(, unset $unset:literal)? $(, needs $needs:ident)? $(, per_port $per_port:expr)?
        , example $example:literal $(with $other:ident = $other_value:literal)?;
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
            unset: or!($(Some($unset))?; None),
            example: $example,
            example_with: or!($(Some(($other.name, $other_value)))?; None),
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
    /// Serves the service over HTTPS at these host names. Every node answers for them on ports 80 and 443, and the
    /// managers get the certificates. Add a path, as in `example.com/api`, to send only the requests below that path to
    /// the service. Adding or removing this label replaces the tasks.
    ///
    /// To serve a second container port, append its number to the label: `skep.http.9001: console.example.com` sends
    /// the requests for that name to port 9001. Changing the number replaces the tasks.
    HTTP: Option<Vec<HttpAddress>> = "skep.http", on [Service], unset "the service has no host name",
        needs HTTP, per_port |port| number(port).is_some(), example "shop.example.com";
    /// The port on which your containers serve HTTP. You need this label unless the image exposes exactly one TCP port.
    /// Changing it replaces the tasks.
    HTTP_PORT: Option<NonZeroU16> = "skep.http.port", on [Service], unset "the one TCP port that the image exposes",
        example "8000" with HTTP = "shop.example.com";
    /// Redirects these host names to the first name in `skep.http`.
    HTTP_REDIRECT: Option<Vec<HostName>> = "skep.http.redirect", on [Service], unset "no names are redirected",
        needs HTTP, example "www.example.com" with HTTP = "example.com";
    /// Removes the path in `skep.http` from each request before your application gets it. In the example, a request for
    /// `/api/orders` arrives as `/orders`.
    HTTP_STRIP_PREFIX: bool = "skep.http.strip-prefix", on [Service], default false, needs HTTP,
        example "true" with HTTP = "shop.example.com/api";
    /// Set this label to `false` to serve the host names over plain HTTP, without a certificate. Use it behind a load
    /// balancer that terminates TLS.
    HTTP_TLS: bool = "skep.http.tls", on [Service], default true, needs HTTP, example "false";
    /// Uses your own certificate. The value is the name of a secret that contains the certificate chain and the private
    /// key in PEM format. Give the full name: the secret `tls` of the stack `shop` is `shop_tls`.
    HTTP_CERTIFICATE: Option<String> = "skep.http.certificate", on [Service],
        unset "the managers get and renew a certificate", needs HTTP, example "shop_tls";
    /// Connects to your containers with HTTPS instead of HTTP, on every port that has a host name. Use it for an
    /// application that serves only HTTPS. The router does not verify the certificates of the containers. Changing this
    /// label replaces the tasks.
    HTTP_TASK_TLS: bool = "skep.http.task-tls", on [Service], default false, needs HTTP, example "true";
    /// Sends all requests to your containers as HTTP/2 instead of HTTP/1.1. You don't need this label for gRPC, which
    /// always uses HTTP/2.
    HTTP_H2C: bool = "skep.http.h2c", on [Service], default false, needs HTTP, example "true";
    /// Turns on sticky sessions. The router sets a cookie, and sends all requests of a client to the same task.
    HTTP_STICKY: bool = "skep.http.sticky", on [Service], default false, needs HTTP, example "true";
    /// Compresses text responses, such as HTML, JSON and JavaScript, with gzip for clients that accept it.
    HTTP_COMPRESS: bool = "skep.http.compress", on [Service], default false, needs HTTP, example "true";
    /// Limits the size of a request body, such as an upload. A larger request gets the status 413. `0` means no limit.
    HTTP_MAX_BODY: Option<Size> = "skep.http.max-body", on [Service], unset "no limit", needs HTTP, example "50m";
    /// Asks clients for a user name and password. The value is the name of a secret that lists the users, in the format
    /// that `htpasswd -nB USER` prints. Give the full name: the secret `users` of the stack `shop` is `shop_users`.
    HTTP_BASIC_AUTH: Option<String> = "skep.http.basic-auth", on [Service], unset "no password is required",
        needs HTTP, example "shop_users";
    /// Asks an authentication service about each request, for example for single sign-on. The value is the full name of
    /// that service, followed by the path to call. A 2xx response lets the request through. Any other response, such as
    /// a redirect to a login page, goes to the client.
    ///
    /// The authentication service must have the label `skep.http` or `skep.http.port`.
    HTTP_FORWARD_AUTH: Option<Verifier> = "skep.http.forward-auth", on [Service], unset "no service is asked",
        needs HTTP, example "auth_proxy/oauth2/auth";
    /// Copies these headers from the response of the authentication service into the request, so that your application
    /// knows who the user is.
    HTTP_FORWARD_AUTH_HEADERS: Option<Vec<FieldName>> = "skep.http.forward-auth.headers", on [Service],
        unset "no headers are copied", needs HTTP_FORWARD_AUTH, example "Remote-User,Remote-Groups";
    /// How long requests wait when the service has no ready task, for example while its only replica restarts. After
    /// this time, clients get the status 503. The maximum is 10 minutes.
    HTTP_HOLD_TIMEOUT: Period = "skep.http.hold-timeout", on [Service], default Period(Duration::from_secs(60)),
        needs HTTP, example "3m";
    /// How long a task may finish its open requests before it gets the stop signal. Raise it if your application has
    /// long uploads or downloads. The maximum is 10 minutes.
    HTTP_DRAIN_TIMEOUT: Period = "skep.http.drain-timeout", on [Service], default Period(Duration::from_secs(30)),
        needs HTTP, example "5m";
    /// Decides whether a node runs the router, which serves the host names. A node with a router gets the private keys
    /// of all certificates, so set this label to `false` on nodes that you trust less.
    ROUTER: Option<bool> = "skep.router", on [Node],
        unset "the node runs a router, unless you have run `skep route settings --nodes labelled`", example "false";

    /// How long a new task may take to become ready. A task is ready when it accepts connections on its published TCP
    /// ports and passes the check of `skep.http.ready`. Raise the timeout for an application that starts slowly.
    ///
    /// After the timeout, the task gets traffic even if it is not ready. The exception is an update of a healthy
    /// service: there, the old tasks keep the traffic. With `off`, a task gets traffic as soon as its process starts.
    READINESS_TIMEOUT: ReadinessTimeout = "skep.readiness.timeout", on [Service],
        default ReadinessTimeout(Some(Duration::from_secs(10))), example "5m";
    /// The path that Skep requests to check that a new task is ready. The task must respond with a status below 500.
    /// `off` turns this check off.
    HTTP_READY: Option<ProbePath> = "skep.http.ready", on [Service],
        unset "Skep requests the first host name of each port, unless the task has a health check",
        needs HTTP, example "/health";
    /// Limits which requests Skep may replay. To verify a new version, the routers send it copies of recent `GET`
    /// requests that succeeded. With this label, they replay only requests below the listed paths. Use it if some `GET`
    /// requests of your application have side effects. `off` turns replays off.
    HTTP_REPLAY: Option<ReplayPaths> = "skep.http.replay", on [Service], unset "any path can be replayed",
        needs HTTP, example "/products,/help";
    /// Skips the HTTP checks for one update, so that you can deploy a version that returns errors on purpose, such as a
    /// maintenance page. The label affects only the update that adds it or changes its value. Later updates are checked
    /// again. The flag `--no-verify` sets a new value for you.
    NO_VERIFY: Option<String> = "skep.update.no-verify", on [Service], unset "updates are checked",
        example "maintenance-1";
    /// With `auto`, an update starts one new task and verifies it before it starts the others. If the update order is
    /// `start-first` but no node has room for both tasks, the old task stops first.
    ///
    /// You rarely need to set this label. `skep stack deploy` adds it when it chooses `start-first` for a service with
    /// a host name.
    UPDATE: Option<UpdatePace> = "skep.update", on [Service], unset "the update settings of the service apply",
        example "auto";
    /// Deploys new images of the service's tag automatically. The value is a delay: with `3d`, a new image is deployed
    /// once the tag has pointed to it for three days. With `0s`, it is deployed as soon as the managers find it in the
    /// registry. Jobs can't have this label.
    IMAGE_FOLLOW: Option<ImageDelay> = "skep.image.follow", on [Service],
        unset "the service keeps its image until you deploy again", example "3d";

    /// Turns on autoscaling, and sets the minimum and maximum number of replicas. A new service starts with the
    /// minimum. While this label is set, `replicas` in a stack file is ignored. The flag `--replicas 2..10` sets this
    /// label.
    REPLICAS: Option<ReplicaRange> = "skep.replicas", on [Service], unset "the number of replicas is fixed",
        needs SCALE_ON, example "2..10";
    /// The target load of each task. The managers add or remove replicas to stay near it. The flag `--scale-on` sets
    /// this label.
    ///
    /// `cpu=70` means 70% of the task's CPU limit, or of one CPU if the task has no limit. `requests=100` means 100
    /// requests per second for each task, and works only for a service with a host name. If you set both, the target
    /// that needs more replicas wins.
    SCALE_ON: Option<LoadGoals> = "skep.scale-on", on [Service], unset "the number of replicas is fixed",
        needs REPLICAS, example "cpu=70";
    /// With `auto`, the managers spread the tasks of a replicated service evenly again, one minute after a node joins
    /// or comes back. With `off`, running tasks stay where they are until you run `skep service rebalance`. The flag
    /// `--rebalance` sets this label.
    REBALANCE: Rebalance = "skep.rebalance", on [Service], default Rebalance::Off, example "auto";

    /// Runs a job on a schedule. The example runs every night at 03:00. If the expression has six fields instead of
    /// five, the first field is for seconds. The flag `--schedule` sets this label.
    SCHEDULE: Option<Cron> = "skep.schedule", on [Service], unset "the job runs when you create or update it",
        example "0 3 * * *";
    /// The time zone of the schedule. The flag `--time-zone` sets this label.
    TIME_ZONE: Zone = "skep.schedule.time-zone", on [Service], default Zone::utc(), needs SCHEDULE,
        example "Europe/Berlin";
    /// What to do when a run is due while the previous run is still going. `skip` skips the new run, `allow` lets both
    /// run at the same time, and `replace` stops the previous run and starts the new one. The flag `--schedule-overlap`
    /// sets this label.
    OVERLAP: Overlap = "skep.schedule.overlap", on [Service], default Overlap::Skip, needs SCHEDULE, example "replace";
    /// What to do about runs that were missed because the managers were down. `run` starts one run to catch up, however
    /// many were missed. `skip` waits for the next scheduled time. The flag `--schedule-missed` sets this label.
    MISSED: Missed = "skep.schedule.missed", on [Service], default Missed::Run, needs SCHEDULE, example "skip";
    /// The time limit of a run, including restarts of its tasks. When a run reaches the limit, its tasks are stopped
    /// and the run counts as failed. `0s` means no limit. The flag `--schedule-timeout` sets this label.
    RUN_TIMEOUT: Option<Period> = "skep.schedule.timeout", on [Service], unset "no limit", needs SCHEDULE,
        example "30m";

    /// Allows only the listed callers to connect to this service or container over overlay networks. A caller is a
    /// service name, a network alias, or a group from `skep.groups`. Published ports are not affected.
    ALLOW_CALLERS: Option<Names> = "skep.allow-callers", on [Service, Container],
        unset "every container on the same network can connect", example "web,worker";
    /// Blocks connections from the listed callers over overlay networks. A caller is a service name, a network alias,
    /// or a group from `skep.groups`. Published ports are not affected.
    DENY_CALLERS: Option<Names> = "skep.deny-callers", on [Service, Container], unset "no caller is blocked",
        example "crawler";
    /// Puts the service or container into groups. Other services can then name a group in `skep.allow-callers` or
    /// `skep.deny-callers`, instead of listing each member.
    GROUPS: Option<Names> = "skep.groups", on [Service, Container], unset "no groups", example "backend";

    /// Allows only clients from these subnets to use the published ports and the host names. To restrict a single
    /// published port, append its number to the label: `skep.allow-from.8080`.
    ALLOW_FROM: Option<Subnets> = "skep.allow-from", on [Service, Container], unset "every client can connect",
        per_port |_| true, example "192.0.2.0/24";
    /// Publishes the ports only on these IP addresses of the nodes. With `127.0.0.1`, programs on a node can connect,
    /// but other machines can't. `skep` sets this label for you when a port has an address, as in
    /// `--publish 127.0.0.1:5432:5432`. With the `docker` command, you have to set it yourself.
    ///
    /// To restrict a single port, append it to the label. If several labels match a port, the most specific one wins.
    ///
    /// - `skep.allow-on.5432` applies to the published port 5432.
    /// - `skep.allow-on.5432/udp` applies to that port for UDP only.
    /// - `skep.allow-on.target-80` applies to container port 80, if you let the cluster choose its published port.
    ALLOW_ON: Option<Addresses> = "skep.allow-on", on [Service], unset "ports are published on all addresses",
        per_port |_| true, example "127.0.0.1";

    /// Keeps a standby copy of the volume on a second node, which takes over when the first node is lost. With `auto`,
    /// the managers fail over automatically. With `manual`, the service waits until you run `skep volume recover`.
    ///
    /// **A failover loses the writes that were not copied yet**, usually the last few seconds. A standby copy also
    /// slows down database writes.
    VOLUME_STANDBY: Option<Failover> = "skep.volume.standby", on [Volume], unset "the volume has no standby copy",
        example "auto";
    /// Limits how much data an automatic failover may lose. If the standby copy is further behind than this, it does
    /// not take over until you run `skep volume recover`. A lag of up to five seconds is always accepted.
    VOLUME_STANDBY_MAX_LAG: Option<Period> = "skep.volume.standby.max-lag", on [Volume], unset "one minute",
        needs VOLUME_STANDBY, example "20s";
    /// Reserves disk space for a volume with a standby copy, so that other programs can't take it. Only a node with
    /// this much free space can become the standby. The size is not a limit: the volume can grow beyond it.
    VOLUME_SIZE: Option<Size> = "skep.volume.size", on [Volume], unset "no space is reserved", needs VOLUME_STANDBY,
        example "20g";
    /// Tells Skep that every node sees the same data in this volume, as with a network file system. Tasks that use the
    /// volume can then run on any node. Skep does not copy the data for you.
    ///
    /// On the containers of a service, the label does the same for writable bind mounts. It also allows an old and a
    /// new container to write to them at the same time during an update.
    VOLUME_SHARED: bool = "skep.volume.shared", on [Volume, ServiceContainer], default false, example "true";

    /// Gives the volume its own backup repository. The value is a directory on the volume's node, or
    /// `s3://BUCKET/PATH`.
    BACKUP_TARGET: Option<String> = "skep.backup.target", on [Volume],
        unset "the volume has no repository of its own", example "s3://backups/shop-db";
    /// When to back up the volume to its own repository. The example runs every night at 03:00.
    BACKUP_SCHEDULE: Option<Cron> = "skep.backup.schedule", on [Volume],
        unset "backups run only when you start them with `skep backup create`", needs BACKUP_TARGET,
        example "0 3 * * *";
    /// The time zone of the backup schedule.
    BACKUP_TIME_ZONE: Zone = "skep.backup.time-zone", on [Volume], default Zone::utc(), needs BACKUP_TARGET,
        example "Europe/Berlin" with BACKUP_SCHEDULE = "0 3 * * *";
    /// How many snapshots to keep. Older snapshots are deleted.
    BACKUP_KEEP: Option<NonZeroUsize> = "skep.backup.keep", on [Volume], unset "all snapshots are kept",
        needs BACKUP_TARGET, example "7";
    /// A file on the volume's node with the password of the repository (`RESTIC_PASSWORD`) and, for a bucket, the
    /// `AWS_…` credentials. Let only root read this file.
    BACKUP_ENV_FILE: String = "skep.backup.env-file", on [Volume], default String::from("/etc/skep/backup.env"),
        needs BACKUP_TARGET, example "/etc/skep/shop-backup.env";
    /// A shell command that runs before the backup, in the container that uses the volume. If the command fails, the
    /// backup fails.
    BACKUP_BEFORE: Option<String> = "skep.backup.before", on [Volume], unset "no command", example "redis-cli save";
    /// A shell command that runs after the backup, in the container that uses the volume. It also runs if the backup
    /// failed.
    BACKUP_AFTER: Option<String> = "skep.backup.after", on [Volume], unset "no command",
        example "rm -f /tmp/maintenance" with BACKUP_BEFORE = "touch /tmp/maintenance";
    /// A shell command that writes a consistent copy of the volume to standard output, as a tar archive. It runs in the
    /// container that uses the volume. The backup stores this archive **instead of** the files of the volume. Use it
    /// for databases, whose files change while they are read.
    BACKUP_ARCHIVE: Option<String> = "skep.backup.archive", on [Volume],
        unset "the backup reads the files of the volume",
        example "pg_basebackup -U postgres -D - -F tar -X fetch -c fast";
    /// A shell command whose output is added to the backup as the file `skep.dump`. It runs in the container that uses
    /// the volume. Use it for an SQL dump, from which you can restore single tables.
    BACKUP_DUMP: Option<String> = "skep.backup.dump", on [Volume], unset "no dump", example "pg_dumpall -U postgres";
    /// The container or service in which the backup commands run. You need this label if several containers use the
    /// volume.
    BACKUP_CONTAINER: Option<String> = "skep.backup.container", on [Volume],
        unset "the only container that uses the volume", example "shop_db" with BACKUP_DUMP = "pg_dumpall -U postgres";
    /// Leaves the volume out of the cluster's backups, which is useful for a cache. If you lose the volume and it has
    /// no other copy, a recovery starts with an empty volume.
    BACKUP_EXCLUDE: bool = "skep.backup.exclude", on [Volume], default false, example "true";

    /// Gives each container an API socket at `/var/run/docker.sock`, for tools such as Traefik or Prometheus. The value
    /// is a role, as for an access token, optionally followed by the rights `logs` and `exec`. A manager answers the
    /// requests, so the service can also run on workers.
    SOCKET: Option<SocketRights> = "skep.socket", on [Service, ServiceContainer], unset "the containers get no socket",
        example "view,logs";
    /// Limits the socket of `skep.socket` to these stacks.
    SOCKET_STACKS: Option<Names> = "skep.socket.stacks", on [Service, ServiceContainer], unset "all stacks",
        needs SOCKET, example "shop,blog";
    /// Mounts the node's `skep` binary into the containers at `/skep`, read-only. Together with `skep.socket`, this
    /// lets a job run Skep commands in any image. The node also deletes the container's `/tmp` when the task ends.
    PROGRAM: bool = "skep.program", on [ServiceContainer], default false, example "true" with SOCKET = "view";

    /// Runs the containers in privileged mode, which gives them full access to the node. The node must list
    /// `privileged` in its `allow-services` setting. In a stack file, write `privileged: true`.
    PRIVILEGED: bool = "skep.privileged", on [ServiceContainer], default false, example "true";
    /// Gives the containers access to devices of the node, such as a GPU. The node must list `devices` in its
    /// `allow-services` setting. In a stack file, use `devices` or `gpus`.
    DEVICES: Option<Vec<Device>> = "skep.devices", on [ServiceContainer], unset "no additional devices",
        example "/dev/fuse";
    /// Runs the containers in the PID namespace of the node, so that they see all of its processes. The node must list
    /// `namespaces` in its `allow-services` setting. In a stack file, write `pid: host`.
    PID: Option<Namespace> = "skep.pid", on [ServiceContainer], unset "each container has its own PID namespace",
        example "host";
    /// Runs the containers in the IPC namespace of the node. The node must list `namespaces` in its `allow-services`
    /// setting. In a stack file, write `ipc: host`.
    IPC: Option<Namespace> = "skep.ipc", on [ServiceContainer], unset "each container has its own IPC namespace",
        example "host";
    /// The size of the shared memory in `/dev/shm`. In a stack file, use `shm_size`.
    SHM_SIZE: Option<Size> = "skep.shm-size", on [ServiceContainer], unset "64 MiB", example "256m";
    /// Pins the containers to these CPUs of the node. In a stack file, use `cpuset`.
    CPUSET_CPUS: Option<CpuSet> = "skep.cpuset-cpus", on [ServiceContainer], unset "all CPUs", example "0-3";
    /// The relative weight of each container when the CPUs are busy, like `docker run --cpu-shares`. A container with a
    /// higher weight gets more CPU time. In a stack file, use `cpu_shares`.
    CPU_SHARES: Option<u64> = "skep.cpu-shares", on [ServiceContainer], unset "the default weight of the kernel",
        example "512";

    /// Changes how a drain moves the tasks off this node. Each task keeps running until its replacement runs on another
    /// node, regardless of the service's update order. `skep node drain --wait` does this for you, so you need the
    /// label only with the `docker` command.
    DRAIN: Option<DrainOrder> = "skep.drain", on [Node], unset "a drain follows the update order of each service",
        example "start-first";
    /// How long the managers wait before they replace the tasks of a disconnected node. A node is disconnected when its
    /// machine is still reachable but its daemon is not, for example while the daemon restarts.
    DISCONNECTED_TIMEOUT: Period = "skep.node.disconnected", on [Swarm], default Period(Duration::from_secs(60)),
        example "5m";
    /// Lets global services start on this node during a migration from Docker Swarm. `skep migrate` holds these
    /// services back with the constraint `node.labels.skep.start==yes`, until you run `skep migrate --start`.
    MIGRATE_START: Option<String> = "skep.start", on [Node], unset "global services wait for `skep migrate --start`",
        example "yes";

    /// The name of the node that has the container or volume. Skep adds this label in lists and events that cover
    /// several nodes. Setting it yourself has no effect.
    NODE: Option<String> = "skep.node", on [Container, Volume], unset "not set", example "n2";
    /// Marks an old version of a secret or config that running tasks or a rollback still need. The value is the name of
    /// the secret or config. The old version itself is listed under its ID. You can't set this label.
    VERSION_OF: Option<String> = "skep.version-of", on [Secret, Config], unset "not set", example "shop_db_password";
    /// Scheduled backups of this volume are paused. To resume them, review the `skep.backup.*` labels with
    /// `skep volume inspect`, then run `skep backup enable` again. Skep pauses the backups when a volume moves to
    /// another node, if they were configured directly on a worker. Backup settings can include commands, so a
    /// compromised worker could otherwise run its own commands on the new node.
    BACKUP_SUSPENDED: bool = "skep.backup.suspended", on [Volume], default false, example "true";
    /// The number of replicas that the service had in Docker Swarm. `skep migrate` sets this label on services that it
    /// has not started yet.
    MIGRATE_REPLICAS: Option<u64> = "skep.migrate.replicas", on [Service], unset "not set", example "3";
    /// Marks a job that had already completed in Docker Swarm. `skep migrate --start` runs the job again only if you
    /// name it.
    MIGRATE_COMPLETED: bool = "skep.migrate.completed", on [Service], default false, example "true";
}
