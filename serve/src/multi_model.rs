//! Multi-model endpoints. Each request names a model under a storage prefix, and the replica loads
//! it on first use.

mod cache;
mod failure;
mod fork_server;
mod memory;
mod models;
mod runner;
mod source;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::display;
use api::exec::ExecPlan;
use api::protocol::events::ModelArtifact;
use axum::body::{Body, HttpBody};
use axum::http::HeaderMap;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use futures::future::BoxFuture;
use nix::sys::statvfs::statvfs;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use self::cache::Footprint;
use self::failure::ModelLoadError;
use self::models::{LeaseStatus, ModelLease, ModelManager};
use self::runner::{ModelInstance, ModelRunner};
use self::source::ModelSource;
use crate::container::{BatchPreferences, Container, Payload, ReplicaContext};
use crate::error::ServeError;
use crate::program;
use crate::queue::InferenceError;
use crate::server::queue_error_response;

/// Overrides how long a request waits for its model to load.
const LOAD_WAIT_VARIABLE: &str = "COHORT_MODEL_WAIT_SECONDS";
/// Below boto3's 60 s timeout, so that boto3 sees the not-ready error and retries.
const DEFAULT_LOAD_WAIT_SECONDS: u64 = 50;
/// Without a configured limit, models may use the free disk space divided by this.
const FREE_DISK_DIVISOR: u64 = 4;

/// Routes each request to the model that it names.
pub(crate) struct MultiModelContainer {
    models: Arc<ModelManager>,
    load_timeout: Duration,
    /// Limits the requests that are waiting for a model.
    waiter_permits: Semaphore,
}

impl MultiModelContainer {
    /// Starts the process that the models share, which `exec` describes.
    pub(crate) async fn start(
        prefix: &str,
        model: &ModelArtifact,
        exec: ExecPlan,
        context: &ReplicaContext,
    ) -> Result<Self, ServeError> {
        // A model server sees this folder as `/opt/ml/models`.
        let folder = exec.opt_ml.as_ref().map(|opt_ml| Path::new(&opt_ml.folder).join("models"));
        // If the process runs as a separate user, `exec.models` is used instead. The process cannot
        // write to that folder.
        let folder = exec.models.clone().or(folder);
        let folder = folder.ok_or_else(|| ServeError::Program("it has no /opt/ml".into()))?;
        let (folder, free_bytes) = create_empty_folder(&folder).map_err(|error| {
            ServeError::Server(format!("cannot create {}: {error}", folder.display()))
        })?;

        let memory = context.serving.model_memory.map_or(u64::MAX, |size| size.0);
        let disk = context.serving.model_disk.map_or(free_bytes / FREE_DISK_DIVISOR, |size| size.0);
        let load_timeout = Duration::from_secs(
            program::numeric_variable(&exec, LOAD_WAIT_VARIABLE)
                .unwrap_or(DEFAULT_LOAD_WAIT_SECONDS),
        );

        let environment = model.program.as_ref().map(|it| it.environment.clone());
        let runner = ModelRunner::start(exec, environment.unwrap_or_default(), context).await?;

        let [base_memory, memory_limit, disk_limit] =
            [runner.base_memory(), memory, disk].map(display::format_bytes);
        if models::model_memory_budget(memory, runner.base_memory()) == 0 {
            return Err(ServeError::Handler(format!(
                "its program uses {base_memory} of memory with no model loaded, but the limit is {memory_limit}: raise --model-memory"
            )));
        }
        println!(
            "the models in {prefix} get {memory_limit} of memory (including their program) and {disk_limit} of disk"
        );

        let models = ModelManager::start(
            ModelSource::new(&context.store, prefix),
            runner,
            context.clone(),
            folder,
            Footprint { memory, disk },
        );
        Ok(Self { models, load_timeout, waiter_permits: Semaphore::new(max_waiters(context)) })
    }

    /// Loads the request's model if needed, and returns a lease that keeps it loaded. Returns
    /// `None` if too many requests are waiting.
    async fn acquire_lease(
        &self,
        headers: &HeaderMap,
    ) -> Result<Option<ModelLease>, ModelLoadError> {
        let started_at = Instant::now();
        let name = source::target_model_name(headers)?;
        let metrics = &self.models.context.metrics;
        let acquisition = async {
            let artifact = self.models.source.resolve(name).await?;
            let permit = self.waiter_permits.try_acquire();
            let lease = match self.models.request_lease(artifact, permit.is_ok())? {
                None => return Ok(None),
                Some(LeaseStatus::Ready(lease)) => {
                    metrics.increment("models:hits");
                    return Ok(Some(lease));
                }
                Some(LeaseStatus::Pending(lease_receiver)) => lease_receiver,
            };

            metrics.increment("models:misses");
            let Ok(lease) = lease.await else { return Ok(None) };
            metrics.observe_duration("models:wait", started_at.elapsed());
            lease.map(Some)
        };

        timeout(self.load_timeout, acquisition).await.unwrap_or_else(|_| {
            Err(ModelLoadError::NotReady(format!(
                "Model {name} is not ready for inference after {} s. It is still being loaded: try again later.",
                self.load_timeout.as_secs()
            )))
        })
    }
}

fn max_waiters(context: &ReplicaContext) -> usize {
    (context.config.queue_max.max(1) as usize).min(Semaphore::MAX_PERMITS)
}

/// Creates an empty folder. Returns its absolute path, and the free bytes of its disk.
fn create_empty_folder(folder: &Path) -> std::io::Result<(PathBuf, u64)> {
    // The folder usually does not exist.
    let _ = std::fs::remove_dir_all(folder);
    std::fs::create_dir_all(folder)?;
    let disk = statvfs(folder)?;
    Ok((folder.canonicalize()?, disk.blocks_available().saturating_mul(disk.fragment_size())))
}

/// Keeps the model loaded until the last byte of the response has been sent.
fn hold_lease_until_sent(response: Response, lease: ModelLease) -> Response {
    // A response of known length is already complete, unless it is proxied from a model server.
    let is_proxied = matches!(lease.model.instance, ModelInstance::InServer { .. });
    if response.body().size_hint().exact().is_some_and(|bytes| bytes == 0 || !is_proxied) {
        return response;
    }

    let (head, body) = response.into_parts();
    let chunks = body.into_data_stream().inspect(move |_| {
        let _lease_guard = &lease;
    });
    Response::from_parts(head, Body::from_stream(chunks))
}

impl Container for MultiModelContainer {
    fn invoke(&self, head: Parts, body: Payload) -> BoxFuture<'_, Response> {
        Box::pin(async move {
            let lease = match self.acquire_lease(&head.headers).await {
                Ok(Some(lease)) => lease,
                Ok(None) => return queue_error_response(InferenceError::QueueFull),
                Err(failure) => return failure.into_response(),
            };

            let name = &*lease.model.artifact.name;
            let response = self.models.runner.invoke(name, &lease.model.instance, head, body).await;
            match response.status() {
                status if status.is_success() => lease.record_success(),
                status if status.is_server_error() => lease.record_failure(),
                _ => {}
            }
            hold_lease_until_sent(response, lease)
        })
    }

    fn batch_preferences(&self) -> BoxFuture<'_, BatchPreferences> {
        Box::pin(async { BatchPreferences::default() })
    }

    fn queue_depth(&self) -> usize {
        max_waiters(&self.models.context) - self.waiter_permits.available_permits()
    }
}
