//! Charts and sparklines as SVG. They stretch with their box, so their texts are HTML.

use std::fmt::Write as _;

use jiff::Timestamp;
use maud::{Markup, html};
use skep_client::units::{binary_size, decimal_size};
use skep_model::history::{History, Series, ServiceHistory};

use super::parts::{clock, nothing};

/// The coordinates of all drawings.
const WIDTH: f32 = 600.0;
const HEIGHT: f32 = 100.0;
/// The share of a chart's width that the name of a mark needs.
const NAME_WIDTH: f32 = 0.08;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Unit {
    /// Of one CPU.
    Percent,
    Memory,
    Disk,
    BytesPerSecond,
    PerSecond,
    Seconds,
    Number,
}

impl Unit {
    pub(crate) fn format(self, value: f32) -> String {
        match self {
            Self::Percent => format!("{}%", short(value)),
            Self::Memory => spaced(&binary_size(value.round().into())),
            Self::Disk => spaced(&decimal_size(value.round().into())),
            Self::BytesPerSecond => format!("{}/s", Self::Disk.format(value)),
            Self::PerSecond => format!("{}/s", short(value)),
            Self::Seconds if value < 1.0 => format!("{} ms", short(value * 1000.0)),
            Self::Seconds => format!("{} s", short(value)),
            Self::Number => short(value),
        }
    }

    pub(crate) fn current(self, series: &Series) -> Markup {
        series.current().map_or_else(nothing, |value| html! { (self.format(value)) })
    }

    /// The smallest top of a chart or sparkline, so that noise looks small.
    fn floor(self) -> f32 {
        match self {
            Self::Percent => 5.0,
            Self::Memory | Self::Disk => 1_048_576.0,
            Self::BytesPerSecond => 1000.0,
            Self::PerSecond | Self::Number => 1.0,
            Self::Seconds => 0.001,
        }
    }

    /// A round value that is at least `highest`.
    fn top(self, highest: f32) -> f32 {
        let highest = highest.max(self.floor());
        let (base, steps): (f32, &[f32]) =
            if matches!(self, Self::Memory) { (2.0, &[1.0, 1.5, 2.0]) } else { (10.0, &[1.0, 2.0, 4.0, 6.0, 10.0]) };
        let magnitude = base.powf(highest.log(base).floor());
        steps.iter().map(|step| step * magnitude).find(|top| *top >= highest).unwrap_or(highest)
    }
}

/// `1.5 GiB` instead of `1.532GiB`: the last digits of a live value only flicker.
fn spaced(size: &str) -> String {
    let (number, unit) = size.split_at(size.find(char::is_alphabetic).unwrap_or_default());
    format!("{} {unit}", short(number.parse().unwrap_or_default()))
}

/// One decimal below ten.
fn short(value: f32) -> String {
    let text = format!("{value:.*}", usize::from(value < 9.95));
    text.trim_end_matches(".0").to_owned()
}

/// The periods that the charts of a screen share, and the deployments in them.
pub(crate) struct Timeline<'a> {
    pub(crate) history: &'a History,
    /// Each with its time in RFC 3339 and a short name, the newest first.
    pub(crate) marks: Vec<(&'a str, String)>,
}

impl Timeline<'_> {
    /// The marks within a series, each with its place from 0 to 1.
    pub(crate) fn marks_along(&self, series: &Series) -> Vec<(f32, &str)> {
        let seconds = i64::from(self.history.step) * series.0.len().max(1) as i64;
        let since_start = |at: &str| Some(at.parse::<Timestamp>().ok()?.as_second() - self.history.start as i64);
        let share = |at: &str| Some((since_start(at).filter(|since| *since >= 0)? as f32 / seconds as f32).min(1.0));
        self.marks.iter().filter_map(|(at, name)| Some((share(at)?, name.as_str()))).collect()
    }

    /// The last mark before the first value above zero. `None`: there is no such value, or no mark before it.
    pub(crate) fn mark_before_first(&self, series: &Series) -> Option<&str> {
        let first = series.0.iter().position(|value| *value > Some(0.0))?;
        let end_of_period = (first + 1) as f32 / series.0.len() as f32;
        self.marks_along(series).into_iter().find(|(share, _)| *share <= end_of_period).map(|(_, name)| name)
    }

    /// A sparkline with the marks, and `value` beside it.
    pub(crate) fn sparkline(&self, unit: Unit, series: &Series, value: &str) -> Markup {
        let top = series.values().fold(unit.floor(), f32::max);
        html! { span.spark.marked {
            svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" aria-hidden="true" {
                (curve(series, top))
                @for (share, name) in self.marks_along(series) {
                    path.revision d=(format!("M{:.0} 0V{HEIGHT}", share * WIDTH)) { title { (name) } }
                }
            }
            span { (value) }
        } }
    }

    /// `limit` has a value for each period.
    pub(crate) fn chart(&self, title: &str, unit: Unit, series: &Series, limit: Option<&Series>) -> Markup {
        let highest = series.values().chain(limit.iter().flat_map(|limit| limit.values())).fold(0.0, f32::max);
        let top = unit.top(highest);
        let (start, step) = (self.history.start as i64, i64::from(self.history.step));
        let seconds = step * series.0.len().max(1) as i64;
        let time = |second| clock(Timestamp::from_second(second).unwrap_or_default());
        let marks = self.marks_along(series);
        let values: Vec<_> =
            series.0.iter().map(|value| value.map(|number| unit.format(number)).unwrap_or_default()).collect();
        html! {
            figure.chart data-start=(start) data-step=(step) data-values=(values.join("|")) {
                figcaption {
                    span { (title) }
                    strong { (unit.current(series)) }
                    @if let Some(limit) = limit.and_then(Series::current).filter(|limit| *limit > 0.0) { span.limit { "limit " (unit.format(limit)) } }
                }
                div.plot {
                    span.top { (unit.format(top)) }
                    svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" aria-hidden="true" {
                        path.grid d={ "M0 0H" (WIDTH) "M0 " (HEIGHT / 2.0) "H" (WIDTH) } {}
                        (curve(series, top))
                        @if let Some(limit) = limit { path.limit d=(paths(limit, top).0) {} }
                    }
                    svg.marks aria-hidden="true" { @for (index, (share, name)) in marks.iter().enumerate() {
                        @let has_room = *share > NAME_WIDTH * 2.0 && (index == 0 || marks[index - 1].0 - share > NAME_WIDTH);
                        svg x=(format!("{:.1}%", share * 100.0)) { line y2="100%" {} @if has_room { text y="-5" { (name) } } }
                    } }
                    @if series.values().next().is_none() { span.none { "No data in this range" } }
                }
                div.axis { @if !series.0.is_empty() { (time(start)) (time(start + seconds)) } }
            }
        }
    }
}

/// The recent course of a series, with its present value.
pub(crate) fn sparkline(unit: Unit, series: &Series) -> Markup {
    let top = series.values().fold(unit.floor(), f32::max);
    html! { span.spark {
        svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" aria-hidden="true" { (curve(series, top)) }
        span { (unit.current(series)) }
    } }
}

/// Adds the metrics of the services with these names.
pub(crate) fn sum<'a>(history: Option<&History>, names: impl IntoIterator<Item = &'a str>) -> ServiceHistory {
    let all = history.map(|history| history.services.as_slice()).unwrap_or_default();
    let mut sum = ServiceHistory::default();
    // The API sorts them by name.
    for one in names
        .into_iter()
        .filter_map(|name| all.get(all.binary_search_by(|service| service.name.as_str().cmp(name)).ok()?))
    {
        sum.tasks.add(&one.tasks);
        sum.cpu.add(&one.cpu);
        sum.memory.add(&one.memory);
        sum.received.add(&one.received);
        sum.sent.add(&one.sent);
        sum.requests.add(&one.requests);
        sum.errors.add(&one.errors);
        sum.waiting.add(&one.waiting);
    }
    sum
}

fn curve(series: &Series, top: f32) -> Markup {
    let (line, area) = paths(series, top);
    html! { path.area d=(area) {} path.line d=(line) {} }
}

/// The line of a series, and the area below it. Both are interrupted where nothing was measured.
fn paths(series: &Series, top: f32) -> (String, String) {
    let step = WIDTH / series.0.len().saturating_sub(1).max(1) as f32;
    let points: Vec<_> = series.0.iter().enumerate().map(|(index, value)| (index as f32 * step, *value)).collect();
    let (mut line, mut area) = (String::new(), String::new());
    for run in points.split(|(_, value)| value.is_none()) {
        let Some((first, _)) = run.first() else { continue };
        let mut corners = String::new();
        for (x, value) in run {
            let _ = write!(corners, " {x:.0} {:.0}", HEIGHT * (1.0 - value.unwrap_or_default() / top));
        }
        // A line without length makes a single value visible.
        let _ = write!(line, "M{corners}h0");
        let _ = write!(area, "M{first:.0} {HEIGHT}{corners}V{HEIGHT}z");
    }
    (line, area)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_without_a_value_is_a_gap_and_not_zero() {
        let (line, _) = paths(&Series(vec![Some(0.0), Some(5.0), None, Some(10.0)]), 10.0);
        assert_eq!(line, "M 0 100 200 50h0M 600 0h0");
    }

    #[test]
    fn the_top_of_a_chart_is_a_round_value() {
        for (unit, highest, top) in [
            (Unit::Percent, 0.0, "6%"),
            (Unit::Percent, 130.0, "200%"),
            (Unit::Memory, 67_108_864.0, "64 MiB"),
            (Unit::Memory, 70e6, "96 MiB"),
            (Unit::Seconds, 0.0123, "20 ms"),
            (Unit::BytesPerSecond, 3.1e6, "4 MB/s"),
        ] {
            assert_eq!(unit.format(unit.top(highest)), top, "{unit:?} {highest}");
        }
    }
}
