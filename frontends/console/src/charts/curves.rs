//! The `/curves` endpoint for `charts.js`, which returns the metric names of a set of runs and the
//! lines of the requested metrics.

use std::collections::{BTreeMap, BTreeSet};

use api::now_ms;
use axum::Json;
use axum::response::{IntoResponse, Response};
use history::curves::{CurveDetail, CurveMessage, CurveSelection, RunCurves, display_order};
use serde::Serialize;

use super::lines::{Chart, ChartBuilder, LegendEntry};
use crate::compare;
use crate::context::RequestContext;
use crate::page::{PageError, Result};
use crate::runs::columns::RunRow;

const MAX_METRICS: usize = 24;
/// The maximum number of points in a chart, which is divided equally among its runs.
const POINTS_PER_CHART: usize = 10_000;
/// The minimum and maximum number of points per line. These override the chart's limit.
const POINTS_PER_LINE_BOUNDS: (usize, usize) = (40, 1_000);
/// Points can reach the store up to this long after their run finishes.
const LATE_POINTS_GRACE_MS: u64 = 15_000;

#[derive(Serialize)]
struct CurvesResponse<'a> {
    /// All metrics of the runs.
    names: Vec<&'a str>,
    /// The legend entries, if there are several runs.
    series: Vec<LegendEntry>,
    charts: Vec<Chart>,
    notes: Vec<String>,
    /// Whether more points may arrive.
    live: bool,
}

/// Handles `/curves`. Errors are plain text. In addition to the comparison page's parameters, the
/// query accepts:
///
/// - `metric`, repeated
/// - `x=time`
/// - `zoom=step:FIRST:LAST` or `zoom=time:FIRST:LAST`
/// - `means`, which adds the data needed for smoothing
pub(crate) async fn get_curves(context: RequestContext) -> Response {
    build_response(&context)
        .await
        .unwrap_or_else(|error| (error.status, error.message).into_response())
}

async fn build_response(context: &RequestContext) -> Result<Response> {
    let query = &context.query;
    let metrics: Vec<_> = query.get_all("metric").collect();
    let group = query.get("group");
    if metrics.len() > MAX_METRICS {
        let count = metrics.len();
        return Err(PageError::invalid(format!(
            "{count} metrics requested: expected at most {MAX_METRICS}"
        )));
    }

    let rows = compare::selected_rows(context, ["title", "ended"].into_iter().chain(group)).await?;
    let points =
        (POINTS_PER_CHART / rows.len()).clamp(POINTS_PER_LINE_BOUNDS.0, POINTS_PER_LINE_BOUNDS.1);
    let mut selection = CurveSelection {
        runs: rows.iter().map(|row| format!("@{}", row.text("id"))).collect(),
        // An empty list would select every metric, so add a name that matches none.
        metrics: metrics.iter().chain(&[""]).map(|name| (*name).to_owned()).collect(),
        detail: CurveDetail::Thinned(points as u32),
        ..CurveSelection::default()
    };
    match query.get("zoom").and_then(parse_zoom) {
        Some(("step", range)) => selection.steps = range,
        Some(("time", range)) => selection.times_ms = range,
        _ => {}
    }

    let runs = context.client.metrics(&selection).await?;
    let has_time_axis = query.get("x").is_some();
    let mut builders: BTreeMap<&str, ChartBuilder<'_>> = metrics
        .iter()
        .map(|metric| (*metric, ChartBuilder::new(metric, &rows, &runs, has_time_axis)))
        .collect();

    // Means must be computed from all points, because downsampling keeps only the extremes.
    let needs_all_points = |builder: &ChartBuilder<'_>| {
        group.is_some() || (query.get("means").is_some() && builder.is_downsampled())
    };
    selection.metrics = builders
        .iter()
        .filter(|(_, builder)| needs_all_points(builder))
        .map(|(name, _)| (*name).to_owned())
        .collect();
    if !selection.metrics.is_empty() {
        // Request every point that was not replaced after a restart.
        selection.detail = CurveDetail::Surviving;
        let mut runs_seen = 0;
        let on_message = |message| match message {
            CurveMessage::Run(_) => runs_seen += 1,
            CurveMessage::Curve(curve) => {
                if let Some(builder) = builders.get_mut(curve.metric.as_str()) {
                    builder.add_full_curve(runs_seen - 1, &curve);
                }
            }
            CurveMessage::Gap(_) => {}
        };
        context.client.read_metrics(&selection, on_message).await?;
    }

    let groups = group.map(|field| LegendEntry::for_groups(&rows, field));
    let all_names = runs.iter().flat_map(|run| &run.metric_names).map(String::as_str);
    let mut names = Vec::from_iter(BTreeSet::from_iter(all_names));
    // `layer2` comes before `layer10`.
    names.sort_by_cached_key(|name| {
        (display_order(name), name.replace(|it: char| it.is_ascii_digit(), ""), name.len())
    });

    let may_get_points = |row: &RunRow| {
        row.milliseconds("ended")
            .is_none_or(|ended_ms| now_ms().abs_diff(ended_ms) < LATE_POINTS_GRACE_MS)
    };
    let response = CurvesResponse {
        names,
        charts: builders.into_values().map(|builder| builder.finish(groups.as_deref())).collect(),
        series: groups.unwrap_or_else(|| LegendEntry::for_runs(&rows)),
        notes: missing_data_notes(&rows, &runs),
        live: rows.iter().any(may_get_points),
    };
    Ok(Json(response).into_response())
}

type ZoomRange = (Option<u64>, Option<u64>);

fn parse_zoom(text: &str) -> Option<(&str, ZoomRange)> {
    let (axis, range) = text.split_once(':')?;
    let (first, last) = range.split_once(':')?;
    let [first, last] = [first, last].map(|end| end.parse::<f64>().ok().filter(|end| *end > 0.0));
    Some((axis, (first.map(|it| it.floor() as u64), last.map(|it| it.ceil() as u64))))
}

/// Returns notes about gaps and warnings in the runs' metrics.
fn missing_data_notes(rows: &[RunRow], runs: &[RunCurves]) -> Vec<String> {
    let run_notes = |(row, run): (&RunRow, &RunCurves)| {
        let prefix =
            if rows.len() > 1 { format!("{:.60}: ", row.text("title")) } else { String::new() };
        let texts = run.gaps.iter().map(ToString::to_string).chain(run.warning.clone());
        texts.map(|text| format!("{prefix}{text}")).collect::<Vec<_>>()
    };
    rows.iter().zip(runs).flat_map(run_notes).collect()
}
