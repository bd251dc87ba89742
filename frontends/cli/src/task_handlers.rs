//! The handlers of the leader's tasks that need a front, the client or the algorithms. The coordinator has the others.

mod analysis;
pub mod combine;
mod load;
pub mod metrics;
mod objective;

use api::JobSpec;
use api::protocol::offload::TaskError;
use api::spec::buckets::Publication;
use client::ClusterClient;
use coordinator::task_handlers::{TaskHandlers, of_store};
use coordinator_core::kinds::analysis::{GATHER, READ_FINDINGS};
use coordinator_core::kinds::backup::BACK_UP;
use coordinator_core::kinds::child::PREPARE;
use coordinator_core::kinds::model::{COMBINE, IMPORT, IMPORT_LOGGED};
use coordinator_core::kinds::pipeline::{CHECK_JOB, DESCRIBE};
use coordinator_core::kinds::publish::{PUBLISH, STORE_WAIT_PREFIX};
use coordinator_core::kinds::recommendation::SEND_LOAD;
use coordinator_core::kinds::{alarm, tuning};
use sagemaker::ApiOptions;
use serde_json::Value;
use store::confined::Confinement;
use store::{Store, StoreError};
use worker::offload::Order;

/// Adds those that run in the coordinator's process.
pub fn add_light(handlers: &mut TaskHandlers, options: &ApiOptions, client: &ClusterClient) {
    handlers.add(
        &BACK_UP,
        &(options.clone(), client.clone()),
        crate::commands::backup::task::back_up,
    );
    handlers.add(&alarm::READ, client, metrics::read);
    handlers.add(&tuning::READ_OBJECTIVE, client, objective::read);
    handlers.add(&CHECK_JOB, &(), async |(), job: JobSpec| {
        validate_job(&job).map_err(TaskError::lasting)
    });
    handlers.add(&GATHER, options, analysis::gather);
    handlers.add(&READ_FINDINGS, options, analysis::read);
    handlers.add(&PREPARE, options, sagemaker::prepare);
    handlers.add(&DESCRIBE, options, sagemaker::describe_step);
}

/// Runs the task of `cluster leader-task`.
pub async fn run_heavy(Order { task, host, scratch }: Order) -> Result<Value, TaskError> {
    let (mut handlers, options) = (TaskHandlers::default(), crate::api_options::of(host));
    // Publications of one workload must find each other's folders.
    handlers.add(&PUBLISH, &options, publish);
    let options = ApiOptions { staging: scratch, ..options };
    handlers.add(&IMPORT, &options, sagemaker::import_model);
    handlers.add(&IMPORT_LOGGED, &options, async |options: ApiOptions, input| {
        let store = Store::open(&options.store, &options.store.uri).map_err(TaskError::lasting)?;
        mlflow::import_logged(&store, &options.staging, input).await
    });
    handlers.add(&COMBINE, &options, async |options: ApiOptions, input| {
        let store = Store::open(&options.store, &options.store.uri).map_err(TaskError::lasting)?;
        combine::join(&store, &options.staging, input).await.map_err(of_store)
    });
    handlers.add(&SEND_LOAD, &options, async |options, test| {
        load::test(options, test).await.map_err(TaskError::lasting)
    });
    let confinement = task.reach.map(|reach| Confinement { reach, store: task.store, rule: None });
    handlers.run(&task.work, task.input, confinement).await
}

async fn publish(options: ApiOptions, publication: Publication) -> Result<(), TaskError> {
    for output in &publication.outputs {
        // This creates the cluster's own bucket, which a user with a key may be the first to name.
        store::buckets::folder_of(&output.uri, &options.store);
    }
    store::publish(&options.store, &options.staging, &publication).await.map_err(|error| {
        // The disk of this host can be full, for example.
        let is_temporary = error.is_retryable() || matches!(error, StoreError::Host { .. });
        let prefix = if error.is_retryable() { STORE_WAIT_PREFIX } else { "" };
        TaskError { message: format!("{prefix}{error}"), is_temporary }
    })
}

/// Checks a job against the schema of its algorithm. The coordinator does not know the algorithms,
/// so it gets this function.
pub fn validate_job(spec: &JobSpec) -> Result<(), String> {
    let schema = algorithms::algorithm(&spec.algorithm).map_err(|e| e.to_string())?.schema();
    spec.clone().resolve(&schema).map_err(|e| e.to_string())
}
