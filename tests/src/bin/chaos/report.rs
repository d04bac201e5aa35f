//! Compares the results of the threads with the managers' state, and prints a report.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use skep_tests::eventually;

use crate::{Results, Run, events, history, outage, races, removed, writer};

/// The most reasons of unknown outcomes that are printed.
const MAX_SHOWN: usize = 40;

/// Prints the report. Returns an error if there is a violation.
pub(crate) fn judge(run: &Run<'_>, results: Results) -> Result<()> {
    let (mut wrong, created) = acknowledged(run, results.written);
    let (operations, violations) = races::judge(results.raced);
    println!("{operations} reads and versioned updates of the same configs");
    wrong.extend(violations);
    let streams: Vec<_> = results.followed.iter().flat_map(|followed| followed.streams.clone()).collect();
    let events: usize = results.followed.iter().map(|followed| followed.events).sum();
    println!("{events} events on {} connections", streams.len());
    wrong.extend(events::missing(&streams, &created, &run.absences.lock()));
    wrong.extend(results.followed.into_iter().flat_map(|followed| followed.violations));
    let observed = results.observed;
    println!(
        "{} looks at up to {} containers; {} tasks with a volume replaced; {} services removed",
        observed.observations, observed.containers, results.renewed, results.removed
    );
    wrong.extend(observed.violations.iter().map(|(what, at)| format!("at {:.1} s {what}", at.as_secs_f64())));
    wrong.extend(results.unhealthy);
    wrong.extend(removed::unexplained(&results.stale_answers, &results.faults));

    let outages = outage::outages(&results.requests, &results.faults);
    let failed = results.requests.iter().filter(|request| request.error.is_some()).count();
    println!("{} faults; {} tasks run", results.faults.len(), results.tasks);
    println!("{failed} of {} requests failed, in {} periods:", results.requests.len(), outages.len());
    outages.iter().for_each(|outage| println!("  {outage}"));
    let unexplained = outages.iter().filter(|outage| outage.causes.is_empty()).count();
    wrong.iter().for_each(|wrong| println!("WRONG: {wrong}"));
    if wrong.is_empty() && unexplained == 0 {
        println!("passed: all that was acknowledged is on every manager, and a fault explains every failed request");
        return Ok(());
    }
    bail!("{} things are wrong, and no fault explains {unexplained} outages", wrong.len())
}

/// Compares each manager's objects with the acknowledged ones. Returns the violations and the created configs.
fn acknowledged(run: &Run<'_>, all: Vec<writer::WriterResults>) -> (Vec<String>, Vec<events::CreatedConfig>) {
    let (mut objects, mut created) = (BTreeMap::new(), Vec::new());
    let (mut acknowledged, mut unknown, mut wrong) = (0, BTreeMap::new(), Vec::new());
    for mut written in all {
        objects.append(&mut written.objects);
        created.append(&mut written.created);
        acknowledged += written.acknowledged;
        for (reason, count) in written.unknown {
            *unknown.entry(reason).or_insert(0) += count;
        }
        wrong.append(&mut written.contradictions);
        wrong.extend(
            written.refused.iter().map(|refused| format!("refused although nothing was against it: {refused}")),
        );
    }
    let mut views = BTreeMap::new();
    for manager in &run.managers {
        match eventually("its objects", || writer::view(&run.lab.socket(manager))) {
            Ok(view) => drop(views.insert(manager.clone(), view)),
            Err(error) => wrong.push(format!("{manager} does not say what it knows: {error:#}")),
        }
    }
    let in_doubt = unknown.values().sum::<usize>();
    println!("{acknowledged} changes of {} objects acknowledged, {in_doubt} with unknown outcome", objects.len());
    let mut reasons: Vec<_> = unknown.into_iter().collect();
    reasons.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    reasons.iter().take(MAX_SHOWN).for_each(|(reason, count)| println!("  {count} times unknown: {reason}"));
    wrong.extend(history::check(&objects, &views).iter().map(ToString::to_string));
    (wrong, created)
}
