//! The handlers of the leader's tasks. Those that need a front or the client are added by the program.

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

/// What a process can do, by the types of the tasks.
#[derive(Clone, Default)]
pub struct TaskHandlers {
    all: BTreeMap<&'static str, Handler>,
    /// Absent: it has no heavy tasks run.
    pub(crate) heavy: Option<Heavy>,
    /// The address of the store.
    pub(crate) store: String,
    /// The paths of the cluster on this host.
    secrets: Vec<PathBuf>,
}

/// How a coordinator has heavy tasks run.
#[derive(Clone)]
pub(crate) struct Heavy {
    pub(crate) spawn: Spawn,
    pub(crate) memory: ByteSize,
    /// Only programs on its host reach its HTTP port.
    pub(crate) is_http_local: bool,
}

impl TaskHandlers {
    /// The handlers of this crate.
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
        // A trigger repeats these itself, and shows their errors meanwhile.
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

    /// Adds the handler for a type of tasks. It gets a copy of `context`, and may block its thread.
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

    /// What the tasks of a project may use on this host. It blocks.
    pub(crate) fn reach(&self, tenant: &Tenant) -> Reach {
        store::reach::of(tenant, &self.store, &self.secrets)
    }

    /// Runs a task in this process, on a thread of its own. `confinement`: absent while roles are off.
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

/// The error of a task that cannot use the store.
pub fn of_store(error: StoreError) -> TaskError {
    TaskError { message: error.to_string(), is_temporary: error.is_retryable() }
}
