//! The output of a build for clients without BuildKit: `Step 1/3 : FROM busybox`. Pure.
//!
//! Stages are built in parallel, but their output is shown in the order of the Dockerfile: the output of a step is
//! buffered until all earlier steps are complete.

use skep_build::{Event, PlannedStep};

use super::MESSAGE_OVERHEAD;

/// Maximum bytes of output that are buffered for later steps. Further output is dropped.
const MAX_BUFFERED: usize = 16 << 20;

/// Sorts build events into the order of the Dockerfile.
#[derive(Debug)]
pub(super) struct Transcript {
    steps: Vec<BufferedStep>,
    /// The first step that is not complete. Its events are shown immediately.
    current: usize,
    waiting: usize,
}

#[derive(Debug)]
struct BufferedStep {
    source: String,
    events: Vec<Event>,
    done: bool,
}

impl Transcript {
    pub(super) fn new(steps: &[PlannedStep]) -> Self {
        let waiting =
            |step: &PlannedStep| BufferedStep { source: step.source.clone(), events: Vec::new(), done: false };
        Self { steps: steps.iter().map(waiting).collect(), current: 0, waiting: 0 }
    }

    /// Adds an event. Returns the text that can be shown now.
    pub(super) fn push(&mut self, step: usize, event: Event) -> String {
        let mut out = String::new();
        if step != self.current {
            let size = if let Event::Printed(_, text) = &event { text.len() + MESSAGE_OVERHEAD } else { 0 };
            if let Some(waiting) = self.steps.get_mut(step).filter(|_| self.waiting + size <= MAX_BUFFERED) {
                self.waiting += size;
                waiting.events.push(event);
            }
            return out;
        }
        self.show(&event, &mut out);
        while self.steps.get(self.current).is_some_and(|step| step.done) {
            self.current += 1;
            let Some(next) = self.steps.get_mut(self.current) else { break };
            for event in std::mem::take(&mut next.events) {
                if let Event::Printed(_, text) = &event {
                    self.waiting -= text.len() + MESSAGE_OVERHEAD;
                }
                self.show(&event, &mut out);
            }
        }
        out
    }

    /// Returns the output of a failed step whose earlier steps were not complete.
    pub(super) fn end(&mut self) -> String {
        let mut out = String::new();
        let failed = |step: &BufferedStep| step.events.iter().any(|event| matches!(event, Event::Failed(_)));
        if let Some(step) = self.steps.iter().position(failed) {
            self.current = step;
            for event in std::mem::take(&mut self.steps[step].events) {
                self.show(&event, &mut out);
            }
        }
        out
    }

    fn show(&mut self, event: &Event, out: &mut String) {
        let total = self.steps.len();
        let Some(step) = self.steps.get_mut(self.current) else { return };
        match event {
            Event::Started => out.push_str(&format!("Step {}/{total} : {}\n", self.current + 1, step.source)),
            Event::Printed(_, text) => out.push_str(&String::from_utf8_lossy(text)),
            Event::Done { cached, id } => {
                let is_work =
                    ["RUN", "COPY", "ADD"].iter().any(|name| step.source.to_ascii_uppercase().starts_with(name));
                if *cached && is_work {
                    out.push_str(" ---> Using cache\n");
                }
                out.push_str(&format!(" ---> {id}\n"));
                step.done = true;
            }
            Event::Failed(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_build::Output;

    use super::*;

    #[test]
    fn steps_are_shown_in_the_order_of_the_dockerfile() {
        let step = |source: &str| PlannedStep { stage: String::new(), number: None, of: 0, source: source.to_owned() };
        let mut transcript = Transcript::new(&[step("FROM a"), step("RUN b"), step("FROM c")]);
        let done = |id: &str| Event::Done { cached: false, id: id.to_owned() };
        let printed = |text: &str| Event::Printed(Output::Stdout, text.as_bytes().to_vec());
        assert_eq!(transcript.push(2, Event::Started), "");
        assert_eq!(transcript.push(0, Event::Started), "Step 1/3 : FROM a\n");
        assert_eq!(transcript.push(2, done("3")), "");
        assert_eq!(transcript.push(0, done("1")), " ---> 1\n");
        assert_eq!(transcript.push(1, Event::Started), "Step 2/3 : RUN b\n");
        assert_eq!(transcript.push(1, printed("x\n")), "x\n");
        assert_eq!(transcript.push(1, done("2")), " ---> 2\nStep 3/3 : FROM c\n ---> 3\n");
    }

    #[test]
    fn an_early_failure_is_shown_at_the_end() {
        let step = |source: &str| PlannedStep { stage: String::new(), number: None, of: 0, source: source.to_owned() };
        let mut transcript = Transcript::new(&[step("FROM a"), step("RUN b")]);
        transcript.push(1, Event::Started);
        transcript.push(1, Event::Printed(Output::Stderr, b"no\n".to_vec()));
        transcript.push(1, Event::Failed("x".to_owned()));
        assert_eq!(transcript.end(), "Step 2/2 : RUN b\nno\n");
    }
}
