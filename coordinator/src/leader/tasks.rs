//! Runs slow background tasks for records, outside the leader loop. Tasks are cancelled when the
//! term ends and restarted by the next leader, so they must be idempotent.
//!
//! A heavy task never runs in this process. The leader's state machine places each attempt on a
//! worker, or in a child process of this coordinator. When role-based access is enabled, each task
//! is [confined](store::confined) to its project.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use api::protocol::offload::{OffloadOutcome, OffloadedTask, TaskError};
use api::protocol::tenant::AccessScope;
use api::records::Workload;
use api::spec::WorkloadSpec;
use api::tracking::KIND_RUN;
use backon::{BackoffBuilder, ExponentialBuilder};
use coordinator_core::kinds::publish::PUBLISH_TASK;
use coordinator_core::permissions::REJECT_TASK;
use coordinator_core::{
    BackgroundTask, EligibleWorkers, LeaderInput, RecordKey, SessionId, TaskAttempt, TaskPlacement,
    TaskWeight,
};
use serde_json::Value;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tracing::warn;

use crate::leader::leadership::LeaderHandle;
use crate::raft_node::RaftHandle;
use crate::rpc::session_handle::SessionHandle;
use crate::task_handlers::{OffloadOptions, TaskHandlers};

/// The limit applies per task type, so that large uploads never delay other tasks, such as an
/// alarm's.
const MAX_CONCURRENT_TASKS: usize = 16;
/// How long a task is retried after temporary errors. A task that publishes a workload's outputs
/// waits out a store outage of any length.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3600);
/// The delays between attempts.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(500))
    .with_max_delay(Duration::from_secs(60))
    .without_max_times();
/// The delay before requesting a placement again after [`TaskPlacement::Later`].
const PLACEMENT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The Hugging Face Hub variables that offloaded tasks inherit from the coordinator, so that every
/// worker downloads models from the same place. An empty value means unset.
const HUB_VARIABLES: [&str; 4] = ["HF_ENDPOINT", "HF_HUB_OFFLINE", "HF_HOME", "HF_HUB_CACHE"];

/// Tracks the tasks that publish the results of finished workloads, so that shutdown can wait for
/// them.
static FINAL_PUBLICATIONS: LazyLock<TaskTracker> = LazyLock::new(TaskTracker::new);

/// Where an attempt runs, with the worker's session if it runs on a worker.
type AttemptPlacement = (TaskPlacement, Option<SessionHandle>);

/// Runs the tasks of one term, and cancels them when dropped.
pub(crate) struct TaskRunner {
    handlers: Arc<TaskHandlers>,
    raft: RaftHandle,
    slots: BTreeMap<&'static str, Arc<Semaphore>>,
    /// The running tasks by *ticket*, the id that the leader gave each task.
    running: BTreeMap<u64, (AbortOnDropHandle<()>, mpsc::Sender<AttemptPlacement>)>,
}

impl TaskRunner {
    pub(crate) fn new(handlers: TaskHandlers, raft: RaftHandle) -> Self {
        Self {
            handlers: Arc::new(handlers),
            raft,
            slots: BTreeMap::new(),
            running: BTreeMap::new(),
        }
    }

    /// Starts a task. The leader receives the result as an input with the same `ticket`.
    pub(crate) fn start(
        &mut self,
        leader: LeaderHandle,
        ticket: u64,
        owner: RecordKey,
        task: BackgroundTask,
    ) {
        self.running.retain(|_, (task, _)| !task.is_finished());
        let slots = self
            .slots
            .entry(task.work_type)
            .or_insert_with(|| Semaphore::new(MAX_CONCURRENT_TASKS).into());
        let slots = Arc::clone(slots);
        let handlers = Arc::clone(&self.handlers);

        let (placement_tx, placement_rx) = mpsc::channel(1);
        let mut running_task = RunningTask {
            leader,
            handlers,
            raft: self.raft.clone(),
            ticket,
            owner,
            task,
            placement_rx,
        };
        let join_handle = tokio::spawn(async move {
            let result = running_task.run_with_retries(&slots).await;
            running_task
                .leader
                .report_effect_result(LeaderInput::TaskEnded { ticket, result })
                .await;
        });
        self.running.insert(ticket, (AbortOnDropHandle::new(join_handle), placement_tx));
    }

    pub(crate) fn assign_placement(
        &self,
        ticket: u64,
        placement: TaskPlacement,
        sessions: &BTreeMap<SessionId, SessionHandle>,
    ) {
        let session = match &placement {
            TaskPlacement::Worker(session, _) => sessions.get(session).cloned(),
            _ => None,
        };
        if let Some((_, placement_tx)) = self.running.get(&ticket) {
            // A task requests one placement at a time, so the channel is never full.
            let _ = placement_tx.try_send((placement, session));
        }
    }

    pub(crate) fn cancel(&mut self, ticket: u64) {
        self.running.remove(&ticket);
    }
}

/// The state of one task across its attempts.
struct RunningTask {
    leader: LeaderHandle,
    handlers: Arc<TaskHandlers>,
    raft: RaftHandle,
    ticket: u64,
    owner: RecordKey,
    task: BackgroundTask,
    placement_rx: mpsc::Receiver<AttemptPlacement>,
}

impl RunningTask {
    async fn run_with_retries(&mut self, slots: &Semaphore) -> Result<Value, String> {
        let BackgroundTask { work_type, weight, .. } = self.task;
        // This task type does no work. It only fails, with its input as the error message.
        if work_type == REJECT_TASK {
            return Err(self.task.input.as_str().unwrap_or_default().to_owned());
        }

        let publish_request = (work_type == PUBLISH_TASK.description)
            .then(|| PUBLISH_TASK.decode(&self.task.input).ok())
            .flatten();
        let _shutdown_guard =
            publish_request.as_ref().filter(|it| it.is_last).map(|_| FINAL_PUBLICATIONS.token());
        let offload_options =
            self.handlers.offload_options.clone().filter(|_| weight != TaskWeight::Light);

        // A file path or loopback address would refer to something else on another host.
        let outputs = || publish_request.iter().flat_map(|request| &request.outputs);
        let needs_this_host = outputs().any(|output| output.uri.starts_with("file://"))
            || weight == TaskWeight::HeavyWithHttp
                && offload_options.as_ref().is_some_and(|options| options.is_http_local);
        let mut workers = if needs_this_host {
            EligibleWorkers::OnHost(local_hostname())
        } else {
            EligibleWorkers::All
        };

        // Write to user-chosen paths only from this coordinator. No worker knows all forbidden
        // paths on this host, and workers of earlier releases do not confine tasks.
        let store_prefix = format!("{}/", self.handlers.store_uri.trim_end_matches('/'));
        let is_user_path =
            |uri: &str| uri.starts_with("file://") && !uri.starts_with(&store_prefix);
        if self.task.tenant.is_some() && outputs().any(|output| is_user_path(&output.uri)) {
            workers = EligibleWorkers::None;
        }

        let mut attempt = TaskAttempt::First;
        let mut first_error_at = None;
        let mut delays = BACKOFF.build();
        loop {
            let slot = slots.acquire().await;
            let outcome = match &offload_options {
                Some(offload_options) => self.offload(offload_options, &mut workers, attempt).await,
                None => self.run_in_process().await,
            };
            drop(slot);

            let (error, next_attempt) = match outcome {
                // Bring the records up to date with the logged metrics, or the next pipeline step
                // could mistake an earlier value for the result.
                OffloadOutcome::Done(output) if publish_request.is_some() => {
                    match self.leader.journal.prepare_list(&self.leader, &[KIND_RUN]).await {
                        Ok(_) => return Ok(output),
                        Err(status) => {
                            (temporary_error(status.message().into()), TaskAttempt::AfterError)
                        }
                    }
                }
                OffloadOutcome::Done(output) => return Ok(output),
                OffloadOutcome::Failed(error) => (error, TaskAttempt::AfterError),
                OffloadOutcome::Crashed(reason) => {
                    (TaskError::permanent(reason), TaskAttempt::AfterError)
                }
                OffloadOutcome::Lost(reason) | OffloadOutcome::NotStarted(reason) => {
                    (temporary_error(reason.clone()), TaskAttempt::AfterLoss(reason))
                }
            };
            warn!(owner = %self.owner, error = error.message, "cannot {work_type}");
            let waits_for_store = publish_request.is_some() && error.is_store_unavailable();
            if waits_for_store {
                if self.is_stopped_after_exit() {
                    return Err(format!("stopped while {}", error.message));
                }
                // An outage does not count towards the time limit.
                first_error_at = None;
            }

            // The time limit applies only to errors. Attempts that were lost with their worker are
            // limited by count instead.
            if !error.is_temporary
                || next_attempt == TaskAttempt::AfterError
                    && first_error_at.get_or_insert_with(Instant::now).elapsed() > RETRY_TIMEOUT
            {
                return Err(error.message);
            }

            let Some(delay) = delays.next() else { return Err(error.message) };
            sleep(delay).await;
            attempt = next_attempt;
        }
    }

    /// Returns whether the workload that owns this publication was stopped after its processes had
    /// ended.
    fn is_stopped_after_exit(&self) -> bool {
        let record =
            self.raft.records().read::<Workload<WorkloadSpec>>(&self.owner.kind, &self.owner.id);
        let Ok(Some((_, workload))) = record else { return false };
        workload.status.phase.is_terminal() && workload.status.stop_requested
    }

    /// Returns what the task's project may access, or `None` if roles are disabled.
    async fn access_scope(&self) -> Option<AccessScope> {
        let handlers = Arc::clone(&self.handlers);
        let tenant = self.task.tenant.clone()?;
        Some(
            store::run_off_runtime(move || std::future::ready(handlers.access_scope(&tenant)))
                .await,
        )
    }

    async fn run_in_process(&self) -> OffloadOutcome {
        let scope = self.access_scope().await;
        let confinement = scope.map(|scope| self.handlers.confinement(self.raft.records(), scope));

        let handlers = Arc::clone(&self.handlers);
        let BackgroundTask { work_type, input, .. } = self.task.clone();
        // Spawn a separate task, so that a panic becomes an outcome.
        let join_handle =
            tokio::spawn(async move { handlers.run(work_type, input, confinement).await });
        match AbortOnDropHandle::new(join_handle).await {
            Ok(result) => result.map_or_else(OffloadOutcome::Failed, OffloadOutcome::Done),
            Err(panic) => OffloadOutcome::Crashed(panic.to_string()),
        }
    }

    async fn offload(
        &mut self,
        offload_options: &OffloadOptions,
        workers: &mut EligibleWorkers,
        mut attempt: TaskAttempt,
    ) -> OffloadOutcome {
        let access_scope = self.access_scope().await;
        let read_variable = |name: &str| (name.to_owned(), std::env::var(name).unwrap_or_default());
        // Local files are written with this process's user id, so that the coordinators' S3 server
        // can replace and delete them.
        let writes_local_files = self.task.work_type == PUBLISH_TASK.description
            && (self.handlers.store_uri.starts_with("file://") || *workers != EligibleWorkers::All);
        // If the leader is in offline mode, the task is too, on any worker.
        let offline_variables = api::offline::child_env(|_| true).into_iter();
        let offline_variables =
            offline_variables.map(|(name, value)| (name.to_owned(), value.to_owned()));

        let task = OffloadedTask {
            task_type: self.task.work_type.to_owned(),
            input: self.task.input.clone(),
            memory_limit: offload_options.memory,
            store_uri: self.handlers.store_uri.clone(),
            uid: writes_local_files.then(|| nix::unistd::geteuid().as_raw()),
            environment: HUB_VARIABLES
                .map(read_variable)
                .into_iter()
                .chain(offline_variables)
                .collect(),
            access_scope,
        };

        loop {
            let ticket = self.ticket;
            let eligible = workers.clone();
            let current_attempt = attempt.clone();
            self.leader
                .report_effect_result(LeaderInput::TaskReady {
                    ticket,
                    workers: eligible,
                    attempt: current_attempt,
                })
                .await;
            let (host, session) = match self.placement_rx.recv().await {
                Some((TaskPlacement::Coordinator, _)) => {
                    return (offload_options.spawn)(task).await;
                }
                Some((TaskPlacement::Worker(_, host), session)) => (host, session),
                Some((TaskPlacement::Later, _)) | None => {
                    sleep(PLACEMENT_RETRY_DELAY).await;
                    continue;
                }
            };

            let outcome = match session {
                Some(session) => session.offload(task.clone()).await,
                None => None,
            };
            let reason = match outcome {
                None => return OffloadOutcome::Lost(format!("its worker on `{host}` was lost")),
                Some(OffloadOutcome::NotStarted(reason)) => reason,
                // A worker may lack something that the coordinator has: a route to the hub, bucket
                // credentials or folder permissions.
                Some(OffloadOutcome::Failed(error)) => error.message,
                Some(outcome) => return outcome,
            };
            warn!(owner = %self.owner, host, why = reason, "a worker cannot {}: falling back to the coordinator", task.task_type);
            *workers = EligibleWorkers::None;
            attempt = TaskAttempt::AfterError;
        }
    }
}

fn temporary_error(message: String) -> TaskError {
    TaskError { message, is_temporary: true, code: None }
}

/// Returns this machine's hostname, in the form that workers report.
fn local_hostname() -> String {
    nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned()
}

/// Waits up to `timeout` for the results of finished workloads to be published. The next leader
/// publishes the remainder.
pub async fn finish_publishing(timeout: Duration) {
    if FINAL_PUBLICATIONS.is_empty() {
        return;
    }

    FINAL_PUBLICATIONS.close();
    match tokio::time::timeout(timeout, FINAL_PUBLICATIONS.wait()).await {
        // Give the leader time to record the result, or the next leader would publish it again.
        Ok(()) => sleep(Duration::from_secs(1)).await,
        Err(_) => {
            warn!(
                "some results are not published yet; publishing continues when the cluster runs again"
            )
        }
    }
}
