//! Names and paths of a lab, and how a partition is written. Pure.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Nodes that one lab may have: their addresses share one /24 with the outside client.
pub const MAX_NODES: usize = 100;

/// The machine on the lab's switch that is no node.
pub const OUTSIDE: &str = "outside";

/// The machine that holds the switch.
pub const SWITCH: &str = "switch";

/// The paths and names of a lab.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    name: String,
    state: PathBuf,
    run: PathBuf,
}

/// An invalid description of a lab.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The name can't be part of a path and of a cgroup.
    #[error("lab name {0:?}: use 1 to 20 lower-case letters, digits and dashes")]
    Name(String),
    /// Too few or too many machines.
    #[error("{nodes} nodes with {managers} managers: a lab has 1 to 100 nodes, and at least one of them is a manager")]
    Size {
        /// Nodes asked for.
        nodes: usize,
        /// Managers asked for.
        managers: usize,
    },
    /// No such machine.
    #[error("there is no machine {0:?} in this lab; it has n1 to n{1}, and outside")]
    Machine(String, usize),
    /// A machine is in two groups of a partition.
    #[error("machine {0} is on two sides of the partition")]
    Twice(String),
    /// The partition has only one side.
    #[error("a partition needs at least one group of machines, such as: partition n1,n2 n3")]
    NoGroups,
}

impl Layout {
    /// The layout of the lab with this name.
    pub fn new(name: &str) -> Result<Self, Error> {
        let fits = (1..=20).contains(&name.len())
            && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
            && !name.starts_with('-');
        if !fits {
            return Err(Error::Name(name.to_owned()));
        }
        Ok(Self {
            name: name.to_owned(),
            state: Path::new("/var/lib/skep-lab").join(name),
            run: Path::new("/run/skep-lab").join(name),
        })
    }

    /// The lab's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The directory for persistent data.
    pub fn state_dir(&self) -> &Path {
        &self.state
    }

    /// Sockets, process ids, logs.
    pub fn run_dir(&self) -> &Path {
        &self.run
    }

    /// The file with the lab's record.
    pub fn file(&self) -> PathBuf {
        self.run.join("lab.json")
    }

    /// The lock file for `up` and `down`. It is outside of the lab's directories, because `down` removes them.
    pub fn lock_file(&self) -> PathBuf {
        self.run.with_file_name(format!(".{}.lock", self.name))
    }

    /// The Engine API of a node.
    pub fn socket(&self, node: &str) -> PathBuf {
        self.run.join(node).join("skep.sock")
    }

    /// The run directory of a node's daemon: short, because socket paths have 108 bytes at most.
    pub fn node_run_dir(&self, node: &str) -> PathBuf {
        self.run.join(node).join("r")
    }

    /// The data directory of a node's daemon.
    pub fn node_data_dir(&self, node: &str) -> PathBuf {
        self.state.join(node)
    }

    /// The file that holds a node's data disk, where it has one of limited size.
    pub fn disk_file(&self, node: &str) -> PathBuf {
        self.state.join(format!("{node}.disk"))
    }

    /// The log file of a node's daemon.
    pub fn log(&self, node: &str) -> PathBuf {
        self.run.join(node).join("daemon.log")
    }

    /// The first process of a machine: its id and start time.
    pub fn init_file(&self, machine: &str) -> PathBuf {
        self.run.join(machine).join("init")
    }

    /// The file that records the two ends of a machine's veth pair.
    pub fn cable_file(&self, machine: &str) -> PathBuf {
        self.run.join(machine).join("cable")
    }

    /// A node's daemon: its process id and start time.
    pub fn daemon_file(&self, node: &str) -> PathBuf {
        self.run.join(node).join("daemon")
    }

    /// The cgroup above the containers of all nodes, relative to each controller's root.
    pub fn cgroup(&self) -> String {
        format!("skep-lab-{}", self.name)
    }

    /// The cgroup above a node's containers.
    pub fn node_cgroup(&self, node: &str) -> String {
        format!("{}/{node}", self.cgroup())
    }

    /// The cgroup of a node's daemon, where it has a limit.
    pub fn daemon_cgroup(&self, node: &str) -> String {
        format!("{}/daemon-{node}", self.cgroup())
    }
}

/// Names of the nodes.
pub fn nodes(count: usize) -> impl Iterator<Item = String> {
    (1..=count).map(|i| format!("n{i}"))
}

/// Checks the size of a lab.
pub fn check_size(nodes: usize, managers: usize) -> Result<(), Error> {
    if (1..=MAX_NODES).contains(&nodes) && (1..=nodes).contains(&managers) {
        Ok(())
    } else {
        Err(Error::Size { nodes, managers })
    }
}

/// Whether a machine with this name is a node, and not `outside`, a router or the switch.
pub fn is_node(machine: &str) -> bool {
    machine.strip_prefix('n').is_some_and(|number| number.parse::<usize>().is_ok())
}

/// Reads the groups of a partition (`n1,n2` `n3`). Unlisted machines join the first group. If there is only one group,
/// they form the second.
pub fn partition(groups: &[String], count: usize) -> Result<Vec<BTreeSet<String>>, Error> {
    if groups.is_empty() {
        return Err(Error::NoGroups);
    }
    let (mut sides, rest) = sides(groups.iter().map(String::as_str), count)?;
    // A single group is separated from all other machines.
    if sides.len() == 1 {
        sides.push(rest);
    } else if let Some(first) = sides.first_mut() {
        first.extend(rest);
    }
    Ok(sides)
}

/// Reads the two groups of a one-way partition: whose packets are dropped, and on the way to whom. An empty group
/// stands for all machines that the other one does not name.
pub fn one_way(from: &str, to: &str, count: usize) -> Result<[BTreeSet<String>; 2], Error> {
    let (sides, rest) = sides([from, to].into_iter(), count)?;
    let mut sides = sides.into_iter().map(|side| if side.is_empty() { rest.clone() } else { side });
    match (sides.next(), sides.next()) {
        (Some(from), Some(to)) if from != to => Ok([from, to]),
        _ => Err(Error::NoGroups),
    }
}

/// The machines of each group, and those that no group names.
fn sides<'a>(
    groups: impl Iterator<Item = &'a str>,
    count: usize,
) -> Result<(Vec<BTreeSet<String>>, BTreeSet<String>), Error> {
    let mut rest: BTreeSet<String> = nodes(count).chain([OUTSIDE.to_owned()]).collect();
    let mut sides = Vec::new();
    for group in groups {
        let mut side = BTreeSet::new();
        for machine in group.split(',').filter(|m| !m.is_empty()) {
            if machine != OUTSIDE && nodes(count).all(|node| node != machine) {
                return Err(Error::Machine(machine.to_owned(), count));
            }
            if !rest.remove(machine) {
                return Err(Error::Twice(machine.to_owned()));
            }
            side.insert(machine.to_owned());
        }
        sides.push(side);
    }
    Ok((sides, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sides(groups: &[&str]) -> Result<Vec<String>, Error> {
        let groups: Vec<String> = groups.iter().map(|g| (*g).to_owned()).collect();
        let sides = partition(&groups, 3)?;
        Ok(sides.into_iter().map(|s| s.into_iter().collect::<Vec<_>>().join(",")).collect())
    }

    #[test]
    fn partitions_cover_every_machine_once() {
        assert_eq!(sides(&["n1,n2", "n3"]), Ok(vec!["n1,n2,outside".to_owned(), "n3".to_owned()]));
        assert_eq!(sides(&["n3"]), Ok(vec!["n3".to_owned(), "n1,n2,outside".to_owned()]));
        assert_eq!(sides(&["n1", "n1"]), Err(Error::Twice("n1".into())));
        assert_eq!(sides(&["n4"]), Err(Error::Machine("n4".into(), 3)));
        assert_eq!(sides(&[]), Err(Error::NoGroups));
    }

    #[test]
    fn one_way_partitions_name_a_sender_and_a_receiver() {
        let groups = |from: &str, to: &str| {
            one_way(from, to, 3).map(|sides| sides.map(|s| s.into_iter().collect::<Vec<_>>().join(",")))
        };
        assert_eq!(groups("n1", "n2"), Ok(["n1".to_owned(), "n2".to_owned()]));
        assert_eq!(groups("n1", ""), Ok(["n1".to_owned(), "n2,n3,outside".to_owned()]));
        assert_eq!(groups("", "n1,n2"), Ok(["n3,outside".to_owned(), "n1,n2".to_owned()]));
        assert_eq!(groups("n1", "n1"), Err(Error::Twice("n1".into())));
        assert_eq!(groups("", ""), Err(Error::NoGroups));
    }

    #[test]
    fn names_and_sizes_are_checked() {
        assert!(Layout::new("demo-1").is_ok());
        for bad in ["", "../x", "UPPER", "-x", "a-name-that-is-much-too-long"] {
            assert!(Layout::new(bad).is_err(), "{bad}");
        }
        assert!(check_size(3, 3).is_ok());
        assert!(check_size(3, 4).is_err());
        assert!(check_size(0, 0).is_err());
        for bad in ["n0", "n4", "n01", "x", "switch"] {
            assert!(sides(&[bad]).is_err(), "{bad}");
        }
    }
}
