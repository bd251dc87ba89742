//! Slow work that records need, such as packing an archive. Tasks run beside the leader's loop and beside each other, and
//! end with the term. The next leader starts them again, so they must be harmless to repeat.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::tracking::KIND_RUN;
use coordinator_core::kinds::publish::PUBLISH;
use coordinator_core::{Input, RecordKey, Task};
use futures::future::BoxFuture;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use crate::leader::leadership::{LeaderInput, Leadership};

/// Tasks that work at the same time. The others wait.
const AT_ONCE: usize = 16;
/// For so long, a task is tried again after errors that may pass.
const RETRY_FOR: Duration = Duration::from_secs(3600);
const PAUSE_FIRST: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Why a task has failed.
#[derive(Debug)]
pub struct TaskError {
    /// For the user.
    pub message: String,
    /// Whether it may work later, such as when the store answers again.
    pub is_temporary: bool,
}

/// Turns the input of a task into its result. It must not block the thread.
pub type Work = Arc<dyn Fn(Value) -> BoxFuture<'static, Result<Value, TaskError>> + Send + Sync>;
/// All work that a coordinator can do, by the names in [`Task::work`].
pub type Works = BTreeMap<&'static str, Work>;

/// The tasks of one term. Dropping this cancels them.
pub(crate) struct Tasks {
    works: Works,
    slots: Arc<Semaphore>,
    running: BTreeMap<u64, AbortOnDropHandle<()>>,
}

impl Tasks {
    pub(crate) fn new(works: Works) -> Self {
        Self { works, slots: Arc::new(Semaphore::new(AT_ONCE)), running: BTreeMap::new() }
    }

    /// The result comes back as an input.
    pub(crate) fn start(&mut self, leader: Leadership, ticket: u64, owner: RecordKey, task: Task) {
        self.running.retain(|_, task| !task.is_finished());
        let (work, slots) = (self.works.get(task.work).cloned(), Arc::clone(&self.slots));
        let work = match work {
            Some(work) if task.work == PUBLISH => Some(with_metrics(work, leader.clone())),
            work => work,
        };
        let run = async move {
            let result = match work {
                Some(work) => retry(&work, &slots, &owner, &task).await,
                None if task.work == coordinator_core::rights::REFUSE => {
                    Err(task.input.as_str().unwrap_or_default().to_owned())
                }
                None => Err(format!("this coordinator cannot {}", task.work)),
            };
            // If the term has ended, the next leader does it again.
            let _ =
                leader.inputs.send(LeaderInput::Core(Input::TaskEnded { ticket, result })).await;
        };
        self.running.insert(ticket, AbortOnDropHandle::new(tokio::spawn(run)));
    }

    pub(crate) fn cancel(&mut self, ticket: u64) {
        self.running.remove(&ticket);
    }
}

/// The same work, after which the records have all metrics that programs have logged. Otherwise they lag by some seconds,
/// and the next step of a pipeline would take an earlier value for the result.
fn with_metrics(work: Work, leader: Leadership) -> Work {
    Arc::new(move |input| {
        let (done, leader) = (work(input), leader.clone());
        Box::pin(async move {
            let result = done.await?;
            let committed = leader.journal.prepare_list(&leader, &[KIND_RUN]).await;
            committed
                .map_err(|it| TaskError { message: it.message().into(), is_temporary: true })?;
            Ok(result)
        })
    })
}

async fn retry(
    work: &Work,
    slots: &Semaphore,
    owner: &RecordKey,
    task: &Task,
) -> Result<Value, String> {
    let (mut first_error, mut pause) = (None, PAUSE_FIRST);
    loop {
        let slot = slots.acquire().await;
        // On its own, so that a panic is a result, too.
        let attempt = AbortOnDropHandle::new(tokio::spawn(work(task.input.clone())));
        let error = match attempt.await.map_err(|panic| panic.to_string())? {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        drop(slot);
        warn!(%owner, error = error.message, "cannot {}", task.work);
        if !error.is_temporary || first_error.get_or_insert_with(Instant::now).elapsed() > RETRY_FOR
        {
            return Err(error.message);
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}
