//! The progress of a pull or push: a bar for each layer on a terminal, and a line for each change of state in a pipe.

use anyhow::Result;
use futures::TryStreamExt as _;
use indicatif::ProgressBar;
use skep_client::images::Transfer;
use skep_model::docker::CreateImageInfo;

use crate::ui::bars::{Bars, Layout};
use crate::ui::style::printable;

/// Maximum number of bars. Images have at most 128 layers, so only a repository with many tags has more.
const MAX_BARS: usize = 200;

/// How much of a transfer is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Report {
    /// Nothing.
    Quiet,
    /// Bars on standard error that leave nothing behind, for a command whose output is something else.
    Transient,
    /// The progress is the command's output.
    Full,
}

/// Follows a transfer to its end.
pub(crate) async fn follow(mut transfer: Transfer, report: Report) -> Result<()> {
    let bars = if report == Report::Full { Bars::stdout() } else { Bars::stderr() };
    let mut layers = Layers { bars, report, shown: Vec::new() };
    while let Some(message) = transfer.try_next().await? {
        if report != Report::Quiet {
            layers.show(message)?;
        }
    }
    layers.settle()
}

struct Layers {
    bars: Bars,
    report: Report,
    /// The bars by the id of their layer, from top to bottom.
    shown: Vec<(String, ProgressBar)>,
}

impl Layers {
    fn show(&mut self, message: CreateImageInfo) -> Result<()> {
        // Messages without a status are for programs.
        let Some(status) = message.status else { return Ok(()) };
        let Some(id) = message.id.filter(|id| !id.is_empty()) else {
            self.settle()?;
            return self.line(&status);
        };
        let bytes = message.progress_detail.and_then(|detail| detail.current.zip(detail.total));
        if self.bars.is_hidden() {
            return if bytes.is_none() { self.line(&format!("{id}: {status}")) } else { Ok(()) };
        }
        let bar = self.bar(id)?;
        match bytes {
            Some((current, total)) => {
                if bar.length().is_none() {
                    bar.set_style(Layout::Bytes.style());
                    // The time in the queue would lower the rate.
                    bar.reset();
                }
                bar.set_length(total.cast_unsigned());
                bar.set_position(current.cast_unsigned());
            }
            None => {
                bar.set_style(Layout::Text.style());
                bar.unset_length();
            }
        }
        bar.set_message(printable(&status));
        Ok(())
    }

    fn bar(&mut self, id: String) -> Result<ProgressBar> {
        if let Some((_, bar)) = self.shown.iter().find(|(known, _)| *known == id) {
            return Ok(bar.clone());
        }
        if self.shown.len() >= MAX_BARS {
            self.settle()?;
        }
        let bar = self.bars.add(Layout::Text, format!("{id}:"), None);
        self.shown.push((id, bar.clone()));
        Ok(bar)
    }

    /// Replaces the bars with lines that have their last state.
    fn settle(&mut self) -> Result<()> {
        for (id, bar) in std::mem::take(&mut self.shown) {
            let status = bar.message();
            bar.finish_and_clear();
            self.line(&format!("{id}: {status}"))?;
        }
        Ok(())
    }

    fn line(&self, text: &str) -> Result<()> {
        if self.report == Report::Full { self.bars.line(text) } else { Ok(()) }
    }
}
