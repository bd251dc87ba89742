//! Chooses the charts of `cluster metrics --plot`: one for each metric, with a line for each run and rank.

use std::collections::{BTreeMap, BTreeSet};

use api::ExitClass;
use api::records::KIND_ENDPOINT;
use history::curves::{Curve, Detail, Run};

use super::{Metrics, XAxis, formats};
use crate::args::Global;
use crate::error::{CliError, Result};
use crate::output;
use crate::plot::{Chart, Line, Point, Scale, Target};

/// Most charts without --metric, and with it.
const CHARTS_DEFAULT: usize = 6;
const CHARTS_MAX: usize = 36;
const LINES_MAX: usize = 200;
/// Units of the time axis, with their milliseconds.
const UNITS: [(&str, f64); 4] =
    [("days", 86_400e3), ("hours", 3_600e3), ("minutes", 60e3), ("seconds", 1e3)];

impl Target<'_> {
    /// Two points for each column of dots or pixels.
    pub(super) fn detail(&self) -> Detail {
        Detail::Thinned(match self {
            Self::Terminal { width } => *width as u32 * 4,
            _ => 2_000,
        })
    }

    pub(super) fn draw(&self, global: &Global, args: &Metrics, runs: &[Run]) -> Result<()> {
        let (metrics, left_out) = choose(args, runs);
        if metrics.is_empty() {
            runs.iter().for_each(|run| super::warn(run, false));
            return Err(CliError::new(ExitClass::NotFound, "there are no points to draw"));
        }
        let mut colours = BTreeMap::new();
        let charts = metrics.iter().map(|metric| chart(metric, args, runs, &mut colours));
        let charts = charts.collect::<Result<Vec<_>>>()?;
        self.show(&charts)?;
        if let Some(file) = self.file() {
            let text =
                format!("wrote {} to `{}`", api::count(charts.len(), "chart"), file.display());
            let document =
                serde_json::json!({ "file": file.to_string_lossy(), "metrics": metrics });
            output::result(global, &document, &text);
        }
        if left_out > 0 {
            eprintln!(
                "note: {} not drawn; choose with --metric",
                api::count(left_out, "further metric")
            );
        }
        Ok(())
    }
}

/// Whether a curve is measured by the clock, and not by the progress of a program.
pub(super) fn is_periodic(run: &Run, curve: &Curve) -> bool {
    run.kind == KIND_ENDPOINT || curve.metric.starts_with("system:")
}

/// The metrics that get a chart, and the number of the others.
fn choose<'a>(args: &Metrics, runs: &'a [Run]) -> (Vec<&'a str>, usize) {
    let curves = runs.iter().flat_map(|run| &run.curves).filter(|curve| curve.count > 0);
    let mut all = Vec::from_iter(BTreeSet::from_iter(curves.map(|curve| &*curve.metric)));
    let count = all.len();
    if args.metric.is_empty() {
        if all.iter().any(|name| !name.starts_with("system:")) {
            all.retain(|name| !name.starts_with("system:"));
        }
        all.sort_by_key(|name| history::curves::prominence(name));
        all.truncate(CHARTS_DEFAULT);
    } else {
        all.sort_by_key(|name| {
            args.metric.iter().position(|it| history::curves::matches(it, name))
        });
        all.truncate(CHARTS_MAX);
    }
    let left_out = count - all.len();
    (all, left_out)
}

/// `colours`: by run, variant and rank, so that a line has the same one in all charts.
fn chart<'a>(
    metric: &str,
    args: &Metrics,
    runs: &'a [Run],
    colours: &mut BTreeMap<(usize, &'a str, u32), usize>,
) -> Result<Chart> {
    let each = runs
        .iter()
        .enumerate()
        .flat_map(|(number, run)| run.curves.iter().map(move |curve| (number, run, curve)));
    let curves: Vec<_> =
        each.filter(|(.., curve)| curve.metric == metric && curve.count > 0).collect();
    if curves.len() > LINES_MAX {
        let (metric, count) = (output::cell(metric), curves.len());
        return Err(CliError::usage(format!(
            "`{metric}` has {count} curves: a chart can have {LINES_MAX}; name fewer runs, or a rank with --rank"
        )));
    }
    let is_timed = args.x_axis.map_or_else(
        || curves.iter().any(|(_, run, curve)| is_periodic(run, curve)),
        |axis| axis == XAxis::Time,
    );
    let start = |run: &Run| {
        let firsts = run.curves.iter().filter_map(|curve| Some(curve.points.first()?.time_ms));
        firsts.chain(run.started_ms).min().unwrap_or_default()
    };
    let ends = curves
        .iter()
        .filter_map(|(_, run, curve)| Some(curve.last?.time_ms.saturating_sub(start(run))));
    let longest = ends.max().unwrap_or_default() as f64;
    let (unit, unit_ms) = UNITS.into_iter().find(|(_, ms)| longest >= 3.0 * ms).unwrap_or(UNITS[3]);
    let x_label = match runs {
        [run] if is_timed => format!("{unit} since {} UTC", formats::clock(start(run))),
        _ if is_timed => format!("{unit} since the start"),
        _ if curves.iter().any(|(.., curve)| curve.has_steps) => "step".into(),
        _ => "number of the point".into(),
    };
    let has_ranks = curves.iter().any(|(.., curve)| curve.rank > 0);
    let has_variants = curves.iter().any(|(.., curve)| curve.variant != curves[0].2.variant);
    let mut lines = Vec::new();
    for (number, run, curve) in curves {
        let mut label = run.label.clone();
        if has_variants {
            label += &format!(" {}", curve.variant);
        }
        if has_ranks {
            label += &format!(" rank {}", curve.rank);
        }
        label +=
            &format!(": {}", curve.last.map_or(String::new(), |last| formats::short(last.value)));
        let start = start(run);
        let point = |(place, point): (usize, &history::curves::Point)| Point {
            x: if is_timed {
                point.time_ms.saturating_sub(start) as f64 / unit_ms
            } else {
                point.step as f64
            },
            y: point.value,
            precedes_gap: run
                .gaps
                .iter()
                .any(|gap| gap.follows(curve, point, curve.points.get(place + 1))),
        };
        let next = colours.len();
        let colour = *colours.entry((number, &curve.variant, curve.rank)).or_insert(next);
        let points = curve.points.iter().enumerate().map(point).collect();
        lines.push(Line { label: output::cell(&label), colour, points });
    }
    let x = if is_timed { Scale::Linear } else { Scale::Whole };
    let y = if args.log { Scale::Logarithmic } else { Scale::Linear };
    Ok(Chart::new(output::cell(metric), x_label, (x, y), lines))
}
