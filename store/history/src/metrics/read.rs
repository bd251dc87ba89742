//! Reads the points of a workload, and says what is missing.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use api::{Generation, Name, Rank, TaskId};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use store::{ObjectInfo, Store, StoreError, keys};

use super::logged;
use super::segment::{Damaged, Directory, Gap, Header, SUFFIX, Series, Summary, Wanted, append};

/// Of a larger segment, only the directory and the wanted series are read.
const WHOLE_BYTES_MAX: u64 = 256 << 10;
/// Enough for most directories.
const HEAD_BYTES: u64 = 32 << 10;
const PARALLEL_READS: usize = 16;
/// A merge can delete a segment after it was listed.
const LISTINGS_MAX: u32 = 5;

/// A segment in the store. It never changes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SegmentKey {
    /// The task that wrote it.
    pub task: TaskId,
    /// The numbers of its points.
    pub points: Range<u64>,
    /// Its key.
    pub key: String,
    /// Its size.
    pub bytes: u64,
}

/// The metrics of a workload.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Run {
    /// The wanted series, sorted by label.
    pub series: Vec<Series>,
    /// All series, sorted by label.
    pub summaries: Vec<Summary>,
    /// What is missing.
    pub gaps: Vec<(TaskId, Gap)>,
    /// Streams without an end.
    pub open: Vec<Open>,
}

/// A stream without an end. If its task no longer runs, its last points are missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Open {
    /// The task.
    pub task: TaskId,
    /// Its last generation and rank. A process can outlive those with which it was started.
    pub place: (Generation, Rank),
    /// The time of its last point in the store.
    pub last_ms: u64,
}

/// The segments of a run, by task and in order. Those with logged points are the first task.
pub async fn list(store: &Store, workload: &Name) -> Result<Vec<SegmentKey>, StoreError> {
    let all = store.list(&keys::metrics(workload)).await?;
    // During a merge, one listing could miss both the new segment and the deleted ones.
    let again = store.list(&keys::logged_metrics(workload)).await?;
    let logged = all.iter().chain(&again).filter_map(|object| logged::parse(workload, object));
    let logged: BTreeMap<_, _> = logged.map(|segment| (segment.key.clone(), segment)).collect();
    Ok(logged.into_values().chain(of_streams(workload, all).0).collect())
}

/// The segments of streams in a listing: those that count, and those whose points are also in another one.
pub(super) fn of_streams(
    workload: &Name,
    listed: Vec<ObjectInfo>,
) -> (Vec<SegmentKey>, Vec<SegmentKey>) {
    let parse = |ObjectInfo { key, bytes }| {
        let mut parts = key.strip_suffix(SUFFIX)?.rsplit('/');
        let (first, end) = parts.next()?.split_once('-')?;
        let points = first.parse().ok()?..end.parse().ok()?;
        let rank = Rank(parts.next()?.strip_prefix('r')?.parse().ok()?);
        let generation = Generation(parts.next()?.strip_prefix('g')?.parse().ok()?);
        let task = TaskId { workload: workload.clone(), generation, rank };
        (!points.is_empty()).then_some(SegmentKey { task, points, key, bytes })
    };
    let mut all: Vec<_> = listed.into_iter().filter_map(parse).collect();
    all.sort_by_key(|it| {
        (it.task.generation, it.task.rank, it.points.start, Reverse(it.points.end))
    });
    let (mut current, mut replaced) = (Vec::<SegmentKey>::new(), Vec::new());
    for one in all {
        match current.last() {
            Some(last) if last.task == one.task && last.points.end >= one.points.end => {
                replaced.push(one);
            }
            _ => current.push(one),
        }
    }
    (current, replaced)
}

/// Reads the wanted series of a workload. A damaged segment is a gap, and no error.
pub async fn read(store: &Store, workload: &Name, wanted: Wanted<'_>) -> Result<Run, StoreError> {
    read_since(store, workload, wanted, 0).await
}

/// The same without the points of segments that end before a time.
pub async fn read_since(
    store: &Store,
    workload: &Name,
    wanted: Wanted<'_>,
    since_ms: u64,
) -> Result<Run, StoreError> {
    let mut listings = 0;
    loop {
        listings += 1;
        match read_listed(store, &list(store, workload).await?, wanted, since_ms).await {
            Err(error) if error.is_not_found() && listings < LISTINGS_MAX => {}
            outcome => return outcome,
        }
    }
}

/// The same for the result of [`list`]. If a segment is not found, it has been merged: list them again.
pub async fn read_listed(
    store: &Store,
    keys: &[SegmentKey],
    wanted: Wanted<'_>,
    since_ms: u64,
) -> Result<Run, StoreError> {
    let reads: Vec<_> = keys.iter().map(|key| read_segment(store, key, wanted, since_ms)).collect();
    let parts = stream::iter(reads).buffered(PARALLEL_READS).try_collect().await?;
    Ok(assemble(keys, parts))
}

/// A directory whose segment has the wanted series.
type Part = Result<Directory, Damaged>;

async fn read_segment(
    store: &Store,
    key: &SegmentKey,
    wanted: Wanted<'_>,
    since_ms: u64,
) -> Result<Part, StoreError> {
    let range = |range: Range<u64>| store.get_range(&key.key, range, key.bytes);
    let mut head = match key.bytes <= WHOLE_BYTES_MAX {
        true => store.get_bounded(&key.key, WHOLE_BYTES_MAX).await?,
        false => range(0..HEAD_BYTES).await?,
    };
    if let Ok(Some(header)) = Header::decode(&head)
        && (head.len() + 1..=key.bytes as usize).contains(&header.blocks)
    {
        head = range(0..header.blocks as u64).await?;
    }
    let mut directory = match Directory::decode(&head, key.bytes as usize) {
        Ok(directory) => directory,
        Err(damaged) => return Ok(Err(damaged)),
    };
    let is_in_time = directory.times.end >= since_ms;
    let blocks = directory.blocks.iter().filter(|block| is_in_time && wanted(&block.summary.label));
    let blocks: Vec<_> = blocks.collect();
    // Neighbours are read together.
    for group in blocks.chunk_by(|a, b| b.place.start - a.place.end <= WHOLE_BYTES_MAX as usize) {
        let place = group[0].place.start..group[group.len() - 1].place.end;
        let bytes: Bytes = match place.end <= head.len() {
            true => head.slice(place.clone()),
            false => range(place.start as u64..place.end as u64).await?,
        };
        for block in group {
            match block.decode(&bytes[block.place.start - place.start..][..block.place.len()]) {
                Ok(series) => directory.segment.series.push(series),
                Err(damaged) => return Ok(Err(damaged)),
            }
        }
    }
    Ok(Ok(directory))
}

fn assemble(keys: &[SegmentKey], parts: Vec<Part>) -> Run {
    let (mut run, mut parts) = (Run::default(), parts.into_iter());
    let (mut series, mut summaries) = (BTreeMap::new(), BTreeMap::<_, Summary>::new());
    for stream in keys.chunk_by(|a, b| a.task == b.task) {
        let (mut gaps, mut next, mut last_ms, mut has_ended) = (Vec::<Gap>::new(), 0, 0, false);
        // Number of gaps at the end of which no later point is known yet.
        let mut unbounded = 0;
        let task = &stream[0].task;
        let is_logged = task.generation == logged::GENERATION;
        let mut place = (task.generation, task.rank);
        for (key, part) in stream.iter().zip(&mut parts) {
            let missing = key.points.start.saturating_sub(next);
            let overlaps = key.points.start < next && !is_logged;
            next = key.points.end;
            let Directory { segment, times, blocks } = match part {
                Ok(directory) => directory,
                Err(damaged) => {
                    let reason = format!("cannot read `{}`: {damaged}", key.key);
                    let points = missing + (key.points.end - key.points.start);
                    gaps.push(Gap { points, from_ms: last_ms, to_ms: last_ms, reason });
                    // It may have been the last one: that is stated by this gap.
                    (unbounded, has_ended) = (unbounded + 1, true);
                    continue;
                }
            };
            // The segments of logged points have no order in time.
            let times = if is_logged { 0..0 } else { times };
            for gap in gaps.iter_mut().rev().take(std::mem::take(&mut unbounded)) {
                gap.to_ms = gap.to_ms.max(times.start);
            }
            if missing > 0 {
                Gap::between(missing, last_ms..times.start, segment.follows_drop).add_to(&mut gaps);
            }
            (last_ms, has_ended) = (last_ms.max(times.end), segment.is_last || is_logged);
            segment.gaps.into_iter().for_each(|gap| gap.add_to(&mut gaps));
            segment.series.into_iter().for_each(|one| append(&mut series, one, overlaps));
            for mut summary in blocks.into_iter().map(|block| block.summary) {
                if summary.label.generation > place.0 {
                    place = (summary.label.generation, summary.label.rank);
                }
                summary.points += summaries.get(&summary.label).map_or(0, |before| before.points);
                summaries.insert(summary.label.clone(), summary);
            }
        }
        run.gaps.extend(gaps.into_iter().map(|gap| (task.clone(), gap)));
        run.open.extend((!has_ended).then(|| Open { task: task.clone(), place, last_ms }));
    }
    let (series, summaries) = (series.into_values().collect(), summaries.into_values().collect());
    Run { series, summaries, ..run }
}
