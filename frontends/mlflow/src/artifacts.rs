//! Routes for the artifacts of runs and logged models.
//!
//! Their URIs are `mlflow-artifacts:/EXPERIMENT/RUN/artifacts` and
//! `mlflow-artifacts:/EXPERIMENT/models/MODEL/artifacts`. The experiment is ignored, because a job
//! can move to another one. A model version registered through another frontend is readable at
//! `mlflow-artifacts:/registry/NAME/VERSION/artifacts`.

use std::time::Duration;

use api::Name;
use api::caller::Role;
use api::tracking::KIND_LOGGED_MODEL;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use axum::{Json, Router};
use coordinator_core::kinds::model::{self, Model};
use coordinator_core::permissions::AccessRequest;
use futures::{StreamExt, stream};
use history::artifacts::{Artifact, ArtifactError, ArtifactStore, download_headers};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use store::Store;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::auth::MlflowCaller;
use crate::error::{ErrorCode, MlflowError, Result, sanitize_for_message};
use crate::request::{EmptyResponse, RequestFields, empty_response};
use crate::{MlflowOptions, entities, logged_models, runs};

/// Replaces the experiment segment in the URIs of model versions.
const REGISTRY_SEGMENT: &str = "registry";
const ROUTE_PREFIX: &str = "/mlflow-artifacts/artifacts";
/// An upload that sends nothing for this long fails.
const UPLOAD_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Larger uploads have limited concurrency, because each can use 100 MB of memory.
const MAX_SMALL_UPLOAD_BYTES: u64 = 1 << 20;
static LARGE_UPLOADS: Semaphore = Semaphore::const_new(8);

pub(crate) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route(ROUTE_PREFIX, get(list))
        .route(&format!("{ROUTE_PREFIX}/{{*path}}"), get(download).put(upload).delete(delete))
        .route("/mlflow-artifacts/mpu/{*path}", any(reject_direct_transfer))
        .route("/mlflow-artifacts/presigned/{*path}", any(reject_direct_transfer))
        .route("/mlflow/artifacts/list", get(list_run_artifacts))
        .route("/mlflow/get-artifact", get(get_run_artifact))
}

impl From<ArtifactError> for MlflowError {
    fn from(error: ArtifactError) -> Self {
        let code = match &error {
            ArtifactError::Invalid(_) => ErrorCode::InvalidParameterValue,
            ArtifactError::NotFound(_) => ErrorCode::ResourceDoesNotExist,
            ArtifactError::Store(error) if error.is_retryable() => {
                ErrorCode::TemporarilyUnavailable
            }
            ArtifactError::Store(_) => ErrorCode::InternalError,
        };
        Self::new(code, error.to_string())
    }
}

/// The run or model, and the path within it, that an artifact URI refers to.
struct ArtifactLocation {
    id: Name,
    is_model: bool,
    /// The store folder, for a model version in the registry.
    version_folder: Option<String>,
    /// The path relative to the run's or model's artifact root.
    path: String,
}

impl ArtifactLocation {
    fn parse(uri_path: &str) -> Result<Self> {
        let segments: Vec<&str> = uri_path.split('/').filter(|name| !name.is_empty()).collect();
        let components = match segments.as_slice() {
            // This arm comes first because a job can be named `models` and have a folder named
            // `artifacts`.
            [_, id, "artifacts", path @ ..] => Some((id, false, path)),
            [_, "models", id, "artifacts", path @ ..] => Some((id, true, path)),
            _ => None,
        };

        let location = components.and_then(|(id, is_model, path)| {
            Some(Self {
                id: id.parse().ok()?,
                is_model,
                version_folder: None,
                path: path.join("/"),
            })
        });
        location.ok_or_else(|| {
            MlflowError::invalid(format!(
                "Invalid path '{}': expected EXPERIMENT/RUN/artifacts/PATH or EXPERIMENT/models/MODEL/artifacts/PATH.",
                sanitize_for_message(uri_path)
            ))
        })
    }

    /// Parses and authorizes a path for reading. The path may also refer to a registry version.
    async fn resolve_for_read(uri_path: &str, caller: &MlflowCaller) -> Result<Self> {
        let segments: Vec<&str> = uri_path.split('/').filter(|name| !name.is_empty()).collect();
        let [REGISTRY_SEGMENT, name, number, "artifacts", path @ ..] = segments.as_slice() else {
            return Self::parse(uri_path)?.authorize(caller, Role::Viewer).await;
        };

        let record = caller.client.record::<Model>(&format!("{name}:{number}")).await?;
        let model::ModelState::Ready(files) = model::state(&record) else {
            return Err(MlflowError::not_found(format!(
                "The cluster has no files for the model '{}'.",
                record.id
            )));
        };

        let version_folder = Some(files.artifact.key.clone());
        Ok(Self { id: record.name, is_model: true, version_folder, path: path.join("/") })
    }

    fn decode_request_path(uri: &Uri) -> Result<String> {
        // MLflow does not escape `?` in file names.
        let path_and_query =
            uri.path_and_query().map_or("", |path_and_query| path_and_query.as_str());
        let uri_path =
            percent_decode_str(path_and_query.strip_prefix(ROUTE_PREFIX).unwrap_or(path_and_query))
                .decode_utf8();
        Ok(uri_path
            .map_err(|_| MlflowError::invalid("Invalid path: expected UTF-8."))?
            .into_owned())
    }

    /// Parses and authorizes the path of a request that modifies files.
    async fn resolve_for_write(uri: &Uri, caller: &MlflowCaller) -> Result<Self> {
        Self::parse(&Self::decode_request_path(uri)?)?.authorize(caller, Role::Member).await
    }

    /// Checks that the caller has `role` in the project of the run or logged model.
    async fn authorize(self, caller: &MlflowCaller, role: Role) -> Result<Self> {
        let action = match self.is_model {
            true => AccessRequest::Record(role, KIND_LOGGED_MODEL, self.id.as_str()),
            false => AccessRequest::Workload(role, self.id.as_str()),
        };
        caller.authorization.authorize(action).await?;
        Ok(self)
    }

    /// Returns this location's name in the audit log.
    fn audit_target(&self) -> String {
        format!(
            "{}/{}/{}",
            if self.is_model { KIND_LOGGED_MODEL } else { "run" },
            self.id,
            self.path
        )
    }

    fn artifacts(&self, store: &Store) -> ArtifactStore {
        match (&self.version_folder, self.is_model) {
            (Some(folder), _) => ArtifactStore::for_model(store, &self.id, folder),
            (None, true) => ArtifactStore::for_logged_model(store, &self.id),
            (None, false) => ArtifactStore::for_run(store, &self.id),
        }
    }

    /// Resolves `path` under the `artifact_uri` of a run or model.
    async fn resolve_under(caller: &MlflowCaller, uri: &str, path: Option<&str>) -> Result<Self> {
        let uri_path = uri.strip_prefix("mlflow-artifacts:").ok_or_else(|| {
            MlflowError::invalid(format!(
                "The cluster does not serve the artifacts at '{}'.",
                sanitize_for_message(uri)
            ))
        })?;
        // Authorize the run or model that the URI actually points to. An experiment's creator
        // chooses the URI's prefix, and could point it at another project's files.
        let location = Self { path: path.unwrap_or_default().to_owned(), ..Self::parse(uri_path)? };
        location.authorize(caller, Role::Viewer).await
    }

    async fn list_files(
        &self,
        store: &Store,
        display_path: impl Fn(&str) -> &str,
    ) -> Result<Vec<Value>> {
        let listing = self.artifacts(store).list(&self.path, None, usize::MAX).await?;
        let file_json = |Artifact { path, bytes, .. }: &Artifact| match bytes {
            Some(bytes) => {
                json!({ "path": display_path(path), "is_dir": false, "file_size": bytes })
            }
            None => json!({ "path": display_path(path), "is_dir": true }),
        };
        Ok(listing.entries.iter().map(file_json).collect())
    }

    async fn serve_file(&self, store: &Store) -> Result<Response> {
        let file = self.artifacts(store).open(&self.path).await?;
        let length = [(header::CONTENT_LENGTH, file.bytes)];
        let body = Body::from_stream(file.read(0..file.bytes));
        Ok((download_headers(&self.path), length, body).into_response())
    }
}

/// Returns the artifact URI of a model version.
pub(crate) fn version_uri(name: &Name, number: u32) -> String {
    format!("mlflow-artifacts:/{REGISTRY_SEGMENT}/{name}/{number}/artifacts")
}

/// Returns the artifacts of the run or logged model at `uri`, and the path within them.
pub(crate) fn resolve_uri(store: &Store, uri: &str) -> Result<(ArtifactStore, String)> {
    let location = ArtifactLocation::parse(uri.trim_start_matches("mlflow-artifacts:"))?;
    let segments: Vec<&str> = location.path.split('/').filter(|name| *name != ".").collect();
    Ok((location.artifacts(store), segments.join("/")))
}

/// Lists a folder below an `artifact_uri`.
pub(crate) async fn list_folder(
    caller: &MlflowCaller,
    uri: &str,
    path: Option<&str>,
) -> Result<Json<Value>> {
    let files = ArtifactLocation::resolve_under(caller, uri, path)
        .await?
        .list_files(&caller.store, |path| path)
        .await?;
    Ok(Json(json!({ "root_uri": uri, "files": files })))
}

/// Sends a file below an `artifact_uri`.
pub(crate) async fn download_file(
    caller: &MlflowCaller,
    uri: &str,
    path: &str,
) -> Result<Response> {
    ArtifactLocation::resolve_under(caller, uri, Some(path)).await?.serve_file(&caller.store).await
}

async fn list(caller: MlflowCaller, fields: RequestFields) -> Result<Json<Value>> {
    let location = ArtifactLocation::resolve_for_read(fields.required("path")?, &caller).await?;
    let files =
        location.list_files(&caller.store, |path| path.rsplit('/').next().unwrap_or(path)).await?;
    Ok(Json(json!({ "files": files })))
}

async fn download(caller: MlflowCaller, uri: Uri) -> Result<Response> {
    ArtifactLocation::resolve_for_read(&ArtifactLocation::decode_request_path(&uri)?, &caller)
        .await?
        .serve_file(&caller.store)
        .await
}

async fn delete(caller: MlflowCaller, uri: Uri) -> Result<Json<EmptyResponse>> {
    let location = ArtifactLocation::resolve_for_write(&uri, &caller).await?;
    location.artifacts(&caller.store).delete(&location.path).await?;
    caller.authorization.audit_change(&location.audit_target());
    Ok(empty_response())
}

async fn upload(caller: MlflowCaller, request: Request) -> Result<Json<EmptyResponse>> {
    let (head, body) = request.into_parts();
    let length_header = head.headers.get(header::CONTENT_LENGTH);
    let content_length =
        length_header.and_then(|content_length| content_length.to_str().ok()?.parse::<u64>().ok());

    let chunks = stream::unfold(Some(body.into_data_stream()), |chunks| async {
        let mut chunks = chunks?;
        let chunk = match timeout(UPLOAD_STALL_TIMEOUT, chunks.next()).await {
            Ok(chunk) => chunk?.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no data received for {} s", UPLOAD_STALL_TIMEOUT.as_secs())),
        };
        let rest = chunk.is_ok().then_some(chunks);
        Some((chunk, rest))
    });
    let mut chunks = chunks.fuse().boxed();

    let write = async {
        let location = ArtifactLocation::resolve_for_write(&head.uri, &caller).await?;
        // Require the run or model to exist. Files are deleted with their record, so files without
        // a record would never be cleaned up.
        match location.is_model {
            true => drop(logged_models::find(&caller.client, location.id.as_str()).await?),
            false => drop(runs::find(&caller.client, location.id.as_str()).await?),
        }

        let _permit = match content_length {
            Some(..=MAX_SMALL_UPLOAD_BYTES) => None,
            _ => LARGE_UPLOADS.acquire().await.ok(),
        };
        location
            .artifacts(&caller.store)
            .write(&location.path, content_length, &mut chunks)
            .await?;
        caller.authorization.audit_change(&location.audit_target());
        Ok(())
    };
    let result: Result<()> = write.await;

    // A client sees the error only after it has sent everything, and an artifact can take longer
    // than the 90 s for which `gateway::serve` discards a body.
    while chunks.next().await.is_some() {}
    result.map(|()| empty_response())
}

/// Returns the status and message that make clients fall back to the ordinary upload and download
/// routes.
async fn reject_direct_transfer(_: MlflowCaller) -> (StatusCode, Json<Value>) {
    let message = "Multipart upload is not supported for the current artifact repository, and neither are \
                   presigned downloads: files of any size go through the coordinator.";
    (
        StatusCode::NOT_IMPLEMENTED,
        Json(json!({ "error_code": "NOT_IMPLEMENTED", "message": message })),
    )
}

async fn run_artifact_uri(caller: &MlflowCaller, fields: &RequestFields) -> Result<String> {
    if fields.string("path")?.is_some_and(|path| path.split('/').any(|name| name == "..")) {
        // MLflow's tests compare the whole message.
        return Err(MlflowError::invalid("Invalid path"));
    }
    Ok(entities::artifact_uri(&runs::find(&caller.client, runs::parse_run_id(fields)?).await?))
}

async fn list_run_artifacts(caller: MlflowCaller, fields: RequestFields) -> Result<Json<Value>> {
    list_folder(&caller, &run_artifact_uri(&caller, &fields).await?, fields.string("path")?).await
}

pub(crate) async fn get_run_artifact(
    caller: MlflowCaller,
    fields: RequestFields,
) -> Result<Response> {
    download_file(&caller, &run_artifact_uri(&caller, &fields).await?, fields.required("path")?)
        .await
}
