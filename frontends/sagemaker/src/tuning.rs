//! Tuning jobs: the records of the kind `tuning`, also those that were made with `cluster tune`.

mod description;
mod ranges;
mod request;

use api::protocol::command::Command;
use api::protocol::query::{Condition, Operator};
use client::ClientError;
use coordinator_core::kinds::tuning::{Trial, Tuning};
use coordinator_core::kinds::{Kind, RecordOf};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

pub(crate) use self::request::{OBJECTIVE_PARAMETER, apply, of_trial};
use crate::context::{Api, Caller};
use crate::error::ApiError;
use crate::jobs;
use crate::values::{self, Listing, name_of, text};

/// What requests and answers call it.
pub(crate) const NOUN: &str = "HyperParameterTuningJob";
/// What names of resources call it.
pub(crate) const ARN: &str = "hyper-parameter-tuning-job";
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

type Search = RecordOf<Tuning>;

pub(crate) async fn answer(
    api: &Api,
    caller: &Caller,
    operation: &str,
    request: &Value,
) -> Result<Value, ApiError> {
    let name = text(request, NAME);
    match operation {
        "CreateHyperParameterTuningJob" => {
            let create = Command::Apply(apply(api, caller, request).await?);
            match api.client.execute::<IgnoredAny>(&create).await {
                Err(ClientError::Exists(_)) => {
                    let text = format!(
                        "A tuning job with the name {name} already exists, or has existed: choose another name."
                    );
                    Err(ApiError::new("ResourceInUse", text))
                }
                created => {
                    Ok(created.map(|_| json!({ format!("{NOUN}Arn"): caller.arn(ARN, name) }))?)
                }
            }
        }
        "DescribeHyperParameterTuningJob" => {
            description::document(api, caller, &find(api, name).await?).await
        }
        "StopHyperParameterTuningJob" => {
            let search = find(api, name).await?;
            if search.status.phase.is_terminal() {
                let status = jobs::status_of(search.status.phase);
                let text = format!(
                    "The request was rejected because the tuning job is in status {status}."
                );
                return Err(ApiError::validation(text));
            }
            stop(api, &search).await
        }
        "DeleteHyperParameterTuningJob" => {
            let search = find(api, name).await?;
            if !search.status.phase.is_terminal() {
                stop(api, &search).await?;
            }
            let tag = [(DELETED.to_owned(), "true".to_owned())];
            api.client.tag(Tuning::NAME, &search.id, tag.into(), Vec::new()).await?;
            Ok(json!({}))
        }
        "ListTrainingJobsForHyperParameterTuningJob" => {
            list_trials(api, caller, &find(api, name).await?, request).await
        }
        // The caller has checked the name.
        _ => {
            let listing = Listing {
                filter: vec![Condition::new(
                    &format!("tags.{DELETED}"),
                    Operator::Equal,
                    Value::Null,
                )],
                statuses: jobs::STATUSES,
                ..Listing::plain(NOUN, &[Tuning::NAME], "HyperParameterTuningJobSummaries")
            };
            let mut request = request.clone();
            request["SortBy"] = request["SortBy"].as_str().unwrap_or("Name").into();
            values::list(api, &request, &listing, |it| description::summary(caller, &it)).await
        }
    }
}

pub(crate) async fn find(api: &Api, name: &str) -> Result<Search, ApiError> {
    match api.client.record::<Tuning>(name_of(name)?.as_str()).await {
        Ok(search) if !search.tags.contains_key(DELETED) => Ok(search),
        Ok(_) | Err(ClientError::NotFound(_)) => {
            Err(ApiError::new("ResourceNotFound", format!("There is no tuning job {name}.")))
        }
        Err(error) => Err(error.into()),
    }
}

async fn stop(api: &Api, search: &Search) -> Result<Value, ApiError> {
    let stop = Command::Stop { kind: Tuning::NAME.to_owned(), name: search.id.clone() };
    api.client.execute::<IgnoredAny>(&stop).await?;
    Ok(json!({}))
}

async fn list_trials(
    api: &Api,
    caller: &Caller,
    search: &Search,
    request: &Value,
) -> Result<Value, ApiError> {
    let entry = |trial: &Trial| {
        let status = jobs::status_of(trial.phase);
        // Names and times of creation are in the order of the numbers.
        let key = match text(request, "SortBy") {
            "Status" => status.to_owned(),
            "FinalObjectiveMetricValue" => values::sortable(trial.value()?),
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
