//! Routes that create, read, finish and delete runs.

use std::collections::BTreeMap;

use api::Name;
use api::random::random_u64;
use api::records::Phase;
use api::tracking::{DEFAULT_EXPERIMENT, RunEdit};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::run::Run;
use serde_json::json;

use crate::auth::MlflowCaller;
use crate::entities::{ARTIFACTS_DETAIL, RUN_NAME_TAG, RunEntity, RunInfo, STATUSES, USER_DETAIL};
use crate::error::{MlflowError, Result, sanitize_for_message};
use crate::request::{EmptyResponse, RequestFields, empty_response};
use crate::{MlflowOptions, experiments, job, validation};

const MAX_USER_LENGTH: usize = 256;
const NAME_WORDS: [&str; 2] = [
    "bold brave bright calm eager fair gentle glad keen kind lively merry proud quick quiet wise",
    "bear crane deer finch fox hare heron lark lynx moth otter owl robin seal swan wolf",
];

pub(crate) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route("/mlflow/runs/create", post(create))
        .route("/mlflow/runs/get", get(get_run))
        .route("/mlflow/runs/update", post(update))
        .route("/mlflow/runs/delete", post(|caller, fields| set_deleted(caller, fields, true)))
        .route("/mlflow/runs/restore", post(|caller, fields| set_deleted(caller, fields, false)))
}

fn run_not_found(id: &str) -> MlflowError {
    MlflowError::not_found(format!("Run with id={} not found", sanitize_for_message(id)))
}

fn run_deleted(id: &str) -> MlflowError {
    MlflowError::invalid(format!(
        "The run {id} must be in the 'active' state. Current state is deleted."
    ))
}

/// Returns the request's run id. A malformed id is reported as not found.
pub(crate) fn parse_run_id(fields: &RequestFields) -> Result<&str> {
    let id = fields.run_id()?;
    id.parse::<Name>().map(|_| id).map_err(|_| run_not_found(id))
}

pub(crate) async fn find(client: &ClusterClient, id: &str) -> Result<Run> {
    match client.run(&format!("@{id}")).await {
        Err(ClientError::NotFound(_) | ClientError::Invalid(_)) => Err(run_not_found(id)),
        result => Ok(result?),
    }
}

/// Finds a run, and fails if it is deleted.
pub(crate) async fn find_active(client: &ClusterClient, id: &str) -> Result<Run> {
    Some(find(client, id).await?)
        .filter(|run| !run.tracking.is_discarded)
        .ok_or_else(|| run_deleted(id))
}

/// Converts the cluster's rejection of a run update to the error that MLflow would return.
pub(crate) async fn translate_error(
    client: &ClusterClient,
    id: &str,
    error: ClientError,
) -> MlflowError {
    match error {
        ClientError::NotFound(_) => run_not_found(id),
        ClientError::Conflict(_) => {
            find_active(client, id).await.err().unwrap_or_else(|| error.into())
        }
        other => other.into(),
    }
}

pub(crate) async fn apply_update(client: &ClusterClient, id: &str, edit: RunEdit) -> Result<Run> {
    match client.log_run(RunEdit { run: id.to_owned(), ..edit }).await {
        Ok(run) => Ok(run),
        Err(error) => Err(translate_error(client, id, error).await),
    }
}

/// Validates tags. For duplicate keys, the last value wins.
pub(crate) fn validate_tags(pairs: &[(&str, &str)]) -> Result<BTreeMap<String, Option<String>>> {
    let validate = |&(key, value): &(&str, &str)| {
        Ok((key.to_owned(), Some(validation::check_tag(key, value)?.to_owned())))
    };
    pairs.iter().map(validate).collect()
}

fn parse_run_name(fields: &RequestFields) -> Result<Option<String>> {
    let validate = |name| validation::check_tag(RUN_NAME_TAG, name).map(str::to_owned);
    fields.string("run_name")?.map(validate).transpose()
}

/// Generates a name such as `calm-otter-412`, which is easier to recognize than an id.
fn random_name() -> Option<String> {
    let mut number = random_u64().ok()? as usize;
    let mut name = String::new();
    for words in NAME_WORDS {
        let words: Vec<&str> = words.split(' ').collect();
        name = name + words[number % words.len()] + "-";
        number /= words.len();
    }
    Some(format!("{name}{}", number % 1_000))
}

fn run_response(run: &Run) -> Response {
    Json(BTreeMap::from([("run", RunEntity(run))])).into_response()
}

async fn create(caller: MlflowCaller, fields: RequestFields) -> Result<Response> {
    let mut tags = validate_tags(&fields.pairs("tags")?)?;
    let name_from_tag = tags.remove(RUN_NAME_TAG).flatten().filter(|name| !name.is_empty());
    let title = match (parse_run_name(&fields)?, name_from_tag) {
        (Some(name), Some(name_from_tag)) if name != name_from_tag => {
            let name = sanitize_for_message(&name);
            let name_from_tag = sanitize_for_message(&name_from_tag);
            return Err(MlflowError::invalid(format!(
                "Both 'run_name' argument and '{RUN_NAME_TAG}' tag are specified, but with different values \
                 (run_name='{name}', {RUN_NAME_TAG}='{name_from_tag}')."
            )));
        }
        (name, name_from_tag) => name.or(name_from_tag),
    };
    // Inside a job, a top-level run gets no random name. The run may share the job's record (see
    // the `job` module), and the job already has a name.
    let title = title.or_else(|| {
        (caller.task.is_none() || tags.contains_key(job::PARENT_RUN_TAG)).then(random_name)?
    });

    let started_ms = fields.time("start_time")?;
    let user = fields.string("user_id")?;
    validation::check_length("user_id", user.unwrap_or_default(), MAX_USER_LENGTH)?;

    let experiment = fields.string("experiment_id")?.unwrap_or(DEFAULT_EXPERIMENT);
    let job = job::calling_job(&caller).await?;
    let experiment = job::resolve_experiment(&caller, job.as_ref(), experiment).await?;

    let details = [
        (USER_DETAIL, user.filter(|user| *user != caller.user)),
        (ARTIFACTS_DETAIL, experiment.artifact_location.as_deref()),
    ];
    let details = details.into_iter().filter_map(|(name, text)| Some((name.into(), text?.into())));
    let edit = RunEdit {
        create_run: true,
        details: details.collect(),
        experiment: Some(experiment.id),
        title,
        phase: Some(Phase::Running),
        started_ms,
        tags,
        ..RunEdit::default()
    };
    Ok(run_response(&job::create_or_adopt(&caller, job, edit).await?))
}

async fn get_run(caller: MlflowCaller, fields: RequestFields) -> Result<Response> {
    Ok(run_response(&find(&caller.client, parse_run_id(&fields)?).await?))
}

async fn update(caller: MlflowCaller, fields: RequestFields) -> Result<Response> {
    let id = parse_run_id(&fields)?;
    let mut edit = RunEdit {
        title: parse_run_name(&fields)?,
        phase: fields.enum_value("status", &STATUSES)?,
        ended_ms: fields.time("end_time")?,
        ..RunEdit::default()
    };

    job::record_end_state(&caller, id, &mut edit).await?;
    let run = apply_update(&caller.client, id, edit).await?;
    Ok(Json(json!({ "run_info": RunInfo::from_run(&run) })).into_response())
}

async fn set_deleted(
    caller: MlflowCaller,
    fields: RequestFields,
    is_discarded: bool,
) -> Result<Json<EmptyResponse>> {
    let edit = RunEdit { is_discarded: Some(is_discarded), ..RunEdit::default() };
    let run = apply_update(&caller.client, parse_run_id(&fields)?, edit).await?;
    if run.tracking.is_discarded && !is_discarded {
        // The run stays hidden while its experiment is deleted, so report that.
        experiments::find_active(&caller.client, &run.experiment).await?;
    }
    Ok(empty_response())
}
