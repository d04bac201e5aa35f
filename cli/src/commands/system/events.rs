//! `skep events`.

use anyhow::Result;
use futures::TryStreamExt as _;
use jiff::Timestamp;
use jiff::fmt::temporal::DateTimePrinter;
use skep_client::system::{EventOptions, ObjectEvent};
use skep_client::{Client, Filters};

use crate::flags::parse;
use crate::ui::output::{self, line};
use crate::ui::style::Tone;

/// Flags of `skep events`.
#[derive(Debug, clap::Args)]
pub(crate) struct EventsArgs {
    /// Filter the events, repeatable (e.g. type=service, event=create or service=web)
    #[arg(short, long = "filter", value_name = "FILTER")]
    filters: Vec<String>,
    /// Show all events created since a timestamp or relative time (e.g. 10m)
    #[arg(long, default_value = "")]
    since: String,
    /// Stream events until a timestamp or relative time
    #[arg(long, default_value = "")]
    until: String,
    /// Format output: 'json' or a template
    #[arg(long)]
    format: Option<String>,
}

/// Prints events until the stream ends.
pub(crate) async fn events(client: &Client, args: EventsArgs) -> Result<()> {
    let options = EventOptions {
        filters: Filters::parse(&args.filters)?,
        since: parse::timestamp(&args.since)?,
        until: parse::timestamp(&args.until)?,
    };
    let Some(format) = args.format.filter(|format| !format.is_empty()) else {
        let mut events = client.system().events(&options).await?;
        while let Some(event) = events.try_next().await? {
            line(event_line(&event))?;
        }
        return Ok(());
    };
    // A mistake in the template is reported now, not with the first event.
    output::template(&format, &[])?;
    let mut events = client.system().inspect_events(&options).await?;
    while let Some(event) = events.try_next().await? {
        output::inspect(&[event], Some(&format))?;
    }
    Ok(())
}

fn event_line(ObjectEvent { kind, action, actor, time_ns }: &ObjectEvent) -> String {
    let time = Timestamp::from_nanosecond(i128::from(*time_ns)).unwrap_or_default();
    let time = Tone::Faint.paint(DateTimePrinter::new().precision(Some(9)).timestamp_to_string(&time));
    let text = format!("{time} {kind} {} {}", Tone::Heading.paint(action), actor.id);
    let attributes: Vec<String> = actor.attributes.iter().map(|(name, value)| format!("{name}={value}")).collect();
    if attributes.is_empty() { text } else { format!("{text} ({})", attributes.join(", ")) }
}
