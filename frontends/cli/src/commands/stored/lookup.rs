//! Resolves a name or id to a *stored run*: a run that another cluster left in the store.

use api::protocol::command::Command;
use api::protocol::stored::{RunFilter, StoredRun, StoredRuns};
use api::records::{Phase, Workload};
use api::{ExitClass, WorkloadSpec};
use client::ClusterClient;
use coordinator_core::stored_run;

use crate::error::{CliError, Result};
use crate::output;

/// The maximum number of runs listed in an error message.
const MAX_RUNS_IN_ERROR: usize = 5;

/// Asks the leader for the runs of other clusters.
pub async fn search_runs(client: &ClusterClient, filter: RunFilter) -> Result<StoredRuns> {
    Ok(client.execute(&Command::StoredRuns { filter }).await?)
}

/// Returns the runs that a name or id could refer to. A damaged run description is an error,
/// because it may belong to the requested run.
pub async fn find_candidates(client: &ClusterClient, filter: RunFilter) -> Result<Vec<StoredRun>> {
    let listing = search_runs(client, filter.clone()).await?;
    if let Some(problem) = listing.read_errors.first() {
        return Err(CliError::new(ExitClass::Corrupt, output::sanitize(problem)).with_hint(
            "restore or delete this object, or choose another run with `cluster resume @ID`",
        ));
    }

    if let RunFilter::Name(name) = filter
        && listing.has_undescribed_files
    {
        eprintln!(
            "note: the store has `jobs/{name}` from an earlier release, which is left unchanged; \
             only its own cluster or a backup can resume it"
        );
    }
    Ok(stored_run::adoption_candidates(listing.runs))
}

/// Returns the stored run in which another cluster has come further than this cluster's `record`.
pub async fn find_further_copy(
    client: &ClusterClient,
    record: &Workload<WorkloadSpec>,
) -> Result<Option<StoredRun>> {
    let listing = search_runs(client, RunFilter::Name(stored_run::stored_name(record))).await?;
    Ok(stored_run::further_copy(&listing.runs, record))
}

/// Returns the only candidate, if any. Fails if there are several.
pub fn require_unique(mut runs: Vec<StoredRun>) -> Result<Option<StoredRun>> {
    let [first, _, ..] = &runs[..] else { return Ok(runs.pop()) };

    let describe = |run: &StoredRun| {
        format!(
            "@{} ({}, submitted {})",
            run.id,
            format_progress(run),
            output::format_ago(run.submitted_ms)
        )
    };
    let descriptions: Vec<String> = runs.iter().take(MAX_RUNS_IN_ERROR).map(describe).collect();
    let message = format!(
        "the store has {} runs named `{}`: {}; choose one with `cluster resume @ID`",
        runs.len(),
        first.name,
        descriptions.join(", ")
    );
    Err(CliError::new(ExitClass::Conflict, message))
}

/// Returns the state to display. The store does not show whether an unfinished run is still
/// running.
pub fn state_label(run: &StoredRun) -> String {
    if run.state.is_terminal() { run.state.to_string() } else { "unfinished".to_owned() }
}

/// Formats a run's progress, such as "unfinished at step 200".
pub fn format_progress(run: &StoredRun) -> String {
    match run.step() {
        Some(step) => format!("{} at step {}", state_label(run), step.0),
        None => state_label(run),
    }
}

/// Returns the finished model's URI, for `cluster deploy`.
pub fn model_uri(run: &StoredRun) -> Option<String> {
    let model = run.model.as_ref().filter(|_| run.state == Phase::Succeeded)?;
    Some(format!("{}/{}", run.store_uri, model.key))
}
