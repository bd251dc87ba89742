//! Many models behind one endpoint. Each request names one below a prefix, and a replica loads it when it is first needed.

mod cache;
mod failure;
mod forks;
mod memory;
mod models;
mod runner;
mod source;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::exec::ExecPlan;
use api::protocol::events::ModelFact;
use api::shown;
use axum::body::{Body, HttpBody};
use axum::http::HeaderMap;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use futures::future::BoxFuture;
use nix::sys::statvfs::statvfs;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use self::cache::Size;
use self::failure::Failure;
use self::models::{Claim, Lease, Models};
use self::runner::{Loaded, Runner};
use self::source::Source;
use crate::container::{Around, Container, Payload, Preferences};
use crate::error::ServeError;
use crate::program;
use crate::queue::Refusal;
use crate::server::refuse_queue;

/// The seconds that a request waits for its model.
const WAIT_VARIABLE: &str = "COHORT_MODEL_WAIT_SECONDS";
/// boto3 waits for 60 s, and repeats the request if it is told that the model is not ready.
const WAIT_SECONDS: u64 = 50;
/// The part of the free disk that models get if there is no limit.
const DISK_PART: u64 = 4;

/// The container of a model that stands for many.
pub(crate) struct Many {
    models: Arc<Models>,
    wait: Duration,
    /// For the requests that wait for a model.
    places: Semaphore,
}

impl Many {
    /// Starts the program that the models share. `exec`: what `cluster exec` reads.
    pub(crate) async fn start(
        (prefix, fact): (&str, &ModelFact),
        exec: ExecPlan,
        around: &Around,
    ) -> Result<Self, ServeError> {
        // A server sees it as `/opt/ml/models`.
        let folder = exec.opt_ml.as_ref().map(|opt_ml| Path::new(&opt_ml.folder).join("models"));
        // If the program has a user of its own, they are where it cannot write.
        let folder = exec.models.clone().or(folder);
        let folder = folder.ok_or_else(|| ServeError::Program("it has no /opt/ml".into()))?;
        let (folder, free) = prepare(&folder).map_err(|error| {
            ServeError::Server(format!("cannot create {}: {error}", folder.display()))
        })?;
        let memory = around.serving.model_memory.map_or(u64::MAX, |size| size.0);
        let disk = around.serving.model_disk.map_or(free / DISK_PART, |size| size.0);
        let wait =
            Duration::from_secs(program::number(&exec, WAIT_VARIABLE).unwrap_or(WAIT_SECONDS));
        let environment = fact.program.as_ref().map(|it| it.environment.clone());
        let runner = Runner::start(exec, environment.unwrap_or_default(), around).await?;
        let [base, limit, files] = [runner.base(), memory, disk].map(shown::bytes);
        if models::room(memory, runner.base()) == 0 {
            return Err(ServeError::Handler(format!(
                "its program has {base} of memory without any model, but the limit is {limit}: raise --model-memory"
            )));
        }
        println!(
            "the models in {prefix} get {limit} of memory with their program, and {files} of disk"
        );
        let parts = (Source::new(&around.store, prefix), runner);
        let models = Models::start(parts, around.clone(), folder, Size { memory, disk });
        Ok(Self { models, wait, places: Semaphore::new(places(around)) })
    }

    /// The model of a request. `None`: too many requests wait.
    async fn lease(&self, headers: &HeaderMap) -> Result<Option<Lease>, Failure> {
        let (begin, name) = (Instant::now(), source::target(headers)?);
        let metrics = &self.models.around.metrics;
        let waiting = async {
            let found = self.models.source.find(name).await?;
            let place = self.places.try_acquire();
            let lease = match self.models.claim(found, place.is_ok())? {
                None => return Ok(None),
                Some(Claim::Ready(lease)) => {
                    metrics.count("models:hits");
                    return Ok(Some(lease));
                }
                Some(Claim::Later(lease)) => lease,
            };
            metrics.count("models:misses");
            let Ok(lease) = lease.await else { return Ok(None) };
            metrics.observe("models:wait", begin.elapsed());
            lease.map(Some)
        };
        timeout(self.wait, waiting).await.unwrap_or_else(|_| {
            Err(Failure::NotReady(format!(
                "Model {name} is not ready for inference after {} s. It is still being loaded: try again later.",
                self.wait.as_secs()
            )))
        })
    }
}

fn places(around: &Around) -> usize {
    (around.section.queue_max.max(1) as usize).min(Semaphore::MAX_PERMITS)
}

/// Creates an empty folder. Returns its absolute path, and the free bytes of its disk.
fn prepare(folder: &Path) -> std::io::Result<(PathBuf, u64)> {
    // There is usually none.
    let _ = std::fs::remove_dir_all(folder);
    std::fs::create_dir_all(folder)?;
    let disk = statvfs(folder)?;
    Ok((folder.canonicalize()?, disk.blocks_available().saturating_mul(disk.fragment_size())))
}

/// An answer that keeps its model until its last byte.
fn holding(answer: Response, lease: Lease) -> Response {
    // Only a server can still be sending an answer whose length is known.
    let is_served = matches!(lease.model.loaded, Loaded::Served { .. });
    if answer.body().size_hint().exact().is_some_and(|bytes| bytes == 0 || !is_served) {
        return answer;
    }
    let (head, body) = answer.into_parts();
    let parts = body.into_data_stream().inspect(move |_| {
        let _held = &lease;
    });
    Response::from_parts(head, Body::from_stream(parts))
}

impl Container for Many {
    fn answer(&self, head: Parts, body: Payload) -> BoxFuture<'_, Response> {
        Box::pin(async move {
            let lease = match self.lease(&head.headers).await {
                Ok(Some(lease)) => lease,
                Ok(None) => return refuse_queue(Refusal::Full),
                Err(failure) => return failure.into_response(),
            };
            let model = (&*lease.model.found.name, &lease.model.loaded);
            let answer = self.models.runner.answer(model, head, body).await;
            match answer.status() {
                status if status.is_success() => lease.has_answered(),
                status if status.is_server_error() => lease.has_failed(),
                _ => {}
            }
            holding(answer, lease)
        })
    }

    fn preferences(&self) -> BoxFuture<'_, Preferences> {
        Box::pin(async { Preferences::default() })
    }

    fn depth(&self) -> usize {
        places(&self.models.around) - self.places.available_permits()
    }
}
