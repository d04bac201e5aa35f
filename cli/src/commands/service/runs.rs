//! `skep service runs`: the schedule of a job, and its last runs with the end of their logs.

use anyhow::Result;
use jiff::Timestamp;
use skep_client::Client;
use skep_model::service::{JobRun, JobRunState, JobRuns};

use crate::ui::style::Tone;
use crate::ui::{failure, human, output, table};

/// Flags of `runs`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of log lines to show for each run. Old runs may no longer have a log
    #[arg(short = 'n', long, default_value_t = 3)]
    tail: u64,
    /// Print a line for each run: json, or a template: '{{.State}}'
    #[arg(long)]
    format: Option<String>,
    /// Name or ID of the service
    service: String,
}

pub(super) async fn print(client: &Client, args: &Args) -> Result<()> {
    let job = client.services().runs(&args.service).await?;
    if let Some(format) = args.format.as_deref().filter(|format| *format != "table") {
        return table::items(&job.runs, format);
    }
    let mut logs = Vec::new();
    for run in &job.runs {
        let task = if args.tail == 0 { None } else { client.tasks().get(&run.task_id).await.ok() };
        logs.push(match task {
            Some(task) => failure::end_of_log(client, &task, args.tail).await,
            None => String::new(),
        });
    }
    output::text(&text(&job, &logs))
}

/// Formats the schedule and the runs. `logs`: the last log lines of each run.
fn text(JobRuns { schedule, time_zone: zone, next_run, runs }: &JobRuns, logs: &[String]) -> String {
    let Some(schedule) = schedule else {
        return "the service has no schedule: skep service update --schedule '0 3 * * *' SERVICE\n".to_owned();
    };
    let mut text = format!("schedule: {schedule} ({zone})\n");
    match next_run {
        None => text.push_str("no run is due\n"),
        Some(next) => text.push_str(&format!("next run: {}\n", human::time_in_zone(next, zone))),
    }
    let header = ["RUN", "DUE", "RESULT", "EXIT CODE", "TIME"].map(str::to_owned).to_vec();
    let table = table::plain(header, runs.iter().map(|run| row(run, zone)).collect());
    let mut lines = table.lines();
    text.push_str(&format!("\n{}\n", lines.next().unwrap_or_default()));
    for ((line, run), log) in lines.zip(runs).zip(logs) {
        let state = run.state.to_string();
        text.push_str(&format!("{}\n", line.trim_end().replacen(&state, &Tone::of_state(&state).paint(&state), 1)));
        for line in Some(run.message.as_str()).filter(|message| !message.is_empty()).into_iter().chain(log.lines()) {
            text.push_str(&format!("    {line}\n"));
        }
    }
    text
}

fn row(run: &JobRun, zone: &str) -> Vec<String> {
    let has_started = run.number != 0;
    let second = |time: &Option<String>| Some(time.as_ref()?.parse::<Timestamp>().ok()?.as_second());
    let seconds =
        second(&run.ended_at).zip(second(&run.started_at)).map(|(end, start)| end - start).filter(|_| has_started);
    // A run that has failed with 0 was stopped, or its task has never started.
    let has_exit_code = !run.task_id.is_empty() && (run.exit_code != 0 || run.state != JobRunState::Failed);
    let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
    vec![
        or_dash(has_started.then(|| run.number.to_string())),
        run.due_at.as_ref().map_or_else(|| "on request".to_owned(), |due| human::time_in_zone(due, zone)),
        if run.count > 1 { format!("{} {} times", run.state, run.count) } else { run.state.to_string() },
        or_dash((seconds.is_some() && has_exit_code).then(|| run.exit_code.to_string())),
        or_dash(seconds.map(|seconds| human::duration(seconds.saturating_mul(1_000_000_000)))),
    ]
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn runs_are_shown_in_the_time_zone_of_the_schedule() {
        let run = |number: i64, state: &str, due: Option<&str>, code: i64, message: &str| {
            json!({
                "Number": number, "State": state, "DueAt": due, "StartedAt": "2026-12-24T02:00:00Z", "TaskID": "x",
                "EndedAt": "2026-12-24T02:01:05Z", "ExitCode": code, "Message": message, "Count": 3,
            })
        };
        let found = json!({
            "Schedule": "0 3 * * *", "TimeZone": "Europe/Berlin", "NextRun": "2026-12-25T02:00:00Z",
            "Runs": [
                run(0, "skipped", Some("2026-12-24T02:00:00Z"), 0, "the previous run was still running"),
                json!({ "Number": 8, "State": "running", "StartedAt": "2026-12-24T02:00:00Z" }),
                run(7, "failed", Some("2026-07-23T01:00:00Z"), 1, "task: non-zero exit (1)"),
            ],
        });
        let logs = [String::new(), String::new(), "no space left on device\n".to_owned()];
        insta::assert_snapshot!(text(&serde_json::from_value(found).unwrap(), &logs), @r"
        schedule: 0 3 * * * (Europe/Berlin)
        next run: 2026-12-25 03:00:00

        RUN       DUE                   RESULT            EXIT CODE   TIME
        -         2026-12-24 03:00:00   skipped 3 times   -           -
            the previous run was still running
        8         on request            running           -           -
        7         2026-07-23 03:00:00   failed 3 times    1           1m5s
            task: non-zero exit (1)
            no space left on device
        ");
    }
}
