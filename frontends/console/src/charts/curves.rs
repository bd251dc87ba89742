//! Answers the script of the charts: which metrics some runs have, and the lines of those that it names.

use std::collections::{BTreeMap, BTreeSet};

use api::now_ms;
use axum::Json;
use axum::response::{IntoResponse, Response};
use history::curves::{Detail, Part, Run, Selection, prominence};
use serde::Serialize;

use super::lines::{Chart, Drawing, Series};
use crate::compare;
use crate::page::{Problem, Result};
use crate::runs::columns::Row;
use crate::visit::Visit;

const METRICS_MAX: usize = 24;
/// The runs of a chart share these points, within the bounds for one line.
const CHART_POINTS: usize = 10_000;
const LINE_POINTS: (usize, usize) = (40, 1_000);
/// Points can reach the store so long after their run has ended.
const LATE_MS: u64 = 15_000;

#[derive(Serialize)]
struct Answer<'a> {
    /// All metrics of the runs.
    names: Vec<&'a str>,
    /// The entries of the legend, if there are several runs.
    series: Vec<Series>,
    charts: Vec<Chart>,
    notes: Vec<String>,
    /// Whether more points can come.
    live: bool,
}

/// The fields: those of a comparison; `metric`, repeated; `x=time`; `zoom=step:FIRST:LAST` or `zoom=time:FIRST:LAST`; and
/// `means`, which adds what smoothing needs. Mistakes are plain text.
pub(crate) async fn curves(visit: Visit) -> Response {
    answer(&visit).await.unwrap_or_else(|problem| (problem.status, problem.message).into_response())
}

async fn answer(visit: &Visit) -> Result<Response> {
    let fields = &visit.query;
    let (metrics, group): (Vec<_>, _) = (fields.all("metric").collect(), fields.get("group"));
    if metrics.len() > METRICS_MAX {
        let count = metrics.len();
        return Err(Problem::invalid(format!(
            "{count} metrics are named: expected at most {METRICS_MAX}"
        )));
    }
    let rows = compare::chosen(visit, ["title", "ended"].into_iter().chain(group)).await?;
    let points = (CHART_POINTS / rows.len()).clamp(LINE_POINTS.0, LINE_POINTS.1);
    let mut selection = Selection {
        runs: rows.iter().map(|row| format!("@{}", row.text("id"))).collect(),
        // No metric has the empty name, and no name at all would select every one.
        metrics: metrics.iter().chain(&[""]).map(|name| (*name).to_owned()).collect(),
        detail: Detail::Thinned(points as u32),
        ..Selection::default()
    };
    match fields.get("zoom").and_then(zoom) {
        Some(("step", range)) => selection.steps = range,
        Some(("time", range)) => selection.times_ms = range,
        _ => {}
    }
    let runs = visit.client.metrics(&selection).await?;
    let is_timed = fields.get("x").is_some();
    let mut drawings: BTreeMap<&str, Drawing<'_>> = metrics
        .iter()
        .map(|metric| (*metric, Drawing::new(metric, &rows, &runs, is_timed)))
        .collect();

    // Means must come from all points: those that thinning keeps are the extremes.
    let needs_all =
        |it: &Drawing<'_>| group.is_some() || (fields.get("means").is_some() && it.is_thinned());
    selection.metrics = drawings
        .iter()
        .filter(|(_, it)| needs_all(it))
        .map(|(name, _)| (*name).to_owned())
        .collect();
    if !selection.metrics.is_empty() {
        selection.detail = Detail::Surviving;
        let mut begun = 0;
        let reduce = |part| match part {
            Part::Run(_) => begun += 1,
            Part::Curve(curve) => {
                if let Some(drawing) = drawings.get_mut(curve.metric.as_str()) {
                    drawing.reduce(begun - 1, &curve);
                }
            }
            Part::Gap(_) => {}
        };
        visit.client.read_metrics(&selection, reduce).await?;
    }

    let groups = group.map(|field| Series::of_groups(&rows, field));
    let all = runs.iter().flat_map(|run| &run.names).map(String::as_str);
    let mut names = Vec::from_iter(BTreeSet::from_iter(all));
    // `layer2` comes before `layer10`.
    names.sort_by_cached_key(|name| {
        (prominence(name), name.replace(|it: char| it.is_ascii_digit(), ""), name.len())
    });
    let is_open = |row: &Row| {
        row.milliseconds("ended").is_none_or(|ended| now_ms().abs_diff(ended) < LATE_MS)
    };
    let answer = Answer {
        names,
        charts: drawings.into_values().map(|drawing| drawing.finish(groups.as_deref())).collect(),
        series: groups.unwrap_or_else(|| Series::of_runs(&rows)),
        notes: notes(&rows, &runs),
        live: rows.iter().any(is_open),
    };
    Ok(Json(answer).into_response())
}

type Range = (Option<u64>, Option<u64>);

fn zoom(text: &str) -> Option<(&str, Range)> {
    let (axis, range) = text.split_once(':')?;
    let (first, last) = range.split_once(':')?;
    let [first, last] = [first, last].map(|end| end.parse::<f64>().ok().filter(|end| *end > 0.0));
    Some((axis, (first.map(|it| it.floor() as u64), last.map(|it| it.ceil() as u64))))
}

/// What is missing.
fn notes(rows: &[Row], runs: &[Run]) -> Vec<String> {
    let of_run = |(row, run): (&Row, &Run)| {
        let name =
            if rows.len() > 1 { format!("{:.60}: ", row.text("title")) } else { String::new() };
        let texts = run.gaps.iter().map(ToString::to_string).chain(run.warning.clone());
        texts.map(|text| format!("{name}{text}")).collect::<Vec<_>>()
    };
    rows.iter().zip(runs).flat_map(of_run).collect()
}
