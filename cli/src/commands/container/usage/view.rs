//! The flags of `skep stats` and `skep top`, and the lines into which they group containers.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use skep_model::usage::ContainerUsage;

use crate::flags::parse;

/// The grouping of the table's rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Group {
    #[default]
    Container,
    Service,
    Node,
}

/// The sort key of the rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Order {
    #[default]
    Cpu,
    Memory,
    Network,
    Name,
}

/// What the graph shows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Metric {
    #[default]
    Cpu,
    Memory,
    Network,
}

/// Flags of the table.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub(crate) struct View {
    /// Group the usage by container, service or node (default: service with --history and in the interactive view,
    /// otherwise container)
    #[arg(long, value_enum, help_heading = "Options without a container")]
    pub(super) by: Option<Group>,
    /// Column to sort by. Numbers are sorted from highest to lowest
    #[arg(long, value_enum, default_value_t, help_heading = "Options without a container")]
    pub(super) sort: Order,
    /// Print the first result and exit
    #[arg(long)]
    pub(super) no_stream: bool,
    /// Show past usage as a graph, with its minimum, average and maximum
    #[arg(
        long,
        value_enum,
        num_args = 0..=1,
        default_missing_value = "cpu",
        require_equals = true,
        value_name = "VALUE",
        help_heading = "Options without a container"
    )]
    pub(super) history: Option<Metric>,
    /// Time range of --history, up to 30d for services and nodes (default: 1h)
    #[arg(long, value_name = "DURATION", value_parser = parse::long_duration, requires = "history", help_heading = "Options without a container")]
    pub(super) since: Option<Duration>,
    /// Print one result and exit, formatted as 'json' or with a template
    #[arg(long)]
    pub(super) format: Option<String>,
}

impl View {
    /// The format. Refuses the other flags, which have no effect when a container is given.
    pub(crate) fn only_format(&self) -> Result<Option<&str>> {
        ensure!(
            self.by.is_none() && self.sort == Order::default() && self.history.is_none(),
            "--by, --sort and --history can't be used with a container name: they apply to the whole cluster"
        );
        Ok(self.format.as_deref())
    }

    /// The first list and order of the interactive `skep top`. `None`: the flags ask for one table.
    pub(crate) fn interactive(&self) -> Option<(Option<skep_top::Tab>, skep_top::SortKey)> {
        use skep_top::{SortKey, Tab};
        let tab = self.by.map(|group| match group {
            Group::Container => Tab::Tasks,
            Group::Service => Tab::Services,
            Group::Node => Tab::Nodes,
        });
        let sort = match self.sort {
            Order::Cpu => SortKey::Cpu,
            Order::Memory => SortKey::Memory,
            Order::Network => SortKey::Network,
            Order::Name => SortKey::Name,
        };
        (!self.no_stream && self.format.is_none() && self.history.is_none()).then_some((tab, sort))
    }

    pub(super) fn group(&self) -> Group {
        self.by.unwrap_or(if self.history.is_some() { Group::Service } else { Group::Container })
    }
}

impl Group {
    /// The name of the line to which a container belongs, and its node: containers of different nodes may have the same
    /// name.
    pub(super) fn line_of(self, container: &ContainerUsage) -> (&str, &str) {
        let node = container.node.as_deref().unwrap_or_default();
        match self {
            Self::Container => (&container.name, node),
            Self::Service => (container.service.as_deref().unwrap_or("(no service)"), ""),
            Self::Node => (node, ""),
        }
    }

    /// The header of the column with the names of the lines.
    pub(super) fn header(self) -> &'static str {
        match self {
            Self::Container => "NAME",
            Self::Service => "SERVICE",
            Self::Node => "NODE",
        }
    }
}
