//! Shows the stored results of `make sim-scale` as tables and plots. Measures nothing.

use std::fmt::Write as _;
use std::fs;

use anyhow::{Context, Result};
use plotters::prelude::*;
use serde::Deserialize;

use crate::report::{directory, replace_section};

/// The nodes of the runs that the plots show. Each has 100 tasks.
const NODES: [u32; 3] = [100, 1000, 10_000];
/// The run with tasks that no node can take.
const WAITING: &str = "scale-100-10000-300000.json";
const COLOURS: [RGBColor; 3] = [RGBColor(0, 114, 178), RGBColor(213, 94, 0), RGBColor(0, 158, 115)];

/// The parts of `sim-scale`'s output that are shown.
#[derive(Deserialize)]
struct Run {
    origin: String,
    nodes: f64,
    tasks: f64,
    table: String,
    phases: Vec<Phase>,
}

#[derive(Deserialize)]
struct Phase {
    id: String,
    seconds: f64,
    leader_cpu_seconds: f64,
    megabytes: f64,
}

/// A name, the id of a phase, and its value.
type Series = (&'static str, &'static str, fn(&Phase) -> f64);

pub(crate) fn show() -> Result<()> {
    let runs = NODES.iter().map(|nodes| read(&format!("scale-{nodes}-{}-0.json", nodes * 100)));
    let runs = runs.collect::<Result<Vec<_>>>()?;
    let placement: [Series; 3] = [
        ("until all tasks run (s)", "place", |phase| phase.seconds),
        ("CPU time of the leader (s)", "place", |phase| phase.leader_cpu_seconds),
        ("peak memory of a manager (MB)", "place", |phase| phase.megabytes),
    ];
    plot("tasks", "Placing 100 tasks on each node", &runs, |run| run.tasks, &placement)?;
    let operation: [Series; 3] = [
        ("idle leader (% of a core)", "idle", |phase| 100.0 * phase.leader_cpu_seconds / phase.seconds),
        ("1 % of the nodes lost, until their tasks run (s)", "lose", |phase| phase.seconds),
        ("all nodes reconnect (s)", "reconnect", |phase| phase.seconds),
    ];
    plot("nodes", "A cluster with 100 tasks on each node", &runs, |run| run.nodes, &operation)?;
    let mut text = "Made by `make sim-scale NODES=… TASKS=…`, and shown by `make bench PART=growth`. The three managers and all simulated nodes \
                    share one machine. Memory is the resident peak, with what the allocator keeps after a burst. Another manager than the \
                    leader answers the lists.\n\n![Time and memory over the number of tasks](benchmarks/tasks.svg)\n\
                    ![Idle CPU time and recovery over the number of nodes](benchmarks/nodes.svg)\n"
        .to_owned();
    for run in &runs {
        write!(text, "\n### {} nodes\n\n{}\n{}.\n", run.nodes, run.table, run.origin)?;
    }
    for (heading, file) in [("Tasks that wait", WAITING), ("Real and simulated nodes", "agents.json")] {
        if !directory().join(file).exists() {
            write!(text, "\n### {heading}\n\nNot measured yet.\n")?;
            continue;
        }
        let run = read(file)?;
        write!(text, "\n### {heading}\n\n{}\n{}.\n", run.table, run.origin)?;
    }
    replace_section("Many nodes and tasks", &text)
}

fn read(file: &str) -> Result<Run> {
    let content =
        fs::read(directory().join(file)).with_context(|| format!("{file} is missing; run: make bench-scale"))?;
    serde_json::from_slice(&content).with_context(|| file.to_owned())
}

/// Draws `NAME.svg`, with logarithmic axes. `name` also labels the horizontal one.
fn plot(name: &str, title: &str, runs: &[Run], size: fn(&Run) -> f64, series: &[Series]) -> Result<()> {
    let points = |(_, id, value): &Series| -> Vec<(f64, f64)> {
        let point = |run| Some((size(run), value(run.phases.iter().find(|phase| phase.id == *id)?)));
        runs.iter().filter_map(point).collect()
    };
    let span = |of: fn((f64, f64)) -> f64, margin: f64| {
        let values = || series.iter().flat_map(points).map(of);
        (values().fold(f64::MAX, f64::min) / margin..values().fold(0.0, f64::max) * margin).log_scale()
    };
    let path = directory().join(format!("{name}.svg"));
    let area = SVGBackend::new(&path, (720, 400)).into_drawing_area();
    area.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&area);
    chart.caption(title, ("sans-serif", 22)).margin(16).x_label_area_size(44).y_label_area_size(50);
    let mut chart = chart.build_cartesian_2d(span(|(x, _)| x, 1.4), span(|(_, y)| y, 4.0))?;
    let (label, font) = (|value: &f64| format!("{}", (value * 10.0).round() / 10.0), ("sans-serif", 15));
    let mut mesh = chart.configure_mesh();
    mesh.x_desc(name)
        .max_light_lines(0)
        .label_style(font)
        .x_label_formatter(&label)
        .y_label_formatter(&label)
        .draw()?;
    for (line, colour) in series.iter().zip(COLOURS) {
        let style = colour.filled().stroke_width(2);
        let drawn = chart.draw_series(LineSeries::new(points(line), style).point_size(3))?;
        drawn.label(line.0).legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style));
    }
    chart.configure_series_labels().position(SeriesLabelPosition::UpperLeft).label_font(font).draw()?;
    Ok(area.present()?)
}
