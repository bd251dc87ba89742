//! Reads a workload's metric points, and reports which are missing. Each task writes a *stream* of
//! numbered points, which is stored in files called *segments*.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use api::{Generation, Name, Rank, TaskId};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use store::{ObjectInfo, Store, StoreError, keys};

use super::logged;
use super::segment::{
    CorruptSegment, Gap, SEGMENT_SUFFIX, SegmentDirectory, SegmentHeader, Series, SeriesFilter,
    SeriesSummary, append_series,
};

/// Segments up to this size are read whole. From larger ones, only the directory (the table of
/// contents) and the wanted series are read.
const MAX_WHOLE_READ_BYTES: u64 = 256 << 10;
/// The size of the first read, enough for most directories.
const HEAD_BYTES: u64 = 32 << 10;
const PARALLEL_READS: usize = 16;
/// Listing is retried because a merge can delete a segment after it was listed.
const MAX_LIST_ATTEMPTS: u32 = 5;

/// Identifies an immutable segment in the store.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SegmentKey {
    /// The task that wrote the segment.
    pub task: TaskId,
    /// The range of point numbers.
    pub points: Range<u64>,
    /// The object's key.
    pub key: String,
    /// The object's size.
    pub bytes: u64,
}

/// The metrics of a workload.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RunMetrics {
    /// The wanted series, sorted by label.
    pub series: Vec<Series>,
    /// A summary of every series, sorted by label.
    pub summaries: Vec<SeriesSummary>,
    /// The missing points of each task.
    pub gaps: Vec<(TaskId, Gap)>,
    /// Streams that have no end marker.
    pub open_streams: Vec<OpenStream>,
}

/// A stream with no end marker. If its task is no longer running, its last points are missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenStream {
    /// The task that writes the stream.
    pub task: TaskId,
    /// The latest generation and rank, which can differ from those that the process started with.
    pub last_placement: (Generation, Rank),
    /// The time of the last stored point.
    pub last_ms: u64,
}

/// Lists a run's segments in order, grouped by task. Segments of logged points come first.
pub async fn list(store: &Store, workload: &Name) -> Result<Vec<SegmentKey>, StoreError> {
    let objects = store.list(&keys::metrics(workload)).await?;
    // List the logged segments a second time. During a merge, a single listing could miss both the
    // new segment and the deleted ones.
    let relisted = store.list(&keys::logged_metrics(workload)).await?;
    let logged = objects
        .iter()
        .chain(&relisted)
        .filter_map(|object| logged::parse_segment_key(workload, object));
    let logged: BTreeMap<_, _> = logged.map(|segment| (segment.key.clone(), segment)).collect();
    Ok(logged.into_values().chain(partition_stream_segments(workload, objects).0).collect())
}

/// Splits the stream segments in a listing into live ones, and those covered by another segment.
pub(super) fn partition_stream_segments(
    workload: &Name,
    objects: Vec<ObjectInfo>,
) -> (Vec<SegmentKey>, Vec<SegmentKey>) {
    let parse = |ObjectInfo { key, bytes }| {
        let mut parts = key.strip_suffix(SEGMENT_SUFFIX)?.rsplit('/');
        let (first, end) = parts.next()?.split_once('-')?;
        let points = first.parse().ok()?..end.parse().ok()?;
        let rank = Rank(parts.next()?.strip_prefix('r')?.parse().ok()?);
        let generation = Generation(parts.next()?.strip_prefix('g')?.parse().ok()?);
        let task = TaskId { workload: workload.clone(), generation, rank };
        (!points.is_empty()).then_some(SegmentKey { task, points, key, bytes })
    };

    let mut segments: Vec<_> = objects.into_iter().filter_map(parse).collect();
    segments.sort_by_key(|it| {
        (it.task.generation, it.task.rank, it.points.start, Reverse(it.points.end))
    });

    let mut live_segments = Vec::<SegmentKey>::new();
    let mut superseded = Vec::new();
    for segment in segments {
        match live_segments.last() {
            Some(last) if last.task == segment.task && last.points.end >= segment.points.end => {
                superseded.push(segment);
            }
            _ => live_segments.push(segment),
        }
    }
    (live_segments, superseded)
}

/// Reads a workload's wanted series. A damaged segment is reported as a gap, not an error.
pub async fn read(
    store: &Store,
    workload: &Name,
    is_wanted: SeriesFilter<'_>,
) -> Result<RunMetrics, StoreError> {
    read_since(store, workload, is_wanted, 0).await
}

/// Reads like `read`, but skips the points of segments that end before `since_ms`.
pub async fn read_since(
    store: &Store,
    workload: &Name,
    is_wanted: SeriesFilter<'_>,
    since_ms: u64,
) -> Result<RunMetrics, StoreError> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        match read_listed(store, &list(store, workload).await?, is_wanted, since_ms).await {
            Err(error) if error.is_not_found() && attempts < MAX_LIST_ATTEMPTS => {}
            outcome => return outcome,
        }
    }
}

/// Reads the segments returned by [`list`]. If one is not found, it has been merged, and the caller
/// must list again.
pub async fn read_listed(
    store: &Store,
    keys: &[SegmentKey],
    is_wanted: SeriesFilter<'_>,
    since_ms: u64,
) -> Result<RunMetrics, StoreError> {
    let reads: Vec<_> =
        keys.iter().map(|key| read_segment(store, key, is_wanted, since_ms)).collect();
    let results = stream::iter(reads).buffered(PARALLEL_READS).try_collect().await?;
    Ok(assemble_run(keys, results))
}

/// A segment's directory, with the wanted series loaded.
type SegmentResult = Result<SegmentDirectory, CorruptSegment>;

async fn read_segment(
    store: &Store,
    key: &SegmentKey,
    is_wanted: SeriesFilter<'_>,
    since_ms: u64,
) -> Result<SegmentResult, StoreError> {
    let range = |range: Range<u64>| store.get_range(&key.key, range, key.bytes);
    let mut head = match key.bytes <= MAX_WHOLE_READ_BYTES {
        true => store.get_bounded(&key.key, MAX_WHOLE_READ_BYTES).await?,
        false => range(0..HEAD_BYTES).await?,
    };
    // Read again if the directory extends beyond the first read.
    if let Ok(Some(header)) = SegmentHeader::decode(&head)
        && (head.len() + 1..=key.bytes as usize).contains(&header.blocks_offset)
    {
        head = range(0..header.blocks_offset as u64).await?;
    }

    let mut directory = match SegmentDirectory::decode(&head, key.bytes as usize) {
        Ok(directory) => directory,
        Err(error) => return Ok(Err(error)),
    };

    let is_recent_enough = directory.time_range.end >= since_ms;
    let blocks =
        directory.blocks.iter().filter(|block| is_recent_enough && is_wanted(&block.summary.label));
    let blocks: Vec<_> = blocks.collect();
    // Nearby blocks are fetched in one read.
    for group in blocks
        .chunk_by(|a, b| b.byte_range.start - a.byte_range.end <= MAX_WHOLE_READ_BYTES as usize)
    {
        let byte_range = group[0].byte_range.start..group[group.len() - 1].byte_range.end;
        let bytes: Bytes = match byte_range.end <= head.len() {
            true => head.slice(byte_range.clone()),
            false => range(byte_range.start as u64..byte_range.end as u64).await?,
        };
        for block in group {
            match block.decode(
                &bytes[block.byte_range.start - byte_range.start..][..block.byte_range.len()],
            ) {
                Ok(series) => directory.segment.series.push(series),
                Err(error) => return Ok(Err(error)),
            }
        }
    }
    Ok(Ok(directory))
}

fn assemble_run(keys: &[SegmentKey], results: Vec<SegmentResult>) -> RunMetrics {
    let mut run = RunMetrics::default();
    let mut results = results.into_iter();
    let mut series = BTreeMap::new();
    let mut summaries = BTreeMap::<_, SeriesSummary>::new();
    for stream in keys.chunk_by(|a, b| a.task == b.task) {
        let mut gaps = Vec::<Gap>::new();
        let mut next_point = 0;
        let mut last_ms = 0;
        let mut is_closed = false;
        // Counts the gaps whose end time is not known yet.
        let mut open_ended_gaps = 0;
        let task = &stream[0].task;
        let is_logged = task.generation == logged::GENERATION;
        let mut last_placement = (task.generation, task.rank);

        for (key, result) in stream.iter().zip(&mut results) {
            let missing_points = key.points.start.saturating_sub(next_point);
            let overlaps = key.points.start < next_point && !is_logged;
            next_point = key.points.end;
            let SegmentDirectory { segment, time_range: times, blocks } = match result {
                Ok(directory) => directory,
                Err(error) => {
                    let reason = format!("cannot read `{}`: {error}", key.key);
                    let points = missing_points + (key.points.end - key.points.start);
                    gaps.push(Gap {
                        point_count: points,
                        from_ms: last_ms,
                        to_ms: last_ms,
                        reason,
                    });
                    // The unreadable segment may have held the end marker. It is already reported
                    // as a gap, so do not also report the stream as open.
                    open_ended_gaps += 1;
                    is_closed = true;
                    continue;
                }
            };

            // Segments of logged points are not ordered by time.
            let times = if is_logged { 0..0 } else { times };
            for gap in gaps.iter_mut().rev().take(std::mem::take(&mut open_ended_gaps)) {
                gap.to_ms = gap.to_ms.max(times.start);
            }
            if missing_points > 0 {
                Gap::between_segments(missing_points, last_ms..times.start, segment.follows_drop)
                    .merge_into(&mut gaps);
            }

            last_ms = last_ms.max(times.end);
            is_closed = segment.is_last || is_logged;
            segment.gaps.into_iter().for_each(|gap| gap.merge_into(&mut gaps));
            segment
                .series
                .into_iter()
                .for_each(|entry| append_series(&mut series, entry, overlaps));
            for mut summary in blocks.into_iter().map(|block| block.summary) {
                if summary.label.generation > last_placement.0 {
                    last_placement = (summary.label.generation, summary.label.rank);
                }
                summary.point_count +=
                    summaries.get(&summary.label).map_or(0, |previous| previous.point_count);
                summaries.insert(summary.label.clone(), summary);
            }
        }

        run.gaps.extend(gaps.into_iter().map(|gap| (task.clone(), gap)));
        run.open_streams.extend((!is_closed).then(|| OpenStream {
            task: task.clone(),
            last_placement,
            last_ms,
        }));
    }

    let series = series.into_values().collect();
    let summaries = summaries.into_values().collect();
    RunMetrics { series, summaries, ..run }
}
