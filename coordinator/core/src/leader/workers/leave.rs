//! Tracks workers that are shutting down, draining or avoided. An avoided worker
//! (`LeaveScope::Cordon`) keeps its tasks but gets no new ones.
//!
//! A worker announces these states in a leave notice. The notice is not persisted, because the
//! worker repeats it in each session. A user's drain or undrain request is persisted until the
//! worker confirms it, and is resent on reconnect. It therefore survives both a broken session and
//! a leader change.

use api::ids::Name;
use api::protocol::session::{CoordinatorMessage, LeaveScope};
use api::records::{DrainRecord, KIND_DRAIN, KIND_WORKER, WorkerState};
use api::units::TimeSpan;

use super::{MAX_WORKERS, Worker, WorkerRegistry};
use crate::decision::{Millis, Rejection};
use crate::draft::DecisionBuilder;
use crate::records::Records;
use crate::text::{format_count, format_name_list, truncate_for_record};
use crate::transaction::RecordKey;

/// The reason sent to the tasks of a drained worker.
const DRAIN_REASON: &str = "drained by a user";

/// A worker's leave notice and pending drain request.
#[derive(Clone, Debug, Default)]
pub(in crate::leader) struct LeaveState {
    /// The worker's latest notice.
    notice: Option<LeaveNotice>,
    /// A user's request that the worker has not confirmed yet. Also persisted.
    pending_request: Option<DrainRequest>,
}

#[derive(Clone, Debug)]
struct LeaveNotice {
    scope: LeaveScope,
    cause: String,
}

/// A user's request to drain or undrain a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DrainRequest {
    Drain { until: Option<Millis> },
    Undrain,
}

impl DrainRequest {
    fn to_message(self, now: Millis) -> CoordinatorMessage {
        match self {
            Self::Drain { until } => CoordinatorMessage::Drain {
                deadline: until.map(|until| TimeSpan::millis(until.since(now))),
                reason: DRAIN_REASON.into(),
            },
            Self::Undrain => CoordinatorMessage::Undrain,
        }
    }

    fn to_record(self, incarnation: u64) -> DrainRecord {
        let (should_drain, until_ms) = match self {
            Self::Drain { until } => (true, until.map(|until| until.0)),
            Self::Undrain => (false, None),
        };
        DrainRecord { incarnation, should_drain, until_ms }
    }

    fn from_record(record: DrainRecord) -> Self {
        match record.should_drain {
            true => Self::Drain { until: record.until_ms.map(Millis) },
            false => Self::Undrain,
        }
    }
}

/// Returns the key of a worker's drain record.
fn drain_key(worker: &Name) -> RecordKey {
    RecordKey::new(KIND_DRAIN, worker.as_str())
}

impl LeaveState {
    /// Returns whether the worker is shutting down, as opposed to draining or being avoided.
    pub(super) fn is_shutting_down(&self) -> bool {
        self.notice.as_ref().is_some_and(|notice| notice.scope == LeaveScope::Exit)
    }

    /// Returns whether the worker announced a shutdown or drain, so that its absence is expected.
    pub(super) fn is_departure_announced(&self) -> bool {
        self.notice.as_ref().is_some_and(|notice| notice.scope != LeaveScope::Cordon)
    }

    /// Returns the reason that the worker gave, or an empty string.
    pub(in crate::leader) fn cause(&self) -> &str {
        self.notice.as_ref().map_or("", |notice| &notice.cause)
    }

    /// Returns whether the worker has yet to confirm a user's request.
    pub(super) fn has_pending_request(&self) -> bool {
        self.pending_request.is_some()
    }

    /// Stores the worker's notice. Returns true if it confirms the pending request.
    fn record_notice(&mut self, scope: LeaveScope, cause: &str) -> bool {
        self.notice = Some(LeaveNotice { scope, cause: truncate_for_record(cause) });
        let confirms_request = match self.pending_request {
            Some(DrainRequest::Drain { .. }) => scope != LeaveScope::Cordon,
            Some(DrainRequest::Undrain) => scope != LeaveScope::Drain,
            None => false,
        };

        if confirms_request {
            self.pending_request = None;
        }
        confirms_request
    }

    /// Returns the state to show for an attached worker.
    fn state(&self, has_tasks: bool) -> WorkerState {
        let drain_state = if has_tasks { WorkerState::Draining } else { WorkerState::Drained };
        match (self.notice.as_ref().map(|notice| notice.scope), self.pending_request) {
            (Some(LeaveScope::Exit), _) => WorkerState::Leaving,
            (Some(LeaveScope::Drain), _) | (_, Some(DrainRequest::Drain { .. })) => drain_state,
            (Some(LeaveScope::Cordon), _) => WorkerState::Avoided,
            (None, _) => WorkerState::Attached,
        }
    }
}

impl Worker {
    /// Returns the state and reason for `cluster workers`.
    pub(super) fn state(&self) -> (WorkerState, String) {
        let state = match self.session {
            Some(_) => self.leave_state.state(!self.tasks.is_empty()),
            None => WorkerState::Away,
        };

        if let (WorkerState::Attached | WorkerState::Avoided, Some(health_state)) =
            (state, self.health.state())
        {
            return health_state;
        }
        (state, self.leave_state.cause().to_owned())
    }

    /// Marks the worker as leaving. Returns whether the notice is new, and whether it confirms a
    /// user's request.
    fn record_leave_notice(&mut self, scope: LeaveScope, cause: &str) -> (bool, bool) {
        let previous_scope = self.leave_state.notice.as_ref().map(|notice| notice.scope);
        let is_new = !self.is_leaving || previous_scope != Some(scope);
        self.is_leaving = true;
        (is_new, self.leave_state.record_notice(scope, cause))
    }

    /// Returns a phrase such as "is leaving", followed by the cause if the worker gave one.
    pub(super) fn departure_phrase(&self) -> String {
        let verb = match self.leave_state.notice.as_ref().map(|notice| notice.scope) {
            Some(LeaveScope::Drain) => "is draining",
            Some(LeaveScope::Cordon) => "is cordoned",
            Some(LeaveScope::Exit) | None => "is leaving",
        };
        match self.leave_state.cause() {
            "" => verb.to_owned(),
            cause => format!("{verb}: {cause}"),
        }
    }
}

impl WorkerRegistry {
    /// Returns a message such as "`w1` is leaving: AWS reclaims it at 12:00:31Z".
    pub(in crate::leader) fn describe_departure(&self, worker: &Name) -> String {
        let departure = self
            .workers
            .get(worker)
            .filter(|worker| worker.is_leaving)
            .map(Worker::departure_phrase);
        format!("`{worker}` {}", departure.as_deref().unwrap_or("is leaving"))
    }

    /// Stops giving tasks to a worker that says it is leaving. Returns a phrase such as "is draining".
    pub(in crate::leader) fn mark_leaving(
        &mut self,
        draft: &mut DecisionBuilder,
        worker: &Name,
        scope: LeaveScope,
        cause: &str,
    ) -> Option<String> {
        let worker_entry = self.workers.get_mut(worker)?;
        let (is_new, confirms_request) = worker_entry.record_leave_notice(scope, cause);
        let departure = worker_entry.departure_phrase();

        if confirms_request {
            draft.delete(drain_key(worker));
        }
        if is_new {
            let tasks = format_count(worker_entry.tasks.len(), "task");
            draft.explain_inaction(format!("worker `{worker}` with {tasks} {departure}"));
        }
        Some(departure)
    }

    /// Handles a worker's notice that it is not leaving.
    pub(in crate::leader) fn mark_staying(&mut self, draft: &mut DecisionBuilder, worker: &Name) {
        let Some(worker_entry) = self.workers.get_mut(worker) else { return };
        worker_entry.leave_state.notice = None;
        match worker_entry.leave_state.pending_request {
            // The notice was sent before the worker received the drain order.
            Some(DrainRequest::Drain { .. }) => return,
            Some(DrainRequest::Undrain) => {
                worker_entry.leave_state.pending_request = None;
                draft.delete(drain_key(worker));
            }
            None => {}
        }

        if std::mem::take(&mut worker_entry.is_leaving) {
            draft.explain_inaction(format!("worker `{worker}` accepts tasks again"));
        }
    }

    /// Loads the drain request that a user made before this leader knew the worker.
    pub(super) fn restore_leave_state(
        draft: &mut DecisionBuilder,
        records: &Records,
        worker: &Name,
        incarnation: u64,
    ) -> LeaveState {
        // A record that cannot be read is ignored.
        let stored_request =
            records.read::<DrainRecord>(KIND_DRAIN, worker.as_str()).ok().flatten();
        let Some((_, record)) = stored_request else { return LeaveState::default() };
        // The request applied to an earlier process of this worker, which has restarted since.
        if record.incarnation != incarnation {
            draft.delete(drain_key(worker));
            return LeaveState::default();
        }

        LeaveState { notice: None, pending_request: Some(DrainRequest::from_record(record)) }
    }

    /// Persists a user's drain or undrain request.
    fn persist_drain_request(
        &self,
        draft: &mut DecisionBuilder,
        records: &Records,
        worker: &Name,
        record: DrainRecord,
    ) {
        // At the record limit, evict the request of a worker that never returned.
        let is_known = |key: &RecordKey| self.workers.keys().any(|name| name.as_str() == key.id);
        if records.count(KIND_DRAIN) >= MAX_WORKERS
            && let Some((key, _)) =
                records.list_live(KIND_DRAIN, "").find(|(key, _)| !is_known(key))
        {
            draft.delete(key.clone());
        }

        draft.put(drain_key(worker), &record);
    }

    /// Resends the pending request to a worker that has just reconnected.
    pub(in crate::leader) fn resend_drain_request(
        &self,
        draft: &mut DecisionBuilder,
        worker: &Name,
        now: Millis,
    ) {
        if let Some(worker_entry) = self.workers.get(worker)
            && let (Some(session), Some(request)) =
                (worker_entry.session, worker_entry.leave_state.pending_request)
        {
            draft.send(session, request.to_message(now));
        }
    }

    /// Drains a worker at a user's request, so that its tasks continue elsewhere.
    pub(in crate::leader) fn drain(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        name: &Name,
        deadline: Option<TimeSpan>,
        now: Millis,
    ) -> Result<RecordKey, Rejection> {
        let worker = self.attached_worker(name)?;
        if worker.leave_state.is_shutting_down() {
            let departure = worker.departure_phrase();
            let text = format!("worker `{name}` {departure}: it does not need to be drained");
            return Err(Rejection::Conflict(text));
        }

        // The worker gets no more tasks from now on. Its ranks leave once it confirms the drain.
        worker.is_leaving = true;
        let until = deadline.map(|span| now.plus(span.as_millis()));
        let request = DrainRequest::Drain { until };
        worker.leave_state.pending_request = Some(request);
        if let Some(session) = worker.session {
            draft.send(session, request.to_message(now));
        }

        let tasks = format_count(worker.tasks.len(), "task");
        let record = request.to_record(worker.incarnation);
        draft.explain_decision(format!("a user is draining worker `{name}` with {tasks}"));
        self.persist_drain_request(draft, records, name, record);
        Ok(RecordKey::new(KIND_WORKER, name.as_str()))
    }

    /// Lets a drained worker accept tasks again, at a user's request.
    pub(in crate::leader) fn undrain(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        name: &Name,
        now: Millis,
    ) -> Result<RecordKey, Rejection> {
        let worker = self.attached_worker(name)?;
        match worker.leave_state.state(!worker.tasks.is_empty()) {
            WorkerState::Draining | WorkerState::Drained => {
                worker.leave_state.pending_request = Some(DrainRequest::Undrain);
                if let Some(session) = worker.session {
                    draft.send(session, DrainRequest::Undrain.to_message(now));
                }
                let record = DrainRequest::Undrain.to_record(worker.incarnation);
                draft.explain_decision(format!(
                    "a user allowed worker `{name}` to accept tasks again"
                ));
                self.persist_drain_request(draft, records, name, record);
            }
            WorkerState::Attached
            | WorkerState::Away
            | WorkerState::Lost
            | WorkerState::Left
            | WorkerState::Checking
            | WorkerState::Unhealthy => {
                draft.explain_inaction(format!("worker `{name}` is not drained"));
            }
            WorkerState::Leaving | WorkerState::Avoided => {
                let text = format!(
                    "worker `{name}` {}: only a drain started by a user can be undone",
                    worker.departure_phrase()
                );
                return Err(Rejection::Conflict(text));
            }
        }

        Ok(RecordKey::new(KIND_WORKER, name.as_str()))
    }

    /// Returns the worker, or an error if it is unknown or disconnected.
    fn attached_worker(&mut self, name: &Name) -> Result<&mut Worker, Rejection> {
        let worker_names: Vec<&str> = self.workers.keys().map(Name::as_str).collect();
        let hint = match worker_names.is_empty() {
            true => "no worker is attached".to_owned(),
            false => format!("there are {}", format_name_list(&worker_names)),
        };
        let not_found = || Rejection::NotFound(format!("no worker `{name}`: {hint}"));

        let worker = self.workers.get_mut(name).ok_or_else(not_found)?;
        if worker.session.is_none() {
            let text = format!(
                "worker `{name}` is not connected: try again when `cluster workers` shows it as attached"
            );
            return Err(Rejection::Conflict(text));
        }
        Ok(worker)
    }
}
