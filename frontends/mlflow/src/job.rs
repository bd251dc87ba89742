//! Maps MLflow runs onto the job that creates them. The first run that rank 0 creates *adopts* the
//! job, meaning that it shares the job's record. All other runs are nested under the job.
//!
//! `MLFLOW_RUN_ID` cannot achieve this: Lightning ignores it, and MLflow fails if the script
//! selects an experiment.

use api::tracking::{DEFAULT_EXPERIMENT, RunEdit};
use api::{Generation, Rank, TaskId};
use client::{ClientError, Experiment};
use coordinator_core::kinds::run::{ADOPTION_DETAIL_KEY, Run};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::auth::MlflowCaller;
use crate::entities::END_DETAIL;
use crate::error::Result;
use crate::{experiments, runs};

pub(crate) const PARENT_RUN_TAG: &str = "mlflow.parentRunId";
/// The experiment that Lightning's logger requests if the script names none.
const LIGHTNING_DEFAULT_EXPERIMENT: &str = "lightning_logs";

/// The state of rank 0's adoption of its job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Adoption {
    /// The latest generation (start or restart of the job) in which the job was adopted.
    generation: Generation,
    /// Whether rank 0 has created further top-level runs. After a restart, it is then unknown which
    /// run the script continues.
    #[serde(rename = "has_others")]
    has_other_runs: bool,
}

/// Returns the job that sent the request, if any.
pub(crate) async fn calling_job(caller: &MlflowCaller) -> Result<Option<Run>> {
    let Some(task) = &caller.task else { return Ok(None) };
    runs::find(&caller.client, task.workload.as_str()).await.map(Some)
}

/// Returns the experiment for a new run: the job's, unless the script selected one.
pub(crate) async fn resolve_experiment(
    caller: &MlflowCaller,
    job: Option<&Run>,
    id: &str,
) -> Result<Experiment> {
    let requested_experiment = experiments::find_active(&caller.client, id).await?;
    let is_explicit = requested_experiment.id != DEFAULT_EXPERIMENT
        && requested_experiment.title != LIGHTNING_DEFAULT_EXPERIMENT;
    match job.filter(|job| !is_explicit && job.experiment != DEFAULT_EXPERIMENT) {
        Some(job) => experiments::find_active(&caller.client, &job.experiment).await,
        None => Ok(requested_experiment),
    }
}

/// Returns the experiments to search. A script that selected none searches the default experiment,
/// so the job's experiment is added.
pub(crate) async fn experiments_to_search(
    caller: &MlflowCaller,
    ids: Vec<&str>,
) -> Result<Vec<String>> {
    let job = if ids == [DEFAULT_EXPERIMENT] { calling_job(caller).await? } else { None };
    Ok(ids.into_iter().map(str::to_owned).chain(job.map(|job| job.experiment)).collect())
}

/// Creates a run, or adopts the job.
pub(crate) async fn create_or_adopt(
    caller: &MlflowCaller,
    job: Option<Run>,
    mut edit: RunEdit,
) -> Result<Run> {
    let task_and_job =
        caller.task.as_ref().zip(job).filter(|_| !edit.tags.contains_key(PARENT_RUN_TAG));
    let Some((task, mut job)) = task_and_job else { return Ok(caller.client.log_run(edit).await?) };

    // Skip adoption if the job is marked as deleted, which happens when the script deletes the run
    // that adopted it. The loop repeats only after a conflicting update.
    while !job.tracking.is_discarded {
        let stored_adoption =
            job.tracking.details.get(ADOPTION_DETAIL_KEY).cloned().unwrap_or(Value::Null);
        let previous = Adoption::deserialize(&stored_adoption).ok();
        let is_renamed = edit.title.is_some() && edit.title != job.tracking.title;
        let Some(adoption) = next_adoption(previous, task, is_renamed) else { break };

        let mut job_edit = if adoption.has_other_runs { RunEdit::default() } else { edit.clone() };
        job_edit.run = job.id.clone();
        job_edit.create_run = false;
        job_edit.details.insert(ADOPTION_DETAIL_KEY.into(), json!(adoption));
        if !adoption.has_other_runs {
            job_edit.details.insert(END_DETAIL.into(), Value::Null);
        }
        job_edit.expected_details.insert(ADOPTION_DETAIL_KEY.into(), stored_adoption.clone());

        match caller.client.log_run(job_edit).await {
            Ok(_) if adoption.has_other_runs => break,
            // All `torchrun` processes count as one rank, so another process may have adopted the
            // job first.
            Err(conflict @ ClientError::Conflict(_)) => {
                job = runs::find_active(&caller.client, &job.id).await?;
                if job.tracking.details.get(ADOPTION_DETAIL_KEY).unwrap_or(&Value::Null)
                    == &stored_adoption
                {
                    return Err(conflict.into());
                }
            }
            result => return Ok(result?),
        }
    }

    edit.tags.insert(PARENT_RUN_TAG.into(), Some(job.id));
    if task.rank != Rank(0) {
        edit.title.get_or_insert_with(|| format!("{} rank {}", job.name, task.rank.0));
    }
    Ok(caller.client.log_run(edit).await?)
}

/// Returns the new state when a process creates a top-level run, or `None` if nothing changes. The
/// run adopts the job if there is a new state without `has_other_runs`.
fn next_adoption(previous: Option<Adoption>, task: &TaskId, is_renamed: bool) -> Option<Adoption> {
    match previous {
        // Values from other ranks would mix with rank 0's.
        _ if task.rank != Rank(0) => None,
        Some(previous) if previous.has_other_runs || previous.generation > task.generation => None,
        Some(previous) if previous.generation == task.generation || is_renamed => {
            Some(Adoption { has_other_runs: true, ..previous })
        }
        _ => Some(Adoption { generation: task.generation, has_other_runs: false }),
    }
}

/// Adds the end status of a job's MLflow run to `edit`. This does nothing for a job whose script
/// started no MLflow run, so such a job keeps reporting its own status.
pub(crate) async fn record_end_state(
    caller: &MlflowCaller,
    id: &str,
    edit: &mut RunEdit,
) -> Result<()> {
    let Some(phase) = edit.phase.filter(|_| !coordinator_core::kinds::run::is_external_run_id(id))
    else {
        return Ok(());
    };

    let is_calling_job = caller.task.as_ref().is_some_and(|task| task.workload.as_str() == id);
    if is_calling_job
        || runs::find(&caller.client, id).await?.tracking.details.contains_key(ADOPTION_DETAIL_KEY)
    {
        let end = phase.is_terminal().then(|| (phase, edit.ended_ms.unwrap_or_else(api::now_ms)));
        edit.details.insert(END_DETAIL.into(), json!(end));
    }
    Ok(())
}

/// Returns whether a restarted script is logging to its job. The script believes that the run is
/// new, so it may log different parameter values.
pub(crate) fn is_restarted_job(caller: &MlflowCaller, run: &str) -> bool {
    let task = caller.task.as_ref();
    task.is_some_and(|task| task.workload.as_str() == run && task.generation > Generation(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_run_of_a_script_is_the_job() {
        // Each run is (generation, rank, whether its name differs from the job's).
        let cases: [(&[_], &str); 6] = [
            (&[(1, 0, true), (1, 0, false), (1, 0, false)], "job nested nested"),
            (
                &[(1, 1, false), (1, 0, false), (1, 1, false), (2, 0, false)],
                "nested job nested job",
            ),
            (&[(1, 0, true), (2, 0, false), (3, 0, false)], "job job job"),
            (&[(1, 0, false), (1, 0, false), (2, 0, false)], "job nested nested"),
            (&[(1, 0, true), (2, 0, true), (3, 0, false)], "job nested nested"),
            (&[(2, 0, false), (1, 0, false), (3, 0, false)], "job nested job"),
        ];

        for (runs, expected) in cases {
            let mut current = None;
            let create = |&(generation, rank, is_renamed): &(u64, u32, bool)| {
                let workload = "a".parse().expect("a name");
                let task =
                    TaskId { workload, generation: Generation(generation), rank: Rank(rank) };
                let next = next_adoption(current, &task, is_renamed);
                current = next.or(current);
                if next.is_some_and(|next| !next.has_other_runs) { "job" } else { "nested" }
            };
            assert_eq!(runs.iter().map(create).collect::<Vec<_>>().join(" "), expected, "{runs:?}");
        }
    }
}
