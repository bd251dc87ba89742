//! The routes that create, read, end and delete runs.

use std::collections::BTreeMap;

use api::Name;
use api::random::random_u64;
use api::records::Phase;
use api::tracking::{DEFAULT_EXPERIMENT, Log};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::run::Run;
use serde_json::json;

use crate::auth::Caller;
use crate::entities::{ARTIFACTS_DETAIL, Info, RUN_NAME, STATUSES, USER_DETAIL, Whole};
use crate::error::{Error, Result, shown};
use crate::request::{Done, Fields, done};
use crate::{MlflowOptions, experiments, job, validation};

const USER_MAX: usize = 256;
const NAME_WORDS: [&str; 2] = [
    "bold brave bright calm eager fair gentle glad keen kind lively merry proud quick quiet wise",
    "bear crane deer finch fox hare heron lark lynx moth otter owl robin seal swan wolf",
];

pub(crate) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route("/mlflow/runs/create", post(create))
        .route("/mlflow/runs/get", get(read))
        .route("/mlflow/runs/update", post(update))
        .route("/mlflow/runs/delete", post(|caller, fields| discard(caller, fields, true)))
        .route("/mlflow/runs/restore", post(|caller, fields| discard(caller, fields, false)))
}

fn absent(id: &str) -> Error {
    Error::not_found(format!("Run with id={} not found", shown(id)))
}

fn deleted(id: &str) -> Error {
    Error::invalid(format!("The run {id} must be in the 'active' state. Current state is deleted."))
}

/// The id that a request names, if a run can have it.
pub(crate) fn id_in(fields: &Fields) -> Result<&str> {
    let id = fields.run_id()?;
    id.parse::<Name>().map(|_| id).map_err(|_| absent(id))
}

pub(crate) async fn find(client: &ClusterClient, id: &str) -> Result<Run> {
    match client.run(&format!("@{id}")).await {
        Err(ClientError::NotFound(_) | ClientError::Invalid(_)) => Err(absent(id)),
        found => Ok(found?),
    }
}

/// A run that is not deleted.
pub(crate) async fn active(client: &ClusterClient, id: &str) -> Result<Run> {
    Some(find(client, id).await?)
        .filter(|run| !run.tracking.is_discarded)
        .ok_or_else(|| deleted(id))
}

/// Why a change of a run was refused, in MLflow's words.
pub(crate) async fn refusal(client: &ClusterClient, id: &str, error: ClientError) -> Error {
    match error {
        ClientError::NotFound(_) => absent(id),
        ClientError::Conflict(_) => active(client, id).await.err().unwrap_or_else(|| error.into()),
        other => other.into(),
    }
}

pub(crate) async fn change(client: &ClusterClient, id: &str, log: Log) -> Result<Run> {
    match client.log(Log { run: id.to_owned(), ..log }).await {
        Ok(run) => Ok(run),
        Err(error) => Err(refusal(client, id, error).await),
    }
}

/// The last value of a key counts.
pub(crate) fn tags(pairs: &[(&str, &str)]) -> Result<BTreeMap<String, Option<String>>> {
    let checked = |&(key, value): &(&str, &str)| {
        Ok((key.to_owned(), Some(validation::tag(key, value)?.to_owned())))
    };
    pairs.iter().map(checked).collect()
}

fn name_in(fields: &Fields) -> Result<Option<String>> {
    let checked = |name| validation::tag(RUN_NAME, name).map(str::to_owned);
    fields.text("run_name")?.map(checked).transpose()
}

/// For example `calm-otter-412`. People tell such names apart more easily than ids.
fn random_name() -> Option<String> {
    let (mut number, mut name) = (random_u64().ok()? as usize, String::new());
    for words in NAME_WORDS {
        let words: Vec<&str> = words.split(' ').collect();
        name = name + words[number % words.len()] + "-";
        number /= words.len();
    }
    Some(format!("{name}{}", number % 1_000))
}

fn whole(run: &Run) -> Response {
    Json(BTreeMap::from([("run", Whole(run))])).into_response()
}

async fn create(caller: Caller, fields: Fields) -> Result<Response> {
    let mut tags = tags(&fields.pairs("tags")?)?;
    let tagged = tags.remove(RUN_NAME).flatten().filter(|name| !name.is_empty());
    let title = match (name_in(&fields)?, tagged) {
        (Some(name), Some(tagged)) if name != tagged => {
            let (name, tagged) = (shown(&name), shown(&tagged));
            return Err(Error::invalid(format!(
                "Both 'run_name' argument and '{RUN_NAME}' tag are specified, but with different values \
                 (run_name='{name}', {RUN_NAME}='{tagged}')."
            )));
        }
        (name, tagged) => name.or(tagged),
    };
    // Inside a job, a run without a parent may be the job, which has a name.
    let title = title
        .or_else(|| (caller.task.is_none() || tags.contains_key(job::PARENT)).then(random_name)?);
    let (started_ms, user) = (fields.time("start_time")?, fields.text("user_id")?);
    validation::length("user_id", user.unwrap_or_default(), USER_MAX)?;
    let experiment = fields.text("experiment_id")?.unwrap_or(DEFAULT_EXPERIMENT);
    let job = job::of(&caller).await?;
    let experiment = job::experiment(&caller, job.as_ref(), experiment).await?;
    let details = [
        (USER_DETAIL, user.filter(|user| *user != caller.user)),
        (ARTIFACTS_DETAIL, experiment.artifact_location.as_deref()),
    ];
    let details = details.into_iter().filter_map(|(name, text)| Some((name.into(), text?.into())));
    let log = Log {
        creates: true,
        details: details.collect(),
        experiment: Some(experiment.id),
        title,
        phase: Some(Phase::Running),
        started_ms,
        tags,
        ..Log::default()
    };
    Ok(whole(&job::create(&caller, job, log).await?))
}

async fn read(caller: Caller, fields: Fields) -> Result<Response> {
    Ok(whole(&find(&caller.client, id_in(&fields)?).await?))
}

async fn update(caller: Caller, fields: Fields) -> Result<Response> {
    let id = id_in(&fields)?;
    let mut log = Log {
        title: name_in(&fields)?,
        phase: fields.choice("status", &STATUSES)?,
        ended_ms: fields.time("end_time")?,
        ..Log::default()
    };
    job::note_state(&caller, id, &mut log).await?;
    let run = change(&caller.client, id, log).await?;
    Ok(Json(json!({ "run_info": Info::of(&run) })).into_response())
}

async fn discard(caller: Caller, fields: Fields, is_discarded: bool) -> Result<Json<Done>> {
    let log = Log { is_discarded: Some(is_discarded), ..Log::default() };
    let run = change(&caller.client, id_in(&fields)?, log).await?;
    if run.tracking.is_discarded && !is_discarded {
        // It stays hidden as long as its experiment is.
        experiments::active(&caller.client, &run.experiment).await?;
    }
    Ok(done())
}
