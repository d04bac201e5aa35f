//! The settings of a service whose number of replicas follows its load.

use std::num::NonZeroU32;

use derive_more::Display;

use super::value::{Invalid, Value, expected};
use super::{Labels, REPLICAS, SCALE_ON};

/// The limits and the goal of autoscaling.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Autoscaling {
    /// The allowed numbers of replicas.
    pub range: ReplicaRange,
    /// The load that each task should have.
    pub goals: LoadGoals,
}

impl Autoscaling {
    /// Reads the labels of a service. `None`: its number of replicas is fixed.
    pub fn read(labels: &Labels) -> Option<Self> {
        Some(Self { range: REPLICAS.read(labels)?, goals: SCALE_ON.read(labels)? })
    }
}

/// Both ends are included. It starts at 1 or above, because a service without tasks has no load that could bring one
/// back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display)]
#[display("{min}..{max}")]
pub struct ReplicaRange {
    min: u64,
    max: u64,
}

impl ReplicaRange {
    /// The nearest number in the range.
    pub fn nearest(self, replicas: u64) -> u64 {
        replicas.clamp(self.min, self.max)
    }

    /// The lowest number.
    pub fn min(self) -> u64 {
        self.min
    }

    /// The highest number.
    pub fn max(self) -> u64 {
        self.max
    }
}

impl Value for ReplicaRange {
    fn syntax() -> String {
        "a range that starts at 1 or above, such as 2..10".to_owned()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        let ends = text.split_once("..").and_then(|(min, max)| min.parse().ok().zip(max.parse().ok()));
        let range = ends.map(|(min, max)| Self { min, max });
        range.filter(|range| (1..=range.max).contains(&range.min)).ok_or_else(expected::<Self>)
    }
}

/// The load that each task should have. At least one is set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LoadGoals {
    /// Percent of the task's CPU limit, or of one CPU if it has none.
    pub cpu: Option<NonZeroU32>,
    /// Requests per second.
    pub requests: Option<NonZeroU32>,
}

impl Value for LoadGoals {
    fn syntax() -> String {
        "cpu=PERCENT, requests=NUMBER or both, such as cpu=70,requests=100".to_owned()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        let mut goals = Self::default();
        for part in text.split(',') {
            let (goal, number) = match part.trim().split_once('=') {
                Some(("cpu", number)) => (&mut goals.cpu, number.strip_suffix('%').unwrap_or(number)),
                Some(("requests", number)) => (&mut goals.requests, number),
                _ => return Err(expected::<Self>()),
            };
            if goal.replace(number.parse().map_err(|_| expected::<Self>())?).is_some() {
                return Err(expected::<Self>());
            }
        }
        Ok(goals)
    }
}
