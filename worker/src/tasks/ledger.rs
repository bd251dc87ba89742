//! The tasks of this worker, and the messages about them that the leader has not acknowledged yet.
//!
//! There are two queues. *Facts* are starts, exits, and reports that change a record. They are kept
//! until they are acknowledged, and are sent again in order after a reconnect. *Samples* are
//! metrics and log lines. They are sent again too, but if there are too many, the oldest are
//! dropped, and a note in the log says where lines are missing. A task stays in the inventory until
//! its exit is acknowledged. Otherwise the leader could count it as lost before the exit cause
//! arrives.
//!
//! Two kinds of message are sent ahead of the queues. First comes the notice that this worker is
//! leaving, or staying after all, which is sent once per session. Then come responses to the
//! leader's requests. These are never resent, because the caller does not wait long.

mod sample;
mod setup;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Mutex, MutexGuard};

use api::lock;
use api::pb::WorkerFrame;
use api::protocol::events::CheckpointInfo;
use api::protocol::session::{
    ExitCause, LogLine, MAX_LOG_LINE_BYTES, MAX_MESSAGE_BYTES, RankMessage, RankReport, TaskEvent,
    TaskView, WorkerMessage,
};
use api::resources::GrantedResources;
use api::{Generation, TaskId};
use tokio::sync::watch;
use tracing::warn;

use self::sample::{LOG_LINE_OVERHEAD, LogGap, Sample, is_sample};
use crate::host::leave::LeaveReason;
use crate::setup::TaskSetup;

/// Largest number of facts. A task has about five, and one per checkpoint. With a checkpoint per
/// minute, this is enough for six weeks without a coordinator.
const MAX_FACTS: usize = 65_536;
/// Largest size of all log lines and metrics. This is enough for a few minutes of ranks that print
/// a lot.
const MAX_SAMPLE_BYTES: usize = 8 << 20;
/// Lines in one frame.
const LOG_BATCH_LINES: usize = 1_024;
/// Text in one frame, in bytes.
const LOG_BATCH_BYTES: usize = 256 << 10;
/// The size limit for queued responses. Beyond it, the oldest are dropped. A rank's largest
/// response is about 256 KiB.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

const _: () = assert!(MAX_LOG_LINE_BYTES <= LOG_BATCH_BYTES);
// JSON escaping can turn one byte into six.
const _: () = assert!(
    (LOG_BATCH_BYTES + MAX_LOG_LINE_BYTES) * 6 + LOG_BATCH_LINES * LOG_LINE_OVERHEAD
        < MAX_MESSAGE_BYTES
);

struct Fact {
    insertion_order: u64,
    task: TaskId,
    event: TaskEvent,
    sent_sequence: Option<u64>,
}

struct QueuedSample {
    insertion_order: u64,
    sample: Sample,
    sent_sequence: Option<u64>,
}

struct TaskEntry {
    view: TaskView,
    has_exited: bool,
    setup: Option<TaskSetup>,
}

#[derive(Default)]
struct LedgerState {
    tasks: BTreeMap<TaskId, TaskEntry>,
    /// Exited tasks whose results the leader has not yet acknowledged as saved.
    saving_tasks: BTreeSet<TaskId>,
    facts: VecDeque<Fact>,
    samples: VecDeque<QueuedSample>,
    sample_bytes: usize,
    /// Responses, encoded as JSON.
    responses: VecDeque<Vec<u8>>,
    response_bytes: usize,
    /// How many facts and samples at the front of their queues this session has sent.
    facts_sent: usize,
    samples_sent: usize,
    /// Dropped lines of tasks that have no later line in the queue yet.
    gaps: BTreeMap<TaskId, LogGap>,
    /// Lines that were dropped after this session had sent them, with the sequence number of their
    /// last frame. They are lost only if the session ends before that is acknowledged.
    unacknowledged_gaps: BTreeMap<TaskId, (u64, LogGap)>,
    insertion_order: u64,
    sequence: u64,
    /// Why this worker is leaving. `None` if it stays.
    leave_reason: Option<LeaveReason>,
    leave_status: LeaveStatus,
    /// Why this host must pass a check before it gets tasks.
    unhealthy_reason: Option<String>,
    is_connected: bool,
    /// Whether the hello is still unanswered. The leader may already have registered this worker.
    awaits_welcome: bool,
}

/// Whether the leader knows that this worker is leaving or staying.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum LeaveStatus {
    /// This worker has never been leaving, so there is nothing to send.
    #[default]
    NeverLeft,
    /// Not yet sent in this session.
    Unsent,
    /// Sent in this session, in the frame with this sequence number.
    Sent(u64),
    /// The leader has acknowledged it.
    Acknowledged,
}

/// A summary of the worker's state.
pub(crate) struct WorkerOverview {
    pub(crate) is_connected: bool,
    pub(crate) is_healthy: bool,
    pub(crate) is_leaving: bool,
    pub(crate) tasks: usize,
    /// The GPUs assigned to running tasks.
    pub(crate) gpus: BTreeSet<u32>,
    pub(crate) pending_facts: usize,
}

/// The task inventory and outgoing message queues. Tasks add messages, and the session sends them.
pub(crate) struct Ledger {
    inner: Mutex<LedgerState>,
    changes: watch::Sender<u64>,
}

impl LedgerState {
    fn next_order(&mut self) -> u64 {
        self.insertion_order += 1;
        self.insertion_order
    }

    fn push_fact(&mut self, task: TaskId, event: TaskEvent) {
        if self.facts.len() >= MAX_FACTS {
            self.evict_fact();
        }
        let insertion_order = self.next_order();
        self.facts.push_back(Fact { insertion_order, task, event, sent_sequence: None });
    }

    /// Drops one report, preferring a checkpoint that a later one of the same task supersedes. Such
    /// a checkpoint is not lost, because the next leader finds its manifest in the store. Starts
    /// and exits are never dropped, since the leader's commands bound their number.
    fn evict_fact(&mut self) {
        let is_checkpoint = |fact: &Fact| {
            matches!(&fact.event, TaskEvent::Report { report: RankReport::Checkpoint(_), .. })
        };
        let superseded = self.facts.iter().position(|fact| {
            is_checkpoint(fact)
                && self
                    .facts
                    .iter()
                    .rev()
                    .take_while(|later| later.insertion_order > fact.insertion_order)
                    .any(|later| is_checkpoint(later) && later.task == fact.task)
        });
        let index = superseded.or_else(|| {
            self.facts.iter().position(|fact| matches!(fact.event, TaskEvent::Report { .. }))
        });

        if let Some(index) = index
            && let Some(fact) = self.facts.remove(index)
        {
            self.facts_sent -= usize::from(index < self.facts_sent);
            let task = &fact.task;
            warn!(%task, kept = MAX_FACTS, "dropped a report: too many are waiting for a coordinator");
        }
    }

    fn push_sample(&mut self, sample: Sample) {
        self.sample_bytes += sample.bytes();
        let insertion_order = self.next_order();
        self.samples.push_back(QueuedSample { insertion_order, sample, sent_sequence: None });
        self.enforce_sample_limit();
    }

    fn enforce_sample_limit(&mut self) {
        while self.sample_bytes > MAX_SAMPLE_BYTES && self.samples.len() > 1 {
            self.drop_oldest_sample();
        }
    }

    fn drop_oldest_sample(&mut self) {
        let Some(QueuedSample { sample, sent_sequence, .. }) = self.samples.pop_front() else {
            return;
        };
        self.sample_bytes -= sample.bytes();
        self.samples_sent = self.samples_sent.saturating_sub(1);

        let Sample::Logs { task, gap, lines, .. } = sample else { return };
        let Some(last) = lines.last() else { return };
        let sequence = last.sequence;
        let time_ms = last.time_ms;
        let dropped = LogGap { sequence, time_ms, lines: lines.len() as u64 }.merge_earlier(gap);
        match sent_sequence {
            // Sent lines are lost only if the session ends before they are acknowledged.
            Some(sent_sequence) => {
                let earlier = self.unacknowledged_gaps.remove(&task).map(|(_, gap)| gap);
                self.unacknowledged_gaps
                    .insert(task, (sent_sequence, dropped.merge_earlier(earlier)));
            }
            None => self.record_gap(task, dropped),
        }
    }

    /// Puts a note before the next lines of the task, even if there are none yet.
    fn record_gap(&mut self, task: TaskId, dropped: LogGap) {
        let next_gap_slot = self.samples.iter_mut().find_map(|queued| match &mut queued.sample {
            Sample::Logs { task: other, gap, .. } if *other == task => Some(gap),
            _ => None,
        });

        match next_gap_slot {
            Some(Some(later)) => *later = later.clone().merge_earlier(Some(dropped)),
            Some(gap) => *gap = Some(dropped),
            None => {
                let earlier = self.gaps.remove(&task);
                self.gaps.insert(task, dropped.merge_earlier(earlier));
            }
        }
    }

    fn push_lines(&mut self, task: &TaskId, lines: Vec<LogLine>) {
        for line in lines {
            let length = line.text.len();
            let has_unsent_batch = self.samples.len() > self.samples_sent;
            if has_unsent_batch
                && let Some(QueuedSample {
                    sample: Sample::Logs { task: batch_task, lines, bytes, .. },
                    ..
                }) = self.samples.back_mut()
                && batch_task == task
                && lines.len() < LOG_BATCH_LINES
                && *bytes + length <= LOG_BATCH_BYTES
            {
                lines.push(line);
                *bytes += length;
                self.sample_bytes += length + LOG_LINE_OVERHEAD;
                self.enforce_sample_limit();
                continue;
            }

            let gap = self.gaps.remove(task);
            let task = task.clone();
            self.push_sample(Sample::Logs { task, gap, lines: vec![line], bytes: length });
        }
    }
}

impl Ledger {
    pub(crate) fn new() -> Self {
        Self { inner: Mutex::default(), changes: watch::Sender::new(0) }
    }

    fn lock(&self) -> MutexGuard<'_, LedgerState> {
        // The contents are valid even after a panic, because no change can panic half-way.
        lock(&self.inner)
    }

    fn notify_changed(&self) {
        self.changes.send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Notifies when something was added or acknowledged.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Adds a task to the inventory. Returns false if it is already there, running or with an exit
    /// that is not acknowledged.
    pub(crate) fn accept(&self, task: &TaskId, resources: &GrantedResources) -> bool {
        let mut inner = self.lock();
        if inner.tasks.contains_key(task) {
            return false;
        }

        let view = TaskView {
            task: task.clone(),
            address: None,
            has_peers: false,
            generation: None,
            holds_state: false,
            awaits_regroup: false,
            resources: resources.clone(),
        };
        inner.tasks.insert(task.clone(), TaskEntry { view, has_exited: false, setup: None });
        true
    }

    /// Returns whether the task is running or its exit is not yet acknowledged.
    pub(crate) fn contains(&self, task: &TaskId) -> bool {
        self.lock().tasks.contains_key(task)
    }

    pub(crate) fn record_start(&self, task: &TaskId, pid: u32) {
        if let Some(setup) = self.lock().setup_mut(task) {
            setup.pid = Some(pid);
        }
        self.lock().push_fact(task.clone(), TaskEvent::Started { pid, is_set_up: false });
        self.notify_changed();
    }

    /// Adds a report of a task.
    pub(crate) fn report(&self, task: &TaskId, message: RankMessage) {
        let RankMessage { generation, report } = message;
        let mut inner = self.lock();
        inner.advance_setup(task, &report);

        // A running process holds training state, even if it has since moved to another generation
        // (a newly formed process group).
        if let Some(entry) = inner.tasks.get_mut(task)
            && let RankReport::Running { .. } = &report
        {
            entry.view.holds_state = true;
        }

        // Other reports of an earlier generation do not apply to the current one.
        if let Some(entry) = inner.tasks.get_mut(task)
            && entry.view.generation() == generation
        {
            let view = &mut entry.view;
            match &report {
                RankReport::Listening { address, .. } => view.address = Some(*address),
                RankReport::Broken { .. } | RankReport::Paused { .. } => view.awaits_regroup = true,
                _ => {}
            }
        }

        if is_sample(&report) {
            inner.push_sample(Sample::Metrics { task: task.clone(), generation, report });
        } else {
            inner.push_fact(task.clone(), TaskEvent::Report { generation, report });
        }
        drop(inner);
        self.notify_changed();
    }

    /// Queues a response to a request from this session, ahead of facts and samples.
    pub(crate) fn queue_response(&self, message: &WorkerMessage) {
        let json = encode(message);
        let mut inner = self.lock();
        inner.response_bytes += json.len();
        inner.responses.push_back(json);

        while inner.response_bytes > MAX_RESPONSE_BYTES
            && let Some(dropped) = inner.responses.pop_front()
        {
            inner.response_bytes -= dropped.len();
        }
        drop(inner);
        self.notify_changed();
    }

    /// Queues a transient report, which is sent once and only if a leader is connected.
    pub(crate) fn report_once(
        &self,
        task: &TaskId,
        RankMessage { generation, report }: RankMessage,
    ) {
        self.lock().advance_setup(task, &report);
        let is_connected = self.lock().is_connected;
        if is_connected {
            let event = TaskEvent::Report { generation, report };
            self.queue_response(&WorkerMessage::Task { task: task.clone(), event });
        }
    }

    /// Moves a task to another generation.
    pub(crate) fn set_generation(&self, task: &TaskId, generation: Generation) {
        if let Some(entry) = self.lock().tasks.get_mut(task) {
            entry.view.generation = Some(generation);
            entry.view.address = None;
            entry.view.has_peers = false;
            entry.view.awaits_regroup = false;
        }
    }

    pub(crate) fn mark_peers_sent(&self, task: &TaskId) {
        if let Some(entry) = self.lock().tasks.get_mut(task) {
            entry.view.has_peers = true;
        }
    }

    pub(crate) fn record_exit(&self, task: &TaskId, cause: ExitCause) {
        self.record_exit_with_saving(task, cause, false);
    }

    /// Records a task's exit. With `is_saving`, a call to [`Self::record_saved`] must follow.
    pub(crate) fn record_exit_with_saving(&self, task: &TaskId, cause: ExitCause, is_saving: bool) {
        let mut inner = self.lock();
        inner.saving_tasks.extend(is_saving.then(|| task.clone()));
        if let Some(entry) = inner.tasks.get_mut(task) {
            entry.has_exited = true;
        }

        let setup_failure =
            inner.setup_mut(task).and_then(|setup_failure| setup_failure.classify(&cause));
        inner.push_fact(
            task.clone(),
            TaskEvent::Exited { cause, is_uploading: is_saving, setup_failure },
        );
        drop(inner);
        self.notify_changed();
    }

    /// Records that an exited task's results were saved to the store, as far as possible.
    pub(crate) fn record_saved(&self, task: &TaskId, checkpoint: Option<CheckpointInfo>) {
        self.lock().push_fact(task.clone(), TaskEvent::Saved { checkpoint });
        self.notify_changed();
    }

    /// Returns the exited tasks that a new leader must still wait for.
    pub(crate) fn saving_tasks(&self) -> Vec<TaskId> {
        self.lock().saving_tasks.iter().cloned().collect()
    }

    /// Records that this worker is leaving or, with `None`, that it stays. This is the next message
    /// that is sent.
    pub(crate) fn set_leave_reason(&self, reason: Option<LeaveReason>) {
        let mut inner = self.lock();
        if inner.leave_reason == reason {
            return;
        }

        inner.leave_reason = reason;
        inner.leave_status = LeaveStatus::Unsent;
        drop(inner);
        self.notify_changed();
    }

    /// Resends the unchanged leave status, to correct the leader's view.
    pub(crate) fn resend_leave_status(&self) {
        self.lock().leave_status = LeaveStatus::Unsent;
        self.notify_changed();
    }

    /// Sets why this host must pass a check before it gets tasks, or `None` if it is healthy. The
    /// next hello reports this to the leader.
    pub(crate) fn set_unhealthy(&self, reason: Option<String>) {
        self.lock().unhealthy_reason = reason;
    }

    pub(crate) fn overview(&self) -> WorkerOverview {
        let inner = self.lock();
        let running = inner.tasks.values().filter(|task| !task.has_exited);
        let gpus = running.clone().flat_map(|task| &task.view.resources.gpus);
        WorkerOverview {
            is_connected: inner.is_connected,
            is_healthy: inner.unhealthy_reason.is_none(),
            is_leaving: inner.leave_reason.is_some(),
            tasks: running.count(),
            gpus: gpus.copied().collect(),
            pending_facts: inner.facts.len(),
        }
    }

    pub(crate) fn unhealthy_reason(&self) -> Option<String> {
        self.lock().unhealthy_reason.clone()
    }

    pub(crate) fn queue_lines(&self, task: &TaskId, log_lines: Vec<LogLine>) {
        self.lock().push_lines(task, log_lines);
        self.notify_changed();
    }

    /// Returns the number of unacknowledged facts.
    pub(crate) fn pending_fact_count(&self) -> usize {
        self.lock().facts.len()
    }

    /// Returns whether a connected leader has yet to acknowledge the leave status.
    pub(crate) fn awaits_leave_ack(&self) -> bool {
        let inner = self.lock();
        (inner.is_connected || inner.awaits_welcome)
            && matches!(inner.leave_status, LeaveStatus::Unsent | LeaveStatus::Sent(_))
    }

    /// Sets whether this worker is connected to a leader.
    pub(crate) fn set_connected(&self, is_connected: bool) {
        let mut inner = self.lock();
        inner.is_connected = is_connected;
        inner.awaits_welcome = false;
        drop(inner);
        self.notify_changed();
    }

    /// Begins a new session. Sequence numbers start again, and everything counts as unsent. Returns
    /// the sequence number of the hello, and the inventory.
    pub(crate) fn begin_session(&self) -> (u64, Vec<TaskView>) {
        let mut inner = self.lock();
        inner.awaits_welcome = true;
        inner.facts.iter_mut().for_each(|fact| fact.sent_sequence = None);
        inner.samples.iter_mut().for_each(|queued| queued.sent_sequence = None);
        inner.facts_sent = 0;
        inner.samples_sent = 0;
        inner.sequence = 1;

        // The requests belonged to the previous session.
        inner.responses.clear();
        inner.response_bytes = 0;

        for (task, (_, gap)) in std::mem::take(&mut inner.unacknowledged_gaps) {
            inner.record_gap(task, gap);
        }
        if inner.leave_status != LeaveStatus::NeverLeft {
            // This may be a new leader, which does not know the status yet.
            inner.leave_status = LeaveStatus::Unsent;
        }

        (1, inner.tasks.values().map(|task| task.view.clone()).collect())
    }

    /// Returns the next heartbeat of this session.
    pub(crate) fn heartbeat(&self) -> WorkerFrame {
        let mut inner = self.lock();
        inner.sequence += 1;
        encode_frame(inner.sequence, &WorkerMessage::Heartbeat)
    }

    /// Returns the next message that this session has not sent. Facts and samples are in the order
    /// in which they were added.
    pub(crate) fn next_frame(&self) -> Option<WorkerFrame> {
        let mut inner = self.lock();
        if inner.leave_status == LeaveStatus::Unsent {
            inner.sequence += 1;
            inner.leave_status = LeaveStatus::Sent(inner.sequence);
            let message =
                inner.leave_reason.as_ref().map_or(WorkerMessage::Staying, LeaveReason::to_message);
            return Some(encode_frame(inner.sequence, &message));
        }

        if let Some(json) = inner.responses.pop_front() {
            inner.response_bytes -= json.len();
            inner.sequence += 1;
            return Some(WorkerFrame { sequence: inner.sequence, json });
        }

        let LedgerState { facts, samples, facts_sent, samples_sent, sequence, .. } = &mut *inner;
        let fact = facts.get_mut(*facts_sent);
        let sample = samples.get_mut(*samples_sent);
        let fact_first = match (&fact, &sample) {
            (Some(fact), Some(sample)) => fact.insertion_order < sample.insertion_order,
            (fact, _) => fact.is_some(),
        };

        let (message, sent_sequence) = match (fact, sample) {
            (Some(fact), _) if fact_first => {
                *facts_sent += 1;
                let message =
                    WorkerMessage::Task { task: fact.task.clone(), event: fact.event.clone() };
                (message, &mut fact.sent_sequence)
            }
            (_, Some(queued)) => {
                *samples_sent += 1;
                (queued.sample.to_message(), &mut queued.sent_sequence)
            }
            _ => return None,
        };

        *sequence += 1;
        *sent_sequence = Some(*sequence);
        Some(encode_frame(*sequence, &message))
    }

    /// Returns whether `next_frame` would return a message.
    pub(crate) fn has_unsent(&self) -> bool {
        let inner = self.lock();
        let has_items =
            inner.facts.len() > inner.facts_sent || inner.samples.len() > inner.samples_sent;
        has_items || inner.leave_status == LeaveStatus::Unsent || !inner.responses.is_empty()
    }

    /// Returns whether a fact sent in this session is still unacknowledged.
    pub(crate) fn awaits_acknowledgement(&self) -> bool {
        self.lock().facts_sent > 0
    }

    /// Records that the leader has processed this session's frames up to `sequence`.
    pub(crate) fn acknowledge(&self, sequence: u64) {
        let mut inner = self.lock();
        let is_acknowledged = |sent_sequence: Option<u64>| {
            sent_sequence.is_some_and(|sent_sequence| sent_sequence <= sequence)
        };
        let previous_status = inner.leave_status;
        if matches!(inner.leave_status, LeaveStatus::Sent(sent_in) if sent_in <= sequence) {
            inner.leave_status = LeaveStatus::Acknowledged;
        }

        let count_before = inner.facts.len() + inner.samples.len();
        while inner.facts.front().is_some_and(|fact| is_acknowledged(fact.sent_sequence)) {
            let Some(fact) = inner.facts.pop_front() else { break };
            inner.facts_sent -= 1;
            if matches!(fact.event, TaskEvent::Saved { .. }) {
                inner.saving_tasks.remove(&fact.task);
            }
            if matches!(fact.event, TaskEvent::Exited { .. })
                && inner.tasks.get(&fact.task).is_some_and(|task| task.has_exited)
            {
                inner.tasks.remove(&fact.task);
                inner.gaps.remove(&fact.task);
            }
        }

        while inner.samples.front().is_some_and(|queued| is_acknowledged(queued.sent_sequence)) {
            let Some(queued) = inner.samples.pop_front() else { break };
            inner.samples_sent -= 1;
            inner.sample_bytes -= queued.sample.bytes();
        }
        inner.unacknowledged_gaps.retain(|_, (sent_sequence, _)| *sent_sequence > sequence);

        let has_removed_any = count_before != inner.facts.len() + inner.samples.len();
        let has_changed = has_removed_any || previous_status != inner.leave_status;
        drop(inner);
        if has_changed {
            self.notify_changed();
        }
    }
}

/// Encodes a message as a frame.
pub(crate) fn encode_frame(sequence: u64, message: &WorkerMessage) -> WorkerFrame {
    WorkerFrame { sequence, json: encode(message) }
}

/// Encodes a message as JSON. This cannot fail, because all maps in a message have string keys.
fn encode(message: &WorkerMessage) -> Vec<u8> {
    serde_json::to_vec(message).expect("messages have no map with non-text keys")
}

#[cfg(test)]
mod tests;
