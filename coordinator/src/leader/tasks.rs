//! Runs slow background tasks for records, outside the leader loop. Tasks are cancelled when the
//! term ends and restarted by the next leader, so they must be idempotent.
//!
//! A heavy task never runs in this process: the core places each attempt on a worker, or in a child
//! process of this coordinator. When roles are enabled, each task is [confined](store::confined) to
//! its project.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use api::protocol::offload::{Offload, Outcome, TaskError};
use api::protocol::tenant::Reach;
use api::records::Workload;
use api::spec::Spec;
use api::tracking::KIND_RUN;
use coordinator_core::kinds::publish::PUBLISH;
use coordinator_core::rights::{REFUSE, check_address};
use coordinator_core::{Attempt, Eligible, Input, Place, RecordKey, SessionId, Task, Weight};
use serde_json::Value;
use store::confined::{Confinement, Rule};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tracing::warn;

use crate::leader::leadership::Leadership;
use crate::raft_node::RaftHandle;
use crate::rpc::session_handle::SessionHandle;
use crate::task_handlers::{Heavy, TaskHandlers};

/// The limit applies per task type, so that large uploads never delay an alarm.
const AT_ONCE: usize = 16;
/// How long a task is retried after temporary errors. Publishing waits for the store indefinitely.
const RETRY_FOR: Duration = Duration::from_secs(3600);
const PAUSE_FIRST: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The delay before requesting a placement again after [`Place::Later`].
const PAUSE_PLACE: Duration = Duration::from_millis(100);
/// Variables passed to offloaded tasks, so that the source of models does not depend on the worker.
/// An empty value means unset.
const HUB_VARIABLES: [&str; 4] = ["HF_ENDPOINT", "HF_HUB_OFFLINE", "HF_HOME", "HF_HUB_CACHE"];

/// Tracks the tasks that publish the results of finished workloads, so that shutdown can wait for
/// them.
static LAST_PUBLICATIONS: LazyLock<TaskTracker> = LazyLock::new(TaskTracker::new);

/// Where an attempt runs, with the worker's session if it runs on a worker.
type Placed = (Place, Option<SessionHandle>);

/// Runs the tasks of one term, and cancels them when dropped.
pub(crate) struct Tasks {
    handlers: Arc<TaskHandlers>,
    raft: RaftHandle,
    slots: BTreeMap<&'static str, Arc<Semaphore>>,
    running: BTreeMap<u64, (AbortOnDropHandle<()>, mpsc::Sender<Placed>)>,
}

impl Tasks {
    pub(crate) fn new(handlers: TaskHandlers, raft: RaftHandle) -> Self {
        Self {
            handlers: Arc::new(handlers),
            raft,
            slots: BTreeMap::new(),
            running: BTreeMap::new(),
        }
    }

    /// Starts a task. The leader receives the result as an input with the same `ticket`.
    pub(crate) fn start(&mut self, leader: Leadership, ticket: u64, owner: RecordKey, task: Task) {
        self.running.retain(|_, (task, _)| !task.is_finished());
        let slots = self.slots.entry(task.work).or_insert_with(|| Semaphore::new(AT_ONCE).into());
        let (slots, handlers) = (Arc::clone(slots), Arc::clone(&self.handlers));

        let (place, places) = mpsc::channel(1);
        let mut run =
            Run { leader, handlers, raft: self.raft.clone(), ticket, owner, task, places };
        let run = tokio::spawn(async move {
            let result = run.retry(&slots).await;
            run.leader.tell(Input::TaskEnded { ticket, result }).await;
        });
        self.running.insert(ticket, (AbortOnDropHandle::new(run), place));
    }

    pub(crate) fn place(
        &self,
        ticket: u64,
        place: Place,
        sessions: &BTreeMap<SessionId, SessionHandle>,
    ) {
        let session = match &place {
            Place::Worker(session, _) => sessions.get(session).cloned(),
            _ => None,
        };
        if let Some((_, places)) = self.running.get(&ticket) {
            // A task requests one placement at a time, so the channel is never full.
            let _ = places.try_send((place, session));
        }
    }

    pub(crate) fn cancel(&mut self, ticket: u64) {
        self.running.remove(&ticket);
    }
}

/// The state of one task across its attempts.
struct Run {
    leader: Leadership,
    handlers: Arc<TaskHandlers>,
    raft: RaftHandle,
    ticket: u64,
    owner: RecordKey,
    task: Task,
    places: mpsc::Receiver<Placed>,
}

impl Run {
    async fn retry(&mut self, slots: &Semaphore) -> Result<Value, String> {
        let Task { work, weight, .. } = self.task;
        if work == REFUSE {
            return Err(self.task.input.as_str().unwrap_or_default().to_owned());
        }

        let publication =
            (work == PUBLISH.work).then(|| PUBLISH.decode(&self.task.input).ok()).flatten();
        let _awaited =
            publication.as_ref().filter(|it| it.is_last).map(|_| LAST_PUBLICATIONS.token());
        let heavy = self.handlers.heavy.clone().filter(|_| weight != Weight::Light);

        // A file path or loopback address would refer to something else on another host.
        let outputs = || publication.iter().flat_map(|request| &request.outputs);
        let is_local = outputs().any(|output| output.uri.starts_with("file://"))
            || weight == Weight::HeavyWithHttp && heavy.as_ref().is_some_and(|options| options.is_http_local);
        let mut workers = if is_local { Eligible::OnHost(own_host()) } else { Eligible::All };

        // Only this coordinator knows all forbidden paths on its host, and workers of earlier
        // releases do not confine tasks.
        let store = format!("{}/", self.handlers.store.trim_end_matches('/'));
        let is_of_user = |uri: &str| uri.starts_with("file://") && !uri.starts_with(&store);
        if self.task.tenant.is_some()
            && outputs().any(|output| is_of_user(&output.uri))
        {
            workers = Eligible::None;
        }

        let (mut attempt, mut first_error, mut pause) = (Attempt::First, None, PAUSE_FIRST);
        loop {
            let slot = slots.acquire().await;
            let outcome = match &heavy {
                Some(heavy) => self.offload(heavy, &mut workers, attempt).await,
                None => self.run_here().await,
            };
            drop(slot);

            let (error, next) = match outcome {
                // Bring the records up to date with the logged metrics, or the next pipeline step
                // could mistake an earlier value for the result.
                Outcome::Done(output) if publication.is_some() => {
                    match self.leader.journal.prepare_list(&self.leader, &[KIND_RUN]).await {
                        Ok(_) => return Ok(output),
                        Err(status) => (temporary(status.message().into()), Attempt::AfterError),
                    }
                }
                Outcome::Done(output) => return Ok(output),
                Outcome::Failed(error) => (error, Attempt::AfterError),
                Outcome::Crashed(why) => (TaskError::lasting(why), Attempt::AfterError),
                Outcome::Lost(why) | Outcome::NotStarted(why) => {
                    (temporary(why.clone()), Attempt::AfterLoss(why))
                }
            };
            warn!(owner = %self.owner, error = error.message, "cannot {work}");
            let waits_for_store = publication.is_some() && error.is_store_unavailable();
            if waits_for_store {
                if self.is_wait_stopped() {
                    return Err(format!("stopped while {}", error.message));
                }
                // An outage does not count towards the time limit.
                first_error = None;
            }

            // Lost attempts are limited by count instead, however long the task ran between them.
            if !error.is_temporary
                || next == Attempt::AfterError
                    && first_error.get_or_insert_with(Instant::now).elapsed() > RETRY_FOR
            {
                return Err(error.message);
            }

            sleep(pause).await;
            (attempt, pause) = (next, (pause * 2).min(PAUSE_MAX));
        }
    }

    /// Returns whether the workload that owns this publication was stopped after its processes had
    /// ended.
    fn is_wait_stopped(&self) -> bool {
        let found = self.raft.records().read::<Workload<Spec>>(&self.owner.kind, &self.owner.id);
        let Ok(Some((_, workload))) = found else { return false };
        workload.status.phase.is_terminal() && workload.status.stop_asked
    }

    /// Returns what the task's project may access, or `None` if roles are disabled.
    async fn reach(&self) -> Option<Reach> {
        let (handlers, tenant) = (Arc::clone(&self.handlers), self.task.tenant.clone()?);
        Some(store::off_runtime(move || std::future::ready(handlers.reach(&tenant))).await)
    }

    async fn run_here(&self) -> Outcome {
        let confinement = self.reach().await.map(|reach| {
            let (records, project) = (self.raft.records(), reach.project.clone());
            let rule: Rule = Box::new(move |address| check_address(&records, &project, address));
            Confinement { reach, store: self.handlers.store.clone(), rule: Some(rule) }
        });

        let (handlers, Task { work, input, .. }) = (Arc::clone(&self.handlers), self.task.clone());
        // Spawn a separate task, so that a panic becomes an outcome.
        let run = tokio::spawn(async move { handlers.run(work, input, confinement).await });
        match AbortOnDropHandle::new(run).await {
            Ok(result) => result.map_or_else(Outcome::Failed, Outcome::Done),
            Err(panic) => Outcome::Crashed(panic.to_string()),
        }
    }

    async fn offload(
        &mut self,
        heavy: &Heavy,
        workers: &mut Eligible,
        mut attempt: Attempt,
    ) -> Outcome {
        let reach = self.reach().await;
        let variable = |name: &str| (name.to_owned(), std::env::var(name).unwrap_or_default());
        // Local files are written as our user, so that the coordinators' S3 server can replace and
        // delete them.
        let has_files = self.task.work == PUBLISH.work
            && (self.handlers.store.starts_with("file://") || *workers != Eligible::All);
        // If the leader is in offline mode, the task is too, on any worker.
        let offline = api::outside::variables(|_| true).into_iter();
        let offline = offline.map(|(name, value)| (name.to_owned(), value.to_owned()));

        let task = Offload {
            work: self.task.work.to_owned(),
            input: self.task.input.clone(),
            memory: heavy.memory,
            store: self.handlers.store.clone(),
            user: has_files.then(|| nix::unistd::geteuid().as_raw()),
            environment: HUB_VARIABLES.map(variable).into_iter().chain(offline).collect(),
            reach,
        };

        loop {
            let (ticket, eligible, now) = (self.ticket, workers.clone(), attempt.clone());
            self.leader.tell(Input::TaskReady { ticket, workers: eligible, attempt: now }).await;
            let (host, session) = match self.places.recv().await {
                Some((Place::Coordinator, _)) => return (heavy.spawn)(task).await,
                Some((Place::Worker(_, host), session)) => (host, session),
                Some((Place::Later, _)) | None => {
                    sleep(PAUSE_PLACE).await;
                    continue;
                }
            };

            let outcome = match session {
                Some(session) => session.offload(task.clone()).await,
                None => None,
            };
            let why = match outcome {
                None => return Outcome::Lost(format!("its worker on `{host}` was lost")),
                Some(Outcome::NotStarted(why)) => why,
                // A worker may lack something that the coordinator has: a route to the hub, bucket
                // credentials or folder permissions.
                Some(Outcome::Failed(error)) => error.message,
                Some(outcome) => return outcome,
            };
            warn!(owner = %self.owner, host, why, "a worker cannot {}: the coordinator tries it", task.work);
            (*workers, attempt) = (Eligible::None, Attempt::AfterError);
        }
    }
}

fn temporary(message: String) -> TaskError {
    TaskError { message, is_temporary: true, code: None }
}

/// Returns this machine's hostname, in the form that workers report.
fn own_host() -> String {
    nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned()
}

/// Waits up to `timeout` for the results of finished workloads to be published. The next leader
/// publishes the remainder.
pub async fn finish_publishing(limit: Duration) {
    if LAST_PUBLICATIONS.is_empty() {
        return;
    }

    LAST_PUBLICATIONS.close();
    match tokio::time::timeout(limit, LAST_PUBLICATIONS.wait()).await {
        // Give the leader time to record the result, or the next leader would publish it again.
        Ok(()) => sleep(Duration::from_secs(1)).await,
        Err(_) => {
            warn!("some results are not published yet; this continues when the cluster runs again")
        }
    }
}
