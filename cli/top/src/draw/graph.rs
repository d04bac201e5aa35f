//! Sparklines as text. The widget of `ratatui` can't be a cell of a table, and does not fit a series to its width.

use skep_model::history::Series;

const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// A series in `width` characters, each with the highest value of its time. A full bar stands for the maximum of the
/// series, but for at least `min_scale`: an idle service must not look busy.
pub(super) fn sparkline(series: &Series, width: usize, min_scale: f32) -> String {
    let (points, scale) = (&series.0, series.values().fold(min_scale, f32::max));
    let bar = |column: usize| {
        let start = column * points.len() / width;
        let end = ((column + 1) * points.len() / width).max(start + 1);
        let value = points.get(start..end)?.iter().flatten().copied().reduce(f32::max)?;
        Some(BARS[((value / scale * 7.0).round() as usize).min(7)])
    };
    (0..width).map(|column| bar(column).unwrap_or(' ')).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_fills_its_width() {
        for (points, width, min_scale, expected) in [
            (vec![None, Some(0.0), Some(3.0), Some(7.0)], 4, 1.0, " ▁▄█"),
            (vec![None, Some(0.0), Some(7.0), Some(3.0)], 2, 1.0, "▁█"),
            (vec![Some(0.0), Some(7.0)], 4, 14.0, "▁▁▅▅"),
            (vec![Some(f32::NAN), Some(-1.0), Some(f32::INFINITY)], 3, 0.0, "▁▁▁"),
            (vec![], 2, 1.0, "  "),
        ] {
            assert_eq!(sparkline(&Series(points), width, min_scale), expected);
        }
    }
}
