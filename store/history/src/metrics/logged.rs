//! Stores the points that user code logs for a run. They form a set rather than a stream: order is
//! irrelevant, and a point in several segments counts once. Writes are therefore idempotent, and
//! two leaders can write concurrently.
//!
//! A segment is named after its point count and a nonce. It is deleted only once a newer one has
//! all its points.

use std::collections::BTreeMap;

use api::tracking::{Measurement, Number};
use api::{Generation, Name, Rank, TaskId};
use futures::future::try_join_all;
use store::{ObjectInfo, Store, StoreError, keys};

use super::read::{SegmentKey, read_listed};
use super::segment::{MAX_SEGMENT_POINTS, Point, SEGMENT_SUFFIX, Segment, Series, SeriesLabel};

/// A generation normally numbers a workload's restarts. No process uses generation 0, so it marks
/// logged points.
pub const GENERATION: Generation = Generation(0);

/// Points keyed by metric name.
pub type PointsByMetric = BTreeMap<String, Vec<Measurement>>;

/// Returns a logged metric's label.
pub(crate) fn label(name: &str) -> SeriesLabel {
    SeriesLabel {
        name: name.to_owned(),
        generation: GENERATION,
        rank: Rank(0),
        has_implicit_steps: false,
    }
}

/// Converts points to a series. Negative steps are reinterpreted as unsigned.
pub(crate) fn to_series(name: &str, points: &[Measurement]) -> Series {
    let mut series = Series::new(label(name));
    for Measurement { step, time_ms, value } in points {
        let step = step.cast_unsigned();
        let time_ms = time_ms.cast_unsigned();
        series.push(Point { step, time_ms, value: value.0 });
    }
    series
}

/// Adds points to a run. The smallest existing segments are merged into the new one, as long as
/// each has at most twice the points gathered so far. This keeps both the number of segments and
/// the rewrites of each point logarithmic.
pub async fn write(
    store: &Store,
    run: &Name,
    mut points: PointsByMetric,
) -> Result<(), StoreError> {
    let mut total_points: u64 = points.values().map(|points| points.len() as u64).sum();
    let objects = store.list(&keys::logged_metrics(run)).await?;
    let mut merge_candidates: Vec<_> =
        objects.iter().filter_map(|object| parse_segment_key(run, object)).collect();
    merge_candidates.retain(|segment| {
        let size = segment.points.end;
        let fits = size <= 2 * total_points && size + total_points <= MAX_SEGMENT_POINTS;
        total_points += if fits { size } else { 0 };
        fits
    });

    let contents =
        try_join_all(merge_candidates.iter().map(|it| store.get_bounded(&it.key, it.bytes)))
            .await?;
    let mut superseded_keys = Vec::new();
    for (segment, bytes) in merge_candidates.iter().zip(contents) {
        // Leave a damaged segment in place, so that readers can report it.
        if let Ok(decoded) = Segment::decode(&bytes, &|_| true) {
            add_segment_points(&mut points, decoded);
            superseded_keys.push(segment.key.clone());
        }
    }

    for (count, bytes) in encode_segments(points) {
        let key =
            format!("{}/{count:012}-{}{SEGMENT_SUFFIX}", keys::logged_metrics(run), store::nonce());
        store.put(&key, bytes.into()).await?;
    }
    store.delete_all(superseded_keys).await
}

/// Returns the metric's stored point with the largest step.
pub async fn last_point(
    store: &Store,
    run: &Name,
    metric: &str,
) -> Result<Option<Point>, StoreError> {
    let objects = store.list(&keys::logged_metrics(run)).await?;
    let segments: Vec<_> =
        objects.iter().filter_map(|object| parse_segment_key(run, object)).collect();

    let mut points = Vec::new();
    let metric_label = label(metric);
    for segment in segments {
        // Select no series: the summaries already hold each series's last point.
        let summaries = read_listed(store, &[segment], &|_| false, 0).await?.summaries;
        points.extend(
            summaries.into_iter().find(|it| it.label == metric_label).map(|it| it.last_point),
        );
    }
    Ok(points.into_iter().max_by_key(|point| (point.step.cast_signed(), point.time_ms)))
}

/// Parses an object's key, if the object is a segment of logged points.
pub(super) fn parse_segment_key(
    run: &Name,
    ObjectInfo { key, bytes }: &ObjectInfo,
) -> Option<SegmentKey> {
    let (folder, name) = key.strip_suffix(SEGMENT_SUFFIX)?.rsplit_once('/')?;
    let count = name.split_once('-')?.0.parse().ok().filter(|it| *it <= MAX_SEGMENT_POINTS)?;
    let task = TaskId { workload: run.clone(), generation: GENERATION, rank: Rank(0) };
    let segment = SegmentKey { task, points: 0..count, key: key.clone(), bytes: *bytes };
    (folder == keys::logged_metrics(run)).then_some(segment)
}

fn add_segment_points(points: &mut PointsByMetric, segment: Segment) {
    for Series { label, steps, times_ms, values } in segment.series {
        let to_measurement = |((step, time_ms), value): ((u64, u64), f64)| Measurement {
            step: step.cast_signed(),
            time_ms: time_ms.cast_signed(),
            value: Number(value),
        };
        let new_points = steps.into_iter().zip(times_ms).zip(values).map(to_measurement);
        points.entry(label.name).or_default().extend(new_points);
    }
}

/// Returns the encoded segments, each with its point count.
fn encode_segments(points: PointsByMetric) -> Vec<(u64, Vec<u8>)> {
    let mut segments: Vec<Segment> = Vec::new();
    for (name, mut points) in points {
        points.sort_by(Measurement::cmp_recency);
        points.dedup_by(|a, b| a.cmp_recency(b).is_eq());

        for chunk in points.chunks(MAX_SEGMENT_POINTS as usize) {
            let count = chunk.len() as u64;
            let series = to_series(&name, chunk);
            match segments.last_mut().filter(|last| last.end + count <= MAX_SEGMENT_POINTS) {
                Some(last) => {
                    last.end += count;
                    last.series.push(series);
                }
                None => {
                    segments.push(Segment {
                        end: count,
                        series: vec![series],
                        ..Segment::default()
                    });
                }
            }
        }
    }

    segments.iter().map(|segment| (segment.end, segment.encode())).collect()
}
