//! Finds out what is missing: the segments say what they lack, and the record says which processes have ended.

use std::collections::BTreeSet;

use api::TaskId;
use api::records::JobStatus;

use super::types::Gap;
use crate::metrics::{self, Open, logged};

/// A process writes points every few seconds. If it runs and the store has none for this long, they are late.
const LATE_MS: u64 = 60_000;
/// Most generations without points that are named.
const EMPTY_GENERATIONS_MAX: usize = 100;

/// The gaps of a workload. `status` must have been read before `run`. `tasks`: all that have streams.
pub(super) fn find(
    status: &JobStatus,
    run: &metrics::Run,
    tasks: &BTreeSet<TaskId>,
    is_gang: bool,
    now_ms: u64,
) -> Vec<Gap> {
    let cut_off =
        run.open.iter().filter_map(|Open { task, place: (generation, rank), last_ms }| {
            let is_placed = status
                .gang
                .iter()
                .any(|place| place.task(&task.workload, status.generation) == *task);
            // Spares are not in the gang, and a task may have started since the record was read.
            let may_run = task.generation > status.generation
                || (status.phase.is_active() && task.rank.0 >= status.ranks_most);
            let is_late = now_ms.saturating_sub(*last_ms) > LATE_MS;
            let reason = match (is_placed, is_late) {
                (_, false) if is_placed || may_run => return None,
                (true, _) => "its newest points have not reached the store yet",
                (false, _) => "its host was lost, or could not write to the store",
            };
            let (generation, rank) = (generation.0, Some(rank.0));
            Some(Gap { generation, rank, from_ms: Some(*last_ms), ..of(task, reason) })
        });
    let mut gaps: Vec<Gap> = stated(run).chain(cut_off).collect();
    // A replica that ends does not end its generation.
    if is_gang && !tasks.is_empty() {
        let measured = run.summaries.iter().map(|summary| summary.label.generation.0);
        let known: BTreeSet<u64> =
            tasks.iter().map(|task| task.generation.0).chain(measured).collect();
        let first = status.adopted_generation.next().0;
        let ended = first..status.generation.0.saturating_add(status.gang.is_empty().into());
        let empty = ended.filter(|generation| !known.contains(generation));
        let reason = "the store has no points of this generation";
        let gap = |generation| Gap { generation, reason: reason.into(), ..Gap::default() };
        gaps.extend(empty.take(EMPTY_GENERATIONS_MAX).map(gap));
        // Every process writes a stream, so the host of such a rank has never reached the store.
        let captured = run.summaries.iter().filter(|it| it.label.generation != logged::GENERATION);
        let measured = captured.map(|summary| summary.label.rank.0);
        let known: BTreeSet<u32> = tasks.iter().map(|task| task.rank.0).chain(measured).collect();
        let is_late = status.started_ms.is_some_and(|ms| now_ms.saturating_sub(ms) > LATE_MS);
        let due = if status.gang.is_empty() || is_late { status.ranks_most } else { 0 };
        gaps.extend((0..due).filter(|rank| !known.contains(rank)).map(|rank| Gap {
            rank: Some(rank),
            reason: "the store has no points of this rank".into(),
            ..gap(status.generation.0)
        }));
    }
    gaps.sort_by_key(|gap| (gap.generation, gap.rank, gap.from_ms));
    gaps
}

/// The gaps that the segments show.
pub(super) fn stated(run: &metrics::Run) -> impl Iterator<Item = Gap> {
    run.gaps.iter().map(|(task, gap)| Gap {
        from_ms: Some(gap.from_ms).filter(|ms| *ms > 0),
        to_ms: Some(gap.to_ms).filter(|ms| *ms > 0),
        points: Some(gap.points),
        ..of(task, &gap.reason)
    })
}

fn of(task: &TaskId, reason: &str) -> Gap {
    let (generation, rank) = (task.generation.0, Some(task.rank.0));
    Gap { generation, rank, reason: reason.to_owned(), ..Gap::default() }
}
