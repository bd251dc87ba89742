//! Prints metric curves as a table, CSV or JSON.

use std::fmt::{self, Write};

use api::display::escape_csv_cell;
use history::curves::{Curve, CurvePoint, RunCurves};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use crate::output;

const CSV_HEADER: &str = "run,variant,metric,rank,generation,step,time_ms,value,replaced";
/// The number of CSV lines to print at once.
const CSV_LINES_PER_WRITE: usize = 4_096;

/// Explains why a run has no curves. Returns `None` if it has metrics or known gaps.
pub(super) fn empty_run_note(run: &RunCurves) -> Option<&'static str> {
    (run.metric_names.is_empty() && run.gaps.is_empty()).then_some(match run.state.is_terminal() {
        true if run.has_streams => "it has no points: none were reported",
        true => "it has no points: it has not run, its hosts could not write to the store, or it ran with a release that did not keep them",
        false => "it has no points yet",
    })
}

/// Formats a time in UTC, such as "2026-12-26 07:10:33".
pub(super) fn format_timestamp(time_ms: u64) -> String {
    let Ok(datetime) = time::OffsetDateTime::from_unix_timestamp((time_ms / 1_000) as i64) else {
        return format!("{time_ms} ms");
    };
    format!(
        "{} {:02}:{:02}:{:02}",
        datetime.date(),
        datetime.hour(),
        datetime.minute(),
        datetime.second()
    )
}

/// Formats a whole number exactly, and rounds other values to a few digits.
pub(super) fn format_value(value: f64) -> String {
    match value.fract() == 0.0 && value.abs() < 1e12 {
        true => value.to_string(),
        false => output::format_metric(value),
    }
}

/// Prints one row for each curve, omitting empty columns.
pub(super) fn print_table(runs: &[RunCurves]) {
    let header =
        ["run", "metric", "variant", "rank", "last", "step", "min", "max", "points", "nan/inf"];
    let format_row = |run: &RunCurves, curve: &Curve| {
        let format_or_dash = |value: Option<f64>| value.map_or("-".into(), format_value);
        let step = curve.last.filter(|_| curve.has_steps).map(|last| last.step.to_string());
        [
            if runs.len() > 1 { run.label.clone() } else { String::new() },
            curve.metric.clone(),
            curve.variant.clone(),
            curve.rank.to_string(),
            format_or_dash(curve.last.map(|last| last.value)),
            step.unwrap_or_default(),
            format_or_dash(curve.extremes.map(|(min, _)| min)),
            format_or_dash(curve.extremes.map(|(_, max)| max)),
            curve.count.to_string(),
            if curve.non_finite_count > 0 {
                curve.non_finite_count.to_string()
            } else {
                String::new()
            },
        ]
    };

    let mut rows: Vec<_> = runs
        .iter()
        .flat_map(|run| run.curves.iter().map(move |curve| format_row(run, curve)))
        .collect();
    // Sort by metric, so that the runs can be compared in adjacent rows.
    rows.sort_by(|a, b| a[1].cmp(&b[1]));

    let is_used = |column: &usize| rows.iter().any(|row| !row[*column].is_empty());
    let used_columns: Vec<usize> = (0..header.len()).filter(is_used).collect();
    let header: Vec<_> = used_columns.iter().map(|column| header[*column]).collect();
    let select_used_cells =
        |row: &[String; 10]| used_columns.iter().map(|column| row[*column].clone()).collect();
    output::print_table(&header, rows.iter().map(select_used_cells).collect(), "no points");
}

/// Prints curves as CSV, with a single header line.
#[derive(Default)]
pub(super) struct CsvPrinter {
    has_header: bool,
}

impl CsvPrinter {
    pub(super) fn print(&mut self, run: &RunCurves, curve: &Curve) {
        self.ensure_header();
        let labels = [&run.label, &curve.variant, &curve.metric]
            .map(|text| escape_csv_cell(&output::sanitize(text)))
            .join(",");
        let line_prefix = format!("\n{labels},{},", curve.rank);

        for points in curve.points.chunks(CSV_LINES_PER_WRITE) {
            let mut lines = String::new();
            for CurvePoint { step, time_ms, value, generation, is_replaced } in points {
                let step: &dyn fmt::Display = if curve.has_steps { step } else { &"" };
                // `{:?}` is exact, and short for huge and tiny values. Writing to a string cannot fail.
                let _ = write!(
                    lines,
                    "{line_prefix}{generation},{step},{time_ms},{value:?},{is_replaced}"
                );
            }
            // Skip the leading newline.
            output::print_line(&lines[1..]);
        }
    }

    /// Prints the header unless it has already been printed.
    pub(super) fn ensure_header(&mut self) {
        if !std::mem::replace(&mut self.has_header, true) {
            output::print_line(CSV_HEADER);
        }
    }
}

/// A float that is written as a number, or as one of the strings `NaN`, `inf` and `-inf`.
struct JsonFloat(f64);

impl Serialize for JsonFloat {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0.is_finite() {
            true => serializer.serialize_f64(self.0),
            false => serializer.collect_str(&self.0),
        }
    }
}

#[derive(Serialize)]
struct RunJson<'a> {
    #[serde(flatten)]
    run: Value,
    curves: Vec<CurveJson<'a>>,
}

/// A curve's summary and, on request, its points as columns.
#[derive(Serialize)]
struct CurveJson<'a> {
    metric: &'a str,
    variant: &'a str,
    rank: u32,
    count: u64,
    not_finite: u64,
    replaced: u64,
    min: Option<f64>,
    max: Option<f64>,
    last: Option<JsonFloat>,
    last_step: Option<i64>,
    last_time_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    steps: Option<Vec<i64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    times_ms: Option<Vec<u64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    values: Option<Vec<JsonFloat>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    generations: Option<Vec<u32>>,
}

impl<'a> CurveJson<'a> {
    fn new(curve: &'a Curve, include_points: bool) -> Self {
        let points = || include_points.then(|| curve.points.iter());
        let (min, max) = curve.extremes.unzip();
        Self {
            metric: &curve.metric,
            variant: &curve.variant,
            rank: curve.rank,
            count: curve.count,
            not_finite: curve.non_finite_count,
            replaced: curve.replaced_count,
            min,
            max,
            last: curve.last.map(|last| JsonFloat(last.value)),
            last_step: curve.last.filter(|_| curve.has_steps).map(|last| last.step),
            last_time_ms: curve.last.map(|last| last.time_ms),
            steps: points()
                .filter(|_| curve.has_steps)
                .map(|it| it.map(|point| point.step).collect()),
            times_ms: points().map(|it| it.map(|point| point.time_ms).collect()),
            values: points().map(|it| it.map(|point| JsonFloat(point.value)).collect()),
            generations: points().map(|it| it.map(|point| point.generation).collect()),
        }
    }
}

/// Prints one JSON document for a run.
pub(super) fn print_json(run: &RunCurves, include_points: bool) {
    let document = RunJson {
        run: json!({
            "name": run.name, "id": run.id, "kind": run.kind, "state": run.state, "note": empty_run_note(run), "gaps": run.gaps,
        }),
        curves: run.curves.iter().map(|curve| CurveJson::new(curve, include_points)).collect(),
    };
    output::print_json(&document);
}
