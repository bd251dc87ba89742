//! Merges the small segments of a task. The merged one is written before the others are deleted, and readers ignore segments
//! that another one covers. So a merge can be interrupted at any time.
//!
//! A listing is not atomic: it could miss the new segment and the deleted ones. So while the task runs, these stay until the
//! next merge.

use api::TaskId;
use futures::future::try_join_all;
use store::{Store, StoreError, keys};

use super::read::{SegmentKey, of_streams};
use super::segment::{SEGMENT_POINTS_MAX, Segment};

/// Fewest segments that are merged while their task runs.
pub const MERGED_SEGMENTS_MIN: usize = 12;
/// Most segments that are read at once.
const MERGED_SEGMENTS_MAX: usize = 64;

/// Merges the newest segments of a task, if that is worth it. Only the writer of the stream may call this. It must have
/// uploaded all points before the number `end`, and may upload later ones meanwhile.
pub async fn compact(
    store: &Store,
    task: &TaskId,
    end: u64,
    has_ended: bool,
) -> Result<(), StoreError> {
    let folder = keys::metrics_of_task(&task.workload, task.generation, task.rank);
    let (mut current, mut replaced) = of_streams(&task.workload, store.list(&folder).await?);
    current.retain(|segment| segment.points.end <= end);
    let chosen = &current[current.len() - count(&current, has_ended)..];
    let objects =
        try_join_all(chosen.iter().map(|it| store.get_bounded(&it.key, it.bytes))).await?;
    // A damaged segment stays, so that readers can name it.
    let parts = objects.iter().rev().map_while(|bytes| Segment::decode(bytes, &|_| true).ok());
    let mut parts: Vec<Segment> = parts.collect();
    if parts.len() > 1 {
        if has_ended {
            replaced.extend_from_slice(&chosen[chosen.len() - parts.len()..]);
        }
        parts.reverse();
        let merged = Segment::join(parts);
        store.put(&merged.key(task), merged.encode().into()).await?;
    }
    store.delete_all(replaced.into_iter().map(|segment| segment.key).collect()).await
}

/// How many of the newest segments to merge. While the task runs, the oldest of them must grow by half. So a point is
/// written a logarithmic number of times.
fn count(segments: &[SegmentKey], has_ended: bool) -> usize {
    let (mut points, mut count) = (0, 0);
    for (newer, segment) in segments.iter().rev().take(MERGED_SEGMENTS_MAX).enumerate() {
        let size = segment.points.end - segment.points.start;
        if size > SEGMENT_POINTS_MAX - points {
            break;
        }
        if newer > 0 && has_ended || newer + 1 >= MERGED_SEGMENTS_MIN && size <= 2 * points {
            count = newer + 1;
        }
        points += size;
    }
    count
}
