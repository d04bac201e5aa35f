//! Aligns cells in columns, and chooses the columns that fit on a terminal. Pure.

use console::{measure_text_width, truncate_str};
use skep_common::text;

use super::{Column, Priority};
use crate::ui::style::Tone;

/// Docker's layout: three spaces between columns, each at least ten characters wide with them.
const GAP: usize = 3;
const MIN_WIDTH: usize = 10 - GAP;
/// The spaces between columns if Docker's layout does not fit.
const NARROW_GAP: usize = 2;

/// A table in Docker's layout, without colours.
pub(crate) fn plain(header: Vec<String>, rows: Vec<Vec<String>>) -> String {
    // Images choose some of the texts.
    let printable = |row: Vec<String>| row.iter().map(|cell| text::lines(cell)).collect();
    let lines: Vec<Vec<String>> = std::iter::once(header).chain(rows).map(printable).collect();
    // Like Docker, count characters: scripts cut the lines at the positions of the headers.
    let count = |cell: &str| cell.chars().count();
    let widths: Vec<usize> = widths(&lines, count).into_iter().map(|width| width.max(MIN_WIDTH) + GAP).collect();
    lines.iter().map(|line| join(line, &widths, count) + "\n").collect()
}

/// A table without colours and with narrow gaps. Its lines are cut at `limit`.
pub(crate) fn narrow(header: Vec<String>, rows: Vec<Vec<String>>, limit: usize) -> String {
    let printable = |row: Vec<String>| row.iter().map(|cell| text::line(cell, usize::MAX)).collect();
    let lines: Vec<Vec<String>> = std::iter::once(header).chain(rows).map(printable).collect();
    let widths: Vec<usize> = widths(&lines, measure_text_width).into_iter().map(|width| width + NARROW_GAP).collect();
    let cut = |line: String| truncate_str(&line, limit, "…").into_owned();
    lines.iter().map(|line| cut(join(line, &widths, measure_text_width)) + "\n").collect()
}

/// A table for a terminal or a pipe.
pub(super) struct StyledTable {
    pub(super) text: String,
    /// The headers of the columns that have content, and did not fit.
    pub(super) dropped: Vec<&'static str>,
}

/// A table with colours, if they are enabled. With a `limit`, no line is wider than that.
pub(super) fn styled(columns: &[&Column], rows: Vec<Vec<String>>, limit: Option<usize>) -> StyledTable {
    let header = columns.iter().map(|column| column.header.to_owned()).collect();
    let printable = |cell: &String| if limit.is_some() { text::line(cell, usize::MAX) } else { text::lines(cell) };
    let rows = rows.iter().map(|row| row.iter().map(printable).collect());
    let lines: Vec<Vec<String>> = std::iter::once(header).chain(rows).collect();
    let measure = |cell: &str| match limit {
        Some(_) => measure_text_width(cell),
        None => console::strip_ansi_codes(cell).chars().count(),
    };
    let whole = widths(&lines, measure);
    let usual = |column: &Column| limit.and(column.usual_width).unwrap_or(usize::MAX);
    let mut natural: Vec<usize> = columns.iter().zip(&whole).map(|(column, width)| usual(column).min(*width)).collect();
    let mut roomy: Vec<usize> = natural.iter().map(|width| MIN_WIDTH.max(*width)).collect();
    let uncut: Vec<usize> = whole.iter().map(|width| MIN_WIDTH.max(*width)).collect();
    let is_empty = |index: usize| lines[1..].iter().all(|row| row[index].is_empty());
    // Empty columns go before anything else is cut or left out.
    if lines.len() > 1 && limit.is_some_and(|limit| total(&uncut, GAP) > limit) {
        for index in (0..columns.len()).filter(|index| is_empty(*index)) {
            (natural[index], roomy[index]) = (0, 0);
        }
    }
    let (gap, mut widths) = match limit {
        Some(limit) if total(&roomy, GAP) > limit => (NARROW_GAP, fit(columns, &natural, limit)),
        _ => (GAP, roomy),
    };
    let shown: Vec<usize> = (0..columns.len()).filter(|index| widths[*index] > 0).collect();
    for &index in &shown {
        let room = limit.unwrap_or(0).saturating_sub(total(&widths, gap));
        widths[index] += room.min(whole[index].saturating_sub(widths[index]));
    }
    let padded: Vec<usize> = shown.iter().map(|index| widths[*index] + gap).collect();
    let mut out = String::new();
    for (number, line) in lines.iter().enumerate() {
        let cell = |&index: &usize| {
            let own = || columns[index].tone.map_or(Tone::Plain, |tone| tone(&line[index]));
            let tone = if number == 0 { Tone::Heading } else { own() };
            let width = limit.map_or(usize::MAX, |_| widths[index]);
            if number > 0 && columns[index].keeps_end {
                tone.paint(without_middle(&line[index], width))
            } else {
                tone.paint(truncate_str(&line[index], width, "…"))
            }
        };
        out += &join(&shown.iter().map(cell).collect::<Vec<_>>(), &padded, measure);
        out.push('\n');
    }
    let dropped = (0..columns.len()).filter(|index| widths[*index] == 0 && !is_empty(*index));
    StyledTable { text: out, dropped: dropped.map(|index| columns[index].header).collect() }
}

/// Cuts a text to `width`: a third is its start with `…`, the rest is its end.
fn without_middle(text: &str, width: usize) -> String {
    if measure_text_width(text) <= width {
        return text.to_owned();
    }
    let start = truncate_str(text, width.div_ceil(3), "…");
    let room = width.saturating_sub(measure_text_width(&start));
    let ends = text.char_indices().rev().map(|(at, _)| &text[at..]);
    let end = ends.take_while(|end| measure_text_width(end) <= room).last().unwrap_or_default();
    format!("{start}{end}")
}

/// The width of each column on a narrow terminal; 0 for those that are left out.
fn fit(columns: &[&Column], natural: &[usize], limit: usize) -> Vec<usize> {
    let shortest = |index: usize| columns[index].min_width.map_or(natural[index], |width| width.min(natural[index]));
    let mut order: Vec<usize> = (0..columns.len()).collect();
    order.sort_by_key(|index| columns[*index].priority);

    let (mut widths, mut shortened) = (vec![0; columns.len()], vec![0; columns.len()]);
    for index in order {
        (widths[index], shortened[index]) = (natural[index], shortest(index));
        let is_kept = match columns[index].priority {
            Priority::Essential => true,
            Priority::Normal => total(&shortened, NARROW_GAP) <= limit,
            Priority::Low => total(&widths, NARROW_GAP) <= limit,
        };
        // A table has at least one column.
        if !is_kept && widths.iter().filter(|width| **width > 0).count() > 1 {
            (widths[index], shortened[index]) = (0, 0);
        }
    }
    // Essential columns are cut below their minimum only if nothing else helps.
    for floor in [shortened, vec![1; columns.len()]] {
        while total(&widths, NARROW_GAP) > limit
            && let Some(widest) =
                (0..widths.len()).filter(|column| widths[*column] > floor[*column]).max_by_key(|column| widths[*column])
        {
            widths[widest] -= 1;
        }
    }
    widths
}

/// The width of the widest cell of each column.
fn widths(lines: &[Vec<String>], measure: impl Fn(&str) -> usize) -> Vec<usize> {
    let columns = lines.iter().map(Vec::len).max().unwrap_or(0);
    let widest = |index| lines.iter().filter_map(|line| line.get(index)).map(|cell: &String| measure(cell)).max();
    (0..columns).map(|index| widest(index).unwrap_or(0)).collect()
}

/// The width of a line.
fn total(widths: &[usize], gap: usize) -> usize {
    widths.iter().filter(|width| **width > 0).map(|width| width + gap).sum::<usize>().saturating_sub(gap)
}

/// Pads all cells but the last to their widths.
fn join(cells: &[String], widths: &[usize], measure: impl Fn(&str) -> usize) -> String {
    let Some((last, others)) = cells.split_last() else { return String::new() };
    let pad = |(cell, width): (&String, &usize)| cell.clone() + &" ".repeat(width.saturating_sub(measure(cell)));
    others.iter().zip(widths).map(pad).collect::<String>() + last
}
