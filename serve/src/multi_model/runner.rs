//! Loads, invokes and unloads one model of a multi-model endpoint. The model runs in its own Python
//! process, in a server that implements SageMaker's `/models` contract, or in this process if it is
//! built in.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use api::exec::ExecPlan;
use axum::body::{Body, to_bytes};
use axum::http::request::Parts;
use axum::http::{Method, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use gateway::{reject, with_retry_after};
use serde_json::{Value, json};
use store::keys::MODEL_DESCRIPTOR;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::failure::ModelLoadError;
use super::fork_server::{ForkServer, ModelProcess};
use super::memory;
use super::source::{MODEL_SUBFOLDER, ModelArtifact};
use crate::container::{Container, Payload, ReplicaContext};
use crate::error::ServeError;
use crate::handlers::HandlerPool;
use crate::model::{ModelFiles, read_descriptor};
use crate::program::{self, UserProgram};
use crate::proxy::ContainerClient;
use crate::server::BuiltInModel;

const LOAD_TIMEOUT: Duration = Duration::from_secs(900);
/// The time limit for other `/models` calls.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the memory of a process is measured while it loads.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Limits how much of a `/models` response is read.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// Where a server finds the folders of the models.
const MODELS_FOLDER: &str = "/opt/ml/models";

/// The process shared by all of the endpoint's models.
pub(super) enum ModelRunner {
    Python(ForkServer),
    /// A model server, and its memory use before any model was loaded.
    Server(ContainerClient, u64),
}

/// A model in memory.
pub(super) enum ModelInstance {
    Python(ModelProcess, HandlerPool),
    InServer {
        path: String,
        /// Cancelled once the server no longer has the model.
        unloaded_signal: CancellationToken,
        memory: u64,
    },
    /// A built-in model and its estimated memory use.
    BuiltIn(BuiltInModel, u64),
}

/// Receives a model's memory use while it loads. An error aborts the load.
pub(super) type MemoryCallback<'a> = &'a (dyn Fn(u64) -> Result<(), ModelLoadError> + Sync);

/// Calls `read_memory` on a blocking thread, so that it does not stall async tasks.
async fn measure_memory(read_memory: fn(u32) -> u64, pid: u32) -> u64 {
    spawn_blocking(move || read_memory(pid)).await.unwrap_or(0)
}

fn load_error(artifact: &ModelArtifact, problem: impl std::fmt::Display) -> ModelLoadError {
    ModelLoadError::ModelFailed(format!("cannot load model `{}`: {problem}", artifact.name))
}

fn load_timeout_error(artifact: &ModelArtifact) -> ModelLoadError {
    load_error(artifact, format!("it takes more than {} s", LOAD_TIMEOUT.as_secs()))
}

impl ModelRunner {
    pub(super) async fn start(
        exec: ExecPlan,
        environment: BTreeMap<String, String>,
        context: &ReplicaContext,
    ) -> Result<Self, ServeError> {
        if !program::is_server(&exec) {
            return ForkServer::start(&exec, environment, context).await.map(Self::Python);
        }

        match UserProgram::start(exec, context).await? {
            UserProgram::Http(client) => Ok(Self::Server(
                client,
                measure_memory(memory::descendant_bytes, std::process::id()).await,
            )),
            UserProgram::Handlers(_) => {
                Err(ServeError::Server("the program is not an HTTP server".into()))
            }
        }
    }

    /// Returns the memory that the shared process uses apart from its models.
    pub(super) fn base_memory(&self) -> u64 {
        match self {
            Self::Python(fork_server) => memory::resident_bytes(fork_server.pid),
            Self::Server(_, base_memory) => *base_memory,
        }
    }

    /// Loads a model from its folder, whose size is `disk_bytes`.
    pub(super) async fn load(
        &self,
        artifact: &ModelArtifact,
        folder: &Path,
        disk_bytes: u64,
        context: &ReplicaContext,
        on_memory: MemoryCallback<'_>,
    ) -> Result<ModelInstance, ModelLoadError> {
        let model_dir = folder.join(MODEL_SUBFOLDER);
        match self {
            Self::Server(client, _) => {
                load_in_server(client, artifact, disk_bytes, on_memory).await
            }
            Self::Python(fork_server) if is_built_in(&model_dir) => {
                // Estimate twice the file size plus 1 MiB: the whole file is read, and 16-bit
                // values double in size.
                let memory = disk_bytes.saturating_mul(2) + (1 << 20);
                on_memory(memory)?;

                let environment = fork_server.environment.clone();
                let load = move || {
                    ModelFiles::read(&model_dir)?.with_environment(&environment)?.load(None)
                };
                let model = spawn_blocking(load).await;
                let model = model.map_err(|error| load_error(artifact, error))?;

                let metrics = context.metrics.clone();
                let model =
                    model.and_then(|model| BuiltInModel::start(model, &context.config, metrics));
                Ok(ModelInstance::BuiltIn(
                    model.map_err(|error| load_error(artifact, error))?,
                    memory,
                ))
            }
            Self::Python(fork_server) => {
                load_in_python(fork_server, artifact, &model_dir, context, on_memory).await
            }
        }
    }

    /// Unloads a model, and waits until its memory has been freed.
    pub(super) async fn unload(&self, instance: &ModelInstance) {
        match (instance, self) {
            (ModelInstance::Python(process, _), _) => drop(process.kill().await),
            (ModelInstance::InServer { path, unloaded_signal, .. }, Self::Server(client, _)) => {
                unloaded_signal.cancel();
                unload_in_server(client, path).await;
            }
            (ModelInstance::BuiltIn(model, _), _) => model.failure_signal().cancel(),
            (ModelInstance::InServer { .. }, Self::Python(_)) => {}
        }
    }

    pub(super) async fn invoke(
        &self,
        name: &str,
        instance: &ModelInstance,
        mut head: Parts,
        body: Payload,
    ) -> Response {
        match (instance, self) {
            (ModelInstance::Python(process, handlers), _) => {
                let response = tokio::select! {
                    biased;
                    response = handlers.invoke(&head.headers, body) => response,
                    // Also watch for the exit. The socket may never close, because a child of the
                    // model's process can hold it open.
                    _ = process.wait_for_exit() => None,
                };
                if let Some(response) = response {
                    return response;
                }

                // The process closes the socket before it exits. Give it a second to exit by
                // itself, so that the real exit reason is reported.
                let _ = timeout(Duration::from_secs(1), process.wait_for_exit()).await;
                let exit_reason = process.kill().await;
                let text = format!(
                    "model `{name}` did not respond: {exit_reason}; the next request will reload it"
                );
                ModelLoadError::ModelFailed(text).into_response()
            }
            (ModelInstance::InServer { path, unloaded_signal, .. }, Self::Server(client, _)) => {
                head.uri = format!("{path}/invoke").parse().unwrap_or_default();
                let response = program::forward(client, head, body).await;
                let is_missing = |status| status == StatusCode::NOT_FOUND;
                // The model itself may return 404, so check that the server has really lost it.
                if is_missing(response.status())
                    && let Ok(Ok((status, _))) =
                        timeout(CALL_TIMEOUT, call_model_api(client, Method::GET, path, None)).await
                    && is_missing(status)
                {
                    unloaded_signal.cancel();
                    // The gateway sends the request again.
                    let text = format!(
                        "the container returned 404 for model `{name}`, which it had loaded"
                    );
                    return with_retry_after(reject(StatusCode::SERVICE_UNAVAILABLE, &text));
                }
                response
            }
            (ModelInstance::BuiltIn(model, _), _) => model.invoke(head, body).await,
            (ModelInstance::InServer { .. }, Self::Python(_)) => {
                StatusCode::BAD_GATEWAY.into_response()
            }
        }
    }
}

impl ModelInstance {
    /// Returns the model's memory use, or 0 if it has exited. Measuring a process takes a few
    /// milliseconds.
    pub(super) fn memory(&self) -> u64 {
        match self {
            Self::Python(process, _) => memory::reclaimable_bytes(process.pid),
            Self::InServer { memory, .. } | Self::BuiltIn(_, memory) => *memory,
        }
    }

    /// Waits until the model fails or is unloaded, and returns the reason.
    pub(super) async fn wait_for_exit(&self) -> String {
        let (token, reason) = match self {
            Self::Python(process, _) => return process.wait_for_exit().await,
            Self::InServer { unloaded_signal, .. } => {
                (unloaded_signal, "the container no longer has it loaded")
            }
            Self::BuiltIn(model, _) => (model.failure_signal(), "it failed on a request"),
        };
        token.cancelled().await;
        reason.to_owned()
    }
}

/// Returns whether a folder holds a built-in algorithm's model. Symlinks do not count, as they
/// could point to any file on this host.
fn is_built_in(model_dir: &Path) -> bool {
    matches!(store::model_files::find_missing_file(model_dir), Ok(None))
        && std::fs::read(model_dir.join(MODEL_DESCRIPTOR))
            .is_ok_and(|it| read_descriptor(&it).is_ok())
}

async fn load_in_python(
    fork_server: &ForkServer,
    artifact: &ModelArtifact,
    model_dir: &Path,
    context: &ReplicaContext,
    on_memory: MemoryCallback<'_>,
) -> Result<ModelInstance, ModelLoadError> {
    let spawn_error = |error| load_error(artifact, format!("cannot start a process: {error}"));
    let (process, socket) = fork_server.fork(model_dir).await.map_err(spawn_error)?;

    let check_memory =
        || async { on_memory(measure_memory(memory::reclaimable_bytes, process.pid).await) };
    let memory_monitor = async {
        loop {
            sleep(MEMORY_POLL_INTERVAL).await;
            if let Err(failure) = check_memory().await {
                return failure;
            }
        }
    };

    let loading = async {
        match HandlerPool::from_sockets(vec![socket], context).await {
            Ok(Some(handlers)) => check_memory().await.map(|()| handlers),
            Ok(None) => Err(load_error(artifact, process.wait_for_exit().await)),
            Err(ServeError::Handler(problem)) => Err(load_error(artifact, problem)),
            Err(error) => Err(load_error(artifact, error)),
        }
    };

    let handlers = tokio::select! {
        handlers = loading => handlers,
        failure = memory_monitor => Err(failure),
        () = sleep(LOAD_TIMEOUT) => Err(load_timeout_error(artifact)),
    };

    if handlers.is_err() {
        process.kill().await;
    }
    handlers.map(|handlers| ModelInstance::Python(process, handlers))
}

/// Loads a model through `POST /models`. Its memory is measured as the server's growth, so loads
/// must not overlap.
async fn load_in_server(
    client: &ContainerClient,
    artifact: &ModelArtifact,
    disk_bytes: u64,
    on_memory: MemoryCallback<'_>,
) -> Result<ModelInstance, ModelLoadError> {
    let name = api::hex(artifact.key);
    let path = format!("/models/{name}");
    let url = format!("{MODELS_FOLDER}/{name}/{MODEL_SUBFOLDER}");
    let memory_before = measure_memory(memory::descendant_bytes, std::process::id()).await;

    let load_request = Some((artifact, json!({ "model_name": name, "url": url })));
    let load_result = match timeout(
        LOAD_TIMEOUT,
        call_model_api(client, Method::POST, "/models", load_request),
    )
    .await
    {
        // The name changes with the content, so a conflict means that the right model is already
        // loaded.
        Ok(Ok((status, _))) if status.is_success() || status == StatusCode::CONFLICT => {
            let memory_after = measure_memory(memory::descendant_bytes, std::process::id()).await;
            // The server may reuse memory that it already holds, so assume at least the size on
            // disk.
            let memory = memory_after.saturating_sub(memory_before).max(disk_bytes);
            on_memory(memory).map(|()| memory)
        }
        Ok(Ok((StatusCode::INSUFFICIENT_STORAGE, text))) => {
            return Err(ModelLoadError::ContainerFull(format!(
                "model `{}` does not fit: the container has no other model loaded, but returned 507: {text}",
                artifact.name
            )));
        }
        Ok(Ok((status, text))) => {
            let problem = format!("the container responded to POST /models with {status}: {text}");
            return Err(load_error(artifact, problem));
        }
        Ok(Err(error)) => {
            Err(load_error(artifact, format!("the container did not respond: {error}")))
        }
        Err(_) => Err(load_timeout_error(artifact)),
    };

    if load_result.is_err() {
        unload_in_server(client, &path).await;
    }
    load_result.map(|memory| ModelInstance::InServer {
        path,
        unloaded_signal: CancellationToken::new(),
        memory,
    })
}

async fn unload_in_server(client: &ContainerClient, path: &str) {
    let problem =
        match timeout(CALL_TIMEOUT, call_model_api(client, Method::DELETE, path, None)).await {
            Ok(Ok((status, _))) if status.is_success() || status == StatusCode::NOT_FOUND => return,
            Ok(Ok((status, text))) => format!("{status}: {text}"),
            Ok(Err(error)) => error,
            Err(_) => format!("no response after {} s", CALL_TIMEOUT.as_secs()),
        };
    eprintln!("cluster: the container may still have a model loaded: DELETE {path}: {problem}");
}

/// Calls the server's `/models` API, and returns the status and body. `load_request` holds the
/// model to load and the JSON body.
async fn call_model_api(
    client: &ContainerClient,
    method: Method,
    path: &str,
    load_request: Option<(&ModelArtifact, Value)>,
) -> Result<(StatusCode, String), String> {
    const JSON: &str = "application/json";
    let request = Request::builder().method(method).uri(path).header(header::ACCEPT, JSON);
    let request = match load_request {
        Some((artifact, body)) => request
            .header(header::CONTENT_TYPE, JSON)
            .header(api::spec::serving::TARGET_MODEL_HEADER, artifact.name.as_bytes())
            .body(Body::from(body.to_string())),
        None => request.body(Body::empty()),
    };

    let response = client.send(request.map_err(|error| error.to_string())?).await?;
    let status = response.status();
    let text = to_bytes(response.into_body(), MAX_RESPONSE_BYTES).await.unwrap_or_default();
    Ok((status, String::from_utf8_lossy(&text).trim().to_owned()))
}
