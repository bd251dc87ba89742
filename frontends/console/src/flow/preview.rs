//! Requests the preview of a flow (a series of data preparation steps) from a helper app,
//! `python/cohort/flows/editor.py`. The app is an HTTP server on a worker, which starts on demand
//! and exits when idle.

use std::collections::BTreeMap;
use std::time::Duration;

use api::caller::Role;
use api::records::{KIND_WORKLOAD, Phase, Workload};
use api::spec::command::{CommandSpec, KIND_COMMAND};
use api::{Name, WorkloadSpec};
use axum::body::{Body, to_bytes};
use axum::http::{Request, header};
use client::ClientError;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::timeout;

use super::edit::FlowDraft;
use crate::apps::AppError;
use crate::context::RequestContext;
use crate::page::{PageError, Result};

const EDITOR_MODULE: &str = "flows.editor";
/// A limit is needed because a user's query may never finish.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// The output of `python/cohort/flows/preview.py`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct FlowPreview {
    /// The source, and the table after each successful step.
    pub(super) stages: Vec<PreviewStage>,
    pub(super) tables: BTreeMap<String, Vec<Column>>,
    pub(super) error: Option<StepFailure>,
    /// The stage that the fields below describe.
    pub(super) step: Option<usize>,
    pub(super) is_sample: bool,
    pub(super) rows: Vec<Vec<Option<String>>>,
    /// The number of rows in each split, such as `train`.
    pub(super) parts: BTreeMap<String, u64>,
    pub(super) profile: Vec<ColumnProfile>,
    pub(super) warnings: Vec<Warning>,
}

#[derive(Debug, Deserialize)]
pub(super) struct PreviewStage {
    pub(super) rows: u64,
    pub(super) columns: Vec<Column>,
    #[serde(default)]
    pub(super) notes: Vec<String>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Column {
    pub(super) name: String,
    #[serde(rename = "type")]
    pub(super) data_type: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct StepFailure {
    pub(super) step: usize,
    pub(super) message: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct ColumnProfile {
    pub(super) name: String,
    #[serde(rename = "type")]
    pub(super) data_type: String,
    pub(super) missing: u64,
    pub(super) distinct: u64,
    pub(super) min: Option<String>,
    pub(super) max: Option<String>,
    pub(super) mean: Option<f64>,
    pub(super) deviation: Option<f64>,
    pub(super) bars: Vec<HistogramBar>,
}

#[derive(Debug, Deserialize)]
pub(super) struct HistogramBar {
    pub(super) label: String,
    pub(super) count: u64,
}

#[derive(Debug, Deserialize)]
pub(super) struct Warning {
    pub(super) kind: String,
    pub(super) message: String,
}

pub(super) enum PreviewState {
    Ready(FlowPreview),
    /// The app is not ready yet, for the given reason.
    Starting(String),
    Failed(String),
}

/// Returns the name of a flow's preview app.
fn app_name(flow: &Name) -> Result<Name> {
    // The hash keeps truncated names distinct.
    let hash = blake3::hash(flow.as_str().as_bytes()).to_hex();
    let name = format!("preview-{:.40}-{}", flow.as_str(), &hash[..6]).parse::<Name>();
    name.map_err(|error| PageError::invalid(error.to_string()))
}

async fn find_app(context: &RequestContext, name: &Name) -> Result<Option<Workload<WorkloadSpec>>> {
    match context.client.for_name_check().workload(KIND_WORKLOAD, name.as_str()).await {
        Err(ClientError::NotFound(_)) => Ok(None),
        Ok(app) if !matches!(&app.spec, WorkloadSpec::Command(it) if it.module() == Some(EDITOR_MODULE)) => {
            Err(PageError::invalid(format!("the preview needs the name `{name}`: delete that run")))
        }
        app => Ok(Some(app?)),
    }
}

/// Stops and deletes a flow's preview app, so that old ones do not clutter the list of runs.
pub(crate) async fn stop_app(context: &RequestContext, flow: &Name) -> Result<()> {
    let Some(app) = find_app(context, &app_name(flow)?).await? else { return Ok(()) };
    let client = &context.client;
    let reference = format!("@{}", app.id);

    let cleanup = async {
        if !app.status.phase.is_terminal() {
            client.stop::<IgnoredAny>(KIND_COMMAND, &reference).await?;
            let has_finished = |it: &Workload<IgnoredAny>| it.status.phase.is_terminal();
            let _ = timeout(
                STOP_TIMEOUT,
                client.wait_until(KIND_COMMAND, app.id.as_str(), has_finished),
            )
            .await;
        }
        client.delete(KIND_COMMAND, &reference).await
    };

    match cleanup.await {
        // `NotFound`: another request deleted the app first. `Conflict`: the app is still running,
        // and a later request will delete it.
        Ok(_) | Err(ClientError::NotFound(_) | ClientError::Conflict(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Requests a preview of the data after `step`, starting the app if necessary.
pub(super) async fn request_preview(
    context: &RequestContext,
    flow: &Name,
    draft: &FlowDraft,
    step: usize,
) -> Result<PreviewState> {
    if !context.authorization.permissions().has_role(Role::Member, &context.client.caller().project)
    {
        return Ok(PreviewState::Failed("it runs a program, which needs the member role".into()));
    }

    let name = app_name(flow)?;
    let mut command = CommandSpec {
        app: true,
        channels: draft.flow.channels(),
        secrets: draft.secrets.clone(),
        ..CommandSpec::from_module(name.clone(), EDITOR_MODULE, Vec::<String>::new())
    };
    draft.flow.add_source_clients(&mut command);

    let app = find_app(context, &name).await?;
    let is_up_to_date = |spec: &WorkloadSpec| {
        let WorkloadSpec::Command(running) = spec else { return false };
        running.channels == command.channels
            && running.secrets == command.secrets
            && running.added_modules() == command.added_modules()
    };
    match app.filter(|app| is_up_to_date(&app.spec)).map(|app| app.status) {
        // Do not restart an app that would fail again.
        Some(status) if status.phase == Phase::Failed => {
            return Ok(PreviewState::Failed(status.reason));
        }
        Some(status) if !status.phase.is_terminal() => {}
        _ => {
            stop_app(context, flow).await?;
            return match context.client.submit(&command).await {
                Ok(_) | Err(ClientError::Exists(_) | ClientError::Conflict(_)) => {
                    Ok(PreviewState::Starting("submitted".into()))
                }
                Err(ClientError::Invalid(reason)) => Ok(PreviewState::Failed(reason)),
                Err(error) => Err(error.into()),
            };
        }
    }

    let body = json!({ "flow": draft.flow, "step": step }).to_string();
    let request = Request::post("/preview").header(header::CONTENT_LENGTH, body.len());
    let request = request.body(Body::from(body)).unwrap_or_default();
    let response =
        match timeout(RESPONSE_TIMEOUT, context.send_to_app(name.as_str(), request)).await {
            Ok(Ok(response)) => response,
            // If the app has exited, the next page load reports why.
            Ok(Err(AppError::Starting(reason) | AppError::Gone(reason))) => {
                return Ok(PreviewState::Starting(reason));
            }
            Ok(Err(AppError::Forbidden(rejection))) => return Err(rejection.into()),
            Ok(Err(AppError::Failed(reason))) => return Ok(PreviewState::Failed(reason)),
            Err(_) => {
                stop_app(context, flow).await?;
                let limit = api::display::format_duration(RESPONSE_TIMEOUT);
                return Ok(PreviewState::Failed(format!(
                    "it took more than {limit}; change or remove the slow step"
                )));
            }
        };

    let bytes =
        to_bytes(response.into_body(), MAX_RESPONSE_BYTES).await.map_err(|error| error.to_string());
    Ok(
        match bytes
            .and_then(|bytes| serde_json::from_slice(&bytes).map_err(|error| error.to_string()))
        {
            Ok(preview) => PreviewState::Ready(preview),
            Err(reason) => {
                PreviewState::Failed(format!("cannot read the response from `{name}`: {reason}"))
            }
        },
    )
}
