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
use coordinator::task_handlers::{TaskHandlers, store_task_error};
use coordinator_core::kinds::analysis::{GATHER_INPUTS, READ_FINDINGS};
use coordinator_core::kinds::backup::BACK_UP;
use coordinator_core::kinds::child::PREPARE_REQUEST;
use coordinator_core::kinds::model::{COMBINE_TASK, IMPORT_LOGGED_TASK, IMPORT_TASK};
use coordinator_core::kinds::pipeline::{CHECK_JOB_TASK, DESCRIBE_TASK};
use coordinator_core::kinds::publish::PUBLISH_TASK;
use coordinator_core::kinds::recommendation::LOAD_TEST_TASK;
use coordinator_core::kinds::{alarm, tuning};
use sagemaker::ApiOptions;
use serde_json::Value;
use store::confined::Confinement;
use store::{Store, StoreError};
use worker::offload::OffloadRequest;

/// Registers the light handlers, which run inside the coordinator's process.
pub fn register_light_handlers(
    handlers: &mut TaskHandlers,
    options: &ApiOptions,
    client: &ClusterClient,
) {
    handlers.register(
        &BACK_UP,
        &(options.clone(), client.clone()),
        crate::commands::backup::task::back_up,
    );
    handlers.register(&alarm::READ_METRIC, client, metrics::read_datapoints);
    handlers.register(&tuning::READ_OBJECTIVE_TASK, client, objective::read_objective);
    handlers.register(&CHECK_JOB_TASK, &(), async |(), job: JobSpec| {
        validate_job(&job).map_err(TaskError::permanent)
    });
    handlers.register(&GATHER_INPUTS, options, analysis::gather_inputs);
    handlers.register(&READ_FINDINGS, options, analysis::read_findings);
    handlers.register(&PREPARE_REQUEST, options, sagemaker::prepare);
    handlers.register(&DESCRIBE_TASK, options, sagemaker::describe_step);
}

/// Runs a heavy task in its own `cluster leader-task` process.
pub async fn run_heavy_task(
    OffloadRequest { task, host, scratch_dir: scratch }: OffloadRequest,
) -> Result<Value, TaskError> {
    let mut handlers = TaskHandlers::default();
    let options = crate::api_options::from_host(host);
    // Publishing (copying a workload's outputs to their URIs) uses the shared staging folder
    // instead of this task's scratch folder. Publications of the same workload must find each
    // other's files.
    handlers.register(&PUBLISH_TASK, &options, publish);

    let options = ApiOptions { staging_dir: scratch, ..options };
    handlers.register(&IMPORT_TASK, &options, sagemaker::import_model);
    handlers.register(&IMPORT_LOGGED_TASK, &options, async |options: ApiOptions, input| {
        let store =
            Store::open(&options.store, &options.store.uri).map_err(TaskError::permanent)?;
        mlflow::import_logged(&store, &options.staging_dir, input).await
    });
    handlers.register(&COMBINE_TASK, &options, async |options: ApiOptions, input| {
        let store =
            Store::open(&options.store, &options.store.uri).map_err(TaskError::permanent)?;
        combine::combine_models(&store, &options.staging_dir, input).await.map_err(store_task_error)
    });
    handlers.register(&LOAD_TEST_TASK, &options, async |options, test| {
        load::run_load_test(options, test).await.map_err(TaskError::permanent)
    });

    let confinement = task.access_scope.map(|access_scope| Confinement {
        scope: access_scope,
        store_uri: task.store_uri,
        access_check: None,
    });
    handlers.run(&task.task_type, task.input, confinement).await
}

async fn publish(options: ApiOptions, publication: Publication) -> Result<(), TaskError> {
    for output in &publication.outputs {
        // This creates the cluster's own bucket, in case a user with an API key is the first to use
        // it.
        store::buckets::buckets_root_for(&output.uri, &options.store);
    }

    store::publish(&options.store, &options.staging_dir, &publication).await.map_err(|error| {
        if error.is_retryable() {
            return TaskError::store_unavailable(error);
        }

        // The disk of this host can be full, for example.
        let is_temporary =
            matches!(error, StoreError::Host { .. } | StoreError::DiskTooSmall { .. });
        TaskError { message: error.to_string(), is_temporary, code: None }
    })
}

/// Checks a job against its algorithm's schema. The coordinator does not know the algorithms, so it
/// takes this function as a callback.
pub fn validate_job(spec: &JobSpec) -> Result<(), String> {
    let schema = algorithms::find_algorithm(&spec.algorithm).map_err(|e| e.to_string())?.schema();
    spec.clone().resolve(&schema).map_err(|e| e.to_string())
}
