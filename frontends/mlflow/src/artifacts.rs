//! The routes for the files of runs and logged models.
//!
//! Their addresses are `mlflow-artifacts:/EXPERIMENT/RUN/artifacts` and `mlflow-artifacts:/EXPERIMENT/models/MODEL/artifacts`.
//! The experiment is ignored, because a job can move to another one. The files of a version that another front has
//! registered can be read at `mlflow-artifacts:/registry/NAME/VERSION/artifacts`.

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
use coordinator_core::rights::Action;
use futures::{StreamExt, stream};
use history::artifacts::{Artifact, ArtifactError, Artifacts, download_headers};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use store::Store;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::auth::Caller;
use crate::error::{Code, Error, Result, shown};
use crate::request::{Done, Fields, done};
use crate::{MlflowOptions, entities, logged_models, runs};

/// Stands in the place of the experiment in the addresses of versions.
const REGISTRY: &str = "registry";
const ROOT: &str = "/mlflow-artifacts/artifacts";
/// An upload that sends nothing for this long fails.
const STALL_MAX: Duration = Duration::from_secs(60);
/// Larger uploads take turns, because each can hold 100 MB of memory.
const SMALL_BYTES_MAX: u64 = 1 << 20;
static LARGE_UPLOADS: Semaphore = Semaphore::const_new(8);

pub(crate) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route(ROOT, get(list))
        .route(&format!("{ROOT}/{{*path}}"), get(download).put(upload).delete(delete))
        .route("/mlflow-artifacts/mpu/{*path}", any(not_direct))
        .route("/mlflow-artifacts/presigned/{*path}", any(not_direct))
        .route("/mlflow/artifacts/list", get(list_of_run))
        .route("/mlflow/get-artifact", get(file_of_run))
}

impl From<ArtifactError> for Error {
    fn from(error: ArtifactError) -> Self {
        let code = match &error {
            ArtifactError::Invalid(_) => Code::InvalidParameterValue,
            ArtifactError::NotFound(_) => Code::ResourceDoesNotExist,
            ArtifactError::Store(error) if error.is_retryable() => Code::TemporarilyUnavailable,
            ArtifactError::Store(_) => Code::InternalError,
        };
        Self::new(code, error.to_string())
    }
}

/// What an address names.
struct Place {
    id: Name,
    is_model: bool,
    /// The folder in the store, if it is a version in the registry.
    version: Option<String>,
    /// Within the artifacts of this run or model.
    path: String,
}

impl Place {
    fn parse(address: &str) -> Result<Self> {
        let names: Vec<&str> = address.split('/').filter(|name| !name.is_empty()).collect();
        let found = match names.as_slice() {
            // A job can be called `models`, and have a folder `artifacts`.
            [_, id, "artifacts", path @ ..] => Some((id, false, path)),
            [_, "models", id, "artifacts", path @ ..] => Some((id, true, path)),
            _ => None,
        };
        let place = found.and_then(|(id, is_model, path)| {
            Some(Self { id: id.parse().ok()?, is_model, version: None, path: path.join("/") })
        });
        place.ok_or_else(|| {
            Error::invalid(format!(
                "Invalid path '{}': expected EXPERIMENT/RUN/artifacts/PATH or EXPERIMENT/models/MODEL/artifacts/PATH.",
                shown(address)
            ))
        })
    }

    /// The same for an address that may also be that of a version.
    async fn readable(address: &str, caller: &Caller) -> Result<Self> {
        let names: Vec<&str> = address.split('/').filter(|name| !name.is_empty()).collect();
        let [REGISTRY, name, number, "artifacts", path @ ..] = names.as_slice() else {
            return Self::parse(address)?.allowed(caller, Role::Viewer).await;
        };
        let found = caller.client.record::<Model>(&format!("{name}:{number}")).await?;
        let model::State::Ready(files) = model::state(&found) else {
            return Err(Error::not_found(format!(
                "The cluster has no files of the model '{}'.",
                found.id
            )));
        };
        let version = Some(files.fact.key.clone());
        Ok(Self { id: found.name, is_model: true, version, path: path.join("/") })
    }

    fn address(uri: &Uri) -> Result<String> {
        // MLflow does not escape the `?` in the name of a file.
        let whole = uri.path_and_query().map_or("", |whole| whole.as_str());
        let address = percent_decode_str(whole.strip_prefix(ROOT).unwrap_or(whole)).decode_utf8();
        Ok(address.map_err(|_| Error::invalid("Invalid path: expected UTF-8."))?.into_owned())
    }

    /// The place in a request that changes files.
    async fn writable(uri: &Uri, caller: &Caller) -> Result<Self> {
        Self::parse(&Self::address(uri)?)?.allowed(caller, Role::Member).await
    }

    /// The same place, if the caller has this role in the project of its run or logged model.
    async fn allowed(self, caller: &Caller, role: Role) -> Result<Self> {
        let action = match self.is_model {
            true => Action::Record(role, KIND_LOGGED_MODEL, self.id.as_str()),
            false => Action::Workload(role, self.id.as_str()),
        };
        caller.pass.allow(action).await?;
        Ok(self)
    }

    /// What the audit log calls it.
    fn target(&self) -> String {
        format!(
            "{}/{}/{}",
            if self.is_model { KIND_LOGGED_MODEL } else { "run" },
            self.id,
            self.path
        )
    }

    fn artifacts(&self, store: &Store) -> Artifacts {
        match (&self.version, self.is_model) {
            (Some(folder), _) => Artifacts::of_model(store, &self.id, folder),
            (None, true) => Artifacts::of_logged_model(store, &self.id),
            (None, false) => Artifacts::of_run(store, &self.id),
        }
    }

    /// The place of a file below the `artifact_uri` of a run or model.
    async fn below(caller: &Caller, uri: &str, path: Option<&str>) -> Result<Self> {
        let address = uri.strip_prefix("mlflow-artifacts:").ok_or_else(|| {
            Error::invalid(format!("The cluster does not serve the artifacts at '{}'.", shown(uri)))
        })?;
        // The creator of an experiment chooses the beginning of this address.
        let place = Self { path: path.unwrap_or_default().to_owned(), ..Self::parse(address)? };
        place.allowed(caller, Role::Viewer).await
    }

    async fn files(&self, store: &Store, name: impl Fn(&str) -> &str) -> Result<Vec<Value>> {
        let listing = self.artifacts(store).list(&self.path, None, usize::MAX).await?;
        let file = |Artifact { path, bytes, .. }: &Artifact| match bytes {
            Some(bytes) => json!({ "path": name(path), "is_dir": false, "file_size": bytes }),
            None => json!({ "path": name(path), "is_dir": true }),
        };
        Ok(listing.entries.iter().map(file).collect())
    }

    async fn send(&self, store: &Store) -> Result<Response> {
        let file = self.artifacts(store).open(&self.path).await?;
        let length = [(header::CONTENT_LENGTH, file.bytes)];
        let body = Body::from_stream(file.read(0..file.bytes));
        Ok((download_headers(&self.path), length, body).into_response())
    }
}

/// The address of the files of a version.
pub(crate) fn of_version(name: &Name, number: u32) -> String {
    format!("mlflow-artifacts:/{REGISTRY}/{name}/{number}/artifacts")
}

/// The artifacts of the run or logged model at an address, and the path within them.
pub(crate) fn at(store: &Store, uri: &str) -> Result<(Artifacts, String)> {
    let place = Place::parse(uri.trim_start_matches("mlflow-artifacts:"))?;
    let names: Vec<&str> = place.path.split('/').filter(|name| *name != ".").collect();
    Ok((place.artifacts(store), names.join("/")))
}

/// Lists a folder below an `artifact_uri`.
pub(crate) async fn folder(caller: &Caller, uri: &str, path: Option<&str>) -> Result<Json<Value>> {
    let files = Place::below(caller, uri, path).await?.files(&caller.store, |path| path).await?;
    Ok(Json(json!({ "root_uri": uri, "files": files })))
}

/// Sends a file below an `artifact_uri`.
pub(crate) async fn file(caller: &Caller, uri: &str, path: &str) -> Result<Response> {
    Place::below(caller, uri, Some(path)).await?.send(&caller.store).await
}

async fn list(caller: Caller, fields: Fields) -> Result<Json<Value>> {
    let place = Place::readable(fields.required("path")?, &caller).await?;
    let files = place.files(&caller.store, |path| path.rsplit('/').next().unwrap_or(path)).await?;
    Ok(Json(json!({ "files": files })))
}

async fn download(caller: Caller, uri: Uri) -> Result<Response> {
    Place::readable(&Place::address(&uri)?, &caller).await?.send(&caller.store).await
}

async fn delete(caller: Caller, uri: Uri) -> Result<Json<Done>> {
    let place = Place::writable(&uri, &caller).await?;
    place.artifacts(&caller.store).delete(&place.path).await?;
    caller.pass.changed(&place.target());
    Ok(done())
}

async fn upload(caller: Caller, request: Request) -> Result<Json<Done>> {
    let (head, body) = request.into_parts();
    let bytes = head.headers.get(header::CONTENT_LENGTH);
    let bytes = bytes.and_then(|bytes| bytes.to_str().ok()?.parse::<u64>().ok());
    let pieces = stream::unfold(Some(body.into_data_stream()), |pieces| async {
        let mut pieces = pieces?;
        let piece = match timeout(STALL_MAX, pieces.next()).await {
            Ok(piece) => piece?.map_err(|error| error.to_string()),
            Err(_) => Err(format!("nothing came for {} s", STALL_MAX.as_secs())),
        };
        let rest = piece.is_ok().then_some(pieces);
        Some((piece, rest))
    });
    let mut pieces = pieces.fuse().boxed();
    let written = async {
        let place = Place::writable(&head.uri, &caller).await?;
        // Nobody would ever delete the files of something that does not exist.
        match place.is_model {
            true => drop(logged_models::find(&caller.client, place.id.as_str()).await?),
            false => drop(runs::find(&caller.client, place.id.as_str()).await?),
        }
        let _turn = match bytes {
            Some(..=SMALL_BYTES_MAX) => None,
            _ => LARGE_UPLOADS.acquire().await.ok(),
        };
        place.artifacts(&caller.store).write(&place.path, bytes, &mut pieces).await?;
        caller.pass.changed(&place.target());
        Ok(())
    };
    let written: Result<()> = written.await;
    // A client that cannot finish sending never sees the refusal.
    while pieces.next().await.is_some() {}
    written.map(|()| done())
}

/// After this status and this text, clients use the plain routes.
async fn not_direct(_: Caller) -> (StatusCode, Json<Value>) {
    let message = "Multipart upload is not supported for the current artifact repository, and neither are \
                   presigned downloads: files of any size go through the coordinator.";
    (
        StatusCode::NOT_IMPLEMENTED,
        Json(json!({ "error_code": "NOT_IMPLEMENTED", "message": message })),
    )
}

async fn uri_of_run(caller: &Caller, fields: &Fields) -> Result<String> {
    if fields.text("path")?.is_some_and(|path| path.split('/').any(|name| name == "..")) {
        // MLflow's tests compare the whole message.
        return Err(Error::invalid("Invalid path"));
    }
    Ok(entities::artifact_uri(&runs::find(&caller.client, runs::id_in(fields)?).await?))
}

async fn list_of_run(caller: Caller, fields: Fields) -> Result<Json<Value>> {
    folder(&caller, &uri_of_run(&caller, &fields).await?, fields.text("path")?).await
}

pub(crate) async fn file_of_run(caller: Caller, fields: Fields) -> Result<Response> {
    file(&caller, &uri_of_run(&caller, &fields).await?, fields.required("path")?).await
}
