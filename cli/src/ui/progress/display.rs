//! Shows the progress of a service: a bar and the states of its tasks on a terminal, and one line for each change in a
//! pipe.

use std::collections::BTreeSet;

use indicatif::ProgressBar;
use skep_model::service::TaskProgress;

use crate::ui::bars::{Bars, Layout};
use crate::ui::style::{Tone, printable};

/// Maximum number of tasks that are shown individually on a terminal.
const MAX_TASK_LINES: u64 = 20;

/// Maximum number of different errors that are printed for one service.
const MAX_ERRORS: usize = 20;

/// What is printed during the wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ProgressOutput {
    /// The number of running tasks, and errors.
    Progress,
    /// One line and errors, after the name of the service.
    Named(String),
    Nothing,
}

/// The state of a service at one moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Status<'a> {
    pub(crate) running: u64,
    pub(crate) desired: u64,
    pub(crate) tasks: &'a [TaskProgress],
    /// What happens after all tasks run.
    pub(crate) verify: Option<&'a str>,
}

impl Status<'_> {
    fn overall(&self) -> String {
        format!("{} out of {} {}", self.running.min(self.desired), self.desired, self.unit())
    }

    /// While a service is scaled down, more tasks run than desired.
    fn unit(&self) -> String {
        match self.running.saturating_sub(self.desired) {
            0 => "tasks".to_owned(),
            surplus => format!("tasks, {surplus} to be removed"),
        }
    }
}

/// The progress of one service. Its methods draw the bars, and return the lines that the caller has to print above
/// them.
pub(crate) struct Display {
    output: ProgressOutput,
    bars: Bars,
    /// The width to which names are padded, so that the bars of several services are aligned.
    name_width: usize,
    overall: Option<ProgressBar>,
    /// The lines below the bar.
    details: Vec<ProgressBar>,
    /// The last status, as a pipe shows it.
    summary: Vec<String>,
    /// Errors that were already printed, at most [`MAX_ERRORS`].
    errors: BTreeSet<String>,
    /// The reason for the rollback that was already printed.
    rollback: String,
}

impl Display {
    pub(crate) fn new(output: ProgressOutput, bars: Bars, name_width: usize) -> Self {
        let (details, summary, errors, rollback) = Default::default();
        Self { output, bars, name_width, overall: None, details, summary, errors, rollback }
    }

    /// A permanent line about the service.
    pub(super) fn note(&self, text: &str) -> Option<String> {
        match &self.output {
            ProgressOutput::Progress => Some(text.to_owned()),
            ProgressOutput::Named(service) => Some(format!("{service}: {text}")),
            ProgressOutput::Nothing => None,
        }
    }

    /// Reports each error and the reason for a rollback once.
    pub(super) fn reasons(&mut self, status: Status<'_>, rollback: Option<&str>) -> Vec<String> {
        let failing = status.tasks.iter().filter(|task| !task.err.is_empty());
        let new = failing.filter(|task| self.errors.len() < MAX_ERRORS && self.errors.insert(task.err.clone()));
        let mut lines: Vec<_> =
            new.map(|task| format!("{}/{}: {}", task.slot, status.desired, Tone::Bad.paint(&task.err))).collect();
        if let Some(why) = rollback.filter(|why| !why.is_empty() && *why != self.rollback) {
            why.clone_into(&mut self.rollback);
            lines.push(format!("{} {why}", Tone::Warning.paint("rollback:")));
        }
        lines.iter().filter_map(|line| self.note(line)).collect()
    }

    /// Shows the current state of the service.
    pub(crate) fn show(&mut self, status: Status<'_>) -> Vec<String> {
        let (title, tasks, verify) = match &self.output {
            ProgressOutput::Progress => ("overall progress:".to_owned(), status.tasks, status.verify),
            ProgressOutput::Named(service) => (format!("{service}:"), &[][..], None),
            ProgressOutput::Nothing => return Vec::new(),
        };
        let mut summary = vec![format!("{title} {}", status.overall())];
        summary.extend(verify.map(|text| format!("verify: {text}")));
        let before = std::mem::replace(&mut self.summary, summary);
        if self.bars.is_hidden() {
            return self.summary.iter().filter(|line| !before.contains(line)).cloned().collect();
        }
        self.draw(&title, Status { tasks, verify, ..status });
        Vec::new()
    }

    fn draw(&mut self, title: &str, status: Status<'_>) {
        let width = self.name_width + ":".len();
        let add = || self.bars.add(Layout::Count, format!("{title:width$}"), Some(status.desired));
        let overall = self.overall.get_or_insert_with(add);
        overall.set_length(status.desired);
        overall.set_position(status.running.min(status.desired));
        overall.set_message(status.unit());

        let tasks = status.tasks.iter().filter(|_| status.desired <= MAX_TASK_LINES);
        let mut lines: Vec<_> = tasks.map(|task| (format!("{}/{}:", task.slot, status.desired), state(task))).collect();
        lines.extend(status.verify.map(|text| ("verify:".to_owned(), text.to_owned())));
        self.details.resize_with(lines.len(), || self.bars.add(Layout::Text, "", None));
        for (bar, (prefix, message)) in self.details.iter().zip(lines) {
            bar.set_prefix(prefix);
            bar.set_message(printable(&message));
        }
    }

    /// Removes the bars. If they were the output of a command that has succeeded, their last state remains as text.
    pub(super) fn end(self, is_completed: bool) -> Vec<String> {
        let remains = is_completed && self.output == ProgressOutput::Progress && !self.bars.is_hidden();
        if remains { self.summary } else { Vec::new() }
    }
}

fn state(task: &TaskProgress) -> String {
    let state = task.state.to_string();
    let state = Tone::of_state(&state).paint(&state);
    // A bar has one line.
    match task.err.lines().next() {
        Some(error) => format!("{state}: {error}"),
        None => state,
    }
}

#[cfg(test)]
mod tests {
    use indicatif::{InMemoryTerm, ProgressDrawTarget};
    use skep_model::docker::TaskState::{self, PREPARING, RUNNING};

    use super::*;

    const ERROR: &str =
        "No such image: registry.example.com/shop/frontend:2: cannot reach the registry: connection refused";

    fn task(slot: u64, state: TaskState, error: &str) -> TaskProgress {
        TaskProgress { slot, state, err: error.to_owned() }
    }

    fn status(running: u64, desired: u64, tasks: &[TaskProgress]) -> Status<'_> {
        Status { running, desired, tasks, verify: None }
    }

    fn in_pipe(output: ProgressOutput) -> Display {
        Display::new(output, Bars::on(ProgressDrawTarget::hidden()), 0)
    }

    #[test]
    fn a_pipe_gets_one_line_for_each_change() {
        let preparing = [task(1, PREPARING, ""), task(2, PREPARING, "")];
        let failing = [task(1, RUNNING, ""), task(2, PREPARING, ERROR)];
        let converged = Status { verify: Some("Service converged"), ..status(2, 2, &[]) };
        let mut lines = Vec::new();
        for output in [ProgressOutput::Progress, ProgressOutput::Named("shop_web".to_owned()), ProgressOutput::Nothing]
        {
            let mut display = in_pipe(output);
            // The second answer of the node with the same state prints nothing.
            for status in
                [status(0, 2, &preparing), status(1, 2, &failing), converged].iter().flat_map(|state| [*state, *state])
            {
                lines.extend(display.reasons(status, None));
                lines.extend(display.show(status));
            }
            lines.extend(display.end(true));
        }
        let expected = [
            "overall progress: 0 out of 2 tasks",
            &format!("2/2: {ERROR}"),
            "overall progress: 1 out of 2 tasks",
            "overall progress: 2 out of 2 tasks",
            "verify: Service converged",
            "shop_web: 0 out of 2 tasks",
            &format!("shop_web: 2/2: {ERROR}"),
            "shop_web: 1 out of 2 tasks",
            "shop_web: 2 out of 2 tasks",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn a_terminal_has_one_block_that_fits_its_width() {
        let failing = [task(1, RUNNING, ""), task(2, PREPARING, ERROR)];
        for width in [80, 160] {
            let terminal = InMemoryTerm::new(24, width);
            let screen = || {
                console::strip_ansi_codes(&terminal.contents())
                    .lines()
                    .map(str::trim_end)
                    .collect::<Vec<_>>()
                    .join("\n")
            };
            let bars = Bars::on(ProgressDrawTarget::term_like(Box::new(terminal.clone())));
            let mut display = Display::new(ProgressOutput::Progress, bars.clone(), 0);
            assert!(display.show(status(1, 2, &failing)).is_empty());
            let failed: String = format!("2/2: preparing: {ERROR}").chars().take(width.into()).collect();
            let overall = "overall progress: ━━━━━━╸───── 1/2 tasks";
            assert_eq!(screen(), format!("{overall}\n1/2: running\n{}", failed.trim_end()));
            display.show(Status { verify: Some("Service converged"), ..status(2, 2, &[]) });
            assert_eq!(screen(), "overall progress: ━━━━━━━━━━━━ 2/2 tasks\nverify: Service converged");
            assert_eq!(display.end(true), ["overall progress: 2 out of 2 tasks", "verify: Service converged"]);
            assert_eq!(screen(), "");

            let named = |name: &str| Display::new(ProgressOutput::Named(name.to_owned()), bars.clone(), 8);
            let (mut db, mut web) = (named("shop_db"), named("shop_web"));
            db.show(status(0, 1, &[]));
            web.show(status(1, 2, &failing));
            assert_eq!(screen(), "shop_db:  ──────────── 0/1 tasks\nshop_web: ━━━━━━╸───── 1/2 tasks");
            assert!(web.end(true).is_empty());
            assert_eq!(screen(), "shop_db:  ──────────── 0/1 tasks");
        }
    }

    #[test]
    fn surplus_tasks_do_not_count_as_progress() {
        assert_eq!(status(1, 3, &[]).overall(), "1 out of 3 tasks");
        assert_eq!(status(5, 3, &[]).overall(), "3 out of 3 tasks, 2 to be removed");
    }

    #[test]
    fn an_error_is_printed_once() {
        let error = "no such image: x";
        let tasks = [task(1, PREPARING, error), task(2, PREPARING, error), task(3, PREPARING, "")];
        let mut display = in_pipe(ProgressOutput::Progress);
        assert_eq!(display.reasons(status(0, 3, &tasks), None), ["1/3: no such image: x"]);
        assert!(display.reasons(status(0, 3, &tasks), None).is_empty());
    }
}
