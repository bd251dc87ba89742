//! Turns the curves of one metric into the lines of a chart: one for each run and rank, or one for each group.

use std::collections::BTreeMap;

use api::format_count;
use api::tracking::Number;
use history::curves::{Curve, CurveBin, RunCurves, bin_curve, combine_into_band, x_value};
use serde::Serialize;

use crate::compare::distinct_values;
use crate::runs::columns::{PARAMETER_PREFIX, RunRow};

/// Maximum number of bins in an averaged line. Bin widths are rounded up to a power of two, so a
/// long line can have as few as half as many.
const MAX_BINS: u64 = 600;

/// A legend entry for a run or a group of runs.
#[derive(Debug, Serialize)]
pub(super) struct LegendEntry {
    key: String,
    label: String,
    /// The indices of the group's runs.
    #[serde(skip)]
    members: Vec<usize>,
}

impl LegendEntry {
    pub(super) fn for_runs(rows: &[RunRow]) -> Vec<Self> {
        let ids = rows.iter().map(|row| row.text("id"));
        let to_entry =
            |(id, label): (&str, String)| Self { key: id.into(), label, members: Vec::new() };
        ids.zip(run_labels(rows)).map(to_entry).filter(|_| rows.len() > 1).collect()
    }

    /// Returns one entry per distinct value of `field`, plus one for the runs that lack it.
    pub(super) fn for_groups(rows: &[RunRow], field: &str) -> Vec<Self> {
        let name = field.strip_prefix(PARAMETER_PREFIX).unwrap_or(field);
        let values: Vec<_> = rows.iter().map(|row| row.format_exact(field)).collect();
        let (distinct_values, value_indices) = distinct_values(&values);

        let groups = distinct_values
            .iter()
            .enumerate()
            .map(|(index, value)| (Some(index), format!("{name} = {value}")));
        let entries = groups.chain([(None, format!("no {name}"))]).map(|(index, key)| {
            let members: Vec<_> =
                (0..rows.len()).filter(|run_index| value_indices[*run_index] == index).collect();
            Self {
                label: format!("{key:.80} ({})", format_count(members.len(), "run")),
                key,
                members,
            }
        });
        entries.filter(|group| !group.members.is_empty()).collect()
    }
}

fn run_labels(rows: &[RunRow]) -> Vec<String> {
    crate::compare::unique_labels(&Vec::from_iter(
        rows.iter().map(|row| (row.text("title"), row.text("id"))),
    ))
}

#[derive(Debug, Serialize)]
pub(super) struct Chart {
    title: String,
    /// `step`, `time` (milliseconds since the Unix epoch) or `elapsed` (milliseconds since each run
    /// started).
    axis: &'static str,
    lines: Vec<ChartLine>,
    notes: Vec<String>,
    /// Whether the lines are downsampled, so that zooming would show more points.
    thinned: bool,
}

#[derive(Debug, Default, Serialize)]
struct ChartLine {
    /// The key of the line's legend entry. In a single-run chart, this is the label.
    key: String,
    label: String,
    x: Vec<f64>,
    y: Vec<Number>,
    /// The indices after which points may be missing.
    breaks: Vec<usize>,
    /// The number of original points that the line represents.
    count: u64,
    /// For a group, the minimum at each x.
    low: Vec<Number>,
    /// For a group, the maximum at each x.
    high: Vec<Number>,
    /// For a group, the number of runs in each mean.
    runs: Vec<u64>,
    /// For a group, the indices at which NaN was excluded from the mean.
    partial: Vec<usize>,
    /// For a downsampled line, the binned means of all its points, used for smoothing.
    means: Option<Box<ChartLine>>,
}

impl ChartLine {
    fn from_bins(bins: &[CurveBin], has_range: bool) -> Self {
        let values =
            |field: fn(&CurveBin) -> f64| bins.iter().map(|it| Number(field(it))).collect();
        let indices_where = |predicate: fn(&CurveBin) -> bool| {
            (0..bins.len()).filter(|index| predicate(&bins[*index])).collect()
        };

        let mut line = Self {
            x: bins.iter().map(|it| it.x).collect(),
            y: values(|it| it.mean),
            breaks: indices_where(|it| it.precedes_gap),
            ..Self::default()
        };
        if has_range {
            line.low = values(|it| it.low);
            line.high = values(|it| it.high);
            line.runs = bins.iter().map(|it| it.count).collect();
            line.partial = indices_where(|it| it.is_partial);
        }
        line
    }
}

/// Builds the chart for one metric.
pub(super) struct ChartBuilder<'a> {
    metric: &'a str,
    rows: &'a [RunRow],
    runs: &'a [RunCurves],
    /// The downsampled curves, each with the index of its run.
    curves: Vec<(usize, &'a Curve)>,
    has_time_axis: bool,
    /// A power of two, so that the bins rarely change as curves grow.
    bin_width: i64,
    /// The bins computed by [`Self::add_full_curve`], by run, variant and rank.
    binned_curves: BTreeMap<(usize, String, u32), Vec<CurveBin>>,
}

impl<'a> ChartBuilder<'a> {
    /// Creates a builder. `rows` and `runs` must be in the same order.
    pub(super) fn new(
        metric: &'a str,
        rows: &'a [RunRow],
        runs: &'a [RunCurves],
        has_time_axis: bool,
    ) -> Self {
        let all_curves = runs
            .iter()
            .enumerate()
            .flat_map(|(run_index, run)| run.curves.iter().map(move |curve| (run_index, curve)));
        let curves =
            all_curves.filter(|(_, curve)| curve.metric == metric && curve.count > 0).collect();
        let has_time_axis = has_time_axis || metric.starts_with("system:");
        let mut builder = Self {
            metric,
            rows,
            runs,
            curves,
            has_time_axis,
            bin_width: i64::MAX,
            binned_curves: BTreeMap::new(),
        };

        // If every curve has a single point, keep one bin, so that they are averaged regardless of
        // their steps.
        if builder.curves.iter().any(|(_, curve)| curve.count > 1) {
            let x_extremes = builder.curves.iter().flat_map(|(run_index, curve)| {
                let origin = builder.time_origin(*run_index);
                [curve.points.first(), curve.points.last()]
                    .into_iter()
                    .flatten()
                    .map(move |it| x_value(it, origin))
            });
            let (first, last) =
                x_extremes.fold((i64::MAX, i64::MIN), |(low, high), x| (low.min(x), high.max(x)));
            builder.bin_width = (last.abs_diff(first) / MAX_BINS + 1).next_power_of_two() as i64;
        }
        builder
    }

    /// Returns the time that maps to x = 0 for a run, or `None` if the x axis shows steps.
    fn time_origin(&self, run_index: usize) -> Option<u64> {
        let start_time =
            || self.runs[run_index].started_ms.or(self.rows[run_index].milliseconds("created"));
        self.has_time_axis.then(|| start_time().filter(|_| self.runs.len() > 1).unwrap_or(0))
    }

    pub(super) fn is_downsampled(&self) -> bool {
        self.curves.iter().any(|(_, curve)| curve.count > curve.points.len() as u64)
    }

    /// Bins a full-resolution curve of the run at `run_index`.
    pub(super) fn add_full_curve(&mut self, run_index: usize, curve: &Curve) {
        let bins = bin_curve(
            curve,
            &self.runs[run_index].gaps,
            self.time_origin(run_index),
            self.bin_width,
        );
        self.binned_curves.insert((run_index, curve.variant.clone(), curve.rank), bins);
    }

    pub(super) fn finish(self, groups: Option<&[LegendEntry]>) -> Chart {
        let lines = match groups {
            Some(groups) => groups.iter().filter_map(|group| self.group_line(group)).collect(),
            None => self.run_lines(),
        };
        let axis = match (self.has_time_axis, self.runs.len()) {
            (false, _) => "step",
            (true, 1) => "time",
            (true, _) => "elapsed",
        };

        let thinned = if groups.is_some() { self.bin_width > 1 } else { self.is_downsampled() };
        Chart {
            title: self.metric.to_owned(),
            axis,
            lines,
            notes: self.notes(groups.is_some()),
            thinned,
        }
    }

    fn run_lines(&self) -> Vec<ChartLine> {
        let labels = run_labels(self.rows);
        let has_ranks = self.curves.iter().any(|(_, curve)| curve.rank > 0);
        let line = |&(run_index, curve): &(usize, &Curve)| {
            let points = &curve.points;
            let gaps = &self.runs[run_index].gaps;
            let origin = self.time_origin(run_index);
            let is_single_run = self.rows.len() == 1;
            let has_other_variant = self
                .curves
                .iter()
                .any(|(other_index, it)| *other_index == run_index && it.variant != curve.variant);

            let mut label_parts =
                Vec::from_iter((!is_single_run).then(|| labels[run_index].clone()));
            label_parts.extend(has_ranks.then(|| format!("rank {}", curve.rank)));
            label_parts.extend(has_other_variant.then(|| {
                if curve.variant.is_empty() { "captured".into() } else { curve.variant.clone() }
            }));

            let precedes_gap = |index: &usize| {
                gaps.iter()
                    .any(|gap| gap.follows_point(curve, &points[*index], points.get(index + 1)))
            };
            let means = self.binned_curves.get(&(run_index, curve.variant.clone(), curve.rank));
            ChartLine {
                key: if is_single_run {
                    label_parts.join(", ")
                } else {
                    self.rows[run_index].text("id").to_owned()
                },
                label: label_parts.join(", "),
                x: points.iter().map(|point| x_value(point, origin) as f64).collect(),
                y: points.iter().map(|point| Number(point.value)).collect(),
                breaks: (0..if gaps.is_empty() { 0 } else { points.len() })
                    .filter(precedes_gap)
                    .collect(),
                count: curve.count,
                means: means
                    .filter(|_| curve.count > points.len() as u64)
                    .map(|it| Box::new(ChartLine::from_bins(it, false))),
                ..ChartLine::default()
            }
        };
        self.curves.iter().map(line).collect()
    }

    fn group_line(&self, group: &LegendEntry) -> Option<ChartLine> {
        // A run counts once, however many ranks it has.
        let run_bins = |run_index: &usize| {
            let ranks = self
                .binned_curves
                .range((*run_index, String::new(), 0)..(run_index + 1, String::new(), 0));
            let mut ranks: Vec<_> = ranks.map(|(_, it)| it.clone()).collect();
            if ranks.len() == 1 { ranks.remove(0) } else { combine_into_band(&ranks) }
        };

        let group_bins = combine_into_band(&Vec::from_iter(group.members.iter().map(run_bins)));
        let curves = self
            .curves
            .iter()
            .filter(|(run_index, _)| group.members.binary_search(run_index).is_ok());
        let key = group.key.clone();
        let label = group.label.clone();
        let count = curves.map(|(_, it)| it.count).sum();
        (!group_bins.is_empty()).then(|| ChartLine {
            key,
            label,
            count,
            ..ChartLine::from_bins(&group_bins, true)
        })
    }

    /// Returns notes about what the lines do not show.
    fn notes(&self, is_grouped: bool) -> Vec<String> {
        let sum = |field: fn(&Curve) -> u64| {
            self.curves.iter().map(|(_, curve)| field(curve)).sum::<u64>()
        };

        let mut notes = Vec::new();
        if let points @ 1.. = sum(|curve| curve.non_finite_count) {
            let suffix = if is_grouped { ", excluded from the mean" } else { "" };
            notes.push(format!("× NaN or infinite: {}{suffix}", format_count(points, "point")));
        }
        if let points @ 1.. = sum(|curve| curve.replaced_count) {
            notes.push(format!(
                "Replaced after a recovery and not shown: {}",
                format_count(points, "point")
            ));
        }
        if !self.has_time_axis
            && self.curves.iter().any(|(_, curve)| !curve.has_steps && curve.count > 1)
        {
            notes.push("No steps: the x-axis is the point index".to_owned());
        }
        notes
    }
}

#[cfg(test)]
mod tests {
    use history::curves::CurvePoint;
    use serde_json::json;

    use super::*;

    #[test]
    fn groups_merge_equal_values_and_weight_each_run_once() {
        let row = |lr: Option<&str>| {
            RunRow(lr.map(|lr| ("hyperparameters.lr".to_owned(), json!(lr))).into_iter().collect())
        };
        let rows = [Some("1e-2"), Some("0.01"), None, Some("0.002")].map(row);
        let curve = |(rank, value): (u32, &f64)| {
            let points = vec![CurvePoint {
                step: 10 * i64::from(rank),
                value: *value,
                ..CurvePoint::default()
            }];
            Curve { metric: "loss".into(), rank, count: 1, points, ..Curve::default() }
        };
        let values: [&[f64]; 4] = [&[1.0, 3.0], &[8.0], &[7.0], &[]];
        let runs = values.map(|values| RunCurves {
            curves: (0..).zip(values).map(curve).collect(),
            ..RunCurves::default()
        });

        let mut builder = ChartBuilder::new("loss", &rows, &runs, false);
        for (run_index, curve) in builder.curves.clone() {
            builder.add_full_curve(run_index, curve);
        }
        let chart = builder.finish(Some(&LegendEntry::for_groups(&rows, "hyperparameters.lr")));

        let actual =
            chart.lines.iter().map(|it| (it.label.as_str(), it.y[0].0, it.low[0].0, it.high[0].0));
        assert_eq!(
            Vec::from_iter(actual),
            [("lr = 0.01 (2 runs)", 5.0, 1.0, 8.0), ("no lr (1 run)", 7.0, 7.0, 7.0)]
        );
    }
}
