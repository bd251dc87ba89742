//! Curves as a table, as CSV and as JSON.

use std::fmt;

use api::shown::csv_cell;
use history::curves::{Curve, Point, Run};
use serde_json::json;

use crate::output;

const CSV_HEADER: &str = "run,variant,metric,rank,generation,step,time_ms,value,replaced";
/// Lines of CSV that are printed together.
const CSV_LINES: usize = 4_096;

/// Why a run has no curves.
pub(super) fn note(run: &Run) -> Option<&'static str> {
    (run.names.is_empty() && run.gaps.is_empty()).then_some(match run.state.is_terminal() {
        true if run.has_streams => "it has no points: it has reported none",
        true => "it has no points: it has not run, its hosts could not write to the store, or it ran with a release that did not keep them",
        false => "it has no points yet",
    })
}

/// "2026-12-26 07:10:33", in UTC.
pub(super) fn clock(time_ms: u64) -> String {
    let Ok(at) = time::OffsetDateTime::from_unix_timestamp((time_ms / 1_000) as i64) else {
        return format!("{time_ms} ms");
    };
    format!("{} {:02}:{:02}:{:02}", at.date(), at.hour(), at.minute(), at.second())
}

/// A value with a few digits.
pub(super) fn short(value: f64) -> String {
    match value.fract() == 0.0 && value.abs() < 1e12 {
        true => value.to_string(),
        false => output::metric(value),
    }
}

/// One row for each curve. Columns that would be empty are left out.
pub(super) fn table(runs: &[Run]) {
    let header =
        ["run", "metric", "variant", "rank", "last", "step", "min", "max", "points", "nan/inf"];
    let row = |run: &Run, curve: &Curve| {
        let number = |value: Option<f64>| value.map_or("-".into(), short);
        let step = curve.last.filter(|_| curve.has_steps).map(|last| last.step.to_string());
        [
            if runs.len() > 1 { run.label.clone() } else { String::new() },
            curve.metric.clone(),
            curve.variant.clone(),
            curve.rank.to_string(),
            number(curve.last.map(|last| last.value)),
            step.unwrap_or_default(),
            number(curve.extremes.map(|(min, _)| min)),
            number(curve.extremes.map(|(_, max)| max)),
            curve.count.to_string(),
            if curve.not_finite > 0 { curve.not_finite.to_string() } else { String::new() },
        ]
    };
    let mut rows: Vec<_> =
        runs.iter().flat_map(|run| run.curves.iter().map(move |curve| row(run, curve))).collect();
    // Runs are compared metric by metric.
    rows.sort_by(|a, b| a[1].cmp(&b[1]));
    let is_used = |column: &usize| rows.iter().any(|row| !row[*column].is_empty());
    let used: Vec<usize> = (0..header.len()).filter(is_used).collect();
    let header: Vec<_> = used.iter().map(|column| header[*column]).collect();
    let cells = |row: &[String; 10]| used.iter().map(|column| row[*column].clone()).collect();
    output::table(&header, rows.iter().map(cells).collect(), "no points");
}

/// Prints the header before the first line.
#[derive(Default)]
pub(super) struct Csv {
    has_header: bool,
}

impl Csv {
    pub(super) fn print(&mut self, run: &Run, curve: &Curve) {
        self.finish();
        let texts = [&run.label, &curve.variant, &curve.metric]
            .map(|text| csv_cell(&output::cell(text)))
            .join(",");
        let start = format!("\n{texts},{},", curve.rank);
        for points in curve.points.chunks(CSV_LINES) {
            let mut lines = String::new();
            for Point { step, time_ms, value, generation, is_replaced } in points {
                let step: &dyn fmt::Display = if curve.has_steps { step } else { &"" };
                // `{:?}` is exact, and short for huge and tiny values. `write!` would run unoptimised code.
                lines += &format!("{start}{generation},{step},{time_ms},{value:?},{is_replaced}");
            }
            output::line(&lines[1..]);
        }
    }

    /// Prints the header if there was no line.
    pub(super) fn finish(&mut self) {
        if !std::mem::replace(&mut self.has_header, true) {
            output::line(CSV_HEADER);
        }
    }
}

/// A value in JSON: a number, or one of the texts `NaN`, `inf` and `-inf`.
struct Number(f64);

impl fmt::Debug for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_finite() { self.0.fmt(f) } else { write!(f, "\"{}\"", self.0) }
    }
}

/// Prints one document for a run. Numbers and their lists are written with `{:?}`, which is JSON for them, because
/// this crate is not optimised, and the standard library is.
pub(super) fn json(run: &Run, has_points: bool) {
    let curve = |curve: &Curve| {
        let Curve { rank, count, not_finite, replaced, last, extremes, points, .. } = curve;
        let (metric, variant) = (json!(curve.metric), json!(curve.variant));
        let (min, max) = extremes.unzip();
        let [min, max] = [min, max].map(or_null);
        let step = or_null(last.filter(|_| curve.has_steps).map(|last| last.step));
        let time_ms = or_null(last.map(|last| last.time_ms));
        let last = or_null(last.map(|last| Number(last.value)));
        let mut text = format!(
            r#"{{"metric":{metric},"variant":{variant},"rank":{rank},"count":{count},"not_finite":{not_finite},"#
        );
        text += &format!(
            r#""replaced":{replaced},"min":{min},"max":{max},"last":{last},"last_step":{step},"last_time_ms":{time_ms}"#
        );
        if has_points {
            if curve.has_steps {
                column(&mut text, "steps", points, |point| point.step);
            }
            column(&mut text, "times_ms", points, |point| point.time_ms);
            column(&mut text, "values", points, |point| Number(point.value));
            column(&mut text, "generations", points, |point| point.generation);
        }
        text + "}"
    };
    let curves = run.curves.iter().map(curve).collect::<Vec<_>>().join(",");
    let head = json!({
        "name": run.name, "id": run.id, "kind": run.kind, "state": run.state, "note": note(run), "gaps": run.gaps,
    });
    let head = head.to_string();
    output::line(&format!(r#"{},"curves":[{curves}]}}"#, &head[..head.len() - 1]));
}

fn or_null(number: Option<impl fmt::Debug>) -> String {
    number.map_or("null".into(), |number| format!("{number:?}"))
}

fn column<T: fmt::Debug>(text: &mut String, name: &str, points: &[Point], of: fn(&Point) -> T) {
    *text += &format!(r#","{name}":{:?}"#, points.iter().map(of).collect::<Vec<_>>());
}
