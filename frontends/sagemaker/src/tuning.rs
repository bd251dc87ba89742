//! Implements hyperparameter tuning jobs on top of `tuning` records, including those created with
//! `cluster tune`.

mod description;
mod ranges;
mod request;

use api::protocol::query::{Condition, Operator};
use coordinator_core::kinds::tuning::{Trial, Tuning};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

pub(crate) use self::request::{build_apply, with_trial_checkpoint_uri};
use crate::context::OperationCall;
use crate::error::{ApiError, Result};
use crate::jobs;
use crate::resources::{ApiResource, IN_USE, NOT_FOUND, stop_record};
use crate::values::{self, ListOperation, get_str};

/// The name of this resource in requests and responses.
pub(crate) const FIELD_PREFIX: &str = "HyperParameterTuningJob";
/// The resource type in ARNs.
const RESOURCE_TYPE: &str = "hyper-parameter-tuning-job";
const JOB_NAME_FIELD: &str = "HyperParameterTuningJobName";
/// Hides a deleted tuning job. Deleting the record would also delete its training jobs, which AWS
/// retains.
const DELETED_TAG: &str = "sagemaker:deleted";
/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 6] = [
    "CreateHyperParameterTuningJob",
    "DeleteHyperParameterTuningJob",
    "DescribeHyperParameterTuningJob",
    "ListHyperParameterTuningJobs",
    "ListTrainingJobsForHyperParameterTuningJob",
    "StopHyperParameterTuningJob",
];
pub(crate) const JOB: ApiResource<Tuning> = ApiResource {
    statuses: jobs::STATUSES,
    not_found_error: (NOT_FOUND, "There is no tuning job {name}."),
    name_taken_error: Some((
        IN_USE,
        "A tuning job with the name {name} already exists, or existed before: choose another name.",
    )),
    is_visible: |tuning_job| !tuning_job.tags.contains_key(DELETED_TAG),
    ..ApiResource::new(FIELD_PREFIX, RESOURCE_TYPE, "HyperParameterTuningJobSummaries")
};

type TuningRecord = RecordOf<Tuning>;

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let name = get_str(request, JOB_NAME_FIELD);
    match operation {
        "CreateHyperParameterTuningJob" => {
            JOB.submit_apply(call, build_apply(api, caller, request).await?).await
        }
        "DescribeHyperParameterTuningJob" => {
            description::describe_job(api, caller, &JOB.find(api, caller, name).await?).await
        }
        "StopHyperParameterTuningJob" => {
            let tuning_job = JOB.find(api, caller, name).await?;
            if tuning_job.status.phase.is_terminal() {
                let status = jobs::status_for_phase(tuning_job.status.phase);
                let message = format!(
                    "The request was rejected because the tuning job is in status {status}."
                );
                return Err(ApiError::validation(message));
            }
            stop_record(api, Tuning::NAME, &tuning_job.id).await
        }
        "DeleteHyperParameterTuningJob" => {
            let tuning_job = JOB.find(api, caller, name).await?;
            if !tuning_job.status.phase.is_terminal() {
                stop_record(api, Tuning::NAME, &tuning_job.id).await?;
            }
            let tag = [(DELETED_TAG.to_owned(), "true".to_owned())];
            api.client.tag(Tuning::NAME, &tuning_job.id, tag.into(), Vec::new()).await?;
            Ok(json!({}))
        }
        "ListTrainingJobsForHyperParameterTuningJob" => {
            list_trials(call, &JOB.find(api, caller, name).await?).await
        }
        // `ListHyperParameterTuningJobs` is the only remaining operation.
        _ => {
            let not_deleted =
                Condition::new(&format!("tags.{DELETED_TAG}"), Operator::Equal, Value::Null);
            let listing = ListOperation { filter: vec![not_deleted], ..JOB.listing() };
            values::list_records(api, request, &listing, |it| {
                description::summarize_job(caller, &it)
            })
            .await
        }
    }
}

async fn list_trials(call: OperationCall<'_>, tuning_job: &TuningRecord) -> Result<Value> {
    let OperationCall { api, caller, request, .. } = call;
    let to_entry = |trial: &Trial| {
        let status = jobs::status_for_phase(trial.phase);
        let is_minimizing = tuning_job.spec.to_loss(1.0) > 0.0;
        // Sorting by trial number also sorts by name and by creation time.
        let key = match get_str(request, "SortBy") {
            "Status" => status.to_owned(),
            "FinalObjectiveMetricValue" => {
                // Rank trials that were stopped early below the others, and break ties by trial
                // number. This matches `TuningSpec::order`, so a best-first listing starts with
                // `BestTrainingJob`.
                let sort_group = u8::from(trial.was_stopped_early == is_minimizing);
                let number = if is_minimizing { trial.number } else { u32::MAX - trial.number };
                // Adding 0.0 turns -0.0 into 0.0, so that both get the same key.
                format!(
                    "{sort_group} {} {number:010}",
                    values::number_sort_key(trial.value()? + 0.0)
                )
            }
            _ => String::new(),
        };

        let is_listed = trial.submitted_ms.or(trial.ended_ms).is_some()
            && request["StatusEquals"].as_str().is_none_or(|expected| expected == status);
        let key = format!("{key} {:010}", trial.number);
        is_listed.then(|| (key, description::summarize_trial(caller, tuning_job, trial)))
    };

    let entries = api.client.trials(tuning_job).await?.iter().filter_map(to_entry).collect();
    values::paginate_entries(
        request,
        "TrainingJobSummaries",
        entries,
        request["SortOrder"] != "Descending",
        // The default page size.
        10,
    )
}
