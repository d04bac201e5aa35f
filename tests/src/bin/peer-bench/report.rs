//! Keeps raw results, and writes them into the document.

use std::path::{Path, PathBuf};
use std::{fmt, fs};

use anyhow::{Context, Result};
use serde::Serialize;

/// The samples of several contestants. Shown as a table.
#[derive(Debug, Serialize)]
pub(crate) struct Comparison {
    /// Skep first.
    contestants: Vec<String>,
    rows: Vec<Row>,
}

#[derive(Debug, Serialize)]
struct Row {
    what: String,
    /// For each contestant, the value of each round.
    samples: Vec<Vec<f64>>,
}

/// Shown as the median, with the range if there is one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Summary {
    pub(crate) least: f64,
    pub(crate) median: f64,
    pub(crate) most: f64,
}

impl Comparison {
    /// Measures the contestants in turns. `measure` returns the values of `rows`.
    pub(crate) fn measure<C: fmt::Display>(
        rounds: usize,
        rows: &[&str],
        contestants: &[C],
        measure: impl Fn(&C) -> Result<Vec<f64>>,
    ) -> Result<Self> {
        let row = |what: &&str| Row { what: (*what).to_owned(), samples: vec![Vec::new(); contestants.len()] };
        let mut rows: Vec<Row> = rows.iter().map(row).collect();
        for (column, contestant) in (0..rounds).flat_map(|_| contestants.iter().enumerate()) {
            let values = measure(contestant).with_context(|| contestant.to_string())?;
            eprintln!("{contestant}: {values:.3?}");
            rows.iter_mut().zip(values).for_each(|(row, value)| row.samples[column].push(value));
        }
        Ok(Self { contestants: contestants.iter().map(C::to_string).collect(), rows })
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (names, peers) = (&self.contestants, self.contestants[1..].join("; "));
        writeln!(f, "| what | {} | {peers} / Skep |\n|{}", names.join(" | "), "---|".repeat(names.len() + 2))?;
        for Row { what, samples } in &self.rows {
            let all: Vec<Summary> = samples.iter().map(|values| Summary::of(values)).collect();
            let cells: Vec<String> = all.iter().map(Summary::to_string).collect();
            let ratios: Vec<String> =
                all[1..].iter().map(|peer| format!("{:.2}", peer.median / all[0].median)).collect();
            writeln!(f, "| {what} | {} | {} |", cells.join(" | "), ratios.join("; "))?;
        }
        Ok(())
    }
}

impl Summary {
    /// There has to be a value.
    pub(crate) fn of(values: &[f64]) -> Self {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        Self { least: sorted[0], median: sorted[sorted.len() / 2], most: sorted[sorted.len() - 1] }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { least, median, most } = self;
        let decimals = if *median < 100.0 { 2 } else { 0 };
        write!(f, "{median:.decimals$}")?;
        if least < most { write!(f, " ({least:.decimals$} to {most:.decimals$})") } else { Ok(()) }
    }
}

/// The directory of raw results and plots.
pub(crate) fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/benchmarks")
}

/// Stores the raw results of a part, and replaces its section. `text` continues "Made by `make bench PART=...`: ".
pub(crate) fn publish(part: &str, heading: &str, text: &str, raw: &impl Serialize) -> Result<()> {
    let origin = skep_tests::origin_of_results()?;
    let stored = serde_json::json!({ "origin": origin, "results": raw });
    fs::write(directory().join(format!("{part}.json")), format!("{stored}\n"))?;
    let footer = format!("{origin}. [Raw results](benchmarks/{part}.json).");
    replace_section(heading, &format!("Made by `make bench PART={part}`: {text}\n{footer}\n"))
}

/// Prints `text`, and puts it below a heading of the document.
pub(crate) fn replace_section(heading: &str, text: &str) -> Result<()> {
    println!("{text}");
    let (path, heading) = (directory().with_extension("md"), format!("## {heading}\n"));
    let document = fs::read_to_string(&path)?;
    let (before, rest) =
        document.split_once(&heading).with_context(|| format!("{} lacks {heading}", path.display()))?;
    let after = rest.find("\n## ").map_or("", |at| &rest[at..]);
    Ok(fs::write(&path, format!("{before}{heading}\n{text}{after}"))?)
}

/// Puts `text` between the two markers of a part in the README.
pub(crate) fn replace_in_readme(part: &str, text: &str) -> Result<()> {
    let path = directory().join("../../README.md");
    let (start, end) = (format!("<!-- make bench PART={part} -->\n"), format!("<!-- end of {part} -->\n"));
    let readme = fs::read_to_string(&path)?;
    let (before, rest) = readme.split_once(&start).with_context(|| format!("README.md lacks {start}"))?;
    let (_, after) = rest.split_once(&end).with_context(|| format!("README.md lacks {end}"))?;
    Ok(fs::write(&path, format!("{before}{start}\n{text}\n{end}{after}"))?)
}
