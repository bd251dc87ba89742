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
use api::protocol::offload::{Offload, Outcome, TaskError};
use api::protocol::tenant::{Reach, Tenant};
use api::units::ByteSize;
use coordinator_core::kinds::task::TaskType;
use coordinator_core::kinds::team::SET_ASIDE;
use coordinator_core::kinds::transform::CAPTURE;
use coordinator_core::kinds::trigger::{DELIVER, LOOK};
use coordinator_core::kinds::tuning::{PROPOSE, Question};
use futures::future::{BoxFuture, LocalBoxFuture};
use serde_json::Value;
use store::confined::Confinement;
use store::{SigningKeys, StoreError};

type Handler =
    Arc<dyn Fn(Value) -> LocalBoxFuture<'static, Result<Value, TaskError>> + Send + Sync>;
/// Runs a heavy task in a child process.
pub type Spawn = Arc<dyn Fn(Offload) -> BoxFuture<'static, Outcome> + Send + Sync>;

/// The handlers available in this process, by task type.
#[derive(Clone, Default)]
pub struct TaskHandlers {
    all: BTreeMap<&'static str, Handler>,
    /// `None` if this process does not offload heavy tasks.
    pub(crate) heavy: Option<Heavy>,
    /// The URI of the object store.
    pub(crate) store: String,
    /// The cluster's own paths on this host, which a project's tasks must not access.
    secrets: Vec<PathBuf>,
}

/// The settings for running heavy tasks outside the coordinator's process.
#[derive(Clone)]
pub(crate) struct Heavy {
    pub(crate) spawn: Spawn,
    pub(crate) memory: ByteSize,
    /// Whether the coordinator's HTTP port is reachable only from its own host.
    pub(crate) is_http_local: bool,
}

impl TaskHandlers {
    /// Registers the handlers defined in this crate.
    pub fn new(config: &ClusterConfig, keys: &SigningKeys, spawn: Spawn) -> Self {
        let store = config.store_section();
        let heavy = Heavy {
            spawn,
            memory: config.coordinator.task_memory,
            is_http_local: config.http.listen.ip().is_loopback(),
        };
        let mut secrets = config.secret_paths();
        secrets.extend(store.uri.strip_prefix("file://").map(PathBuf::from));
        let mut handlers =
            Self { heavy: Some(heavy), store: store.uri.clone(), secrets, ..Self::default() };

        pipeline::add(&mut handlers, &store, keys);
        handlers.add(&PROPOSE, &(), async |(), Question { search, count }| {
            Ok(sampler::propose(&search, count as usize))
        });
        handlers.add(&CAPTURE, &store, async |store: StoreSection, captured| {
            window::capture(&store, captured).await.map_err(of_store)
        });

        // Errors are final here, because a trigger does its own retries and shows the error
        // meanwhile.
        handlers.add(&LOOK, &store, async |store: StoreSection, look| {
            objects::look(&store, look).await.map_err(TaskError::lasting)
        });
        handlers.add(&SET_ASIDE, &store, async |store: StoreSection, left| {
            leftovers::set_aside(&store, left).await.map_err(TaskError::lasting)
        });
        handlers.add(&DELIVER, keys, async |keys: SigningKeys, delivery| {
            webhook::deliver(&keys, delivery).await.map_err(TaskError::lasting)
        });

        handlers
    }

    /// Registers the handler for a task type. The handler gets a clone of `context`, and may block
    /// its thread.
    pub fn add<C, In, Out, F>(
        &mut self,
        work: &'static TaskType<In, Out>,
        context: &C,
        handler: impl Fn(C, In) -> F + Copy + Send + Sync + 'static,
    ) where
        C: Clone + Send + Sync + 'static,
        F: Future<Output = Result<Out, TaskError>> + 'static,
    {
        let context = context.clone();
        let untyped: Handler = Arc::new(move |input| {
            let context = context.clone();
            Box::pin(async move { Ok(work.encode(&handler(context, work.decode(&input)?).await?)) })
        });
        self.all.insert(work.work, untyped);
    }

    /// Returns what a project's tasks may access on this host. Does blocking I/O.
    pub(crate) fn reach(&self, tenant: &Tenant) -> Reach {
        store::reach::of(tenant, &self.store, &self.secrets)
    }

    /// Runs a task in this process, on its own thread. `confinement` is `None` if roles are
    /// disabled.
    pub async fn run(
        &self,
        work: &str,
        input: Value,
        confinement: Option<Confinement>,
    ) -> Result<Value, TaskError> {
        let unknown = || TaskError::lasting(format!("this coordinator cannot {work}"));
        let handler = self.all.get(work).cloned().ok_or_else(unknown)?;
        store::off_runtime_in(confinement.map(Arc::new), move || handler(input)).await
    }
}

/// Converts a store error, preserving whether it can be retried.
pub fn of_store(error: StoreError) -> TaskError {
    TaskError { message: error.to_string(), is_temporary: error.is_retryable(), code: None }
}
