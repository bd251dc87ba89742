//! Decides when a workload's results are published, that is, copied to the output URIs that the
//! user specified.

use api::records::{JobStatus, Phase, Record};
use api::spec::buckets::{OutputSpec, Publication, PublishOutcome, PublishTime};
use api::spec::command::SourceId;

use super::kind::{ListRow, ReconcilePlan};
use super::view::ReconcileView;
use crate::decision::{Millis, TaskWeight};
use crate::kinds::task::TaskType;

/// The task that packs a workload's results and writes them to their URIs.
pub static PUBLISH_TASK: TaskType<Publication, ()> =
    TaskType::new("publish the results", TaskWeight::Heavy);
/// How often the continuous outputs of a running command are published.
const INTERVAL_MS: u64 = 30_000;

/// The results that a workload publishes. The fields match those of a [`Publication`].
#[derive(Default)]
pub(super) struct WorkloadResults {
    pub(super) outputs: Vec<OutputSpec>,
    pub(super) checkpoints: Option<SourceId>,
    pub(super) model: Option<String>,
}

/// Requests the publication that is due, or records the outcome of the final one.
pub(super) fn reconcile<S>(
    record: &mut Record<S, JobStatus>,
    WorkloadResults { mut outputs, checkpoints, model }: WorkloadResults,
    view: &ReconcileView<'_>,
) -> ReconcilePlan {
    let status = &mut record.status;
    if !is_unpublished(&outputs, status) {
        return ReconcilePlan::default();
    }

    let is_final = status.phase.is_terminal();
    outputs.retain(|output| match output.when {
        PublishTime::Continuously => is_final || status.started_ms.is_some(),
        PublishTime::AtEnd => is_final,
        PublishTime::UnlessFailed => is_final && status.phase != Phase::Failed,
    });
    let (Ok(command), true) = (record.id.parse(), is_final || !outputs.is_empty()) else {
        return ReconcilePlan::default();
    };

    let interval_index = view.now.0 / INTERVAL_MS;
    let name = match status.ended_ms.filter(|_| is_final) {
        // A new task name cancels any publication in progress.
        Some(ended_ms) => format!("end {ended_ms}"),
        // Only one publication runs at a time. If it fails, the next one catches up.
        None => view
            .running_tasks()
            .next()
            .map_or_else(|| format!("round {interval_index}"), str::to_owned),
    };
    if let Some(result) = PUBLISH_TASK.result(view, &name).filter(|_| is_final) {
        record_outcome(status, result.err(), view.now);
        return ReconcilePlan::default();
    }

    let input =
        Publication { command, outputs, is_last: is_final, checkpoints, model, is_shared: false };
    let wake_at = (!is_final).then_some(Millis((interval_index + 1) * INTERVAL_MS));
    ReconcilePlan {
        tasks: vec![PUBLISH_TASK.task(name, &input)],
        wake_at,
        ..ReconcilePlan::default()
    }
}

/// Adjusts a row so that lists show the workload as running until its results are published.
pub(super) fn adjust_row(mut row: ListRow, outputs: &[OutputSpec], status: &JobStatus) -> ListRow {
    if is_publishing(outputs, status) {
        row.phase = effective_phase(outputs, status);
        row.ended_ms = None;
        row.reason += "; publishing its results";
    }
    row
}

/// Returns whether a workload has outputs whose final publication has not ended.
pub fn is_unpublished(outputs: &[OutputSpec], status: &JobStatus) -> bool {
    !outputs.is_empty() && status.publish_outcome.is_none()
}

/// Returns whether the workload's processes have ended but its results are not yet published.
fn is_publishing(outputs: &[OutputSpec], status: &JobStatus) -> bool {
    status.phase.is_terminal() && is_unpublished(outputs, status)
}

/// Returns the workload's phase, treating it as unfinished until its results are published.
pub fn effective_phase(outputs: &[OutputSpec], status: &JobStatus) -> Phase {
    match (is_publishing(outputs, status), status.phase) {
        (false, phase) => phase,
        (true, Phase::Stopped) => Phase::Stopping,
        (true, _) => Phase::Running,
    }
}

/// Returns whether the workload failed only because publishing did. A workload that failed earlier
/// keeps its own reason.
pub fn failed_to_publish(status: &JobStatus) -> bool {
    let error = status.publish_outcome.as_ref().and_then(|it| it.error.as_deref());
    error.is_some_and(|error| status.reason.ends_with(error))
}

/// Records the outcome of the final publication. On an error the workload fails, and can be
/// resumed.
pub(crate) fn record_outcome(status: &mut JobStatus, error: Option<String>, now: Millis) {
    if let Some(error) = error.as_ref().filter(|_| status.phase != Phase::Failed) {
        status.phase = Phase::Failed;
        status.reason = format!("cannot write the results: {error}");
        if let Some(last_change) = status.history.last_mut() {
            last_change.phase = status.phase;
            last_change.text = status.reason.clone();
        }
    }
    status.publish_outcome = Some(PublishOutcome { time_ms: now.0, error });
}
