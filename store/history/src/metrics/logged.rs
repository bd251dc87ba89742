//! The points that programs log for a run. They are no stream but a set: their order means nothing, and a point that is in
//! several segments counts once. So a write can be repeated, and two leaders can write at the same time.
//!
//! A segment is named after its number of points and a nonce. It is deleted only after a newer one has all its points.

use std::collections::BTreeMap;

use api::tracking::{Measured, Number};
use api::{Generation, Name, Rank, TaskId};
use futures::future::try_join_all;
use store::{ObjectInfo, Store, StoreError, keys};

use super::read::{SegmentKey, read_listed};
use super::segment::{Label, Point, SEGMENT_POINTS_MAX, SUFFIX, Segment, Series};

/// The generation of logged points. No process has it.
pub const GENERATION: Generation = Generation(0);

/// Points by the name of their metric.
pub type Points = BTreeMap<String, Vec<Measured>>;

/// The label of a logged metric.
pub(crate) fn label(name: &str) -> Label {
    Label { name: name.to_owned(), generation: GENERATION, rank: Rank(0), is_counted: false }
}

/// Points as a series. A negative step keeps its bits.
pub(crate) fn series(name: &str, points: &[Measured]) -> Series {
    let mut series = Series::new(label(name));
    for Measured { step, time_ms, value } in points {
        let (step, time_ms) = (step.cast_unsigned(), time_ms.cast_unsigned());
        series.push(Point { step, time_ms, value: value.0 });
    }
    series
}

/// Adds points to those of a run. The new segment takes in the smallest ones, as long as each grows by half. So a run
/// has a logarithmic number of segments, and a point is written a logarithmic number of times.
pub async fn write(store: &Store, run: &Name, mut points: Points) -> Result<(), StoreError> {
    let mut total: u64 = points.values().map(|points| points.len() as u64).sum();
    let listed = store.list(&keys::logged_metrics(run)).await?;
    let mut small: Vec<_> = listed.iter().filter_map(|object| parse(run, object)).collect();
    small.retain(|segment| {
        let size = segment.points.end;
        let fits = size <= 2 * total && size + total <= SEGMENT_POINTS_MAX;
        total += if fits { size } else { 0 };
        fits
    });
    let objects = try_join_all(small.iter().map(|it| store.get_bounded(&it.key, it.bytes))).await?;
    let mut replaced = Vec::new();
    for (segment, bytes) in small.iter().zip(objects) {
        // A damaged segment stays, so that readers can name it.
        if let Ok(read) = Segment::decode(&bytes, &|_| true) {
            add(&mut points, read);
            replaced.push(segment.key.clone());
        }
    }
    for (count, bytes) in encode(points) {
        let key = format!("{}/{count:012}-{}{SUFFIX}", keys::logged_metrics(run), store::nonce());
        store.put(&key, bytes.into()).await?;
    }
    store.delete_all(replaced).await
}

/// The point of a metric with the largest step, among those in the segments of a run.
pub async fn last(store: &Store, run: &Name, metric: &str) -> Result<Option<Point>, StoreError> {
    let listed = store.list(&keys::logged_metrics(run)).await?;
    let segments: Vec<_> = listed.iter().filter_map(|object| parse(run, object)).collect();
    let (mut points, wanted) = (Vec::new(), label(metric));
    for segment in segments {
        let summaries = read_listed(store, &[segment], &|_| false, 0).await?.summaries;
        points.extend(summaries.into_iter().find(|it| it.label == wanted).map(|it| it.last));
    }
    Ok(points.into_iter().max_by_key(|point| (point.step.cast_signed(), point.time_ms)))
}

/// The segment that an object is, if it has logged points.
pub(super) fn parse(run: &Name, ObjectInfo { key, bytes }: &ObjectInfo) -> Option<SegmentKey> {
    let (folder, name) = key.strip_suffix(SUFFIX)?.rsplit_once('/')?;
    let count = name.split_once('-')?.0.parse().ok().filter(|it| *it <= SEGMENT_POINTS_MAX)?;
    let task = TaskId { workload: run.clone(), generation: GENERATION, rank: Rank(0) };
    let segment = SegmentKey { task, points: 0..count, key: key.clone(), bytes: *bytes };
    (folder == keys::logged_metrics(run)).then_some(segment)
}

fn add(points: &mut Points, segment: Segment) {
    for Series { label, steps, times_ms, values } in segment.series {
        let measured = |((step, time_ms), value): ((u64, u64), f64)| Measured {
            step: step.cast_signed(),
            time_ms: time_ms.cast_signed(),
            value: Number(value),
        };
        let read = steps.into_iter().zip(times_ms).zip(values).map(measured);
        points.entry(label.name).or_default().extend(read);
    }
}

/// Segments with their numbers of points.
fn encode(points: Points) -> Vec<(u64, Vec<u8>)> {
    let mut segments: Vec<Segment> = Vec::new();
    for (name, mut points) in points {
        points.sort_by(Measured::order);
        points.dedup_by(|a, b| a.order(b).is_eq());
        for part in points.chunks(SEGMENT_POINTS_MAX as usize) {
            let (count, series) = (part.len() as u64, series(&name, part));
            match segments.last_mut().filter(|last| last.end + count <= SEGMENT_POINTS_MAX) {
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
