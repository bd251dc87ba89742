//! Inside a job, the job is the run: the first run that rank 0 creates *adopts* it, and all others are nested under it.
//!
//! `MLFLOW_RUN_ID` cannot do this. Lightning ignores it, and MLflow fails if the script chooses an experiment.

use api::tracking::{DEFAULT_EXPERIMENT, Log};
use api::{Generation, Rank, TaskId};
use client::{ClientError, Experiment};
use coordinator_core::kinds::run::{ADOPTION, Run};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::auth::Caller;
use crate::entities::END_DETAIL;
use crate::error::Result;
use crate::{experiments, runs};

pub(crate) const PARENT: &str = "mlflow.parentRunId";
/// Lightning's logger asks for this experiment if the script names none.
const LIGHTNING_DEFAULT: &str = "lightning_logs";

/// What rank 0 has done with its job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Adoption {
    /// The last one in which the job was adopted.
    generation: Generation,
    /// It has created more runs without a parent. After a restart, nobody knows which of them it continues.
    has_others: bool,
}

/// The job from which a request comes.
pub(crate) async fn of(caller: &Caller) -> Result<Option<Run>> {
    let Some(task) = &caller.task else { return Ok(None) };
    runs::find(&caller.client, task.workload.as_str()).await.map(Some)
}

/// The experiment of a new run: that of the job, unless the script has chosen one.
pub(crate) async fn experiment(caller: &Caller, job: Option<&Run>, id: &str) -> Result<Experiment> {
    let asked = experiments::active(&caller.client, id).await?;
    let is_chosen = asked.id != DEFAULT_EXPERIMENT && asked.title != LIGHTNING_DEFAULT;
    match job.filter(|job| !is_chosen && job.experiment != DEFAULT_EXPERIMENT) {
        Some(job) => experiments::active(&caller.client, &job.experiment).await,
        None => Ok(asked),
    }
}

/// The experiments of a search. A script that has chosen none looks for its runs in the default one.
pub(crate) async fn searched(caller: &Caller, ids: Vec<&str>) -> Result<Vec<String>> {
    let job = if ids == [DEFAULT_EXPERIMENT] { of(caller).await? } else { None };
    Ok(ids.into_iter().map(str::to_owned).chain(job.map(|job| job.experiment)).collect())
}

/// Creates a run, or adopts the job.
pub(crate) async fn create(caller: &Caller, job: Option<Run>, mut log: Log) -> Result<Run> {
    let inside = caller.task.as_ref().zip(job).filter(|_| !log.tags.contains_key(PARENT));
    let Some((task, mut job)) = inside else { return Ok(caller.client.log(log).await?) };
    // The script may have deleted its first run.
    while !job.tracking.is_discarded {
        let known = job.tracking.details.get(ADOPTION).cloned().unwrap_or(Value::Null);
        let before = Adoption::deserialize(&known).ok();
        let is_renamed = log.title.is_some() && log.title != job.tracking.title;
        let Some(next) = next(before, task, is_renamed) else { break };
        let mut change = if next.has_others { Log::default() } else { log.clone() };
        (change.run, change.creates) = (job.id.clone(), false);
        change.details.insert(ADOPTION.into(), json!(next));
        if !next.has_others {
            change.details.insert(END_DETAIL.into(), Value::Null);
        }
        change.expects.insert(ADOPTION.into(), known.clone());
        match caller.client.log(change).await {
            Ok(_) if next.has_others => break,
            // The processes of `torchrun` are one rank, and another one may have been faster.
            Err(conflict @ ClientError::Conflict(_)) => {
                job = runs::active(&caller.client, &job.id).await?;
                if job.tracking.details.get(ADOPTION).unwrap_or(&Value::Null) == &known {
                    return Err(conflict.into());
                }
            }
            adopted => return Ok(adopted?),
        }
    }
    log.tags.insert(PARENT.into(), Some(job.id));
    if task.rank != Rank(0) {
        log.title.get_or_insert_with(|| format!("{} rank {}", job.name, task.rank.0));
    }
    Ok(caller.client.log(log).await?)
}

/// What changes when a process creates a run without a parent. It gets the job if that is something without others.
fn next(before: Option<Adoption>, task: &TaskId, is_renamed: bool) -> Option<Adoption> {
    match before {
        // Their values would mix with those of rank 0.
        _ if task.rank != Rank(0) => None,
        Some(before) if before.has_others || before.generation > task.generation => None,
        Some(before) if before.generation == task.generation || is_renamed => {
            Some(Adoption { has_others: true, ..before })
        }
        _ => Some(Adoption { generation: task.generation, has_others: false }),
    }
}

/// Adds to a change of a run's state what [`crate::entities::state`] needs. A job whose script has started no run keeps its own state.
pub(crate) async fn note_state(caller: &Caller, id: &str, log: &mut Log) -> Result<()> {
    let Some(phase) = log.phase.filter(|_| !coordinator_core::kinds::run::is_id(id)) else {
        return Ok(());
    };
    let is_own = caller.task.as_ref().is_some_and(|task| task.workload.as_str() == id);
    if is_own || runs::find(&caller.client, id).await?.tracking.details.contains_key(ADOPTION) {
        let end = phase.is_terminal().then(|| (phase, log.ended_ms.unwrap_or_else(api::now_ms)));
        log.details.insert(END_DETAIL.into(), json!(end));
    }
    Ok(())
}

/// Whether a restarted script logs to its job. It believes that the run is new, so its parameters may have other values.
pub(crate) fn is_continued(caller: &Caller, run: &str) -> bool {
    let task = caller.task.as_ref();
    task.is_some_and(|task| task.workload.as_str() == run && task.generation > Generation(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_run_of_a_script_is_the_job() {
        // Each run has a generation, a rank, and whether it has another name than the job.
        let table: [(&[_], &str); 6] = [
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
        for (runs, expected) in table {
            let mut known = None;
            let create = |&(generation, rank, is_renamed): &(u64, u32, bool)| {
                let workload = "a".parse().expect("a name");
                let task =
                    TaskId { workload, generation: Generation(generation), rank: Rank(rank) };
                let next = next(known, &task, is_renamed);
                known = next.or(known);
                if next.is_some_and(|next| !next.has_others) { "job" } else { "nested" }
            };
            assert_eq!(runs.iter().map(create).collect::<Vec<_>>().join(" "), expected, "{runs:?}");
        }
    }
}
