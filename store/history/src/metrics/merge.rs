//! Merges a task's small metric segments. The merged segment is written before the others are
//! deleted, and readers ignore covered segments, so a merge can be interrupted at any time.
//!
//! A listing is not atomic, and could miss both the new segment and the deleted ones. While the
//! task runs, superseded segments therefore stay until the next merge.

use api::TaskId;
use futures::future::try_join_all;
use store::{Store, StoreError, keys};

use super::read::{SegmentKey, partition_stream_segments};
use super::segment::{MAX_SEGMENT_POINTS, Segment};

/// The fewest segments that are merged while their task is running.
pub const MIN_SEGMENTS_TO_MERGE: usize = 12;
/// Limits how many segments are read at once.
const MAX_SEGMENTS_TO_MERGE: usize = 64;

/// Merges a task's newest segments, if worthwhile. Only the stream's writer may call this. It must
/// have uploaded all points numbered below `uploaded_end`, and may upload later ones concurrently.
pub async fn compact(
    store: &Store,
    task: &TaskId,
    uploaded_end: u64,
    is_task_finished: bool,
) -> Result<(), StoreError> {
    let folder = keys::task_metrics(&task.workload, task.generation, task.rank);
    let (mut live_segments, mut superseded) =
        partition_stream_segments(&task.workload, store.list(&folder).await?);
    live_segments.retain(|segment| segment.points.end <= uploaded_end);

    let selected_segments =
        &live_segments[live_segments.len() - merge_count(&live_segments, is_task_finished)..];
    let objects =
        try_join_all(selected_segments.iter().map(|it| store.get_bounded(&it.key, it.bytes)))
            .await?;

    // Leave a damaged segment in place, so that readers can report it.
    let parts = objects.iter().rev().map_while(|bytes| Segment::decode(bytes, &|_| true).ok());
    let mut parts: Vec<Segment> = parts.collect();
    if parts.len() > 1 {
        if is_task_finished {
            superseded
                .extend_from_slice(&selected_segments[selected_segments.len() - parts.len()..]);
        }
        parts.reverse();
        let merged = Segment::join(parts);
        store.put(&merged.key(task), merged.encode().into()).await?;
    }

    store.delete_all(superseded.into_iter().map(|segment| segment.key).collect()).await
}

/// Returns how many of the newest segments to merge. While the task runs, the merge must grow the
/// oldest selected segment by at least half. A point is therefore rewritten only a logarithmic
/// number of times.
fn merge_count(segments: &[SegmentKey], is_task_finished: bool) -> usize {
    let mut newer_points = 0;
    let mut count = 0;
    for (newer_count, segment) in segments.iter().rev().take(MAX_SEGMENTS_TO_MERGE).enumerate() {
        let size = segment.points.end - segment.points.start;
        if size > MAX_SEGMENT_POINTS - newer_points {
            break;
        }
        if newer_count > 0 && is_task_finished
            || newer_count + 1 >= MIN_SEGMENTS_TO_MERGE && size <= 2 * newer_points
        {
            count = newer_count + 1;
        }
        newer_points += size;
    }
    count
}
