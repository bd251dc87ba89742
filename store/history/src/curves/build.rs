//! Joins the series of a run's generations and replicas into curves.

use std::collections::{BTreeMap, BTreeSet};

use api::Name;
use api::records::{JobStatus, KIND_ENDPOINT};
use futures::future::BoxFuture;
use store::{Store, StoreError};
use tokio::sync::mpsc;

use super::packed::Part;
use super::selection::{Detail, Selection};
use super::types::{Curve, Gap, Point, Run};
use super::{gaps, thin};
use crate::metrics::logged::{self, Points};
use crate::metrics::{self, Label, SegmentKey, Series, Wanted};

/// The points of a smaller run are read together with its names.
const SMALL_BYTES: u64 = 1 << 20;
/// A larger run is read in groups of curves with about this number of points.
const GROUP_POINTS: u64 = 2_000_000;
/// Most points that must be in memory together: those of one metric, or of one rank if the metric has no steps.
const CURVE_POINTS_MAX: u64 = 50_000_000;
const FRAME_BYTES: usize = 1 << 20;

/// The variant of a logged curve, if the worker has captured a metric of the same name.
const LOGGED: &str = "logged";

/// A record whose points belong to a run.
#[derive(Clone, Debug)]
pub struct Source {
    /// Its id.
    pub id: Name,
    /// Its variant, if it is the replicas of an endpoint.
    pub variant: String,
    /// Its status; absent: it is no workload.
    pub status: Option<JobStatus>,
    /// Logged points that may not be in its segments yet.
    pub unwritten: Points,
}

impl Source {
    /// The series that were read of it and the wanted unwritten ones, each with its variant.
    fn series(&self, read: Vec<Series>, wanted: Wanted<'_>) -> Vec<(&str, Series)> {
        let unwritten = self.unwritten.iter().filter(|(name, _)| wanted(&logged::label(name)));
        let unwritten = unwritten.map(|(name, points)| logged::series(name, points));
        read.into_iter().chain(unwritten).map(|one| (&*self.variant, one)).collect()
    }
}

/// Why curves cannot be sent.
#[derive(Debug, thiserror::Error)]
pub enum CurveError {
    /// The store does not answer.
    #[error("cannot read the metrics: {0}")]
    Store(#[from] StoreError),
    /// A metric is too long.
    #[error(
        "the metric `{0}` has {1} points: at most {CURVE_POINTS_MAX} can be read; select others"
    )]
    TooLong(String, u64),
    /// The code that reads them has panicked.
    #[error("cannot read the metrics: {0}; this is a bug, please report it")]
    Bug(String),
}

/// Series that are read together, because the repeated steps of a metric are found over all ranks.
type Unit = (String, Option<u32>);

fn unit(label: &Label) -> Unit {
    (label.name.clone(), label.is_counted.then_some(label.rank.0))
}

/// Sends a run and then its curves as packed [`Part`]s, until nobody listens. It fills in the run's names and gaps.
///
/// The future is boxed, so that it is compiled in this crate, which is optimised.
pub fn send_run<'a>(
    store: &'a Store,
    (mut run, sources): (Run, Vec<Source>),
    selection: &'a Selection,
    frames: &'a mpsc::Sender<Result<Vec<u8>, CurveError>>,
) -> BoxFuture<'a, Result<(), CurveError>> {
    Box::pin(async move {
        let is_selected = |label: &Label| {
            selection.has_metric(&label.name)
                && (!label.is_counted || selection.has_rank(label.rank.0))
        };
        let (mut listings, since_ms) = (Vec::new(), selection.since_ms());
        for source in &sources {
            listings.push(metrics::list(store, &source.id).await?);
        }
        // Points that hardly differ need almost no bytes.
        let sum = |of: fn(&SegmentKey) -> u64| listings.iter().flatten().map(of).sum::<u64>();
        let is_small = sum(|key| key.bytes) <= SMALL_BYTES
            && sum(|key| key.points.end - key.points.start) <= GROUP_POINTS;
        let at_once = |label: &Label| is_small && is_selected(label);
        let (mut names, mut units) = (BTreeSet::new(), BTreeMap::<Unit, u64>::new());
        let (mut series, mut captured) = (Vec::new(), BTreeSet::new());
        for (source, keys) in sources.iter().zip(listings) {
            let read = match metrics::read_listed(store, &keys, &at_once, since_ms).await {
                Err(error) if error.is_not_found() => {
                    metrics::read_since(store, &source.id, &at_once, since_ms).await
                }
                read => read,
            }?;
            run.has_streams |= !keys.is_empty() || !source.unwritten.is_empty();
            let found = match &source.status {
                Some(status) => {
                    run.warning = run.warning.or_else(|| status.warning.clone());
                    let tasks = keys.into_iter().map(|key| key.task);
                    let tasks = tasks.filter(|it| it.generation != logged::GENERATION).collect();
                    let now_ms = if selection.is_stopped { u64::MAX } else { api::now_ms() };
                    gaps::find(status, &read, &tasks, run.kind != KIND_ENDPOINT, now_ms)
                }
                None => gaps::stated(&read).collect(),
            };
            run.gaps.extend(of_variant(found, source));
            let unwritten = source.unwritten.iter();
            let unwritten = unwritten.map(|(name, it)| (logged::label(name), it.len() as u64));
            let stored = read.summaries.into_iter().map(|summary| (summary.label, summary.points));
            for (label, points) in stored.chain(unwritten) {
                if !is_small && is_selected(&label) {
                    *units.entry(unit(&label)).or_default() += points;
                }
                if label.generation != logged::GENERATION {
                    captured.insert(label.name.clone());
                }
                names.insert(label.name);
            }
            series.extend(source.series(read.series, &at_once));
        }
        let groups = groups(units)?;
        names.retain(|name| !name.starts_with(api::histogram::PREFIX));
        run.names = names.into_iter().collect();
        let mut known = run.gaps.clone();
        let mut packed = Vec::new();
        Part::Run(run).pack(&mut packed);
        for group in groups.into_iter().map(Some).chain([None]) {
            for source in sources.iter().filter(|_| group.is_some()) {
                let wanted = |label: &Label| group.iter().any(|it| it.contains(&unit(label)));
                let read = metrics::read_since(store, &source.id, &wanted, since_ms).await?;
                // Damage within a series shows only now.
                let late = gaps::stated(&read).collect();
                for gap in of_variant(late, source) {
                    if !known.contains(&gap) {
                        known.push(gap.clone());
                        Part::Gap(gap).pack(&mut packed);
                    }
                }
                series.extend(source.series(read.series, &wanted));
            }
            // A value that a program both prints and logs may have other steps, and would be in one curve twice.
            for (variant, Series { label, .. }) in &mut series {
                if label.generation == logged::GENERATION && captured.contains(&label.name) {
                    *variant = LOGGED;
                }
            }
            for curve in curves(std::mem::take(&mut series), selection) {
                Part::Curve(curve).pack(&mut packed);
            }
            for frame in packed.chunks(FRAME_BYTES) {
                if frames.send(Ok(frame.to_vec())).await.is_err() {
                    return Ok(());
                }
            }
            packed.clear();
        }
        Ok(())
    })
}

fn of_variant(gaps: Vec<Gap>, source: &Source) -> impl Iterator<Item = Gap> {
    gaps.into_iter().map(|gap| Gap { variant: source.variant.clone(), ..gap })
}

fn groups(units: BTreeMap<Unit, u64>) -> Result<Vec<BTreeSet<Unit>>, CurveError> {
    let (mut groups, mut total) = (Vec::<BTreeSet<Unit>>::new(), 0);
    for (unit, points) in units {
        if points > CURVE_POINTS_MAX {
            return Err(CurveError::TooLong(unit.0, points));
        }
        total += points;
        match groups.last_mut().filter(|_| total <= GROUP_POINTS) {
            Some(group) => drop(group.insert(unit)),
            None => {
                groups.push(BTreeSet::from([unit]));
                total = points;
            }
        }
    }
    Ok(groups)
}

/// The curves of series, each with its variant.
pub(super) fn curves(mut series: Vec<(&str, Series)>, selection: &Selection) -> Vec<Curve> {
    fn key<'a>((variant, one): &'a (&str, Series)) -> (&'a str, &'a str, bool) {
        (&one.label.name, variant, one.label.is_counted)
    }
    let place = |(_, one): &(&str, Series)| (one.label.rank, one.label.generation);
    series.sort_by(|a, b| (key(a), place(a)).cmp(&(key(b), place(b))));
    let mut curves = Vec::new();
    for metric in series.chunk_by(|a, b| key(a) == key(b)) {
        let restarts = restarts(metric.iter().map(|(_, one)| one));
        for rank in metric.chunk_by(|a, b| a.1.label.rank == b.1.label.rank) {
            if selection.has_rank(rank[0].1.label.rank.0) {
                curves.push(curve(rank, &restarts, selection));
            }
        }
    }
    curves
}

/// For each generation of a metric, the lowest step with which a later generation begins.
fn restarts<'a>(series: impl Iterator<Item = &'a Series>) -> BTreeMap<u64, Option<u64>> {
    let mut firsts = BTreeMap::new();
    for one in series.filter(|one| !one.label.is_counted) {
        let first: &mut Option<u64> = firsts.entry(one.label.generation.0).or_default();
        *first = one.steps.first().copied().into_iter().chain(*first).min();
    }
    let mut later = None;
    for step in firsts.values_mut().rev() {
        (*step, later) = (later, step.iter().copied().chain(later).min());
    }
    firsts
}

fn curve(
    series: &[(&str, Series)],
    restarts: &BTreeMap<u64, Option<u64>>,
    selection: &Selection,
) -> Curve {
    let (variant, Series { label, .. }) = &series[0];
    let mut points = Vec::with_capacity(series.iter().map(|(_, one)| one.steps.len()).sum());
    for (_, one) in series {
        let restart = restarts.get(&one.label.generation.0).copied().flatten();
        let generation = u32::try_from(one.label.generation.0).unwrap_or(u32::MAX);
        for ((&step, &time_ms), &value) in one.steps.iter().zip(&one.times_ms).zip(&one.values) {
            let is_replaced = matches!(restart, Some(restart) if step >= restart);
            let step = step.cast_signed();
            points.push(Point { step, time_ms, value, generation, is_replaced });
        }
    }
    let mut has_steps = !label.is_counted;
    if label.generation == logged::GENERATION {
        let order = |a: &Point, b: &Point| {
            (a.step, a.time_ms).cmp(&(b.step, b.time_ms)).then(a.value.total_cmp(&b.value))
        };
        points.sort_by(order);
        points.dedup_by(|a, b| order(a, b).is_eq());
        // MLflow's clients send step 0 if a program gives none.
        let lacks_steps = matches!(points[..], [Point { step: 0, .. }, .., Point { step: 0, .. }]);
        // Those of replicas only tell equal values apart.
        let is_of_replicas = !variant.is_empty() && *variant != LOGGED;
        has_steps = selection.keeps_steps || !(lacks_steps || is_of_replicas);
    }
    if !has_steps {
        // An old and a new replica work at the same time.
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
    count(&mut curve, &points);
    if curve.replaced > 0 && selection.detail != Detail::Everything {
        points.retain(|point| !point.is_replaced);
    }
    curve.points = match selection.detail {
        Detail::Figures => Vec::new(),
        Detail::Thinned(max) => thin::thin(points, max),
        Detail::Surviving | Detail::Everything => points,
    };
    curve
}

fn count(curve: &mut Curve, points: &[Point]) {
    let (mut min, mut max, mut newest) = (f64::INFINITY, f64::NEG_INFINITY, 0);
    for point in points {
        if point.is_replaced {
            curve.replaced += 1;
            continue;
        }
        if point.generation > newest {
            (newest, curve.generations) = (point.generation, curve.generations + 1);
        }
        match point.value.is_finite() {
            true => (min, max) = (min.min(point.value), max.max(point.value)),
            false => curve.not_finite += 1,
        }
    }
    curve.count = points.len() as u64 - curve.replaced;
    curve.extremes = (min <= max).then_some((min, max));
    curve.last = points.iter().rfind(|point| !point.is_replaced).copied();
}
