//! Turns the curves of one metric into the lines of a chart: one for each run and rank, or one for each group.

use std::collections::BTreeMap;

use api::count;
use api::tracking::Number;
use history::curves::{Curve, Run, Stretch, band, stretches, x_of};
use serde::Serialize;

use crate::compare::distinct;
use crate::runs::columns::{PARAMETERS, Row};

/// Most stretches of a mean, and half as many at least.
const STRETCHES_MAX: u64 = 600;

/// An entry of the legend: a run or a group.
#[derive(Debug, Serialize)]
pub(super) struct Series {
    key: String,
    label: String,
    /// The places of its runs among all.
    #[serde(skip)]
    members: Vec<usize>,
}

impl Series {
    pub(super) fn of_runs(rows: &[Row]) -> Vec<Self> {
        let ids = rows.iter().map(|row| row.text("id"));
        let series =
            |(id, label): (&str, String)| Self { key: id.into(), label, members: Vec::new() };
        ids.zip(labels(rows)).map(series).filter(|_| rows.len() > 1).collect()
    }

    /// One for each value of a field, and one for the runs that lack it.
    pub(super) fn of_groups(rows: &[Row], field: &str) -> Vec<Self> {
        let name = field.strip_prefix(PARAMETERS).unwrap_or(field);
        let values: Vec<_> = rows.iter().map(|row| row.written(field)).collect();
        let (found, places) = distinct(&values);
        let groups =
            found.iter().enumerate().map(|(at, value)| (Some(at), format!("{name} = {value}")));
        let series = groups.chain([(None, format!("no {name}"))]).map(|(place, key)| {
            let members: Vec<_> = (0..rows.len()).filter(|at| places[*at] == place).collect();
            Self { label: format!("{key:.80} ({})", count(members.len(), "run")), key, members }
        });
        series.filter(|group| !group.members.is_empty()).collect()
    }
}

fn labels(rows: &[Row]) -> Vec<String> {
    crate::compare::labels(&Vec::from_iter(
        rows.iter().map(|row| (row.text("title"), row.text("id"))),
    ))
}

#[derive(Debug, Serialize)]
pub(super) struct Chart {
    title: String,
    /// `step`, `time` (since the Unix epoch) or `elapsed` (since each run began), both in milliseconds.
    axis: &'static str,
    lines: Vec<Line>,
    notes: Vec<String>,
    /// Whether a zoom would show more points.
    thinned: bool,
}

#[derive(Debug, Default, Serialize)]
struct Line {
    /// Its entry in the legend. The lines of one run have their labels as keys.
    key: String,
    label: String,
    x: Vec<f64>,
    y: Vec<Number>,
    /// The places after which points may be missing.
    breaks: Vec<usize>,
    /// The points for which it stands.
    count: u64,
    /// Of a group: the range, the runs in the mean, and the places where NaN was left out.
    low: Vec<Number>,
    high: Vec<Number>,
    runs: Vec<u64>,
    partial: Vec<usize>,
    /// Of a thinned line: the means of all its points, for smoothing.
    means: Option<Box<Line>>,
}

impl Line {
    fn of(stretches: &[Stretch], has_range: bool) -> Self {
        let values = |of: fn(&Stretch) -> f64| stretches.iter().map(|it| Number(of(it))).collect();
        let places = |is: fn(&Stretch) -> bool| {
            (0..stretches.len()).filter(|at| is(&stretches[*at])).collect()
        };
        let mut line = Self {
            x: stretches.iter().map(|it| it.x).collect(),
            y: values(|it| it.mean),
            breaks: places(|it| it.precedes_gap),
            ..Self::default()
        };
        if has_range {
            (line.low, line.high) = (values(|it| it.low), values(|it| it.high));
            (line.runs, line.partial) =
                (stretches.iter().map(|it| it.count).collect(), places(|it| it.is_partial));
        }
        line
    }
}

/// A chart in the making.
pub(super) struct Drawing<'a> {
    metric: &'a str,
    rows: &'a [Row],
    runs: &'a [Run],
    /// The thinned curves, each with the place of its run.
    curves: Vec<(usize, &'a Curve)>,
    is_timed: bool,
    /// Of a stretch. It is a power of two, so that it seldom changes while curves grow.
    width: i64,
    /// What [`Self::reduce`] has made of all points, by run, variant and rank.
    reduced: BTreeMap<(usize, String, u32), Vec<Stretch>>,
}

impl<'a> Drawing<'a> {
    /// `rows` and `runs` have the same order.
    pub(super) fn new(metric: &'a str, rows: &'a [Row], runs: &'a [Run], is_timed: bool) -> Self {
        let all = runs
            .iter()
            .enumerate()
            .flat_map(|(at, run)| run.curves.iter().map(move |curve| (at, curve)));
        let curves = all.filter(|(_, curve)| curve.metric == metric && curve.count > 0).collect();
        let is_timed = is_timed || metric.starts_with("system:");
        let mut drawing = Self {
            metric,
            rows,
            runs,
            curves,
            is_timed,
            width: i64::MAX,
            reduced: BTreeMap::new(),
        };
        // The single values of runs are averaged, whatever their steps.
        if drawing.curves.iter().any(|(_, curve)| curve.count > 1) {
            let ends = drawing.curves.iter().flat_map(|(at, curve)| {
                let origin = drawing.origin(*at);
                [curve.points.first(), curve.points.last()]
                    .into_iter()
                    .flatten()
                    .map(move |it| x_of(it, origin))
            });
            let (first, last) =
                ends.fold((i64::MAX, i64::MIN), |(low, high), x| (low.min(x), high.max(x)));
            drawing.width = (last.abs_diff(first) / STRETCHES_MAX + 1).next_power_of_two() as i64;
        }
        drawing
    }

    /// The time at which the x of a run is 0, if x is a time.
    fn origin(&self, at: usize) -> Option<u64> {
        let began = || self.runs[at].started_ms.or(self.rows[at].milliseconds("created"));
        self.is_timed.then(|| began().filter(|_| self.runs.len() > 1).unwrap_or(0))
    }

    pub(super) fn is_thinned(&self) -> bool {
        self.curves.iter().any(|(_, curve)| curve.count > curve.points.len() as u64)
    }

    /// Takes a curve with all its points. `at`: the place of its run.
    pub(super) fn reduce(&mut self, at: usize, curve: &Curve) {
        let reduced = stretches(curve, &self.runs[at].gaps, self.origin(at), self.width);
        self.reduced.insert((at, curve.variant.clone(), curve.rank), reduced);
    }

    pub(super) fn finish(self, groups: Option<&[Series]>) -> Chart {
        let lines = match groups {
            Some(groups) => groups.iter().filter_map(|group| self.group(group)).collect(),
            None => self.lines(),
        };
        let axis = match (self.is_timed, self.runs.len()) {
            (false, _) => "step",
            (true, 1) => "time",
            (true, _) => "elapsed",
        };
        let thinned = if groups.is_some() { self.width > 1 } else { self.is_thinned() };
        Chart {
            title: self.metric.to_owned(),
            axis,
            lines,
            notes: self.notes(groups.is_some()),
            thinned,
        }
    }

    fn lines(&self) -> Vec<Line> {
        let labels = labels(self.rows);
        let has_ranks = self.curves.iter().any(|(_, curve)| curve.rank > 0);
        let line = |&(at, curve): &(usize, &Curve)| {
            let (points, gaps, origin) = (&curve.points, &self.runs[at].gaps, self.origin(at));
            let is_alone = self.rows.len() == 1;
            let has_twin =
                self.curves.iter().any(|(other, it)| *other == at && it.variant != curve.variant);
            let mut parts = Vec::from_iter((!is_alone).then(|| labels[at].clone()));
            parts.extend(has_ranks.then(|| format!("rank {}", curve.rank)));
            parts.extend(has_twin.then(|| {
                if curve.variant.is_empty() { "captured".into() } else { curve.variant.clone() }
            }));
            let precedes_gap = |place: &usize| {
                gaps.iter().any(|gap| gap.follows(curve, &points[*place], points.get(place + 1)))
            };
            let means = self.reduced.get(&(at, curve.variant.clone(), curve.rank));
            Line {
                key: if is_alone { parts.join(", ") } else { self.rows[at].text("id").to_owned() },
                label: parts.join(", "),
                x: points.iter().map(|point| x_of(point, origin) as f64).collect(),
                y: points.iter().map(|point| Number(point.value)).collect(),
                breaks: (0..if gaps.is_empty() { 0 } else { points.len() })
                    .filter(precedes_gap)
                    .collect(),
                count: curve.count,
                means: means
                    .filter(|_| curve.count > points.len() as u64)
                    .map(|it| Box::new(Line::of(it, false))),
                ..Line::default()
            }
        };
        self.curves.iter().map(line).collect()
    }

    fn group(&self, group: &Series) -> Option<Line> {
        // A run counts once, however many ranks it has.
        let of_run = |at: &usize| {
            let ranks = self.reduced.range((*at, String::new(), 0)..(at + 1, String::new(), 0));
            let mut ranks: Vec<_> = ranks.map(|(_, it)| it.clone()).collect();
            if ranks.len() == 1 { ranks.remove(0) } else { band(&ranks) }
        };
        let all = band(&Vec::from_iter(group.members.iter().map(of_run)));
        let curves = self.curves.iter().filter(|(at, _)| group.members.binary_search(at).is_ok());
        let (key, label, count) =
            (group.key.clone(), group.label.clone(), curves.map(|(_, it)| it.count).sum());
        (!all.is_empty()).then(|| Line { key, label, count, ..Line::of(&all, true) })
    }

    /// What the lines alone do not show.
    fn notes(&self, is_grouped: bool) -> Vec<String> {
        let sum =
            |of: fn(&Curve) -> u64| self.curves.iter().map(|(_, curve)| of(curve)).sum::<u64>();
        let mut notes = Vec::new();
        if let points @ 1.. = sum(|curve| curve.not_finite) {
            let left_out = if is_grouped { ", left out of the mean" } else { "" };
            notes.push(format!("× NaN or infinite: {}{left_out}", count(points, "point")));
        }
        if let points @ 1.. = sum(|curve| curve.replaced) {
            notes.push(format!(
                "Replaced after a recovery and not shown: {}",
                count(points, "point")
            ));
        }
        if !self.is_timed
            && self.curves.iter().any(|(_, curve)| !curve.has_steps && curve.count > 1)
        {
            notes.push("Without steps: x is the number of the point".to_owned());
        }
        notes
    }
}

#[cfg(test)]
mod tests {
    use history::curves::Point;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_group_has_all_runs_with_its_value_and_each_counts_once() {
        let row = |lr: Option<&str>| {
            Row(lr.map(|lr| ("hyperparameters.lr".to_owned(), json!(lr))).into_iter().collect())
        };
        let rows = [Some("1e-2"), Some("0.01"), None, Some("0.002")].map(row);
        let curve = |(rank, value): (u32, &f64)| {
            let points =
                vec![Point { step: 10 * i64::from(rank), value: *value, ..Point::default() }];
            Curve { metric: "loss".into(), rank, count: 1, points, ..Curve::default() }
        };
        let values: [&[f64]; 4] = [&[1.0, 3.0], &[8.0], &[7.0], &[]];
        let runs = values
            .map(|values| Run { curves: (0..).zip(values).map(curve).collect(), ..Run::default() });
        let mut drawing = Drawing::new("loss", &rows, &runs, false);
        for (at, curve) in drawing.curves.clone() {
            drawing.reduce(at, curve);
        }
        let chart = drawing.finish(Some(&Series::of_groups(&rows, "hyperparameters.lr")));
        let found =
            chart.lines.iter().map(|it| (it.label.as_str(), it.y[0].0, it.low[0].0, it.high[0].0));
        assert_eq!(
            Vec::from_iter(found),
            [("lr = 0.01 (2 runs)", 5.0, 1.0, 8.0), ("no lr (1 run)", 7.0, 7.0, 7.0)]
        );
    }
}
