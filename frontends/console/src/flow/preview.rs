//! Asks for the preview of a flow. An app answers (`python/cohort/flows/editor.py`), which starts when a page needs it and
//! ends when it is idle.

use std::collections::BTreeMap;
use std::time::Duration;

use api::caller::Role;
use api::records::{KIND_WORKLOAD, Phase, Workload};
use api::spec::command::{CommandSpec, KIND_COMMAND};
use api::{Name, Spec};
use axum::body::{Body, to_bytes};
use axum::http::{Request, header};
use client::ClientError;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::timeout;

use super::edit::Draft;
use crate::apps::NoAnswer;
use crate::page::{Problem, Result};
use crate::visit::Visit;

const MODULE: &str = "flows.editor";
/// A query can be written to run for ever.
const ANSWER_WAIT: Duration = Duration::from_secs(60);
const STOP_WAIT: Duration = Duration::from_secs(10);
const ANSWER_BYTES_MAX: usize = 32 << 20;

/// What `python/cohort/flows/preview.py` finds.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Preview {
    /// The source, and the table after each step that works.
    pub(super) stages: Vec<Stage>,
    pub(super) tables: BTreeMap<String, Vec<Column>>,
    pub(super) error: Option<Failure>,
    /// The stage to which the rest belongs.
    pub(super) step: Option<usize>,
    pub(super) is_sample: bool,
    pub(super) rows: Vec<Vec<Option<String>>>,
    pub(super) parts: BTreeMap<String, u64>,
    pub(super) profile: Vec<Profile>,
    pub(super) warnings: Vec<Warning>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Stage {
    pub(super) rows: u64,
    pub(super) columns: Vec<Column>,
    #[serde(default)]
    pub(super) notes: Vec<String>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Column {
    pub(super) name: String,
    #[serde(rename = "type")]
    pub(super) of: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct Failure {
    pub(super) step: usize,
    pub(super) message: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct Profile {
    pub(super) name: String,
    #[serde(rename = "type")]
    pub(super) of: String,
    pub(super) missing: u64,
    pub(super) distinct: u64,
    pub(super) min: Option<String>,
    pub(super) max: Option<String>,
    pub(super) mean: Option<f64>,
    pub(super) deviation: Option<f64>,
    pub(super) bars: Vec<Bar>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Bar {
    pub(super) label: String,
    pub(super) count: u64,
}

#[derive(Debug, Deserialize)]
pub(super) struct Warning {
    pub(super) kind: String,
    pub(super) message: String,
}

pub(super) enum Answer {
    Ready(Preview),
    /// With what it waits for.
    Starting(String),
    Failed(String),
}

/// The name of the app of a flow.
fn name_of(flow: &Name) -> Result<Name> {
    // Long names are cut, and may then be equal.
    let hash = blake3::hash(flow.as_str().as_bytes()).to_hex();
    let name = format!("preview-{:.40}-{}", flow.as_str(), &hash[..6]).parse::<Name>();
    name.map_err(|error| Problem::invalid(error.to_string()))
}

async fn find(visit: &Visit, name: &Name) -> Result<Option<Workload<Spec>>> {
    match visit.client.probing().workload(KIND_WORKLOAD, name.as_str()).await {
        Err(ClientError::NotFound(_)) => Ok(None),
        Ok(found) if !matches!(&found.spec, Spec::Command(it) if it.module() == Some(MODULE)) => {
            Err(Problem::invalid(format!("the preview needs the name `{name}`: delete that run")))
        }
        found => Ok(Some(found?)),
    }
}

/// Stops and deletes the app of a flow, so that old ones do not fill the list of runs.
pub(crate) async fn end(visit: &Visit, flow: &Name) -> Result<()> {
    let Some(found) = find(visit, &name_of(flow)?).await? else { return Ok(()) };
    let (client, exact) = (&visit.client, format!("@{}", found.id));
    let ended = async {
        if !found.status.phase.is_terminal() {
            client.stop::<IgnoredAny>(KIND_COMMAND, &exact).await?;
            let is_over = |it: &Workload<IgnoredAny>| it.status.phase.is_terminal();
            let _ = timeout(STOP_WAIT, client.wait_until(KIND_COMMAND, found.id.as_str(), is_over))
                .await;
        }
        client.delete(KIND_COMMAND, &exact).await
    };
    match ended.await {
        // Another page was faster, or the next one deletes it.
        Ok(_) | Err(ClientError::NotFound(_) | ClientError::Conflict(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The data after a step.
pub(super) async fn ask(visit: &Visit, flow: &Name, draft: &Draft, step: usize) -> Result<Answer> {
    if !visit.pass.rights().has(Role::Member, &visit.client.caller().project) {
        return Ok(Answer::Failed("it runs a program, which needs the role member".into()));
    }
    let (name, channels) = (name_of(flow)?, draft.flow.channels());
    let found = find(visit, &name).await?;
    let fits = |spec: &Spec| matches!(spec, Spec::Command(it) if it.channels == channels && it.secrets == draft.secrets);
    match found.filter(|found| fits(&found.spec)).map(|found| found.status) {
        // It would fail again.
        Some(status) if status.phase == Phase::Failed => return Ok(Answer::Failed(status.reason)),
        Some(status) if !status.phase.is_terminal() => {}
        _ => {
            end(visit, flow).await?;
            let command = CommandSpec::of_module(name, MODULE, Vec::<String>::new());
            let command =
                CommandSpec { app: true, channels, secrets: draft.secrets.clone(), ..command };
            return match visit.client.submit(&command).await {
                Ok(_) | Err(ClientError::Exists(_) | ClientError::Conflict(_)) => {
                    Ok(Answer::Starting("submitted".into()))
                }
                Err(ClientError::Invalid(why)) => Ok(Answer::Failed(why)),
                Err(error) => Err(error.into()),
            };
        }
    }
    let body = json!({ "flow": draft.flow, "step": step }).to_string();
    let request = Request::post("/preview").header(header::CONTENT_LENGTH, body.len());
    let request = request.body(Body::from(body)).unwrap_or_default();
    let answer = match timeout(ANSWER_WAIT, visit.ask_app(name.as_str(), request)).await {
        Ok(Ok(answer)) => answer,
        // The next page finds out why it has ended.
        Ok(Err(NoAnswer::Starting(why) | NoAnswer::Ended(why))) => {
            return Ok(Answer::Starting(why));
        }
        Ok(Err(NoAnswer::Refused(refused))) => return Err(refused.into()),
        Ok(Err(NoAnswer::Failed(why))) => return Ok(Answer::Failed(why)),
        Err(_) => {
            end(visit, flow).await?;
            let limit = api::shown::span(ANSWER_WAIT);
            return Ok(Answer::Failed(format!(
                "it took more than {limit}; change or remove the slow step"
            )));
        }
    };
    let bytes = to_bytes(answer.into_body(), ANSWER_BYTES_MAX).await.map_err(|e| e.to_string());
    Ok(match bytes.and_then(|bytes| serde_json::from_slice(&bytes).map_err(|e| e.to_string())) {
        Ok(preview) => Answer::Ready(preview),
        Err(why) => Answer::Failed(format!("cannot read the answer of `{name}`: {why}")),
    })
}
