//! The tasks of this worker, and the messages about them that the leader has not acknowledged yet.
//!
//! There are two queues. *Facts* are starts, exits, and reports that change a record. They are kept
//! until they are acknowledged, and are sent again in order after a reconnect. *Samples* are
//! metrics and log lines. They are sent again too, but if there are too many, the oldest are
//! dropped, and a note in the log says where lines are missing. A task stays in the inventory until
//! its exit is acknowledged. Otherwise the leader could count it as lost before the exit cause
//! arrives.
//!
//! Two kinds of messages are sent before the queues. The first one says that this worker is
//! leaving, or that it stays after all. It is sent once per session. Then come answers to
//! questions. They are sent only once, because the caller does not wait long.

mod setup;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Mutex, MutexGuard};

use api::lock;
use api::pb::WorkerFrame;
use api::protocol::events::CheckpointFact;
use api::protocol::session::{
    ExitCause, LOG_LINE_BYTES_MAX, LogLine, LogStream, MESSAGE_BYTES_MAX, RankLine, RankReport,
    TaskEvent, TaskView, WorkerMessage,
};
use api::resources::GrantedResources;
use api::{Generation, TaskId};
use tokio::sync::watch;
use tracing::warn;

use crate::host::leave::Leave;
use crate::setup::Setup;

/// Largest number of facts. A task has about five, and one per checkpoint. With a checkpoint per
/// minute, this is enough for six weeks without a coordinator.
const FACTS_MAX: usize = 65_536;
/// Largest size of all log lines and metrics. This is enough for a few minutes of ranks that print
/// a lot.
const SAMPLE_BYTES_MAX: usize = 8 << 20;
/// Bytes that a metrics report is counted as. This is more than its real size.
const METRICS_BYTES: usize = 1 << 10;
/// Lines in one frame.
const LOG_BATCH_LINES: usize = 1_024;
/// Text in one frame, in bytes.
const LOG_BATCH_BYTES: usize = 256 << 10;
/// Bytes of a line besides its text, for JSON keys and numbers.
const LOG_LINE_OVERHEAD: usize = 128;
/// Largest size of all answers that wait for the connection. If there are more, the oldest are
/// dropped. The largest answer of a rank has about 256 KiB.
const ANSWER_BYTES_MAX: usize = 32 << 20;

const _: () = assert!(LOG_LINE_BYTES_MAX <= LOG_BATCH_BYTES);
// As JSON, a character of text can become six.
const _: () = assert!(
    (LOG_BATCH_BYTES + LOG_LINE_BYTES_MAX) * 6 + LOG_BATCH_LINES * LOG_LINE_OVERHEAD
        < MESSAGE_BYTES_MAX
);

struct Fact {
    order: u64,
    task: TaskId,
    event: TaskEvent,
    sent: Option<u64>,
}

enum Sample {
    Metrics { task: TaskId, generation: Generation, report: RankReport },
    Logs { task: TaskId, gap: Option<Gap>, lines: Vec<LogLine>, bytes: usize },
}

struct Queued {
    order: u64,
    sample: Sample,
    sent: Option<u64>,
}

/// Lines that were dropped from the queue.
#[derive(Clone, Debug)]
struct Gap {
    /// Sequence number of the last dropped line, so that there is no gap in the numbers after the
    /// note.
    sequence: u64,
    time_ms: u64,
    lines: u64,
}

impl Gap {
    fn after(self, earlier: Option<Self>) -> Self {
        Self { lines: self.lines + earlier.map_or(0, |gap| gap.lines), ..self }
    }
}

struct Task {
    view: TaskView,
    exited: bool,
    setup: Option<Setup>,
}

#[derive(Default)]
struct Inner {
    tasks: BTreeMap<TaskId, Task>,
    /// Tasks that have exited, until the leader has acknowledged that what they have left is saved.
    saving: BTreeSet<TaskId>,
    facts: VecDeque<Fact>,
    samples: VecDeque<Queued>,
    sample_bytes: usize,
    /// Answers as JSON.
    answers: VecDeque<Vec<u8>>,
    answer_bytes: usize,
    /// Facts and samples at the front that this session has sent.
    facts_sent: usize,
    samples_sent: usize,
    /// Dropped lines of tasks that have no later line in the queue yet.
    gaps: BTreeMap<TaskId, Gap>,
    /// Lines that were dropped after this session had sent them, with the sequence number of their
    /// last frame. They are lost only if the session ends before that is acknowledged.
    lost_if_cut: BTreeMap<TaskId, (u64, Gap)>,
    order: u64,
    sequence: u64,
    /// Why this worker is leaving. `None` if it stays.
    leave: Option<Leave>,
    told: Told,
    /// Why this host must pass a check before it gets tasks.
    unhealthy: Option<String>,
    attached: bool,
    /// Its hello waits for an answer. A leader may list it already.
    is_greeting: bool,
    /// See [`Ledger::leader_is_current`].
    leader_is_current: bool,
}

/// Whether the leader knows that this worker is leaving or staying.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Told {
    /// There is nothing to say: this worker has never been leaving.
    #[default]
    Nothing,
    /// It was not sent in this session.
    Unsaid,
    /// It was sent in this session, in the frame with this number.
    Said(u64),
    /// The leader has acknowledged it.
    Known,
}

/// The state of the worker in a few numbers.
pub(crate) struct Overview {
    pub(crate) is_connected: bool,
    pub(crate) is_healthy: bool,
    pub(crate) is_leaving: bool,
    pub(crate) tasks: usize,
    /// Those that running tasks have.
    pub(crate) gpus: BTreeSet<u32>,
    pub(crate) facts: usize,
}

/// Tasks write to it, and the session sends its contents.
pub(crate) struct Ledger {
    inner: Mutex<Inner>,
    changes: watch::Sender<u64>,
}

impl Sample {
    fn bytes(&self) -> usize {
        match self {
            Self::Metrics { .. } => METRICS_BYTES,
            Self::Logs { lines, bytes, .. } => bytes + lines.len() * LOG_LINE_OVERHEAD,
        }
    }

    fn message(&self) -> WorkerMessage {
        match self {
            Self::Metrics { task, generation, report } => WorkerMessage::Task {
                task: task.clone(),
                event: TaskEvent::Report { generation: *generation, report: report.clone() },
            },
            Self::Logs { task, gap, lines, .. } => {
                let note = gap.iter().map(|gap| LogLine {
                    sequence: gap.sequence,
                    time_ms: gap.time_ms,
                    stream: LogStream::Gap,
                    text: format!(
                        "{} lines are missing here: the worker could not reach a coordinator in \
                         time; the object store may have them",
                        gap.lines
                    ),
                });
                WorkerMessage::Logs {
                    task: task.clone(),
                    lines: note.chain(lines.iter().cloned()).collect(),
                }
            }
        }
    }
}

fn is_sample(report: &RankReport) -> bool {
    matches!(report, RankReport::Step(_) | RankReport::Evaluation(_) | RankReport::Busy { .. })
}

impl Inner {
    fn next_order(&mut self) -> u64 {
        self.order += 1;
        self.order
    }

    fn push_fact(&mut self, task: TaskId, event: TaskEvent) {
        if self.facts.len() >= FACTS_MAX {
            self.forget_a_fact();
        }
        let order = self.next_order();
        self.facts.push_back(Fact { order, task, event, sent: None });
    }

    /// Drops a report. Starts and exits are never dropped, because their number is limited by the
    /// orders of the leader. If possible, it drops a checkpoint for which there is a later one of
    /// the same task. Such a checkpoint is not lost, because the next leader finds its manifest in
    /// the store.
    fn forget_a_fact(&mut self) {
        let is_checkpoint = |fact: &Fact| {
            matches!(&fact.event, TaskEvent::Report { report: RankReport::Checkpoint(_), .. })
        };
        let superseded = self.facts.iter().position(|fact| {
            is_checkpoint(fact)
                && self
                    .facts
                    .iter()
                    .rev()
                    .take_while(|later| later.order > fact.order)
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
            warn!(%task, kept = FACTS_MAX, "dropped a report: too many wait for a coordinator");
        }
    }

    fn push_sample(&mut self, sample: Sample) {
        self.sample_bytes += sample.bytes();
        let order = self.next_order();
        self.samples.push_back(Queued { order, sample, sent: None });
        self.enforce_bound();
    }

    fn enforce_bound(&mut self) {
        while self.sample_bytes > SAMPLE_BYTES_MAX && self.samples.len() > 1 {
            self.drop_oldest_sample();
        }
    }

    fn drop_oldest_sample(&mut self) {
        let Some(Queued { sample, sent, .. }) = self.samples.pop_front() else { return };
        self.sample_bytes -= sample.bytes();
        self.samples_sent = self.samples_sent.saturating_sub(1);
        let Sample::Logs { task, gap, lines, .. } = sample else { return };
        let Some(last) = lines.last() else { return };
        let (sequence, time_ms) = (last.sequence, last.time_ms);
        let dropped = Gap { sequence, time_ms, lines: lines.len() as u64 }.after(gap);
        match sent {
            // It is lost only if this session ends before it is acknowledged.
            Some(sent) => {
                let earlier = self.lost_if_cut.remove(&task).map(|(_, gap)| gap);
                self.lost_if_cut.insert(task, (sent, dropped.after(earlier)));
            }
            None => self.note_gap(task, dropped),
        }
    }

    /// Puts a note before the next lines of the task, even if there are none yet.
    fn note_gap(&mut self, task: TaskId, dropped: Gap) {
        let next = self.samples.iter_mut().find_map(|queued| match &mut queued.sample {
            Sample::Logs { task: other, gap, .. } if *other == task => Some(gap),
            _ => None,
        });
        match next {
            Some(Some(later)) => *later = later.clone().after(Some(dropped)),
            Some(gap) => *gap = Some(dropped),
            None => {
                let earlier = self.gaps.remove(&task);
                self.gaps.insert(task, dropped.after(earlier));
            }
        }
    }

    fn push_lines(&mut self, task: &TaskId, lines: Vec<LogLine>) {
        for line in lines {
            let length = line.text.len();
            let unsent = self.samples.len() > self.samples_sent;
            if unsent
                && let Some(Queued {
                    sample: Sample::Logs { task: last, lines, bytes, .. }, ..
                }) = self.samples.back_mut()
                && last == task
                && lines.len() < LOG_BATCH_LINES
                && *bytes + length <= LOG_BATCH_BYTES
            {
                lines.push(line);
                *bytes += length;
                self.sample_bytes += length + LOG_LINE_OVERHEAD;
                self.enforce_bound();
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

    /// Whether the last leader reads merged logs, and asks for the points of idle replicas.
    pub(crate) fn leader_is_current(&self) -> bool {
        lock(&self.inner).leader_is_current
    }

    pub(crate) fn set_leader_is_current(&self, is_current: bool) {
        lock(&self.inner).leader_is_current = is_current;
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // The contents are valid even after a panic, because no change can panic half-way.
        lock(&self.inner)
    }

    fn changed(&self) {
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
            waits: false,
            resources: resources.clone(),
        };
        inner.tasks.insert(task.clone(), Task { view, exited: false, setup: None });
        true
    }

    /// Whether the task is in the inventory. It is running, or its exit is not acknowledged.
    pub(crate) fn knows(&self, task: &TaskId) -> bool {
        self.lock().tasks.contains_key(task)
    }

    pub(crate) fn started(&self, task: &TaskId, pid: u32) {
        if let Some(setup) = self.lock().setup(task) {
            setup.pid = Some(pid);
        }
        self.lock().push_fact(task.clone(), TaskEvent::Started { pid, is_set_up: false });
        self.changed();
    }

    /// Adds a report of a task.
    pub(crate) fn report(&self, task: &TaskId, line: RankLine) {
        let RankLine { generation, report } = line;
        let mut inner = self.lock();
        inner.advance_setup(task, &report);
        // A process keeps its state even if it now belongs to another generation.
        if let Some(known) = inner.tasks.get_mut(task)
            && let RankReport::Running { .. } = &report
        {
            known.view.holds_state = true;
        }
        // Other reports of an earlier generation do not apply to the current one.
        if let Some(known) = inner.tasks.get_mut(task)
            && known.view.generation() == generation
        {
            let view = &mut known.view;
            match &report {
                RankReport::Listening { address, .. } => view.address = Some(*address),
                RankReport::Broken { .. } | RankReport::Paused { .. } => view.waits = true,
                _ => {}
            }
        }
        if is_sample(&report) {
            inner.push_sample(Sample::Metrics { task: task.clone(), generation, report });
        } else {
            inner.push_fact(task.clone(), TaskEvent::Report { generation, report });
        }
        drop(inner);
        self.changed();
    }

    /// Adds an answer to a question of this session. It is sent before facts and samples.
    pub(crate) fn answer(&self, message: &WorkerMessage) {
        let json = encode(message);
        let mut inner = self.lock();
        inner.answer_bytes += json.len();
        inner.answers.push_back(json);
        while inner.answer_bytes > ANSWER_BYTES_MAX
            && let Some(dropped) = inner.answers.pop_front()
        {
            inner.answer_bytes -= dropped.len();
        }
        drop(inner);
        self.changed();
    }

    /// Adds a report that is of use only now. It is sent once, and only if a leader is connected.
    pub(crate) fn report_once(&self, task: &TaskId, RankLine { generation, report }: RankLine) {
        self.lock().advance_setup(task, &report);
        let is_attached = self.lock().attached;
        if is_attached {
            let event = TaskEvent::Report { generation, report };
            self.answer(&WorkerMessage::Task { task: task.clone(), event });
        }
    }

    /// The task now belongs to another generation.
    pub(crate) fn joins(&self, task: &TaskId, generation: Generation) {
        if let Some(known) = self.lock().tasks.get_mut(task) {
            known.view.generation = Some(generation);
            known.view.address = None;
            known.view.has_peers = false;
            known.view.waits = false;
        }
    }

    pub(crate) fn peers_given(&self, task: &TaskId) {
        if let Some(known) = self.lock().tasks.get_mut(task) {
            known.view.has_peers = true;
        }
    }

    pub(crate) fn exited(&self, task: &TaskId, cause: ExitCause) {
        self.ended(task, cause, false);
    }

    /// With `saving`, [`Self::saved`] must follow.
    pub(crate) fn ended(&self, task: &TaskId, cause: ExitCause, saving: bool) {
        let mut inner = self.lock();
        inner.saving.extend(saving.then(|| task.clone()));
        if let Some(known) = inner.tasks.get_mut(task) {
            known.exited = true;
        }
        let setup = inner.setup(task).and_then(|setup| setup.classify(&cause));
        inner.push_fact(task.clone(), TaskEvent::Exited { cause, saving, setup });
        drop(inner);
        self.changed();
    }

    /// What an ended task has left is in the store, as far as that was possible.
    pub(crate) fn saved(&self, task: &TaskId, fact: Option<CheckpointFact>) {
        self.lock().push_fact(task.clone(), TaskEvent::Saved { fact });
        self.changed();
    }

    /// The tasks for which a new leader has to wait although they have exited.
    pub(crate) fn saving(&self) -> Vec<TaskId> {
        self.lock().saving.iter().cloned().collect()
    }

    /// Records that this worker is leaving or, with `None`, that it stays. This is the next message
    /// that is sent.
    pub(crate) fn leave(&self, leave: Option<Leave>) {
        let mut inner = self.lock();
        if inner.leave == leave {
            return;
        }
        inner.leave = leave;
        inner.told = Told::Unsaid;
        drop(inner);
        self.changed();
    }

    /// Sends it again although it has not changed, because the leader has a wrong state.
    pub(crate) fn leave_again(&self) {
        self.lock().told = Told::Unsaid;
        self.changed();
    }

    /// Sets why this host must pass a check before it gets tasks. `None` if it is healthy. The
    /// leader is told with the next hello.
    pub(crate) fn set_unhealthy(&self, why: Option<String>) {
        self.lock().unhealthy = why;
    }

    pub(crate) fn overview(&self) -> Overview {
        let inner = self.lock();
        let running = inner.tasks.values().filter(|task| !task.exited);
        let gpus = running.clone().flat_map(|task| &task.view.resources.gpus);
        Overview {
            is_connected: inner.attached,
            is_healthy: inner.unhealthy.is_none(),
            is_leaving: inner.leave.is_some(),
            tasks: running.count(),
            gpus: gpus.copied().collect(),
            facts: inner.facts.len(),
        }
    }

    pub(crate) fn unhealthy(&self) -> Option<String> {
        self.lock().unhealthy.clone()
    }

    pub(crate) fn lines(&self, task: &TaskId, lines: Vec<LogLine>) {
        self.lock().push_lines(task, lines);
        self.changed();
    }

    /// Facts that no leader has acknowledged.
    pub(crate) fn facts_left(&self) -> usize {
        self.lock().facts.len()
    }

    /// Whether a leader is connected that has not acknowledged yet that this worker is leaving.
    pub(crate) fn leave_is_unknown(&self) -> bool {
        let inner = self.lock();
        (inner.attached || inner.is_greeting) && matches!(inner.told, Told::Unsaid | Told::Said(_))
    }

    /// Sets whether this worker is connected to a leader.
    pub(crate) fn attached(&self, is_attached: bool) {
        let mut inner = self.lock();
        (inner.attached, inner.is_greeting) = (is_attached, false);
        drop(inner);
        self.changed();
    }

    /// Begins a new session. Sequence numbers start again, and everything counts as unsent. Returns
    /// the sequence number of the hello, and the inventory.
    pub(crate) fn begin_session(&self) -> (u64, Vec<TaskView>) {
        let mut inner = self.lock();
        inner.is_greeting = true;
        inner.facts.iter_mut().for_each(|fact| fact.sent = None);
        inner.samples.iter_mut().for_each(|queued| queued.sent = None);
        (inner.facts_sent, inner.samples_sent, inner.sequence) = (0, 0, 1);
        // The questions came from another session.
        inner.answers.clear();
        inner.answer_bytes = 0;
        for (task, (_, gap)) in std::mem::take(&mut inner.lost_if_cut) {
            inner.note_gap(task, gap);
        }
        if inner.told != Told::Nothing {
            // This may be another leader, which does not know it yet.
            inner.told = Told::Unsaid;
        }
        (1, inner.tasks.values().map(|task| task.view.clone()).collect())
    }

    /// Returns the next heartbeat of this session.
    pub(crate) fn heartbeat(&self) -> WorkerFrame {
        let mut inner = self.lock();
        inner.sequence += 1;
        frame(inner.sequence, &WorkerMessage::Heartbeat)
    }

    /// Returns the next message that this session has not sent. Facts and samples are in the order
    /// in which they were added.
    pub(crate) fn next_frame(&self) -> Option<WorkerFrame> {
        let mut inner = self.lock();
        if inner.told == Told::Unsaid {
            inner.sequence += 1;
            inner.told = Told::Said(inner.sequence);
            let message = inner.leave.as_ref().map_or(WorkerMessage::Staying, Leave::message);
            return Some(frame(inner.sequence, &message));
        }
        if let Some(json) = inner.answers.pop_front() {
            inner.answer_bytes -= json.len();
            inner.sequence += 1;
            return Some(WorkerFrame { sequence: inner.sequence, json });
        }
        let Inner { facts, samples, facts_sent, samples_sent, sequence, .. } = &mut *inner;
        let fact = facts.get_mut(*facts_sent);
        let sample = samples.get_mut(*samples_sent);
        let fact_first = match (&fact, &sample) {
            (Some(fact), Some(sample)) => fact.order < sample.order,
            (fact, _) => fact.is_some(),
        };
        let (message, sent) = match (fact, sample) {
            (Some(fact), _) if fact_first => {
                *facts_sent += 1;
                let (task, event) = (fact.task.clone(), fact.event.clone());
                (WorkerMessage::Task { task, event }, &mut fact.sent)
            }
            (_, Some(queued)) => {
                *samples_sent += 1;
                (queued.sample.message(), &mut queued.sent)
            }
            _ => return None,
        };
        *sequence += 1;
        *sent = Some(*sequence);
        Some(frame(*sequence, &message))
    }

    /// Whether `next_frame` would return a message.
    pub(crate) fn has_unsent(&self) -> bool {
        let inner = self.lock();
        let has_items =
            inner.facts.len() > inner.facts_sent || inner.samples.len() > inner.samples_sent;
        has_items || inner.told == Told::Unsaid || !inner.answers.is_empty()
    }

    /// Whether something sent in this session waits for its acknowledgement.
    pub(crate) fn awaits_acknowledgement(&self) -> bool {
        self.lock().facts_sent > 0
    }

    /// The leader has acted on every frame of this session up to `sequence`.
    pub(crate) fn acknowledge(&self, sequence: u64) {
        let mut inner = self.lock();
        let done = |sent: Option<u64>| sent.is_some_and(|sent| sent <= sequence);
        let former = inner.told;
        if matches!(inner.told, Told::Said(said) if said <= sequence) {
            inner.told = Told::Known;
        }
        let before = inner.facts.len() + inner.samples.len();
        while inner.facts.front().is_some_and(|fact| done(fact.sent)) {
            let Some(fact) = inner.facts.pop_front() else { break };
            inner.facts_sent -= 1;
            if matches!(fact.event, TaskEvent::Saved { .. }) {
                inner.saving.remove(&fact.task);
            }
            if matches!(fact.event, TaskEvent::Exited { .. })
                && inner.tasks.get(&fact.task).is_some_and(|task| task.exited)
            {
                inner.tasks.remove(&fact.task);
                inner.gaps.remove(&fact.task);
            }
        }
        while inner.samples.front().is_some_and(|queued| done(queued.sent)) {
            let Some(queued) = inner.samples.pop_front() else { break };
            inner.samples_sent -= 1;
            inner.sample_bytes -= queued.sample.bytes();
        }
        inner.lost_if_cut.retain(|_, (sent, _)| *sent > sequence);
        let is_fewer = before != inner.facts.len() + inner.samples.len();
        let changed = is_fewer || former != inner.told;
        drop(inner);
        if changed {
            self.changed();
        }
    }
}

/// Wraps a message.
pub(crate) fn frame(sequence: u64, message: &WorkerMessage) -> WorkerFrame {
    WorkerFrame { sequence, json: encode(message) }
}

/// Cannot fail: a message has no map with keys other than text.
fn encode(message: &WorkerMessage) -> Vec<u8> {
    serde_json::to_vec(message).expect("messages have no map with non-text keys")
}

#[cfg(test)]
mod tests;
