//! Draws the nodes on a circle, with a line for the path between each two.

use std::collections::BTreeMap;
use std::f32::consts::TAU;

use maud::{Markup, html};
use skep_model::paths::{NodePath, PathKind};

use super::parts::Tone;

/// The coordinates of the drawing. Names are outside of the circle, so it is wider than high.
const WIDTH: f32 = 520.0;
const HEIGHT: f32 = 360.0;
const RADIUS: f32 = 140.0;
const NAME_DISTANCE: f32 = 16.0;
const MAX_NAME_CHARS: usize = 14;

pub(crate) struct MapNode<'a> {
    pub(crate) name: &'a str,
    pub(crate) url: String,
    pub(crate) tone: Tone,
}

pub(crate) fn tone(kind: PathKind) -> Tone {
    match kind {
        PathKind::Direct => Tone::Good,
        PathKind::Relayed => Tone::Warning,
        PathKind::Broken => Tone::Bad,
    }
}

pub(crate) fn describe(path: &NodePath) -> String {
    match path.path {
        PathKind::Direct => "direct".to_owned(),
        PathKind::Relayed => format!("relayed via {}", path.relay),
        PathKind::Broken => "broken".to_owned(),
    }
}

pub(crate) fn draw(nodes: &[MapNode<'_>], paths: &[NodePath]) -> Markup {
    let place = |index: usize, radius: f32| {
        // Two nodes are side by side, and of more the first is at the top.
        let turn = index as f32 / nodes.len() as f32 - if nodes.len() == 2 { 0.25 } else { 0.0 };
        ((WIDTH / 2.0 + radius * (turn * TAU).sin()).round(), (HEIGHT / 2.0 - radius * (turn * TAU).cos()).round())
    };
    html! { div.panel.map {
        svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } role="group" aria-label="Nodes and the paths between them" {
            @for ((from, to), path) in lines(nodes, paths) {
                @let ((x1, y1), (x2, y2)) = (place(from, RADIUS), place(to, RADIUS));
                line class=(tone(path.path)) x1=(x1) y1=(y1) x2=(x2) y2=(y2) { title { (path.from) " to " (path.to) ": " (describe(path)) } }
            }
            @for (index, node) in nodes.iter().enumerate() {
                @let ((x, y), (name_x, name_y)) = (place(index, RADIUS), place(index, RADIUS + NAME_DISTANCE));
                @let anchor = if (name_x - x).abs() < 3.0 { "middle" } else if name_x > x { "start" } else { "end" };
                a class=(node.tone) href=(node.url) {
                    circle cx=(x) cy=(y) r="7" {}
                    text x=(name_x) y=(name_y) text-anchor=(anchor) { (skep_common::shortened(node.name, MAX_NAME_CHARS)) }
                }
            }
        }
        p.legend { span.good { "direct" } span.warning { "relayed" } span.bad { "broken" } }
    } }
}

/// The worse direction of each pair, by the positions of its nodes. The worst come last, so that they are on top.
fn lines<'a>(nodes: &[MapNode<'_>], paths: &'a [NodePath]) -> Vec<((usize, usize), &'a NodePath)> {
    let position = |name: &str| nodes.iter().position(|node| node.name == name);
    let mut worst: BTreeMap<(usize, usize), &NodePath> = BTreeMap::new();
    for path in paths {
        let Some((from, to)) = position(&path.from).zip(position(&path.to)) else { continue };
        let known = worst.entry((from.min(to), from.max(to))).or_insert(path);
        if tone(path.path) < tone(known.path) {
            *known = path;
        }
    }
    let mut lines: Vec<_> = worst.into_iter().collect();
    lines.sort_by_key(|(_, path)| std::cmp::Reverse(tone(path.path)));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pair_has_the_line_of_its_worse_direction() {
        let nodes = ["a", "b", "c"].map(|name| MapNode { name, url: String::new(), tone: Tone::Good });
        let paths = [("a", "b", PathKind::Direct), ("b", "a", PathKind::Broken), ("a", "c", PathKind::Relayed)];
        let paths =
            paths.map(|(from, to, path)| NodePath { from: from.into(), to: to.into(), path, ..Default::default() });
        let drawn: Vec<_> = lines(&nodes, &paths).into_iter().map(|(pair, path)| (pair, path.path)).collect();
        assert_eq!(drawn, [((0, 2), PathKind::Relayed), ((0, 1), PathKind::Broken)]);
    }
}
