//! Draws boxes and arrows in columns, so that each arrow points to the right.

use maud::{Markup, html};

use super::parts::{Badge, Tone};

const BOX_WIDTH: usize = 132;
const BOX_HEIGHT: usize = 52;
const COLUMN: usize = BOX_WIDTH + 40;
const ROW: usize = BOX_HEIGHT + 12;
/// What fits into a box.
const MAX_CHARS: usize = 16;

pub(crate) struct Vertex {
    pub(crate) name: String,
    pub(crate) url: String,
    /// `None`: an address, at which traffic enters.
    pub(crate) state: Option<Badge>,
}

/// `arrows` has positions in `vertices`.
pub(crate) fn draw(vertices: &[Vertex], arrows: &[(usize, usize)]) -> Markup {
    let places: Vec<_> = arrange(vertices.len(), arrows).iter().map(|(x, y)| (x * COLUMN + 1, y * ROW + 1)).collect();
    let width = places.iter().map(|(x, _)| x + BOX_WIDTH + 1).max().unwrap_or_default();
    let height = places.iter().map(|(_, y)| y + BOX_HEIGHT + 1).max().unwrap_or_default();
    html! {
        div.panel.diagram tabindex="0" role="group" aria-label="Services, with arrows to those that they depend on" {
            svg width=(width) height=(height) {
                @for &(from, to) in arrows { path.arrow d=(arrow(places[from], places[to])) {} }
                @for (vertex, (x, y)) in vertices.iter().zip(&places) {
                    foreignObject x=(x) y=(y) width=(BOX_WIDTH) height=(BOX_HEIGHT) {
                        a.vertex.entry[vertex.state.is_none()].(vertex.state.as_ref().map_or(Tone::Idle, |state| state.0)) href=(vertex.url) title=(vertex.name) {
                            strong { (skep_common::shortened(&vertex.name, MAX_CHARS)) }
                            @if let Some(state) = &vertex.state { (state) }
                        }
                    }
                }
            }
        }
    }
}

fn arrow(from: (usize, usize), to: (usize, usize)) -> String {
    let (x1, y1, x2, y2) = (from.0 + BOX_WIDTH, from.1 + BOX_HEIGHT / 2, to.0.saturating_sub(3), to.1 + BOX_HEIGHT / 2);
    let bend = x2.saturating_sub((COLUMN - BOX_WIDTH) / 2);
    format!("M{x1} {y1}H{}C{bend} {y1} {bend} {y2} {x2} {y2}m-5-4 5 4-5 4", x2.saturating_sub(COLUMN - BOX_WIDTH - 3))
}

/// The column and the row of each vertex. An arrow that skips columns keeps its row free in them.
fn arrange(vertices: usize, arrows: &[(usize, usize)]) -> Vec<(usize, usize)> {
    let mut columns = vec![0; vertices];
    // The longest path has fewer arrows than there are vertices. The bound also ends a cycle.
    for _ in 0..vertices {
        for &(from, to) in arrows {
            columns[to] = columns[to].max(columns[from] + 1).min(vertices);
        }
    }
    // A vertex at which no arrow ends moves next to its nearest target.
    for vertex in (0..vertices).filter(|vertex| arrows.iter().all(|(_, to)| to != vertex)) {
        let nearest = arrows.iter().filter(|(from, _)| *from == vertex).map(|(_, to)| columns[*to]).min();
        columns[vertex] = nearest.map_or(0, |column| column.saturating_sub(1));
    }
    let mut waiting: Vec<usize> = (0..vertices).collect();
    let (mut rows, mut taken) = (vec![0; vertices], Vec::new());
    // Fewer arrows cross if the vertices of a column have the order of their lowest callers.
    let rank = |vertex: usize, rows: &[usize]| {
        let lowest_caller = arrows.iter().filter(|(_, to)| *to == vertex).map(|(from, _)| rows[*from]).max();
        (columns[vertex], !arrows.iter().any(|(from, _)| *from == vertex), lowest_caller.unwrap_or(usize::MAX))
    };
    while let Some(next) = (0..waiting.len()).min_by_key(|&index| rank(waiting[index], &rows)) {
        let vertex = waiting.remove(next);
        let callers = arrows.iter().filter(|(_, to)| *to == vertex).map(|(from, _)| rows[*from]);
        let targets = arrows.iter().filter(|(from, _)| *from == vertex).map(|(_, to)| columns[*to]);
        let needed = columns[vertex]..targets.max().unwrap_or_default().max(columns[vertex] + 1);
        let is_free = |row: &usize| needed.clone().all(|column| !taken.contains(&(column, *row)));
        rows[vertex] = (callers.min().unwrap_or_default()..).find(is_free).unwrap_or_default();
        taken.extend(needed.map(|column| (column, rows[vertex])));
    }
    columns.into_iter().zip(rows).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_box_lies_on_an_arrow() {
        // A web server, an API, a database that both use, and a service without dependencies.
        assert_eq!(arrange(4, &[(0, 1), (1, 2), (0, 2)]), [(0, 0), (1, 1), (2, 0), (0, 1)]);
        // The cache comes first, because the API has a second caller below.
        assert_eq!(arrange(4, &[(0, 1), (0, 2), (3, 1)]), [(0, 0), (1, 1), (1, 0), (0, 1)]);
    }
}
