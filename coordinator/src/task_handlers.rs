//! The registry of handlers for the leader's background tasks. The `cluster` binary adds the
//! handlers that need a frontend or the client.

mod leftovers;
mod objects;
mod pipeline;
pub mod webhook;
pub mod window;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use api::config::{ClusterConfig, StoreSection};
use api::protocol::offload::{OffloadOutcome, OffloadedTask, TaskError};
use api::protocol::tenant::{AccessScope, Tenant};
use api::units::ByteSize;
use coordinator_core::Records;
use coordinator_core::kinds::task::TaskType;
use coordinator_core::kinds::team::SET_ASIDE_TASK;
use coordinator_core::kinds::transform::CAPTURE_TASK;
use coordinator_core::kinds::trigger::{DELIVER_TASK, SCAN_TASK};
use coordinator_core::kinds::tuning::{PROPOSE_TASK, ProposalRequest};
use coordinator_core::permissions::check_address;
use futures::future::{BoxFuture, LocalBoxFuture};
use serde_json::Value;
use store::confined::{AccessCheck, Confinement};
use store::{SigningKeys, StoreError};

type Handler =
    Arc<dyn Fn(Value) -> LocalBoxFuture<'static, Result<Value, TaskError>> + Send + Sync>;
/// Runs a *heavy* task, which is too expensive for the coordinator's own process, in a child
/// process.
pub type SpawnHeavyTask =
    Arc<dyn Fn(OffloadedTask) -> BoxFuture<'static, OffloadOutcome> + Send + Sync>;

/// The handlers available in this process, by task type.
#[derive(Clone, Default)]
pub struct TaskHandlers {
    by_task_type: BTreeMap<&'static str, Handler>,
    /// `None` if this process does not offload heavy tasks.
    pub(crate) offload_options: Option<OffloadOptions>,
    /// The URI of the object store.
    pub(crate) store_uri: String,
    /// The cluster's own paths on this host, which a project's tasks must not access.
    secret_paths: Vec<PathBuf>,
}

/// The settings for running heavy tasks outside the coordinator's process.
#[derive(Clone)]
pub(crate) struct OffloadOptions {
    pub(crate) spawn: SpawnHeavyTask,
    pub(crate) memory: ByteSize,
    /// Whether the coordinator's HTTP port is reachable only from its own host.
    pub(crate) is_http_local: bool,
}

impl TaskHandlers {
    /// Registers the handlers defined in this crate.
    pub fn new(config: &ClusterConfig, keys: &SigningKeys, spawn: SpawnHeavyTask) -> Self {
        let store = config.store_section();
        let offload_options = OffloadOptions {
            spawn,
            memory: config.coordinator.task_memory,
            is_http_local: config.http.listen.ip().is_loopback(),
        };
        let mut secret_paths = config.secret_paths();
        secret_paths.extend(store.uri.strip_prefix("file://").map(PathBuf::from));
        let mut handlers = Self {
            offload_options: Some(offload_options),
            store_uri: store.uri.clone(),
            secret_paths,
            ..Self::default()
        };

        pipeline::register_handlers(&mut handlers, &store, keys);
        handlers.register(&PROPOSE_TASK, &(), async |(), ProposalRequest { search, count }| {
            Ok(sampler::propose(&search, count as usize))
        });
        handlers.register(&CAPTURE_TASK, &store, async |store: StoreSection, request| {
            window::write_capture_manifests(&store, request).await.map_err(store_task_error)
        });

        // These handlers report every error as permanent, so that the task runner does not retry. A
        // trigger does its own retries, and shows the error to users in the meantime.
        handlers.register(&SCAN_TASK, &store, async |store: StoreSection, request| {
            objects::scan(&store, request).await.map_err(TaskError::permanent)
        });
        handlers.register(&SET_ASIDE_TASK, &store, async |store: StoreSection, request| {
            leftovers::set_aside(&store, request).await.map_err(TaskError::permanent)
        });
        handlers.register(&DELIVER_TASK, keys, async |keys: SigningKeys, delivery| {
            webhook::deliver(&keys, delivery).await.map_err(TaskError::permanent)
        });

        handlers
    }

    /// Registers the handler for a task type. The handler gets a clone of `context`, and may block
    /// its thread.
    pub fn register<C, In, Out, F>(
        &mut self,
        task_type: &'static TaskType<In, Out>,
        context: &C,
        handler: impl Fn(C, In) -> F + Copy + Send + Sync + 'static,
    ) where
        C: Clone + Send + Sync + 'static,
        F: Future<Output = Result<Out, TaskError>> + 'static,
    {
        let context = context.clone();
        let json_handler: Handler = Arc::new(move |input| {
            let context = context.clone();
            Box::pin(async move {
                Ok(task_type.encode(&handler(context, task_type.decode(&input)?).await?))
            })
        });
        self.by_task_type.insert(task_type.description, json_handler);
    }

    /// Returns what a project's tasks may access on this host. Does blocking I/O.
    pub(crate) fn access_scope(&self, tenant: &Tenant) -> AccessScope {
        store::access_scope::for_project(tenant, &self.store_uri, &self.secret_paths)
    }

    /// Returns the restrictions under which this process reads a project's data.
    pub(crate) fn confinement(&self, records: Arc<Records>, scope: AccessScope) -> Confinement {
        let project = scope.project.clone();
        let access_check: AccessCheck = Box::new(move |uri| {
            check_address(&records, &project, uri).map_err(|error| error.to_string())
        });
        Confinement { scope, store_uri: self.store_uri.clone(), access_check: Some(access_check) }
    }

    /// Runs a task in this process, on its own thread. `confinement` is `None` if roles are
    /// disabled.
    pub async fn run(
        &self,
        task_type: &str,
        input: Value,
        confinement: Option<Confinement>,
    ) -> Result<Value, TaskError> {
        let unknown_task_error =
            || TaskError::permanent(format!("this coordinator cannot {task_type}"));
        let handler = self.by_task_type.get(task_type).cloned().ok_or_else(unknown_task_error)?;
        store::run_off_runtime_confined(confinement.map(Arc::new), move || handler(input)).await
    }
}

/// Converts a store error, preserving whether it can be retried.
pub fn store_task_error(error: StoreError) -> TaskError {
    TaskError { message: error.to_string(), is_temporary: error.is_retryable(), code: None }
}
