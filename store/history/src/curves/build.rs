//! Joins the series of a run's generations (restarts) and replicas into curves.
//!
//! *Captured* metrics are collected by the worker, and *logged* metrics are sent by user code.

use std::collections::{BTreeMap, BTreeSet};

use api::Name;
use api::records::{JobStatus, KIND_ENDPOINT};
use futures::future::BoxFuture;
use store::{Store, StoreError};
use tokio::sync::mpsc;

use super::packed::CurveMessage;
use super::selection::{CurveDetail, CurveSelection};
use super::types::{Curve, CurveGap, CurvePoint, RunCurves};
use super::{gaps, thin};
use crate::metrics::logged::{self, PointsByMetric};
use crate::metrics::{self, SegmentKey, Series, SeriesFilter, SeriesLabel};

/// Up to this size, a run's points are read in the same pass as its metric names.
const SMALL_RUN_BYTES: u64 = 1 << 20;
/// A larger run is read in groups of curves with about this number of points.
const POINTS_PER_GROUP: u64 = 2_000_000;
/// The maximum number of points in one `ReadUnit`, all of which must be in memory together.
const MAX_CURVE_POINTS: u64 = 50_000_000;
const FRAME_BYTES: usize = 1 << 20;

/// The variant name that distinguishes a logged curve from a captured metric of the same name.
const LOGGED_VARIANT: &str = "logged";

/// A record whose points belong to a run.
#[derive(Clone, Debug)]
pub struct CurveSource {
    /// The record's id.
    pub id: Name,
    /// The endpoint variant, if the record is a set of replicas.
    pub variant: String,
    /// The status, or `None` if the record is not a workload.
    pub status: Option<JobStatus>,
    /// Logged points that may not be in the stored segments yet.
    pub unflushed_points: PointsByMetric,
}

impl CurveSource {
    /// Adds the wanted unflushed series to the stored ones, and tags each with this source's
    /// variant.
    fn merge_series(
        &self,
        stored_series: Vec<Series>,
        is_wanted: SeriesFilter<'_>,
    ) -> Vec<(&str, Series)> {
        let unflushed_points =
            self.unflushed_points.iter().filter(|(name, _)| is_wanted(&logged::label(name)));
        let unflushed_points =
            unflushed_points.map(|(name, points)| logged::to_series(name, points));
        stored_series
            .into_iter()
            .chain(unflushed_points)
            .map(|entry| (&*self.variant, entry))
            .collect()
    }
}

/// Why curves cannot be sent.
#[derive(Debug, thiserror::Error)]
pub enum CurveError {
    /// The store cannot be read.
    #[error("cannot read the metrics: {0}")]
    Store(#[from] StoreError),
    /// A metric is too long.
    #[error(
        "the metric `{0}` has {1} points: at most {MAX_CURVE_POINTS} can be read; select other metrics"
    )]
    TooLong(String, u64),
    /// The reader panicked.
    #[error("cannot read the metrics: {0}; this is a bug, please report it")]
    Bug(String),
}

/// The series that must be read together, identified by a metric name and an optional rank. A
/// metric with steps is read for all ranks at once, to find the steps that a restart repeated. A
/// metric without steps is read one rank at a time.
type ReadUnit = (String, Option<u32>);

fn read_unit(label: &SeriesLabel) -> ReadUnit {
    (label.name.clone(), label.has_implicit_steps.then_some(label.rank.0))
}

/// Fills in a run's metric names and gaps, then sends it and its curves as packed
/// [`CurveMessage`]s. Stops if the receiver is dropped.
///
/// The future is boxed so that its code is generated in this crate, which is built with
/// optimizations, rather than in the caller's.
pub fn send_run<'a>(
    store: &'a Store,
    mut run: RunCurves,
    sources: Vec<CurveSource>,
    selection: &'a CurveSelection,
    frames: &'a mpsc::Sender<Result<Vec<u8>, CurveError>>,
) -> BoxFuture<'a, Result<(), CurveError>> {
    Box::pin(async move {
        let is_selected = |label: &SeriesLabel| {
            selection.includes_metric(&label.name)
                && (!label.has_implicit_steps || selection.includes_rank(label.rank.0))
        };

        let mut listings = Vec::new();
        let since_ms = selection.since_ms();
        for source in &sources {
            listings.push(metrics::list(store, &source.id).await?);
        }

        // Check the point count too, because similar points compress to almost nothing.
        let sum =
            |measure: fn(&SegmentKey) -> u64| listings.iter().flatten().map(measure).sum::<u64>();
        let is_small = sum(|key| key.bytes) <= SMALL_RUN_BYTES
            && sum(|key| key.points.end - key.points.start) <= POINTS_PER_GROUP;
        let is_read_in_first_pass = |label: &SeriesLabel| is_small && is_selected(label);

        let mut names = BTreeSet::new();
        let mut points_per_unit = BTreeMap::<ReadUnit, u64>::new();
        let mut series = Vec::new();
        let mut captured_names = BTreeSet::new();
        for (source, keys) in sources.iter().zip(listings) {
            let stored_run =
                match metrics::read_listed(store, &keys, &is_read_in_first_pass, since_ms).await {
                    // A merge has deleted a listed segment. `read_since` lists them again.
                    Err(error) if error.is_not_found() => {
                        metrics::read_since(store, &source.id, &is_read_in_first_pass, since_ms)
                            .await
                    }
                    result => result,
                }?;

            run.has_streams |= !keys.is_empty() || !source.unflushed_points.is_empty();
            let source_gaps = match &source.status {
                Some(status) => {
                    run.warning = run.warning.or_else(|| status.warning.clone());
                    let tasks = keys.into_iter().map(|key| key.task);
                    let tasks = tasks.filter(|it| it.generation != logged::GENERATION).collect();
                    let now_ms =
                        if selection.is_cluster_stopped { u64::MAX } else { api::now_ms() };
                    gaps::find_gaps(status, &stored_run, &tasks, run.kind != KIND_ENDPOINT, now_ms)
                }
                None => gaps::recorded_gaps(&stored_run).collect(),
            };
            run.gaps.extend(with_source_variant(source_gaps, source));

            let unflushed_points = source.unflushed_points.iter();
            let unflushed_points =
                unflushed_points.map(|(name, it)| (logged::label(name), it.len() as u64));
            let stored_points = stored_run
                .summaries
                .into_iter()
                .map(|summary| (summary.label, summary.point_count));
            for (label, points) in stored_points.chain(unflushed_points) {
                if !is_small && is_selected(&label) {
                    *points_per_unit.entry(read_unit(&label)).or_default() += points;
                }
                if label.generation != logged::GENERATION {
                    captured_names.insert(label.name.clone());
                }
                names.insert(label.name);
            }
            series.extend(source.merge_series(stored_run.series, &is_read_in_first_pass));
        }

        let groups = group_units(points_per_unit)?;
        names.retain(|name| !name.starts_with(api::histogram::PREFIX));
        run.metric_names = names.into_iter().collect();

        let mut sent_gaps = run.gaps.clone();
        let mut buffer = Vec::new();
        CurveMessage::Run(run).pack(&mut buffer);

        // The final `None` pass reads nothing. It sends a small run's series, which were read
        // above.
        for group in groups.into_iter().map(Some).chain([None]) {
            for source in sources.iter().filter(|_| group.is_some()) {
                let is_wanted =
                    |label: &SeriesLabel| group.iter().any(|it| it.contains(&read_unit(label)));
                let stored_run =
                    metrics::read_since(store, &source.id, &is_wanted, since_ms).await?;
                // Corruption inside a series is detected only when its points are read.
                let new_gaps = gaps::recorded_gaps(&stored_run).collect();
                for gap in with_source_variant(new_gaps, source) {
                    if !sent_gaps.contains(&gap) {
                        sent_gaps.push(gap.clone());
                        CurveMessage::Gap(gap).pack(&mut buffer);
                    }
                }
                series.extend(source.merge_series(stored_run.series, &is_wanted));
            }

            // If a metric is both captured and logged, give the logged points their own curve. In
            // one curve, each value would appear twice, possibly at different steps.
            for (variant, Series { label, .. }) in &mut series {
                if label.generation == logged::GENERATION && captured_names.contains(&label.name) {
                    *variant = LOGGED_VARIANT;
                }
            }

            for curve in build_curves(std::mem::take(&mut series), selection) {
                CurveMessage::Curve(curve).pack(&mut buffer);
            }
            for frame in buffer.chunks(FRAME_BYTES) {
                if frames.send(Ok(frame.to_vec())).await.is_err() {
                    return Ok(());
                }
            }
            buffer.clear();
        }
        Ok(())
    })
}

fn with_source_variant(
    gaps: Vec<CurveGap>,
    source: &CurveSource,
) -> impl Iterator<Item = CurveGap> {
    gaps.into_iter().map(|gap| CurveGap { variant: source.variant.clone(), ..gap })
}

fn group_units(
    points_per_unit: BTreeMap<ReadUnit, u64>,
) -> Result<Vec<BTreeSet<ReadUnit>>, CurveError> {
    let mut groups = Vec::<BTreeSet<ReadUnit>>::new();
    let mut total = 0;
    for (unit, points) in points_per_unit {
        if points > MAX_CURVE_POINTS {
            return Err(CurveError::TooLong(unit.0, points));
        }

        total += points;
        match groups.last_mut().filter(|_| total <= POINTS_PER_GROUP) {
            Some(group) => drop(group.insert(unit)),
            None => {
                groups.push(BTreeSet::from([unit]));
                total = points;
            }
        }
    }
    Ok(groups)
}

/// Builds curves from series that are tagged with their variants.
pub(super) fn build_curves(
    mut series: Vec<(&str, Series)>,
    selection: &CurveSelection,
) -> Vec<Curve> {
    fn metric_key<'a>((variant, entry): &'a (&str, Series)) -> (&'a str, &'a str, bool) {
        (&entry.label.name, variant, entry.label.has_implicit_steps)
    }
    let rank_and_generation =
        |(_, entry): &(&str, Series)| (entry.label.rank, entry.label.generation);
    series.sort_by(|a, b| {
        (metric_key(a), rank_and_generation(a)).cmp(&(metric_key(b), rank_and_generation(b)))
    });

    let mut curves = Vec::new();
    for metric_series in series.chunk_by(|a, b| metric_key(a) == metric_key(b)) {
        let restarts = restart_steps(metric_series.iter().map(|(_, entry)| entry));
        for rank_series in metric_series.chunk_by(|a, b| a.1.label.rank == b.1.label.rank) {
            if selection.includes_rank(rank_series[0].1.label.rank.0) {
                curves.push(build_curve(rank_series, &restarts, selection));
            }
        }
    }
    curves
}

/// Returns, for each generation of a metric, the lowest step at which a later generation starts.
fn restart_steps<'a>(series: impl Iterator<Item = &'a Series>) -> BTreeMap<u64, Option<u64>> {
    let mut first_steps = BTreeMap::new();
    for entry in series.filter(|entry| !entry.label.has_implicit_steps) {
        let first: &mut Option<u64> = first_steps.entry(entry.label.generation.0).or_default();
        *first = entry.steps.first().copied().into_iter().chain(*first).min();
    }

    let mut earliest_later_step = None;
    for step in first_steps.values_mut().rev() {
        (*step, earliest_later_step) =
            (earliest_later_step, step.iter().copied().chain(earliest_later_step).min());
    }
    first_steps
}

fn build_curve(
    series: &[(&str, Series)],
    restarts: &BTreeMap<u64, Option<u64>>,
    selection: &CurveSelection,
) -> Curve {
    let (variant, Series { label, .. }) = &series[0];
    let mut points = Vec::with_capacity(series.iter().map(|(_, entry)| entry.steps.len()).sum());
    for (_, entry) in series {
        let restart = restarts.get(&entry.label.generation.0).copied().flatten();
        let generation = u32::try_from(entry.label.generation.0).unwrap_or(u32::MAX);
        for ((&step, &time_ms), &value) in
            entry.steps.iter().zip(&entry.times_ms).zip(&entry.values)
        {
            let is_replaced = matches!(restart, Some(restart) if step >= restart);
            let step = step.cast_signed();
            points.push(CurvePoint { step, time_ms, value, generation, is_replaced });
        }
    }

    let mut has_steps = !label.has_implicit_steps;
    if label.generation == logged::GENERATION {
        let order = |a: &CurvePoint, b: &CurvePoint| {
            (a.step, a.time_ms).cmp(&(b.step, b.time_ms)).then(a.value.total_cmp(&b.value))
        };
        points.sort_by(order);
        points.dedup_by(|a, b| order(a, b).is_eq());

        // MLflow clients send step 0 if user code gives none.
        let lacks_steps =
            matches!(points[..], [CurvePoint { step: 0, .. }, .., CurvePoint { step: 0, .. }]);
        // Steps logged for replicas serve only to distinguish equal values.
        let is_from_replicas = !variant.is_empty() && *variant != LOGGED_VARIANT;
        has_steps = selection.keeps_zero_steps || !(lacks_steps || is_from_replicas);
    }

    if !has_steps {
        // An endpoint's old and new replicas overlap in time, so sort their points by time before
        // numbering them.
        if !variant.is_empty() {
            points.sort_by_key(|point| point.time_ms);
        }
        (1..).zip(&mut points).for_each(|(number, point)| point.step = number);
    }

    selection.clip(&mut points);
    let mut curve = Curve {
        metric: label.name.clone(),
        variant: (*variant).to_owned(),
        rank: label.rank.0,
        has_steps,
        ..Curve::default()
    };
    fill_statistics(&mut curve, &points);

    if curve.replaced_count > 0 && selection.detail != CurveDetail::Everything {
        points.retain(|point| !point.is_replaced);
    }
    curve.points = match selection.detail {
        CurveDetail::StatisticsOnly => Vec::new(),
        CurveDetail::Thinned(max) => thin::thin_points(points, max),
        CurveDetail::Surviving | CurveDetail::Everything => points,
    };
    curve
}

fn fill_statistics(curve: &mut Curve, points: &[CurvePoint]) {
    let mut min = f64::INFINITY;
    let mut max = f64::NEG_INFINITY;
    let mut newest_generation = 0;
    for point in points {
        if point.is_replaced {
            curve.replaced_count += 1;
            continue;
        }
        if point.generation > newest_generation {
            newest_generation = point.generation;
            curve.generation_count += 1;
        }
        match point.value.is_finite() {
            true => (min, max) = (min.min(point.value), max.max(point.value)),
            false => curve.non_finite_count += 1,
        }
    }

    curve.count = points.len() as u64 - curve.replaced_count;
    curve.extremes = (min <= max).then_some((min, max));
    curve.last = points.iter().rfind(|point| !point.is_replaced).copied();
}
