//! Numbers the points of one task, enforces the limits, and passes the points on to the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use api::lock;
use api::protocol::events::{Evaluation, StepMetrics};
use api::protocol::session::{RankLine, RankReport};
use api::rules::RuleState;
use api::{Generation, Rank, Step, TaskId, now_ms};
use history::metrics::{Gap, Label, NAME_BYTES_MAX, Point, Segment, Series};

use crate::output::spool::Spooler;
use crate::rules::Watcher;
use crate::tasks::ledger::Ledger;
use crate::tasks::run_folder::Notes;

/// Names that one process of a user may have.
pub(super) const NAMES_MAX: usize = 1_000;
/// Points that it may write per second in the long run, and at once.
const RATE_MAX: f64 = 20_000.0;
const BURST_MAX: f64 = 1_000_000.0;
/// Points that go to the disk together.
const BATCH_POINTS_MAX: u64 = 16 << 10;
/// Last values for the record of a command, and how many of them may be TensorBoard's.
const LAST_VALUES_MAX: usize = 256;
const LAST_SCALARS_MAX: usize = 64;
/// Each report of the last values rewrites the command's record. The pause is a quarter of its age, within these bounds.
const REPORT_PAUSE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(60));

/// How long the points of an idle replica stay on the disk, unless somebody reads them. They need less than 1 KiB a second.
const IDLE_WAIT: Duration = Duration::from_secs(1_800);

/// The name of the value that is the number of completed steps.
const STEP: &str = "step";

/// Where a point comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// This program. Its points have no limits.
    Own,
    Output,
    File,
    TensorBoard,
    /// The reports of a user's program that is a rank.
    Reports,
}

impl Source {
    fn name(self) -> &'static str {
        match self {
            Self::Own => "the cluster",
            Self::Output => "a pattern",
            Self::File => "the metrics file",
            Self::TensorBoard => "TensorBoard's files",
            Self::Reports => "the training loop",
        }
    }
}

/// Takes the points of one task, from any thread.
#[derive(Clone)]
pub(crate) struct Recorder {
    inner: Arc<Mutex<Inner>>,
    /// Lines for the log of the task.
    pub(crate) notes: Notes,
}

struct Metric {
    source: Source,
    count: u64,
    /// What is not on the disk yet.
    series: Vec<Series>,
}

struct Inner {
    task: TaskId,
    /// The generation and rank that a user's program has now.
    place: (Generation, Rank),
    spooler: Spooler,
    ledger: Arc<Ledger>,
    notes: Notes,
    metrics: BTreeMap<String, Metric>,
    /// How many of them are the user's.
    names: usize,
    /// The range and the gaps of what is not on the disk yet.
    batch: Segment,
    /// Points that the user may still write, and when that was computed.
    allowance: (f64, Instant),
    /// The problems that the log has named.
    named: BTreeSet<&'static str>,
    /// Number of lines with values.
    lines: u64,
    /// The last values of lines, and those of TensorBoard.
    last: [BTreeMap<String, f64>; 2],
    started: Instant,
    /// When the last values were reported, and whether they have changed since.
    reported: (Option<Instant>, bool),
    /// Given if its workload has rules or marks.
    watcher: Option<Watcher>,
    /// The generation in which it trains now, if it is a rank.
    trains: Option<Generation>,
    /// Since when it has reported no requests, if it is a replica.
    idle_since: Option<Instant>,
}

impl Recorder {
    pub(crate) fn new(task: TaskId, spooler: Spooler, ledger: Arc<Ledger>) -> Self {
        let notes = Notes::default();
        let inner = Inner {
            place: (task.generation, task.rank),
            task,
            spooler,
            ledger,
            notes: notes.clone(),
            metrics: BTreeMap::new(),
            names: 0,
            batch: Segment::default(),
            allowance: (BURST_MAX, Instant::now()),
            named: BTreeSet::new(),
            lines: 0,
            last: Default::default(),
            started: Instant::now(),
            reported: (None, false),
            watcher: None,
            trains: None,
            idle_since: None,
        };
        Self { inner: Arc::new(Mutex::new(inner)), notes }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    /// A user's program gets another place. Whichever is rank 0 speaks for the command.
    pub(crate) fn joins(&self, generation: Generation, rank: Rank) {
        let mut inner = self.lock();
        inner.place = (generation, rank);
        if rank != Rank(0) {
            (inner.last, inner.reported.1) = (Default::default(), false);
        }
    }

    /// Judges the points from now on.
    pub(crate) fn watch(&self, watcher: Watcher) {
        self.lock().watcher = Some(watcher);
    }

    /// Judges a point that the leader stores.
    pub(crate) fn saw_logged(&self, name: &str, step: Option<u64>, value: f64) {
        self.lock().judge(name, step, value);
    }

    /// The process has written to its output.
    pub(crate) fn saw_output(&self) {
        self.lock().watcher.iter_mut().for_each(|watcher| watcher.progress(None));
    }

    /// Tells the rules the time. `has_begun`: it is a user's program, and all that it needs is prepared.
    pub(super) fn tick(&self, (generation, rank): (Generation, Rank), has_begun: bool) {
        let mut inner = self.lock();
        let now_ms = inner.started.elapsed().as_millis() as u64;
        let is_running = has_begun || inner.trains == Some(generation);
        inner.watcher.iter_mut().for_each(|it| it.tick(now_ms, is_running, rank == Rank(0)));
        inner.report_judged(false);
    }

    /// Keeps the values in a report of a rank or replica.
    pub(crate) fn record_report(&self, RankLine { generation, report }: &RankLine) {
        // Only this rank reports steps, whichever task it is.
        let first = (*generation, Rank(0));
        match report {
            RankReport::Step(step) => self.record_own(first, Some(step.step.0), values_of(step)),
            RankReport::Points(Evaluation { step, metrics }) => {
                self.record_own(first, Some(step.0), metrics.clone());
            }
            RankReport::Evaluation(Evaluation { step, metrics }) => {
                // It repeats those of the last step.
                let is_new = |name: &str| !matches!(name, "train:loss" | "train:accuracy");
                let values = metrics.clone().into_iter().filter(|(name, _)| is_new(name));
                self.record_own(first, Some(step.0), values);
            }
            RankReport::Measured { metrics } => {
                let rank = self.lock().task.rank;
                self.record_own((*generation, rank), None, metrics.clone());
                let (mut inner, is_idle) = (self.lock(), metrics.get("requests") == Some(&0.0));
                inner.idle_since = is_idle.then(|| inner.idle_since.unwrap_or_else(Instant::now));
            }
            RankReport::Running { .. } => self.lock().trains = Some(*generation),
            RankReport::Broken { .. } | RankReport::Paused { .. } => self.lock().trains = None,
            _ => {}
        }
    }

    /// The same for a user's program, whose points have limits. Returns whether the leader needs the report.
    pub(crate) fn record_of_program(&self, line: &mut RankLine) -> bool {
        if let RankReport::Points(points) | RankReport::Evaluation(points) = &mut line.report {
            let (mut inner, step, time_ms) = (self.lock(), Some(points.step.0), now_ms());
            points.metrics.retain(|name, value| {
                inner.remember(Source::Reports, name, *value);
                inner.push_limited(Source::Reports, name, step, time_ms, *value)
            });
            points.metrics =
                std::mem::take(&mut points.metrics).into_iter().take(LAST_VALUES_MAX).collect();
            return inner.place.1 == Rank(0);
        }
        if let RankReport::Step(StepMetrics { loss: Some(loss), .. }) = &line.report {
            self.lock().remember(Source::Reports, "train:loss", *loss);
        }
        self.record_report(line);
        true
    }

    /// Whether the leader could read the task's lines after a merge.
    pub(crate) fn can_merge(&self) -> bool {
        self.lock().ledger.leader_is_current()
    }

    /// Whether the points since the upload at this time can stay on the disk, because they are those of an idle replica.
    pub(crate) fn can_wait(&self, uploaded: Instant) -> bool {
        let inner = self.lock();
        let room = Duration::from_secs(inner.spooler.bytes_max >> 10);
        inner.ledger.leader_is_current()
            && inner.idle_since.is_some_and(|since| since <= uploaded)
            && uploaded.elapsed() < IDLE_WAIT.min(room)
    }

    /// Keeps values that this program has measured.
    pub(super) fn record_own(
        &self,
        place: (Generation, Rank),
        step: Option<u64>,
        values: impl IntoIterator<Item = (impl AsRef<str>, f64)>,
    ) {
        let (mut inner, time_ms) = (self.lock(), now_ms());
        for (name, value) in values {
            inner.push(Source::Own, name.as_ref(), place, step, time_ms, value);
        }
    }

    /// Keeps the values of a line that a user's program has written. `step`: the last one that this source has named.
    pub(super) fn record_line(
        &self,
        source: Source,
        step: &mut Option<u64>,
        mut values: BTreeMap<String, f64>,
    ) {
        if let Some(named) = values.remove(STEP).filter(|step| step.is_finite()) {
            *step = Some(named as u64);
        }
        let (mut inner, time_ms) = (self.lock(), now_ms());
        values.retain(|name, value| {
            inner.remember(source, name, *value);
            inner.push_limited(source, name, *step, time_ms, *value)
        });
        if !values.is_empty() && inner.place.1 == Rank(0) {
            inner.lines += 1;
            let step = Step(step.unwrap_or(inner.lines));
            inner.report(RankReport::Evaluation(Evaluation { step, metrics: values }));
        }
    }

    /// Keeps a scalar of TensorBoard. With `is_result` it can be among the last values of the command.
    pub(super) fn record_scalar(&self, name: &str, point: Point, is_result: bool) {
        let mut inner = self.lock();
        if is_result {
            inner.remember(Source::TensorBoard, name, point.value);
        }
        inner.push_limited(Source::TensorBoard, name, Some(point.step), point.time_ms, point.value);
    }

    /// Whether a metric has this name.
    pub(super) fn knows(&self, name: &str) -> bool {
        self.lock().metrics.contains_key(name)
    }

    /// Writes a line to the log, once for each kind of problem.
    pub(super) fn note(&self, problem: &'static str, text: impl FnOnce() -> String) {
        self.lock().note(problem, text);
    }

    /// The same, and the status of the workload has the line, too.
    pub(super) fn warn(&self, problem: &'static str, text: impl FnOnce() -> String) {
        self.lock().warn(problem, text);
    }

    /// The last values for the record of a command. Only process 0 has any.
    pub(crate) fn last_values(&self) -> BTreeMap<String, f64> {
        self.lock().last_values()
    }

    /// Sends the last values to the leader if it is time.
    pub(super) fn report_last_values(&self, now: Instant) {
        let mut inner = self.lock();
        let pause = (now.duration_since(inner.started) / 4).clamp(REPORT_PAUSE.0, REPORT_PAUSE.1);
        let (then, has_changed) = inner.reported;
        if has_changed && then.is_none_or(|then| now.duration_since(then) >= pause) {
            inner.reported = (Some(now), false);
            inner.report(RankReport::Measured { metrics: inner.last_values() });
        }
    }

    /// Passes the new points on to the disk.
    pub(crate) fn flush(&self) {
        self.lock().flush();
    }

    /// Ends the stream, also one without points: readers take a process without a stream for a gap.
    pub(crate) async fn finish(&self) {
        self.lock().report_judged(true);
        let spooler = self.lock().spooler.clone();
        spooler.ready().await;
        let mut inner = self.lock();
        inner.batch.end += 1;
        inner.batch.is_last = true;
        inner.flush();
    }
}

impl Inner {
    fn report(&self, report: RankReport) {
        self.ledger.report(&self.task, RankLine { generation: self.place.0, report });
    }

    fn judge(&mut self, name: &str, step: Option<u64>, value: f64) {
        self.watcher.iter_mut().for_each(|watcher| watcher.point(name, step, value));
        self.report_judged(false);
    }

    fn report_judged(&mut self, is_last: bool) {
        let Some(watcher) = &mut self.watcher else { return };
        let now_ms = self.started.elapsed().as_millis() as u64;
        let Some(report) = watcher.report(now_ms, is_last) else { return };
        if let RankReport::Judged { verdicts, .. } = &report {
            let findings = verdicts.iter().filter(|verdict| verdict.state == RuleState::Found);
            findings.for_each(|finding| self.notes.add(finding.to_string()));
        }
        self.report(report);
    }

    fn note(&mut self, problem: &'static str, text: impl FnOnce() -> String) -> Option<String> {
        let text = self.named.insert(problem).then(text)?;
        self.notes.add(text.clone());
        Some(text)
    }

    fn warn(&mut self, problem: &'static str, text: impl FnOnce() -> String) {
        if let Some(text) = self.note(problem, text) {
            self.report(RankReport::Warning { text });
        }
    }

    /// What a program has told this cluster comes before what it has written for TensorBoard.
    fn last_values(&self) -> BTreeMap<String, f64> {
        let [told, scalars] = &self.last;
        let scalars = scalars.iter().filter(|(name, _)| !told.contains_key(*name));
        let all = told.iter().chain(scalars).take(LAST_VALUES_MAX);
        all.map(|(name, value)| (name.clone(), *value)).collect()
    }

    fn remember(&mut self, source: Source, name: &str, value: f64) {
        let (values, values_max) = match source {
            Source::TensorBoard => (&mut self.last[1], LAST_SCALARS_MAX),
            _ => (&mut self.last[0], LAST_VALUES_MAX),
        };
        if let Some(last) = values.get_mut(name) {
            *last = value;
        } else if self.place.1 == Rank(0) && values.len() < values_max && is_name(name) {
            values.insert(name.to_owned(), value);
        } else {
            return;
        }
        self.reported.1 = true;
    }

    /// Keeps a point of the user's program. Returns false if it is over a limit, and becomes part of a gap.
    fn push_limited(
        &mut self,
        source: Source,
        name: &str,
        step: Option<u64>,
        time_ms: u64,
        value: f64,
    ) -> bool {
        let Some(reason) = self.refusal(name) else {
            self.push(source, name, self.place, step, time_ms, value);
            return true;
        };
        self.batch.end += 1;
        match self.batch.gaps.iter_mut().find(|gap| gap.reason == reason) {
            Some(gap) => (gap.points, gap.to_ms) = (gap.points + 1, gap.to_ms.max(time_ms)),
            None => {
                let (from_ms, to_ms, reason) = (time_ms, time_ms, reason.to_owned());
                self.batch.gaps.push(Gap { points: 1, from_ms, to_ms, reason });
            }
        }
        false
    }

    /// Why the next point of a metric is not kept, if it is not.
    fn refusal(&mut self, name: &str) -> Option<&'static str> {
        let is_new = !self.metrics.contains_key(name);
        if is_new && !is_name(name) {
            self.warn("name", || {
                format!(
                    "the metric {} is not kept: expected a name of 1 to {NAME_BYTES_MAX} bytes without control characters",
                    shown(name)
                )
            });
            return Some("their names are empty, too long or have control characters");
        }
        if is_new && self.names >= NAMES_MAX {
            self.warn("names", || {
                format!(
                    "a process can have {NAMES_MAX} names of metrics, so {} and later new names are not kept; put numbers \
                     that change into the step, not into the name",
                    shown(name)
                )
            });
            return Some("the process has too many names of metrics");
        }
        let ((left, then), now) = (self.allowance, Instant::now());
        let left = (left + now.duration_since(then).as_secs_f64() * RATE_MAX).min(BURST_MAX);
        if left < 1.0 {
            self.warn("rate", || {
                format!(
                    "some points of metrics are not kept: a process can write {BURST_MAX} at once and then {RATE_MAX} a \
                     second; write them less often"
                )
            });
            return Some("the process wrote points too fast");
        }
        self.allowance = (left - 1.0, now);
        None
    }

    fn push(
        &mut self,
        source: Source,
        name: &str,
        (generation, rank): (Generation, Rank),
        step: Option<u64>,
        time_ms: u64,
        value: f64,
    ) {
        self.judge(name, step, value);
        let metric = match self.metrics.get_mut(name) {
            Some(metric) => metric,
            None => {
                self.names += usize::from(source != Source::Own);
                let metric = Metric { source, count: 0, series: Vec::new() };
                self.metrics.entry(name.to_owned()).or_insert(metric)
            }
        };
        let is_counted = step.is_none();
        metric.count += u64::from(is_counted);
        let point = Point { step: step.unwrap_or(metric.count), time_ms, value };
        let is_same = |Series { label, .. }: &&mut Series| {
            label.generation == generation && label.rank == rank && label.is_counted == is_counted
        };
        match metric.series.iter_mut().find(is_same) {
            Some(series) => series.push(point),
            None => {
                let name = name.to_owned();
                let mut series = Series::new(Label { name, generation, rank, is_counted });
                series.push(point);
                metric.series.push(series);
            }
        }
        let other = metric.source;
        if other != source {
            self.note("mixed", || {
                let (name, first, second) = (shown(name), other.name(), source.name());
                format!("the metric {name} has points from {first} and from {second}; give them different names")
            });
        }
        self.batch.end += 1;
        if self.batch.end - self.batch.first >= BATCH_POINTS_MAX {
            self.flush();
        }
    }

    fn flush(&mut self) {
        let end = self.batch.end;
        if end == self.batch.first {
            return;
        }
        let next = Segment { first: end, end, ..Segment::default() };
        let mut batch = std::mem::replace(&mut self.batch, next);
        batch.series = self.metrics.values_mut().flat_map(|it| it.series.drain(..)).collect();
        self.spooler.offer_points(&self.task, batch);
    }
}

fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control)
}

/// The beginning of a user's text, for a message.
pub(super) fn shown(text: &str) -> String {
    let start = &text[..text.floor_char_boundary(80)];
    format!("`{}{}`", start.escape_debug(), if start.len() < text.len() { "…" } else { "" })
}

fn values_of(step: &StepMetrics) -> impl Iterator<Item = (&'static str, f64)> {
    let optional = [
        ("train:loss", step.loss),
        ("train:accuracy", step.accuracy),
        ("train:learning_rate", step.learning_rate),
        ("train:gradient_norm", step.gradient_norm),
    ];
    let optional = optional.into_iter().filter_map(|(name, value)| Some((name, value?)));
    let always = [
        ("train:epoch", step.epoch),
        ("train:samples_per_second", step.samples_per_second),
        ("train:step_seconds", step.time.total),
        ("train:data_seconds", step.time.data),
        ("train:compute_seconds", step.time.compute),
        ("train:communication_seconds", step.time.communication),
        ("train:checkpoint_seconds", step.time.checkpoint),
    ];
    let tokens = ("train:tokens_per_second", step.tokens_per_second);
    optional.chain(always).chain(Some(tokens).filter(|(_, value)| *value > 0.0))
}
