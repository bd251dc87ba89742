//! Finds gaps in a run's metrics, from the losses recorded in its segments and from which processes
//! have exited.

use std::collections::BTreeSet;

use api::TaskId;
use api::records::JobStatus;

use super::types::CurveGap;
use crate::metrics::{self, OpenStream, logged};

/// A process writes points every few seconds, so after this long they count as late.
const LATE_THRESHOLD_MS: u64 = 60_000;
/// The most generations (restarts) without points that are reported.
const MAX_EMPTY_GENERATIONS: usize = 100;

/// Finds a workload's gaps. `status` must have been read before `run`. `tasks` are all the tasks
/// that have metric streams.
pub(super) fn find_gaps(
    status: &JobStatus,
    run: &metrics::RunMetrics,
    tasks: &BTreeSet<TaskId>,
    ranks_restart_together: bool,
    now_ms: u64,
) -> Vec<CurveGap> {
    let truncated_streams = run.open_streams.iter().filter_map(
        |OpenStream { task, last_placement: (generation, rank), last_ms }| {
            let is_placed = status
                .gang
                .iter()
                .any(|placement| placement.task(&task.workload, status.generation) == *task);
            // A task outside `status.gang`, the current ranks, may still be running. It may have
            // started after the status was read, or be a spare (a standby process).
            let may_be_running = task.generation > status.generation
                || (status.phase.is_active() && task.rank.0 >= status.peak_ranks);
            let is_late = now_ms.saturating_sub(*last_ms) > LATE_THRESHOLD_MS;
            let reason = match (is_placed, is_late) {
                (_, false) if is_placed || may_be_running => return None,
                (true, _) => "its newest points have not reached the store yet",
                (false, _) => "its host was lost, or could not write to the store",
            };
            let generation = generation.0;
            let rank = Some(rank.0);
            Some(CurveGap { generation, rank, from_ms: Some(*last_ms), ..task_gap(task, reason) })
        },
    );
    let mut gaps: Vec<CurveGap> = recorded_gaps(run).chain(truncated_streams).collect();

    // Look for generations without any points. This applies only if the ranks restart together,
    // because an endpoint's replica can exit without ending its generation.
    if ranks_restart_together && !tasks.is_empty() {
        let measured_generations = run.summaries.iter().map(|summary| summary.label.generation.0);
        let known_generations: BTreeSet<u64> =
            tasks.iter().map(|task| task.generation.0).chain(measured_generations).collect();
        let first = status.adopted_generation.next().0;
        // The current generation counts as finished once it has no ranks.
        let finished_generations =
            first..status.generation.0.saturating_add(status.gang.is_empty().into());
        let empty_generations =
            finished_generations.filter(|generation| !known_generations.contains(generation));
        let reason = "the store has no points of this generation";
        let gap =
            |generation| CurveGap { generation, reason: reason.into(), ..CurveGap::default() };
        gaps.extend(empty_generations.take(MAX_EMPTY_GENERATIONS).map(gap));

        // Every process writes a stream, so a rank without one never reached the store.
        let captured_series =
            run.summaries.iter().filter(|it| it.label.generation != logged::GENERATION);
        let measured_ranks = captured_series.map(|summary| summary.label.rank.0);
        let known_ranks: BTreeSet<u32> =
            tasks.iter().map(|task| task.rank.0).chain(measured_ranks).collect();
        let is_late =
            status.started_ms.is_some_and(|ms| now_ms.saturating_sub(ms) > LATE_THRESHOLD_MS);
        let expected_ranks = if status.gang.is_empty() || is_late { status.peak_ranks } else { 0 };
        gaps.extend((0..expected_ranks).filter(|rank| !known_ranks.contains(rank)).map(|rank| {
            CurveGap {
                rank: Some(rank),
                reason: "the store has no points of this rank".into(),
                ..gap(status.generation.0)
            }
        }));
    }

    gaps.sort_by_key(|gap| (gap.generation, gap.rank, gap.from_ms));
    gaps
}

/// Returns the gaps recorded in the segments.
pub(super) fn recorded_gaps(run: &metrics::RunMetrics) -> impl Iterator<Item = CurveGap> {
    run.gaps.iter().map(|(task, gap)| CurveGap {
        from_ms: Some(gap.from_ms).filter(|ms| *ms > 0),
        to_ms: Some(gap.to_ms).filter(|ms| *ms > 0),
        points: Some(gap.point_count),
        ..task_gap(task, &gap.reason)
    })
}

fn task_gap(task: &TaskId, reason: &str) -> CurveGap {
    let generation = task.generation.0;
    let rank = Some(task.rank.0);
    CurveGap { generation, rank, reason: reason.to_owned(), ..CurveGap::default() }
}
