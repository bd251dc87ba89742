//! Handlers for the leader's background tasks that need a frontend, the client or the algorithms.
//! The coordinator crate has the other handlers.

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
use coordinator_core::kinds::publish::PUBLISH;
use coordinator_core::kinds::recommendation::SEND_LOAD;
use coordinator_core::kinds::{alarm, tuning};
use sagemaker::ApiOptions;
use serde_json::Value;
use store::confined::Confinement;
use store::{Store, StoreError};
use worker::offload::Order;

/// Registers the light handlers, which run inside the coordinator's process.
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

/// Runs a heavy task in its own `cluster leader-task` process.
pub async fn run_heavy(Order { task, host, scratch }: Order) -> Result<Value, TaskError> {
    let (mut handlers, options) = (TaskHandlers::default(), crate::api_options::of(host));
    // Publishing keeps the shared staging folder, because one workload's publications must find
    // each other's files.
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
        // This creates the cluster's own bucket, in case a user with an API key is the first to use
        // it.
        store::buckets::folder_of(&output.uri, &options.store);
    }

    store::publish(&options.store, &options.staging, &publication).await.map_err(|error| {
        if error.is_retryable() {
            return TaskError::store_unavailable(error);
        }

        // The disk of this host can be full, for example.
        let is_temporary = matches!(error, StoreError::Host { .. });
        TaskError { message: error.to_string(), is_temporary, code: None }
    })
}

/// Checks a job against its algorithm's schema. The coordinator does not know the algorithms, so it
/// takes this function as a callback.
pub fn validate_job(spec: &JobSpec) -> Result<(), String> {
    let schema = algorithms::algorithm(&spec.algorithm).map_err(|e| e.to_string())?.schema();
    spec.clone().resolve(&schema).map_err(|e| e.to_string())
}
