//! The column of lists that shows the worst condition of each object. Only on a terminal: scripts rely on Docker's
//! columns.

use skep_client::Client;
use skep_model::conditions::{Condition, HealthReport, SubjectKind};

use super::Table;
use crate::ui::output::ListArgs;
use crate::ui::style::Tone;

/// The conditions of a swarm, for the cells of a list.
pub(crate) struct HealthColumn(HealthReport);

impl HealthColumn {
    /// `None`: the output is for a script, or the node has no conditions: it is a worker, or has an older version.
    pub(crate) async fn read(client: &Client, args: &ListArgs) -> Option<Self> {
        if !args.is_for_terminal() || args.quiet {
            return None;
        }
        client.swarm().health().await.ok().map(Self)
    }

    /// The conditions of an object. Those of a stack include those of its services and volumes.
    pub(crate) fn conditions<'a>(&'a self, kind: SubjectKind, id: &'a str) -> impl Iterator<Item = &'a Condition> {
        self.0.conditions.iter().filter(move |Condition { object, .. }| match kind {
            SubjectKind::Stack => object.stack == id,
            kind => object.kind == kind && object.id == id,
        })
    }

    /// The kind of the first among the worst conditions, in words: `disk full`.
    pub(crate) fn worst<'a>(conditions: impl Iterator<Item = &'a Condition>) -> Option<String> {
        let worst = conditions.min_by_key(|condition| std::cmp::Reverse(condition.severity))?;
        Some(worst.kind.to_string().replace('-', " "))
    }

    /// Adds the column `HEALTH`.
    pub(crate) fn add_to<'a, T>(&self, table: &mut Table<'a, T>, kind: SubjectKind, id: impl Fn(&'a T) -> &'a str) {
        let otherwise = if self.0.current && self.0.omitted == 0 { "healthy" } else { "unknown" };
        let cell = |object| Self::worst(self.conditions(kind, id(object))).unwrap_or_else(|| otherwise.to_owned());
        table.column("Health", "HEALTH", cell).essential().tone(|cell| match Tone::of_state(cell) {
            Tone::Plain => Tone::Warning,
            tone => tone,
        });
    }
}

#[cfg(test)]
mod tests {
    use skep_model::conditions::{ConditionObject, Severity};

    use super::*;

    #[test]
    fn a_cell_has_the_worst_condition_of_its_object() {
        let condition = |id: &str, kind: &str, severity| Condition {
            object: ConditionObject {
                kind: SubjectKind::Service,
                id: id.into(),
                stack: "shop".into(),
                ..Default::default()
            },
            kind: kind.into(),
            severity,
            ..Condition::default()
        };
        let conditions = vec![
            condition("web", "updating", Severity::Notice),
            condition("db", "at-risk", Severity::Warning),
            condition("db", "crash-loop", Severity::Critical),
        ];
        for (current, kind, ids, expected) in [
            (true, SubjectKind::Service, &["web", "db", "cache"][..], "HEALTH\nupdating\ncrash loop\nhealthy\n"),
            (true, SubjectKind::Stack, &["shop", "db"], "HEALTH\ncrash loop\nhealthy\n"),
            (false, SubjectKind::Volume, &["db"], "HEALTH\nunknown\n"),
        ] {
            let column =
                HealthColumn(HealthReport { current, conditions: conditions.clone(), ..HealthReport::default() });
            let mut table = Table::new(ids);
            column.add_to(&mut table, kind, |id| *id);
            assert_eq!(table.render(Some(80)), expected);
        }
    }
}
