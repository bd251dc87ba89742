//! Decides when the results of a job or command are published.

use api::records::{JobStatus, Phase, Record};
use api::spec::buckets::{Output, Publication, Published, When};
use api::spec::command::SourceId;

use super::kind::{Plan, Row};
use super::view::View;
use crate::decision::{Millis, Weight};
use crate::kinds::task::TaskType;

/// The task that packs a workload's results and writes them to their URIs.
pub static PUBLISH: TaskType<Publication, ()> = TaskType::new("publish the results", Weight::Heavy);
/// How often the continuous outputs of a running command are published.
const INTERVAL_MS: u64 = 30_000;

/// The results that a workload publishes. The fields match those of a [`Publication`].
#[derive(Default)]
pub(super) struct Results {
    pub(super) outputs: Vec<Output>,
    pub(super) checkpoints: Option<SourceId>,
    pub(super) model: Option<String>,
}

/// Requests the publication that is due, or records the outcome of the final one.
pub(super) fn reconcile<S>(
    record: &mut Record<S, JobStatus>,
    Results { mut outputs, checkpoints, model }: Results,
    view: &View<'_>,
) -> Plan {
    let status = &mut record.status;
    if !is_unpublished(&outputs, status) {
        return Plan::default();
    }

    let is_last = status.phase.is_terminal();
    outputs.retain(|output| match output.when {
        When::Continuously => is_last || status.started_ms.is_some(),
        When::AtEnd => is_last,
        When::UnlessFailed => is_last && status.phase != Phase::Failed,
    });
    let (Ok(command), true) = (record.id.parse(), is_last || !outputs.is_empty()) else {
        return Plan::default();
    };

    let round = view.now.0 / INTERVAL_MS;
    let name = match status.ended_ms.filter(|_| is_last) {
        // A new task name cancels any publication in progress.
        Some(end) => format!("end {end}"),
        // Only one publication runs at a time. If it fails, the next one catches up.
        None => view.running().next().map_or_else(|| format!("round {round}"), str::to_owned),
    };
    if let Some(result) = PUBLISH.result(view, &name).filter(|_| is_last) {
        conclude(status, result.err(), view.now);
        return Plan::default();
    }

    let input = Publication { command, outputs, is_last, checkpoints, model, is_shared: false };
    let wake = (!is_last).then_some(Millis((round + 1) * INTERVAL_MS));
    Plan { tasks: vec![PUBLISH.task(name, &input)], wake, ..Plan::default() }
}

/// Adjusts a row so that lists show the workload as running until its results are published.
pub(super) fn amend(mut row: Row, outputs: &[Output], status: &JobStatus) -> Row {
    if is_publishing(outputs, status) {
        (row.phase, row.ended_ms) = (phase(outputs, status), None);
        row.reason += "; publishing its results";
    }
    row
}

/// Returns whether a workload has outputs whose final publication has not ended.
pub fn is_unpublished(outputs: &[Output], status: &JobStatus) -> bool {
    !outputs.is_empty() && status.published.is_none()
}

/// Returns whether the workload's processes have ended but its results are not yet published.
fn is_publishing(outputs: &[Output], status: &JobStatus) -> bool {
    status.phase.is_terminal() && is_unpublished(outputs, status)
}

/// Returns the workload's phase, treating it as unfinished until its results are published.
pub fn phase(outputs: &[Output], status: &JobStatus) -> Phase {
    match (is_publishing(outputs, status), status.phase) {
        (false, phase) => phase,
        (true, Phase::Stopped) => Phase::Stopping,
        (true, _) => Phase::Running,
    }
}

/// Returns whether the workload failed only because publishing did. A workload that failed earlier
/// keeps its own reason.
pub fn has_failed(status: &JobStatus) -> bool {
    let error = status.published.as_ref().and_then(|it| it.error.as_deref());
    error.is_some_and(|error| status.reason.ends_with(error))
}

/// Records the outcome of the final publication. On an error the workload fails, and can be
/// resumed.
pub(crate) fn conclude(status: &mut JobStatus, error: Option<String>, now: Millis) {
    if let Some(error) = error.as_ref().filter(|_| status.phase != Phase::Failed) {
        (status.phase, status.reason) =
            (Phase::Failed, format!("cannot write the results: {error}"));
        if let Some(end) = status.history.last_mut() {
            (end.phase, end.text) = (status.phase, status.reason.clone());
        }
    }
    status.published = Some(Published { time_ms: now.0, error });
}
