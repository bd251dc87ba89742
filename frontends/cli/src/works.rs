//! The slow work that the leader's tasks do. A new work is one line in [`all`].

mod analysis;
mod load;
pub mod metrics;
mod objects;
pub mod webhook;
pub mod window;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use api::spec::buckets::Publication;
use coordinator::{TaskError, Work, Works};
use coordinator_core::kinds::analysis::{GATHER, READ_FINDINGS};
use coordinator_core::kinds::child::PREPARE;
use coordinator_core::kinds::model::{IMPORT, IMPORT_LOGGED};
use coordinator_core::kinds::pipeline::{CHECK_JOB, DESCRIBE};
use coordinator_core::kinds::publish::PUBLISH;
use coordinator_core::kinds::recommendation::SEND_LOAD;
use coordinator_core::kinds::transform::CAPTURE;
use coordinator_core::kinds::trigger::{DELIVER, LOOK};
use coordinator_core::kinds::tuning::{PROPOSE, READ_OBJECTIVE};
use sagemaker::ApiOptions;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use store::{Store, StoreError};
use tokio_util::task::TaskTracker;

/// The tasks of this process that publish the results of commands that have ended.
static LAST_PUBLICATIONS: LazyLock<TaskTracker> = LazyLock::new(TaskTracker::new);

/// All work. `has_api`: SageMaker's API is on. `options` name the cluster and its store also if it is off.
pub fn all(options: &ApiOptions, client: client::ClusterClient, has_api: bool) -> Works {
    let mut works = Works::new();
    works.insert(PUBLISH, blocking(options, publish));
    works.insert(coordinator_core::kinds::alarm::READ, metrics::read(client));
    works.insert(PROPOSE, crate::commands::tune::work::propose());
    works.insert(READ_OBJECTIVE, crate::commands::tune::work::read_objective(options));
    works.insert(
        IMPORT_LOGGED,
        blocking(options, async |options: ApiOptions, input| {
            let store = Store::open(&options.store, &options.store.uri).map_err(lasting)?;
            mlflow::import_logged(&store, &options.staging, input).await
        }),
    );
    works.extend(coordinator::pipeline_works(&options.store));
    works.insert(
        CHECK_JOB,
        blocking(options, async |_, job: api::JobSpec| {
            crate::embedded::validate_job(&job).map_err(|message| (message, false))
        }),
    );
    // A trigger repeats these itself, and shows their errors meanwhile.
    works.insert(
        LOOK,
        blocking(options, async |options: ApiOptions, look| {
            objects::look(&options.store, look).await.map_err(lasting)
        }),
    );
    works.insert(
        DELIVER,
        blocking(options, async |options: ApiOptions, delivery| {
            webhook::deliver(&options.token, delivery).await.map_err(lasting)
        }),
    );
    works.insert(
        SEND_LOAD,
        blocking(options, async |options, test| load::test(options, test).await.map_err(lasting)),
    );
    works.insert(GATHER, blocking(options, analysis::gather));
    works.insert(READ_FINDINGS, blocking(options, analysis::read));
    works.insert(
        CAPTURE,
        blocking(options, async |options: ApiOptions, captured| {
            window::capture(&options.store, captured).await.map_err(analysis::of_store)
        }),
    );
    if has_api {
        works.insert(IMPORT, of_api(options, sagemaker::import_model));
        works.insert(PREPARE, of_api(options, sagemaker::prepare));
        works.insert(DESCRIBE, of_api(options, sagemaker::describe_step));
    }
    works
}

/// Work that may block its thread, with types for its input and its result. Its error is a message, and whether it may work
/// later.
fn blocking<I, O, F>(
    options: &ApiOptions,
    work: impl Fn(ApiOptions, I) -> F + Copy + Send + Sync + 'static,
) -> Work
where
    I: DeserializeOwned,
    O: Serialize,
    F: Future<Output = Result<O, (String, bool)>>,
{
    let options = options.clone();
    Arc::new(move |input| {
        let options = options.clone();
        Box::pin(store::off_runtime(move || async move {
            let done =
                async { work(options, serde_json::from_value(input).map_err(lasting)?).await };
            let done = done.await.and_then(|result| serde_json::to_value(result).map_err(lasting));
            done.map_err(|(message, is_temporary)| TaskError { message, is_temporary })
        }))
    })
}

/// An error after which the task is not repeated.
fn lasting(error: impl ToString) -> (String, bool) {
    (error.to_string(), false)
}

/// Work that the API does. Its error is a message, and whether it may work later.
fn of_api<F>(options: &ApiOptions, work: fn(ApiOptions, Value) -> F) -> Work
where
    F: Future<Output = Result<Value, (String, bool)>> + Send + 'static,
{
    let options = options.clone();
    Arc::new(move |input| {
        let done = work(options.clone(), input);
        Box::pin(async {
            done.await.map_err(|(message, is_temporary)| TaskError { message, is_temporary })
        })
    })
}

/// The work that writes the results of commands to buckets.
async fn publish(options: ApiOptions, publication: Publication) -> Result<(), (String, bool)> {
    let _awaited = publication.is_last.then(|| LAST_PUBLICATIONS.token());
    for output in &publication.outputs {
        // This creates the cluster's own bucket, which a user with a key may be the first to name.
        store::buckets::folder_of(&output.uri, &options.store);
    }
    let published = store::publish(&options.store, &options.staging, &publication).await;
    // The disk of this host can be full, for example.
    published
        .map_err(|it| (it.to_string(), it.is_retryable() || matches!(it, StoreError::Host { .. })))
}

/// Waits a while for the results of commands that have ended. The next leader publishes the rest.
pub async fn finish_publishing(limit: Duration) {
    if LAST_PUBLICATIONS.is_empty() {
        return;
    }
    LAST_PUBLICATIONS.close();
    match tokio::time::timeout(limit, LAST_PUBLICATIONS.wait()).await {
        // So that the leader records it. Otherwise the next one writes the same again.
        Ok(()) => tokio::time::sleep(Duration::from_secs(1)).await,
        Err(_) => tracing::warn!(
            "some results are not published yet; this continues when the cluster runs again"
        ),
    }
}
