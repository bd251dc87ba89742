//! Workers that leave, drain or are avoided.
//!
//! What a worker reports is not recorded: it repeats it in each session. What a user asked for is recorded until
//! the worker confirms it, and sent again when the worker reconnects, so that neither a broken session nor a
//! change of leader loses it.

use api::ids::Name;
use api::protocol::session::{CoordinatorMessage, LeaveScope};
use api::records::{DrainRecord, KIND_DRAIN, KIND_WORKER, WorkerState};
use api::units::Span;

use super::{WORKERS_MAX, Worker, WorkerRegistry};
use crate::decision::{Millis, Refusal};
use crate::draft::Draft;
use crate::records::Records;
use crate::text::{clip, count, list};
use crate::transaction::RecordKey;

/// The reason that tasks are given.
const DRAIN_REASON: &str = "drained by a user";

/// Whether a worker leaves, and what a user asked for.
#[derive(Clone, Debug, Default)]
pub(in crate::leader) struct Leave {
    /// What the worker reported.
    said: Option<Said>,
    /// What a user asked for and the worker has not confirmed. It is recorded.
    asked: Option<Asked>,
}

#[derive(Clone, Debug)]
struct Said {
    scope: LeaveScope,
    cause: String,
}

/// What a user asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Asked {
    Drain { until: Option<Millis> },
    Undrain,
}

impl Asked {
    fn message(self, now: Millis) -> CoordinatorMessage {
        match self {
            Self::Drain { until } => CoordinatorMessage::Drain {
                deadline: until.map(|until| Span::millis(until.since(now))),
                reason: DRAIN_REASON.into(),
            },
            Self::Undrain => CoordinatorMessage::Undrain,
        }
    }

    fn record(self, incarnation: u64) -> DrainRecord {
        let (drains, until_ms) = match self {
            Self::Drain { until } => (true, until.map(|until| until.0)),
            Self::Undrain => (false, None),
        };
        DrainRecord { incarnation, drains, until_ms }
    }

    fn of(record: DrainRecord) -> Self {
        match record.drains {
            true => Self::Drain { until: record.until_ms.map(Millis) },
            false => Self::Undrain,
        }
    }
}

/// The record of what a user asked of a worker.
fn key(worker: &Name) -> RecordKey {
    RecordKey::new(KIND_DRAIN, worker.as_str())
}

impl Leave {
    /// Whether the worker ends, rather than drains or is only avoided.
    pub(super) fn is_end(&self) -> bool {
        self.said.as_ref().is_some_and(|said| said.scope == LeaveScope::Ends)
    }

    /// Whether the worker has said that it ends or drains, so that its absence is no surprise.
    pub(super) fn is_announced(&self) -> bool {
        self.said.as_ref().is_some_and(|said| said.scope != LeaveScope::Avoided)
    }

    /// The reason that the worker gave, or "".
    pub(in crate::leader) fn cause(&self) -> &str {
        self.said.as_ref().map_or("", |said| &said.cause)
    }

    /// Whether a user asked for something that the worker has not confirmed.
    pub(super) fn is_asked(&self) -> bool {
        self.asked.is_some()
    }

    /// Notes what the worker reported. True when that confirms what it was asked for.
    fn hear(&mut self, scope: LeaveScope, cause: &str) -> bool {
        self.said = Some(Said { scope, cause: clip(cause) });
        let is_done = match self.asked {
            Some(Asked::Drain { .. }) => scope != LeaveScope::Avoided,
            Some(Asked::Undrain) => scope != LeaveScope::Drains,
            None => false,
        };
        if is_done {
            self.asked = None;
        }
        is_done
    }

    /// The state of an attached worker.
    fn state(&self, has_tasks: bool) -> WorkerState {
        let drains = if has_tasks { WorkerState::Draining } else { WorkerState::Drained };
        match (self.said.as_ref().map(|said| said.scope), self.asked) {
            (Some(LeaveScope::Ends), _) => WorkerState::Leaving,
            (Some(LeaveScope::Drains), _) | (_, Some(Asked::Drain { .. })) => drains,
            (Some(LeaveScope::Avoided), _) => WorkerState::Avoided,
            (None, _) => WorkerState::Attached,
        }
    }
}

impl Worker {
    /// Its state and the reason, for `cluster workers`.
    pub(super) fn state(&self) -> (WorkerState, String) {
        let state = match self.session {
            Some(_) => self.leave.state(!self.tasks.is_empty()),
            None => WorkerState::Away,
        };
        if let (WorkerState::Attached | WorkerState::Avoided, Some(unfit)) =
            (state, self.health.state())
        {
            return unfit;
        }
        (state, self.leave.cause().to_owned())
    }

    /// Notes that it leaves. Returns whether that is new, and whether it was asked to.
    fn hear_leaving(&mut self, scope: LeaveScope, cause: &str) -> (bool, bool) {
        let former = self.leave.said.as_ref().map(|said| said.scope);
        let is_new = !self.is_leaving || former != Some(scope);
        self.is_leaving = true;
        (is_new, self.leave.hear(scope, cause))
    }

    /// "is leaving", with its cause where it said one.
    pub(super) fn leaves(&self) -> String {
        let verb = match self.leave.said.as_ref().map(|said| said.scope) {
            Some(LeaveScope::Drains) => "is draining",
            Some(LeaveScope::Avoided) => "is avoided",
            Some(LeaveScope::Ends) | None => "is leaving",
        };
        match self.leave.cause() {
            "" => verb.to_owned(),
            cause => format!("{verb}: {cause}"),
        }
    }
}

impl WorkerRegistry {
    /// "`w1` is leaving: AWS reclaims it at 12:00:31Z".
    pub(in crate::leader) fn how_it_leaves(&self, worker: &Name) -> String {
        let how = self.workers.get(worker).filter(|worker| worker.is_leaving).map(Worker::leaves);
        format!("`{worker}` {}", how.as_deref().unwrap_or("is leaving"))
    }

    /// Stops giving tasks to a worker that says it is leaving. Returns a phrase such as "is draining".
    pub(in crate::leader) fn mark_leaving(
        &mut self,
        draft: &mut Draft,
        worker: &Name,
        scope: LeaveScope,
        cause: &str,
    ) -> Option<String> {
        let state = self.workers.get_mut(worker)?;
        let (is_new, is_done) = state.hear_leaving(scope, cause);
        let leaves = state.leaves();

        if is_done {
            draft.delete(key(worker));
        }
        if is_new {
            let tasks = count(state.tasks.len(), "task");
            draft.because(format!("worker `{worker}` with {tasks} {leaves}"));
        }
        Some(leaves)
    }

    /// A worker says that it stays.
    pub(in crate::leader) fn staying(&mut self, draft: &mut Draft, worker: &Name) {
        let Some(state) = self.workers.get_mut(worker) else { return };
        state.leave.said = None;
        match state.leave.asked {
            // It said so before it received the order to drain.
            Some(Asked::Drain { .. }) => return,
            Some(Asked::Undrain) => {
                state.leave.asked = None;
                draft.delete(key(worker));
            }
            None => {}
        }
        if std::mem::take(&mut state.is_leaving) {
            draft.because(format!("worker `{worker}` accepts tasks again"));
        }
    }

    /// What a user asked of a worker before it was known to this leader.
    pub(super) fn recall(
        draft: &mut Draft,
        records: &Records,
        worker: &Name,
        incarnation: u64,
    ) -> Leave {
        // A record that cannot be read is ignored.
        let found = records.read::<DrainRecord>(KIND_DRAIN, worker.as_str()).ok().flatten();
        let Some((_, record)) = found else { return Leave::default() };
        if record.incarnation != incarnation {
            draft.delete(key(worker));
            return Leave::default();
        }
        Leave { said: None, asked: Some(Asked::of(record)) }
    }

    /// Records what a user asked of a worker.
    fn put_asked(&self, draft: &mut Draft, records: &Records, worker: &Name, record: DrainRecord) {
        // If there are too many, one of a worker that never came back is deleted.
        let is_known = |key: &RecordKey| self.workers.keys().any(|name| name.as_str() == key.id);
        if records.count(KIND_DRAIN) >= WORKERS_MAX
            && let Some((key, _)) = records.live(KIND_DRAIN, "").find(|(key, _)| !is_known(key))
        {
            draft.delete(key.clone());
        }
        draft.put(key(worker), &record);
    }

    /// Repeats what a user asked of a worker that has just reconnected.
    pub(in crate::leader) fn repeat_asked(&self, draft: &mut Draft, worker: &Name, now: Millis) {
        if let Some(state) = self.workers.get(worker)
            && let (Some(session), Some(asked)) = (state.session, state.leave.asked)
        {
            draft.send(session, asked.message(now));
        }
    }

    /// A user drains a worker: its tasks are to continue elsewhere.
    pub(in crate::leader) fn drain(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        name: &Name,
        deadline: Option<Span>,
        now: Millis,
    ) -> Result<RecordKey, Refusal> {
        let worker = self.attached_worker(name)?;
        if worker.leave.is_end() {
            let leaves = worker.leaves();
            let text = format!("worker `{name}` {leaves}: it need not be drained");
            return Err(Refusal::Conflict(text));
        }
        // It gets no more tasks from now on. Its ranks leave once it confirms that it drains.
        worker.is_leaving = true;
        let until = deadline.map(|span| now.plus(span.as_millis()));
        let asked = Asked::Drain { until };
        worker.leave.asked = Some(asked);
        if let Some(session) = worker.session {
            draft.send(session, asked.message(now));
        }
        let tasks = count(worker.tasks.len(), "task");
        let record = asked.record(worker.incarnation);
        draft.decided(format!("a user drains worker `{name}` with {tasks}"));
        self.put_asked(draft, records, name, record);
        Ok(RecordKey::new(KIND_WORKER, name.as_str()))
    }

    /// A user lets a drained worker accept tasks again.
    pub(in crate::leader) fn undrain(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        name: &Name,
        now: Millis,
    ) -> Result<RecordKey, Refusal> {
        let worker = self.attached_worker(name)?;
        match worker.leave.state(!worker.tasks.is_empty()) {
            WorkerState::Draining | WorkerState::Drained => {
                worker.leave.asked = Some(Asked::Undrain);
                if let Some(session) = worker.session {
                    draft.send(session, Asked::Undrain.message(now));
                }
                let record = Asked::Undrain.record(worker.incarnation);
                draft.decided(format!("a user lets worker `{name}` accept tasks again"));
                self.put_asked(draft, records, name, record);
            }
            WorkerState::Attached
            | WorkerState::Away
            | WorkerState::Lost
            | WorkerState::Left
            | WorkerState::Checking
            | WorkerState::Unhealthy => {
                draft.because(format!("worker `{name}` is not drained"));
            }
            WorkerState::Leaving | WorkerState::Avoided => {
                let text = format!(
                    "worker `{name}` {}: only a drain by a user can be undone",
                    worker.leaves()
                );
                return Err(Refusal::Conflict(text));
            }
        }
        Ok(RecordKey::new(KIND_WORKER, name.as_str()))
    }

    /// The worker, if it is connected.
    fn attached_worker(&mut self, name: &Name) -> Result<&mut Worker, Refusal> {
        let known: Vec<&str> = self.workers.keys().map(Name::as_str).collect();
        let there = match known.is_empty() {
            true => "no worker is attached".to_owned(),
            false => format!("there are {}", list(&known)),
        };
        let unknown = || Refusal::NotFound(format!("no worker `{name}`: {there}"));
        let worker = self.workers.get_mut(name).ok_or_else(unknown)?;
        if worker.session.is_none() {
            let text = format!(
                "worker `{name}` is not connected: try again when `cluster workers` shows it as attached"
            );
            return Err(Refusal::Conflict(text));
        }
        Ok(worker)
    }
}
