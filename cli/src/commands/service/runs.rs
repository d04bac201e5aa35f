//! `skep service runs`: the schedule of a job, and its last runs with the end of their logs.

use anyhow::Result;
use jiff::Timestamp;
use jiff::tz::TimeZoneDatabase;
use serde_json::Value;

use crate::client::{Client, Untyped, escape};
use crate::ui::{failure, human, output};
use crate::value::At;

/// Flags of `runs`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Lines from the end of each log that are shown; old logs are removed
    #[arg(short = 'n', long, default_value_t = 3)]
    tail: u32,
    /// Service
    service: String,
}

pub(super) async fn print(client: &Client, args: &Args) -> Result<()> {
    let found = client.get(&format!("/services/{}/runs", escape(&args.service)), &[]).await?;
    let mut logs = Vec::new();
    for run in found.list("Runs") {
        let task = run.text("TaskID");
        let log = match task {
            "" => String::new(),
            _ if args.tail == 0 => String::new(),
            _ => failure::end_of_log(client, task, &args.tail.to_string()).await,
        };
        logs.push(log);
    }
    output::raw(text(&found, &logs).as_bytes())
}

/// A time in the time zone of the schedule, as `2026-12-24 03:00:00`.
pub(crate) fn local(time: &str, zone: &str) -> String {
    let Ok(parsed) = time.parse::<Timestamp>() else { return String::new() };
    let Ok(zone) = TimeZoneDatabase::bundled().get(zone) else { return time.to_owned() };
    parsed.to_zoned_datetime(zone).strftime("%F %T").to_string()
}

/// Formats the schedule and the runs. `logs`: the last log lines of each run.
fn text(found: &Value, logs: &[String]) -> String {
    let zone = found.text("TimeZone");
    let mut text = match found.text("Schedule") {
        "" => return "the service has no schedule: skep service update --schedule '0 3 * * *' SERVICE\n".to_owned(),
        schedule => format!("schedule: {schedule} ({zone})\n"),
    };
    match found.text("NextRun") {
        "" => text.push_str("no run is due\n"),
        next => text.push_str(&format!("next run: {}\n", local(next, zone))),
    }
    let header = ["RUN", "DUE", "RESULT", "EXIT CODE", "TIME"].map(str::to_owned).to_vec();
    let table = output::table(header, found.list("Runs").iter().map(|run| row(run, zone)).collect());
    let mut lines = table.lines();
    text.push_str(&format!("\n{}\n", lines.next().unwrap_or_default()));
    for ((line, run), log) in lines.zip(found.list("Runs")).zip(logs) {
        text.push_str(&format!("{}\n", line.trim_end()));
        let message = run.text("Message");
        for line in Some(message).filter(|message| !message.is_empty()).into_iter().chain(log.lines()) {
            text.push_str(&format!("    {line}\n"));
        }
    }
    text
}

fn row(run: &Value, zone: &str) -> Vec<String> {
    let due = run.text("DueAt");
    let (number, has_started) = (run.number("Number"), run.number("Number") != 0);
    let has_ended = has_started && !run.text("EndedAt").is_empty();
    let seconds = |path: &str| run.text(path).parse::<Timestamp>().map_or(0, Timestamp::as_second);
    let result = match run.number("Count") {
        0 | 1 => run.text("State").to_owned(),
        count => format!("{} {count} times", run.text("State")),
    };
    vec![
        if has_started { number.to_string() } else { "-".to_owned() },
        if due.is_empty() { "on request".to_owned() } else { local(due, zone) },
        result,
        if has_ended && !run.text("TaskID").is_empty() { run.number("ExitCode").to_string() } else { "-".to_owned() },
        if has_ended {
            human::duration(seconds("EndedAt").saturating_sub(seconds("StartedAt")).saturating_mul(1_000_000_000))
        } else {
            "-".to_owned()
        },
    ]
}

#[cfg(test)]
mod tests {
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
                run(0, "skipped", Some("2026-12-24T02:00:00Z"), 0, "the run before it had not ended"),
                json!({ "Number": 8, "State": "running", "StartedAt": "2026-12-24T02:00:00Z" }),
                run(7, "failed", Some("2026-07-23T01:00:00Z"), 1, "task: non-zero exit (1)"),
            ],
        });
        let logs = [String::new(), String::new(), "no space left on device\n".to_owned()];
        insta::assert_snapshot!(text(&found, &logs), @r"
        schedule: 0 3 * * * (Europe/Berlin)
        next run: 2026-12-25 03:00:00

        RUN       DUE                   RESULT            EXIT CODE   TIME
        -         2026-12-24 03:00:00   skipped 3 times   -           -
            the run before it had not ended
        8         on request            running           -           -
        7         2026-07-23 03:00:00   failed 3 times    1           1m5s
            task: non-zero exit (1)
            no space left on device
        ");
    }
}
