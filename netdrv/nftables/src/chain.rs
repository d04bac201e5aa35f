//! Chains and their hooks.

use std::sync::Arc;

use imbl::OrdMap;

use crate::Rule;

/// A chain and its rules. The default is an empty regular chain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Chain {
    /// Its hook; `None` = a regular chain, which only verdicts reach.
    pub base: Option<BaseChain>,
    /// Rules in order.
    pub rules: Vec<Rule>,
}

impl Chain {
    /// Creates a base chain, which receives the packets of a netfilter hook.
    #[must_use]
    pub fn base(kind: ChainType, hook: Hook, priority: i32, rules: Vec<Rule>) -> Self {
        Self { base: Some(BaseChain { kind, hook, priority }), rules }
    }
}

/// Where the kernel calls a base chain. Its policy is always `accept`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseChain {
    /// Decides which statements the chain's rules may use.
    pub kind: ChainType,
    /// The point in the network stack at which the chain receives packets.
    pub hook: Hook,
    /// Lower is earlier: -300 raw, -150 mangle, -100 dnat, 0 filter, 100 snat.
    pub priority: i32,
}

/// Type of a base chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChainType {
    /// Filters packets.
    Filter,
    /// Translates addresses. Sees only the first packet of each connection.
    Nat,
    /// At the output hook: repeats the routing decision if the packet mark changed.
    Route,
}

/// The hook of a base chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hook {
    /// Before the routing decision.
    Prerouting,
    /// Packets to this namespace.
    Input,
    /// Forwarded packets.
    Forward,
    /// Packets that this namespace sends.
    Output,
    /// After the routing decision.
    Postrouting,
    /// Netdev family: frames that arrive through the link of that name.
    Ingress(String),
    /// Netdev family: frames that leave through the link of that name.
    Egress(String),
}

impl Hook {
    /// The link of a hook in the netdev family.
    #[must_use]
    pub fn device(&self) -> Option<&str> {
        match self {
            Self::Ingress(device) | Self::Egress(device) => Some(device),
            Self::Prerouting | Self::Input | Self::Forward | Self::Output | Self::Postrouting => None,
        }
    }
}

/// Chains by name. Clones share their memory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Chains {
    /// `Arc`, because a change of a shared map copies the neighbouring entries.
    by_name: OrdMap<String, Arc<Chain>>,
    tags: OrdMap<String, Vec<String>>,
}

impl Chains {
    /// Adds or replaces a chain.
    pub fn insert(&mut self, name: impl Into<String>, chain: Chain) {
        let name = name.into();
        self.tags.insert(name.clone(), chain.rules.iter().map(|rule| rule.tag.clone()).collect());
        self.by_name.insert(name, Arc::new(chain));
    }

    /// Removes a chain.
    pub fn remove(&mut self, name: &str) {
        self.tags.remove(name);
        self.by_name.remove(name);
    }

    /// The chain of that name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Chain> {
        self.by_name.get(name).map(Arc::as_ref)
    }

    /// All chains, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &Chain)> {
        self.by_name.iter().map(|(name, chain)| (name, chain.as_ref()))
    }

    /// The [tags](Rule::tag) of the rules, by chain. A comparison with an earlier clone skips unchanged chains.
    #[must_use]
    pub fn tags(&self) -> &OrdMap<String, Vec<String>> {
        &self.tags
    }
}

impl<N: Into<String>> FromIterator<(N, Chain)> for Chains {
    fn from_iter<I: IntoIterator<Item = (N, Chain)>>(chains: I) -> Self {
        let mut all = Self::default();
        chains.into_iter().for_each(|(name, chain)| all.insert(name, chain));
        all
    }
}
