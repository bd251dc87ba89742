//! Chooses the charts of `cluster metrics --plot`: one for each metric, with a line for each run and rank.

use std::collections::{BTreeMap, BTreeSet};

use api::ExitClass;
use api::records::KIND_ENDPOINT;
use history::curves::{Curve, CurveDetail, RunCurves};

use super::{MetricsArgs, XAxis, formats};
use crate::args::GlobalArgs;
use crate::error::{CliError, Result};
use crate::output;
use crate::plot::{AxisScale, Chart, ChartLine, PlotTarget, Point};

/// The maximum number of charts without --metric.
const DEFAULT_MAX_CHARTS: usize = 6;
/// The maximum number of charts with --metric.
const MAX_CHARTS: usize = 36;
const MAX_LINES: usize = 200;
/// The units for the time axis, and their lengths in milliseconds.
const TIME_UNITS: [(&str, f64); 4] =
    [("days", 86_400e3), ("hours", 3_600e3), ("minutes", 60e3), ("seconds", 1e3)];

impl PlotTarget<'_> {
    /// Returns the resolution to fetch: two points for each column of terminal dots or pixels.
    pub(super) fn detail(&self) -> CurveDetail {
        CurveDetail::Thinned(match self {
            // A character cell is two dots wide.
            Self::Terminal { width } => *width as u32 * 4,
            _ => 2_000,
        })
    }

    pub(super) fn draw(
        &self,
        global: &GlobalArgs,
        args: &MetricsArgs,
        runs: &[RunCurves],
    ) -> Result<()> {
        let (metrics, omitted_count) = select_metrics(args, runs);
        if metrics.is_empty() {
            runs.iter().for_each(|run| super::print_warnings(run, false));
            return Err(CliError::new(ExitClass::NotFound, "there are no points to draw"));
        }

        let mut colours = BTreeMap::new();
        let charts = metrics.iter().map(|metric| build_chart(metric, args, runs, &mut colours));
        let charts = charts.collect::<Result<Vec<_>>>()?;
        self.show(&charts)?;

        if let Some(file) = self.file() {
            let message = format!(
                "wrote {} to `{}`",
                api::format_count(charts.len(), "chart"),
                file.display()
            );
            let document =
                serde_json::json!({ "file": file.to_string_lossy(), "metrics": metrics });
            output::print_result(global, &document, &message);
        }
        if omitted_count > 0 {
            eprintln!(
                "note: {} not drawn; choose with --metric",
                api::format_count(omitted_count, "more metric")
            );
        }
        Ok(())
    }
}

/// Returns whether a curve is sampled at time intervals rather than at training steps.
pub(super) fn is_periodic(run: &RunCurves, curve: &Curve) -> bool {
    run.kind == KIND_ENDPOINT || curve.metric.starts_with("system:")
}

/// Returns the metrics to plot, and the number of omitted ones.
fn select_metrics<'a>(args: &MetricsArgs, runs: &'a [RunCurves]) -> (Vec<&'a str>, usize) {
    let curves = runs.iter().flat_map(|run| &run.curves).filter(|curve| curve.count > 0);
    let mut metrics = Vec::from_iter(BTreeSet::from_iter(curves.map(|curve| &*curve.metric)));
    let count = metrics.len();

    if args.metric.is_empty() {
        if metrics.iter().any(|name| !name.starts_with("system:")) {
            metrics.retain(|name| !name.starts_with("system:"));
        }
        metrics.sort_by_key(|name| history::curves::display_order(name));
        metrics.truncate(DEFAULT_MAX_CHARTS);
    } else {
        metrics.sort_by_key(|name| {
            args.metric.iter().position(|pattern| history::curves::matches_glob(pattern, name))
        });
        metrics.truncate(MAX_CHARTS);
    }

    let omitted_count = count - metrics.len();
    (metrics, omitted_count)
}

/// Builds the chart for one metric. `colours` is keyed by run, variant and rank, so that a line has
/// the same colour in every chart.
fn build_chart<'a>(
    metric: &str,
    args: &MetricsArgs,
    runs: &'a [RunCurves],
    colours: &mut BTreeMap<(usize, &'a str, u32), usize>,
) -> Result<Chart> {
    let all_curves = runs
        .iter()
        .enumerate()
        .flat_map(|(run_index, run)| run.curves.iter().map(move |curve| (run_index, run, curve)));
    let curves: Vec<_> =
        all_curves.filter(|(.., curve)| curve.metric == metric && curve.count > 0).collect();
    if curves.len() > MAX_LINES {
        let metric = output::sanitize(metric);
        let count = curves.len();
        return Err(CliError::usage(format!(
            "`{metric}` has {count} curves: a chart can show at most {MAX_LINES}; select fewer runs, or a rank with --rank"
        )));
    }

    let has_time_axis = args.x_axis.map_or_else(
        || curves.iter().any(|(_, run, curve)| is_periodic(run, curve)),
        |axis| axis == XAxis::Time,
    );
    let start_ms_of = |run: &RunCurves| {
        let first_times = run.curves.iter().filter_map(|curve| Some(curve.points.first()?.time_ms));
        first_times.chain(run.started_ms).min().unwrap_or_default()
    };

    let durations = curves
        .iter()
        .filter_map(|(_, run, curve)| Some(curve.last?.time_ms.saturating_sub(start_ms_of(run))));
    let longest_ms = durations.max().unwrap_or_default() as f64;
    // Use the largest unit that fits at least three times into the longest curve, or else seconds.
    let (unit, unit_ms) =
        TIME_UNITS.into_iter().find(|(_, ms)| longest_ms >= 3.0 * ms).unwrap_or(TIME_UNITS[3]);
    let x_label = match runs {
        [run] if has_time_axis => {
            format!("{unit} since {} UTC", formats::format_timestamp(start_ms_of(run)))
        }
        _ if has_time_axis => format!("{unit} since the start"),
        _ if curves.iter().any(|(.., curve)| curve.has_steps) => "step".into(),
        _ => "point index".into(),
    };

    let has_multiple_ranks = curves.iter().any(|(.., curve)| curve.rank > 0);
    let has_multiple_variants =
        curves.iter().any(|(.., curve)| curve.variant != curves[0].2.variant);
    let mut lines = Vec::new();
    for (run_index, run, curve) in curves {
        let mut label = run.label.clone();
        if has_multiple_variants {
            label += &format!(" {}", curve.variant);
        }
        if has_multiple_ranks {
            label += &format!(" rank {}", curve.rank);
        }
        label += &format!(
            ": {}",
            curve.last.map_or(String::new(), |last| formats::format_value(last.value))
        );

        let start_ms = start_ms_of(run);
        let point = |(index, point): (usize, &history::curves::CurvePoint)| Point {
            x: if has_time_axis {
                point.time_ms.saturating_sub(start_ms) as f64 / unit_ms
            } else {
                point.step as f64
            },
            y: point.value,
            precedes_gap: run
                .gaps
                .iter()
                .any(|gap| gap.follows_point(curve, point, curve.points.get(index + 1))),
        };

        let next_colour = colours.len();
        let colour = *colours.entry((run_index, &curve.variant, curve.rank)).or_insert(next_colour);
        let points = curve.points.iter().enumerate().map(point).collect();
        lines.push(ChartLine { label: output::sanitize(&label), colour, points });
    }

    let x_scale = if has_time_axis { AxisScale::Linear } else { AxisScale::Integer };
    let y_scale = if args.log { AxisScale::Logarithmic } else { AxisScale::Linear };
    Ok(Chart::new(output::sanitize(metric), x_label, (x_scale, y_scale), lines))
}
