//! How far charts and logs reach back.

use maud::{Markup, html};
use serde::Deserialize;
use skep_model::history::HistoryQuery;

/// Points of a chart, and of a sparkline.
const POINTS: u32 = 90;
const SPARKLINE_POINTS: u32 = 30;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, strum::Display, strum::VariantArray)]
pub(crate) enum Range {
    #[default]
    #[serde(rename = "15m")]
    #[strum(to_string = "15m")]
    Quarter,
    #[serde(rename = "1h")]
    #[strum(to_string = "1h")]
    Hour,
    #[serde(rename = "24h")]
    #[strum(to_string = "24h")]
    Day,
    #[serde(rename = "7d")]
    #[strum(to_string = "7d")]
    Week,
    #[serde(rename = "30d")]
    #[strum(to_string = "30d")]
    Month,
}

/// The query of a screen with charts.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Window {
    pub(crate) range: Range,
}

impl Range {
    pub(crate) const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    pub(crate) fn seconds(self) -> u32 {
        match self {
            Self::Quarter => 15 * 60,
            Self::Hour => 3600,
            Self::Day => 86_400,
            Self::Week => 7 * 86_400,
            Self::Month => 30 * 86_400,
        }
    }

    pub(crate) fn query(self) -> HistoryQuery {
        HistoryQuery { range: self.seconds(), points: POINTS, ..HistoryQuery::default() }
    }

    /// Links that show the same screen with each range.
    pub(crate) fn chooser(self) -> Markup {
        html! {
            div.segments role="group" aria-label="Time range" {
                @for &range in Self::ALL {
                    a href={ "?range=" (range) } data-in-place aria-current=[(range == self).then_some("true")] { (range) }
                }
            }
        }
    }
}

/// The last five minutes, so that the newest point is the present value.
pub(crate) fn recent() -> HistoryQuery {
    HistoryQuery { range: SPARKLINE_POINTS * 10, points: SPARKLINE_POINTS, ..HistoryQuery::default() }
}
