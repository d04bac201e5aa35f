//! Writes the script of a seed. Each seed uses only some features, so that they meet often and do not hide each other
//! ("swarm testing", Groce et al., 2012).

use itertools::Itertools as _;
use strum::{Display, EnumString, VariantArray};

/// A group of settings and steps that a seed may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, EnumString, VariantArray)]
#[strum(serialize_all = "kebab-case")]
#[expect(missing_docs, reason = "the tables below define them")]
pub enum Feature {
    BrokenImages,
    SlowImages,
    Memory,
    Ports,
    Networks,
    Directories,
    Volumes,
    StartFirst,
    UpdatePolicies,
    UpdateTimes,
    FailureRatios,
    RollbackPolicies,
    RestartPolicies,
    RestartLimits,
    Constraints,
    Global,
    Jobs,
    Schedules,
    Stacks,
    Rollbacks,
    Removals,
    Scaling,
    Autoscaling,
    Drains,
    Rebalancing,
    Moves,
    Kills,
    Reboots,
    DaemonStops,
    Partitions,
    FullDisks,
    Elections,
    SlowLog,
    LostVolumes,
    Snapshots,
    Restores,
    ChangedData,
    HostNames,
    Outages,
    OneOffs,
    Standbys,
    Managers,
    Latencies,
    LongRequests,
    Clocks,
    Pauses,
    FloatingIp,
    Paths,
    DiskFailures,
    Backlogs,
    Blackouts,
    Switchovers,
    Recoveries,
}

/// Templates by the feature that enables them. `a|b` is one of the alternatives, `;` separates lines, and words in
/// capitals are replaced by [`Generator::expand`].
type Templates = [(Feature, &'static str)];

/// What happens before the services are created.
const SETUP: &Templates = &[
    (Feature::Managers, "promote n1|promote n1;promote n2|promote n1;promote n2;promote n3"),
    (Feature::Latencies, "latency NODE LATENCY"),
    (Feature::Latencies, "peer-latency NODE 5ms|peer-latency NODE 200ms|peer-latency NODE 2s"),
    (Feature::LongRequests, "requests 100ms|requests 3s|requests 8s|requests 1m"),
    (Feature::Clocks, "drift n1 DRIFT;drift n2 DRIFT;drift NODE DRIFT"),
    (Feature::FloatingIp, "floating-ip"),
    (Feature::Paths, "encrypt;promote NODE;promote PEER"),
];

const PROGRAMS: &Templates = &[
    (Feature::BrokenImages, "exits|exits|crashes-early|crashes-late|closed|missing"),
    (Feature::SlowImages, "slow|large"),
    (Feature::FailureRatios, "exits|crashes-early"),
    (Feature::RestartLimits, "finishes|worker|crashes-early"),
    (Feature::HostNames, "errors|broken-page|leaks|warming"),
];

const SETTINGS: &Templates = &[
    (Feature::Memory, "memory=30|memory=50|memory=70"),
    (Feature::Ports, "port=ingress|port=ingress|port=host"),
    (Feature::Networks, "network=small"),
    (Feature::HostNames, "host=name|host=name|host=name late=rollback"),
    (Feature::StartFirst, "order=start-first"),
    (Feature::UpdatePolicies, "parallelism=2|parallelism=0|failure=rollback|failure=rollback|failure=continue"),
    (Feature::UpdateTimes, "delay=3s|delay=10s|monitor=10s|monitor=1m|delay=20s parallelism=2"),
    (Feature::FailureRatios, "failure-ratio=0.2|failure-ratio=0.4|failure-ratio=0.5|failure=continue"),
    (Feature::RollbackPolicies, "rollback-parallelism=2|rollback-delay=8s|rollback-monitor=12s|failure=rollback"),
    (Feature::RollbackPolicies, "rollback-order=start-first|rollback-order=stop-first|rollback-failure=continue"),
    (Feature::RestartLimits, "restart=on-failure|restart-attempts=2|restart-attempts=2 restart-window=WINDOW"),
    (Feature::RestartPolicies, "restart-delay=0s|restart-delay=1m|restart-delay=10m|restart=none"),
    (Feature::Constraints, "on=labelled|on=labelled|on=NODE|on=absent|on=any|max-replicas=1"),
];

/// The services besides `web`.
const SERVICES: &Templates = &[
    (Feature::Moves, "idle replicas=0 volume=data"),
    (Feature::Volumes, "db volume=data"),
    (Feature::Volumes, "shard replicas=2 volume=shard-{{.Task.Slot}}|cache replicas=2 volume=own|dump volume=data"),
    (
        Feature::Standbys,
        "safe volume=ledger standby=auto|safe volume=ledger standby=auto|safe volume=ledger standby=manual",
    ),
    (Feature::Directories, "site reads=/site"),
    (Feature::HostNames, "rpc replicas=2 host=name"),
    (Feature::Global, "agent replicas=global"),
    (Feature::Jobs, "batch job=1|batch job=3|batch job=global"),
    (Feature::Schedules, "cron job=1 SCHEDULE|cron job=1 image=lengthy:1 SCHEDULE|cron job=global SCHEDULE"),
    (Feature::Autoscaling, "pool autoscale=1..4"),
];

/// The services of the stack besides `api`. Different ones get the volume in different deployments.
const STACK: &Templates = &[
    (Feature::Volumes, "store volume=files|store volume=files|vault volume=files|import job=1 volume=files"),
    (Feature::Standbys, "journal volume=journal standby=auto"),
    (Feature::Directories, "pages reads=/site"),
    (Feature::Jobs, "migrate job=1|migrate job=1 after=api"),
];

const STEPS: &Templates = &[
    (Feature::Memory, "update SERVICE memory=50|update SERVICE memory=70"),
    (Feature::Constraints, "unlabel NODE|label NODE"),
    (Feature::Stacks, "deploy STACK"),
    (Feature::Stacks, "deploy STACK|revert"),
    (Feature::Rollbacks, "rollback SERVICE"),
    (Feature::UpdateTimes, "update web IMAGE;run 90s"),
    (Feature::FailureRatios, "update web IMAGE;run 1m|update web IMAGE;PAUSE;kill web 1;PAUSE;kill web 2"),
    (Feature::RollbackPolicies, "update web IMAGE;run 1m;rollback web;run 30s"),
    (Feature::RestartLimits, "kill SERVICE 1;run 10s;kill SERVICE 1;PAUSE;run 6s;kill SERVICE 1"),
    (Feature::Schedules, "run 3m"),
    (Feature::Removals, "remove SERVICE|remove SERVICE;PAUSE;create DEFINITION"),
    (Feature::Scaling, "update web replicas=COUNT|update web replicas=COUNT|update web replicas=0"),
    (Feature::Scaling, "update web replicas=5;PAUSE;update web replicas=COUNT|update shard replicas=COUNT"),
    (Feature::Autoscaling, "load pool 200;run 40s|load pool 200|load pool 10"),
    (Feature::Drains, "drain NODE|evacuate NODE|activate NODE|drain NODE;PAUSE;activate NODE"),
    (Feature::Drains, "update SERVICE IMAGE;run 3m;drain NODE|update SERVICE IMAGE;PAUSE;evacuate NODE"),
    (Feature::Rebalancing, "rebalance SERVICE|drain NODE;run 20s;activate NODE;rebalance web"),
    (Feature::Moves, "move VOLUME NODE|move VOLUME NODE|adopt VOLUME NODE"),
    (
        Feature::Moves,
        "update db IMAGE on=NODE;PAUSE;move data NODE|update shard IMAGE SETTINGS;PAUSE;move shard-2 NODE",
    ),
    (Feature::Moves, "move shard-1 NODE;update shard IMAGE|move data NODE;update db IMAGE SETTINGS"),
    (Feature::ChangedData, "update db replicas=2|update db replicas=2 IMAGE|update db replicas=1"),
    (Feature::ChangedData, "update db volume=other IMAGE|update db volume=data|update db replicas=1"),
    (Feature::Kills, "kill SERVICE 1|kill SERVICE 1|kill web COUNT|kill agent 0"),
    (Feature::Reboots, "reboot NODE|power-off NODE|power-off NODE;PAUSE;repair NODE"),
    (Feature::DaemonStops, "stop-daemon NODE|stop-daemon NODE;PAUSE;repair NODE"),
    (Feature::Partitions, "partition NODE|partition NODE;PAUSE;repair NODE"),
    (Feature::FullDisks, "fill-disk NODE|repair NODE"),
    (Feature::Outages, "outage true|outage true;PAUSE;outage false|visit NODE|visit none"),
    (Feature::OneOffs, "one-off SERVICE|one-off SERVICE;PAUSE;STEP|one-off db|one-off store"),
    (Feature::Standbys, "power-off NODE;run 30s|partition NODE;PAUSE;STEP;PAUSE;repair NODE|partition NODE;run 30s"),
    (Feature::Standbys, "lose-managers NODE;PAUSE|lose-peers NODE;PAUSE|repair NODE;run 20s|move ledger NODE"),
    (Feature::Standbys, "update db standby=auto|update safe standby=manual|update safe standby=none|recover ledger"),
    (Feature::Latencies, "latency NODE LATENCY|peer-latency NODE LATENCY|latency NODE 7s;STEP;PAUSE;latency NODE 5ms"),
    (Feature::Clocks, "clock NODE 3s|clock NODE -3s|clock NODE 50s|clock NODE -50s"),
    (Feature::Pauses, "pause-daemon NODE;PAUSE;repair NODE|pause-machine NODE;PAUSE;repair NODE|pause-daemon NODE"),
    (Feature::Standbys, "run 15s;LOSS primary:ledger;run 35s|run 15s;LOSS primary:ledger;PAUSE;repair primary:ledger"),
    (Feature::Standbys, "run 15s;LOSS primary:ledger;run 95s|run 15s;LOSS standby:ledger;run 80s"),
    (Feature::DiskFailures, "run 15s;fail-disk primary:ledger;run 40s|fail-disk NODE;PAUSE;repair NODE"),
    (Feature::DiskFailures, "run 15s;fail-disk standby:ledger;PAUSE|run 15s;fail-disk primary:ledger;PAUSE"),
    (Feature::Backlogs, "run 15s;backlog primary:ledger 2m;PAUSE;LOSS primary:ledger;run 35s"),
    (Feature::Blackouts, "run 15s;LAG;BLACKOUT;run 65s;repair standby:ledger;run 35s"),
    (Feature::Switchovers, "run 15s;drain primary:ledger;run 35s|run 15s;drain primary:ledger;PAUSE"),
    (Feature::LostVolumes, "run 15s;lose-volumes primary:ledger;run 35s"),
    (Feature::Recoveries, "back-up data|back-up ledger|back-up cache.1:own|recover data|recover ledger"),
    (Feature::Recoveries, "back-up data;STEP;PAUSE;FAULT primary:data;run 30s;recover data;PAUSE"),
    (
        Feature::Recoveries,
        "back-up data;kill db 1;run 9s;move data NODE;run 20s;FAULT primary:data;run 30s;recover data",
    ),
    (Feature::Recoveries, "back-up cache.1:own;FAULT primary:cache.1:own;run 30s;recover cache.1:own;PAUSE"),
    (Feature::Recoveries, "back-up ledger;run 15s;LOSS primary:ledger;run 35s;REPAIRS;PAUSE;SECOND;recover ledger"),
    (Feature::Standbys, "run 15s;LOSS primary:journal;run 35s"),
    (Feature::FloatingIp, "nodes 1|partition NODE;PAUSE;repair NODE|lose-peers NODE;PAUSE|power-off NODE;run 30s"),
    (Feature::Paths, "block NODE PEER;run 20s|flap NODE PEER;run 1m|block NODE PEER;PAUSE;unblock NODE PEER;run 80s"),
    (Feature::Elections, "elect"),
    (Feature::SlowLog, "delay 50ms|delay 300ms|refuse COUNT"),
    (Feature::LostVolumes, "lose-volumes NODE"),
    (Feature::Snapshots, "snapshot NODE;update SERVICE IMAGE;PAUSE;reset NODE"),
    (Feature::Restores, "backup;STEP;settle;restore|backup;STEP;PAUSE;STEP;settle;restore"),
    (Feature::Restores, "backup;create new volume=new;settle;power-off NODE;restore;PAUSE;create new volume=new"),
];

const UPDATES: &str = "update SERVICE IMAGE|update SERVICE IMAGE|update SERVICE IMAGE SETTINGS";
const PAUSES: &str = "run 10ms|run 400ms|run 1s|run 3s|run 6s|run 10s|run 20s|run 30s";

#[derive(Default)]
struct Generator {
    random_state: u64,
    features: Vec<Feature>,
    nodes: usize,
    /// The definitions of the services, without their optional settings.
    services: Vec<&'static str>,
    /// The last version of any image.
    version: u32,
}

/// The script of a seed, which uses some of the `allowed` features, or all of them if they are few.
pub fn generate(seed: u64, allowed: &[Feature]) -> String {
    let mut generator = Generator { random_state: seed, version: 1, ..Generator::default() };
    generator.choose_features(allowed);
    generator.script()
}

impl Generator {
    fn choose_features(&mut self, allowed: &[Feature]) {
        let rarity = if allowed.len() <= 5 { 1 } else { 2 + self.below(4) };
        let mut features: Vec<_> = Feature::VARIANTS.iter().copied().filter(|_| self.below(rarity) == 0).collect();
        let need_volumes =
            [Feature::Moves, Feature::LostVolumes, Feature::Snapshots, Feature::ChangedData, Feature::Recoveries];
        if features.iter().any(|feature| need_volumes.contains(feature)) {
            features.push(Feature::Volumes);
        }
        let need_standbys = [Feature::Backlogs, Feature::Blackouts, Feature::Switchovers];
        if !features.contains(&Feature::Standbys) {
            features.retain(|feature| !need_standbys.contains(feature));
        }
        features.retain(|feature| allowed.contains(feature));
        // If both the managers and a disk lose their memory, nothing can notice that data is missing.
        if features.iter().any(|feature| matches!(feature, Feature::LostVolumes | Feature::Snapshots)) {
            features.retain(|feature| *feature != Feature::Restores);
        }
        self.features = features;
    }

    fn script(&mut self) -> String {
        self.nodes = 1 + self.below(5);
        self.services = self.one_of_each(SERVICES);
        self.services.push("web replicas=COUNT");
        let mut lines = vec![format!("nodes {}", self.nodes)];
        for step in self.one_of_each(SETUP) {
            lines.push(self.expand(step));
        }
        for service in self.services.clone() {
            lines.push(self.expand(&format!("create {service} SETTINGS")));
        }
        lines.push(self.expand("run 10s|run 10s|PAUSE"));
        for _ in 0..2 + self.below(9) {
            lines.push(self.expand("STEP;PAUSE"));
        }
        lines.push("settle".into());
        lines.iter().flat_map(|line| line.split(';')).map(|line| line.split_whitespace().join(" ") + "\n").collect()
    }

    /// Chooses an alternative, and replaces its placeholders. All of them mean the same node and service.
    fn expand(&mut self, template: &str) -> String {
        let (node, service) = (1 + self.below(self.nodes), self.pick(&self.services.clone()));
        // Another node, if there is one.
        let peer = 1 + (node + self.below(self.nodes.max(2) - 1)) % self.nodes;
        let mut text = String::new();
        for (_, word) in &self.alternative(template).chars().chunk_by(char::is_ascii_uppercase) {
            let word: String = word.collect();
            text += &match word.as_str() {
                "NODE" => format!("n{node}"),
                "PEER" => format!("n{peer}"),
                "SERVICE" => service.split(' ').take(1).collect(),
                "DEFINITION" => self.expand(service),
                "COUNT" => self.expand("1|1|2|3|3|5"),
                "VOLUME" => self.expand("data|data|data|shard-1|files"),
                "WINDOW" => self.expand("5s|10s|20s|1m"),
                "SCHEDULE" => {
                    self.expand("schedule=skip|schedule=allow|schedule=replace|schedule=skip run-timeout=80s")
                }
                "LOSS" => self.expand("power-off|partition|stop-daemon"),
                "FAULT" => self.expand("power-off|power-off|partition|fail-disk"),
                "REPAIRS" => (1..=self.nodes).map(|node| format!("repair n{node}")).join(";"),
                "SECOND" => self.expand("BLACKOUT;run 30s|FAULT primary:ledger;run 30s"),
                "LAG" => self.expand("run 1s|run 1s|backlog primary:ledger 3m;run 90s"),
                "BLACKOUT" => "power-off primary:ledger;power-off standby:ledger".to_owned(),
                "PAUSE" => self.expand(PAUSES),
                "LATENCY" => self.expand("5ms|40ms|40ms|200ms|200ms|1s|3s"),
                // A standby's margin of one second in 15 is enough for a difference of 6 %.
                "DRIFT" => self.expand("-2|-2|0|2|2"),
                "STEP" => self.expand_any(STEPS, UPDATES),
                "IMAGE" => self.image(),
                "SETTINGS" => self.settings(),
                "STACK" => self.stack(),
                _ => word,
            };
        }
        text
    }

    /// Expands one of the enabled templates. `default` is twice as likely as each of them.
    fn expand_any(&mut self, templates: &Templates, default: &'static str) -> String {
        let choices = [self.one_of_each(templates), vec![default; 2]].concat();
        let template = self.pick(&choices);
        self.expand(template)
    }

    fn image(&mut self) -> String {
        self.version += 1;
        format!("image={}:{}", self.expand_any(PROGRAMS, "good"), self.version)
    }

    fn settings(&mut self) -> String {
        let chosen = self.one_of_each(SETTINGS).into_iter().filter(|_| self.below(3) > 0).join(" ");
        self.expand(&chosen)
    }

    fn stack(&mut self) -> String {
        let services = [vec!["api replicas=COUNT"], self.one_of_each(STACK)].concat();
        services
            .iter()
            .map(|service| self.expand(&format!("{service}|{service} IMAGE|{service} IMAGE SETTINGS")))
            .join(" + ")
    }

    /// One alternative of each enabled template.
    fn one_of_each(&mut self, templates: &Templates) -> Vec<&'static str> {
        let enabled: Vec<_> = templates.iter().filter(|(feature, _)| self.features.contains(feature)).collect();
        enabled.into_iter().map(|(_, template)| self.alternative(template)).collect()
    }

    fn alternative<'a>(&mut self, template: &'a str) -> &'a str {
        self.pick(&template.split('|').collect_vec())
    }

    fn pick<'a>(&mut self, choices: &[&'a str]) -> &'a str {
        choices[self.below(choices.len())]
    }

    /// The generator is `SplitMix64`. That of a library could change with its version, and all seeds with it.
    fn below(&mut self, limit: usize) -> usize {
        self.random_state = self.random_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.random_state;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((bits ^ (bits >> 31)) >> 32) as usize % limit
    }
}
