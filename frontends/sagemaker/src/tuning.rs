//! Tuning jobs: the records of the kind `tuning`, also those that were made with `cluster tune`.

mod description;
mod ranges;
mod request;

use api::protocol::query::{Condition, Operator};
use coordinator_core::kinds::tuning::{Trial, Tuning};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

pub(crate) use self::request::{apply, of_trial};
use crate::context::Call;
use crate::error::{ApiError, Result};
use crate::jobs;
use crate::resources::{IN_USE, NOT_FOUND, Resource, stop};
use crate::values::{self, Listing, text};

/// What requests and answers call it.
pub(crate) const NOUN: &str = "HyperParameterTuningJob";
/// What names of resources call it.
const ARN: &str = "hyper-parameter-tuning-job";
const NAME: &str = "HyperParameterTuningJobName";
/// The tag that hides a search. Deleting its record would delete its training jobs, which AWS keeps.
const DELETED: &str = "sagemaker:deleted";
/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 6] = [
    "CreateHyperParameterTuningJob",
    "DeleteHyperParameterTuningJob",
    "DescribeHyperParameterTuningJob",
    "ListHyperParameterTuningJobs",
    "ListTrainingJobsForHyperParameterTuningJob",
    "StopHyperParameterTuningJob",
];
pub(crate) const JOB: Resource<Tuning> = Resource {
    statuses: jobs::STATUSES,
    missing: (NOT_FOUND, "There is no tuning job {name}."),
    taken: Some((
        IN_USE,
        "A tuning job with the name {name} already exists, or has existed: choose another name.",
    )),
    is_shown: |search| !search.tags.contains_key(DELETED),
    ..Resource::new(NOUN, ARN, "HyperParameterTuningJobSummaries")
};

type Search = RecordOf<Tuning>;

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let name = text(request, NAME);
    match operation {
        "CreateHyperParameterTuningJob" => JOB.send(call, apply(api, caller, request).await?).await,
        "DescribeHyperParameterTuningJob" => {
            description::document(api, caller, &JOB.find(api, caller, name).await?).await
        }
        "StopHyperParameterTuningJob" => {
            let search = JOB.find(api, caller, name).await?;
            if search.status.phase.is_terminal() {
                let status = jobs::status_of(search.status.phase);
                let text = format!(
                    "The request was rejected because the tuning job is in status {status}."
                );
                return Err(ApiError::validation(text));
            }
            stop(api, Tuning::NAME, &search.id).await
        }
        "DeleteHyperParameterTuningJob" => {
            let search = JOB.find(api, caller, name).await?;
            if !search.status.phase.is_terminal() {
                stop(api, Tuning::NAME, &search.id).await?;
            }
            let tag = [(DELETED.to_owned(), "true".to_owned())];
            api.client.tag(Tuning::NAME, &search.id, tag.into(), Vec::new()).await?;
            Ok(json!({}))
        }
        "ListTrainingJobsForHyperParameterTuningJob" => {
            list_trials(call, &JOB.find(api, caller, name).await?).await
        }
        // The caller has checked the name.
        _ => {
            let shown = Condition::new(&format!("tags.{DELETED}"), Operator::Equal, Value::Null);
            let listing = Listing { filter: vec![shown], ..JOB.listing() };
            values::list(api, request, &listing, |it| description::summary(caller, &it)).await
        }
    }
}

async fn list_trials(call: Call<'_>, search: &Search) -> Result<Value> {
    let Call { api, caller, request, .. } = call;
    let entry = |trial: &Trial| {
        let status = jobs::status_of(trial.phase);
        let is_rising = search.spec.loss(1.0) > 0.0;
        // Names and times of creation are in the order of the numbers.
        let key = match text(request, "SortBy") {
            "Status" => status.to_owned(),
            "FinalObjectiveMetricValue" => {
                // From its better end, this is `TuningSpec::order`: the first one is `BestTrainingJob`.
                let class = u8::from(trial.is_cut_short == is_rising);
                let number = if is_rising { trial.number } else { u32::MAX - trial.number };
                format!("{class} {} {number:010}", values::sortable(trial.value()? + 0.0))
            }
            _ => String::new(),
        };
        let is_listed = trial.submitted_ms.or(trial.ended_ms).is_some()
            && request["StatusEquals"].as_str().is_none_or(|wanted| wanted == status);
        let key = format!("{key} {:010}", trial.number);
        is_listed.then(|| (key, description::trial(caller, search, trial)))
    };
    let all = api.client.trials(search).await?.iter().filter_map(entry).collect();
    values::cut(request, "TrainingJobSummaries", all, request["SortOrder"] != "Descending", 10)
}
