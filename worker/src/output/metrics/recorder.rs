//! Assigns sequence numbers to a task's metric points, enforces the limits, and spools the points
//! to disk. Also tracks each metric's last value, which the leader stores in the command's record.
//!
//! A *command* is a workload that runs the user's own program. A *gap* records points that were
//! dropped. The *generation* increases each time the ranks form a new process group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use api::lock;
use api::protocol::events::{Evaluation, StepMetrics};
use api::protocol::session::{RankMessage, RankReport};
use api::rules::RuleState;
use api::{Generation, Rank, Step, TaskId, now_ms};
use history::metrics::{Gap, MAX_NAME_BYTES, Point, Segment, Series, SeriesLabel};

use crate::output::spool::Spooler;
use crate::rules::RuleWatcher;
use crate::tasks::ledger::Ledger;
use crate::tasks::run_folder::LogNotes;

/// The limit on distinct metric names per user process.
pub(super) const MAX_METRIC_NAMES: usize = 1_000;
/// The sustained rate limit and the burst size for a user process.
const MAX_POINTS_PER_SECOND: f64 = 20_000.0;
const MAX_BURST_POINTS: f64 = 1_000_000.0;
/// A batch is written to disk once it has this many points.
const MAX_BATCH_POINTS: u64 = 16 << 10;
/// How many last values a command's record holds, and how many of those may come from TensorBoard.
const MAX_LAST_VALUES: usize = 256;
const MAX_LAST_TENSORBOARD_VALUES: usize = 64;
/// Each report rewrites the command's record, so the interval grows: a quarter of the task's age,
/// within these bounds.
const REPORT_INTERVAL_RANGE: (Duration, Duration) =
    (Duration::from_secs(10), Duration::from_secs(60));

/// How long an idle replica's points may wait on disk if nobody reads them. They take less than 1
/// KiB per second.
const MAX_IDLE_UPLOAD_DELAY: Duration = Duration::from_secs(1_800);

/// The key that holds the number of completed steps.
const STEP_KEY: &str = "step";

/// Where a point comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PointSource {
    /// Measured by Cohort itself, and exempt from the limits.
    BuiltIn,
    Output,
    File,
    TensorBoard,
    /// Reported by a user's program that runs as a rank.
    Reports,
}

impl PointSource {
    fn name(self) -> &'static str {
        match self {
            Self::BuiltIn => "the cluster",
            Self::Output => "a pattern",
            Self::File => "the metrics file",
            Self::TensorBoard => "TensorBoard's files",
            Self::Reports => "the training loop",
        }
    }
}

/// Records a task's metric points. Can be used from any thread.
#[derive(Clone)]
pub(crate) struct MetricsRecorder {
    inner: Arc<Mutex<RecorderState>>,
    /// Lines for the log of the task.
    pub(crate) notes: LogNotes,
}

/// A value to record. Without a `step`, the values of a metric are numbered consecutively.
struct Measurement {
    step: Option<u64>,
    time_ms: u64,
    value: f64,
}

struct Metric {
    source: PointSource,
    count: u64,
    /// Points not yet written to disk.
    series: Vec<Series>,
}

struct RecorderState {
    task: TaskId,
    /// The current generation and rank of a user's program.
    generation_and_rank: (Generation, Rank),
    spooler: Spooler,
    ledger: Arc<Ledger>,
    notes: LogNotes,
    metrics: BTreeMap<String, Metric>,
    /// How many of `metrics` come from the user.
    user_metric_count: usize,
    /// The sequence range and gaps of the points not yet written to disk.
    batch: Segment,
    /// Points that the user may still write, and when that was computed.
    token_bucket: (f64, Instant),
    /// The kinds of problem that have already been logged.
    logged_problems: BTreeSet<&'static str>,
    /// Number of lines with values.
    line_count: u64,
    /// The last value of each metric: index 0 for explicitly logged values, 1 for TensorBoard's.
    latest_values: [BTreeMap<String, f64>; 2],
    started_at: Instant,
    /// When the last values were reported, and whether they have changed since.
    last_report: (Option<Instant>, bool),
    /// Set if the workload has rules (checks such as for overfitting) or metric milestones to
    /// evaluate.
    watcher: Option<RuleWatcher>,
    /// For a rank, the generation in which it is currently training.
    training_generation: Option<Generation>,
    /// For a replica, when it started reporting zero requests.
    idle_since: Option<Instant>,
}

impl MetricsRecorder {
    pub(crate) fn new(task: TaskId, spooler: Spooler, ledger: Arc<Ledger>) -> Self {
        let notes = LogNotes::default();
        let inner = RecorderState {
            generation_and_rank: (task.generation, task.rank),
            task,
            spooler,
            ledger,
            notes: notes.clone(),
            metrics: BTreeMap::new(),
            user_metric_count: 0,
            batch: Segment::default(),
            token_bucket: (MAX_BURST_POINTS, Instant::now()),
            logged_problems: BTreeSet::new(),
            line_count: 0,
            latest_values: Default::default(),
            started_at: Instant::now(),
            last_report: (None, false),
            watcher: None,
            training_generation: None,
            idle_since: None,
        };
        Self { inner: Arc::new(Mutex::new(inner)), notes }
    }

    fn lock(&self) -> MutexGuard<'_, RecorderState> {
        lock(&self.inner)
    }

    /// Moves a user's program to a new generation and rank. Only rank 0 reports the command's last
    /// values.
    pub(crate) fn set_rank(&self, generation: Generation, rank: Rank) {
        let mut inner = self.lock();
        inner.generation_and_rank = (generation, rank);
        if rank != Rank(0) {
            inner.latest_values = Default::default();
            inner.last_report.1 = false;
        }
    }

    /// Sends a report to the leader if this task is rank 0.
    pub(crate) fn report_from_rank_zero(&self, report: RankReport) {
        let inner = self.lock();
        if inner.generation_and_rank.1 == Rank(0) {
            inner.report(report);
        }
    }

    /// Checks all later points against the workload's rules.
    pub(crate) fn set_rule_watcher(&self, watcher: RuleWatcher) {
        self.lock().watcher = Some(watcher);
    }

    /// Checks the rules against a point without recording it, because the leader stores that point
    /// itself.
    pub(crate) fn check_logged_point(&self, name: &str, step: Option<u64>, value: f64) {
        self.lock().check_rules(name, step, value);
    }

    /// Notifies the rules that the process has produced output.
    pub(crate) fn notify_output(&self) {
        self.lock().watcher.iter_mut().for_each(|watcher| watcher.observe_progress(None));
    }

    /// Advances the rules' clock. `has_started` is true once a user's program has finished its
    /// setup.
    pub(super) fn tick(&self, generation: Generation, rank: Rank, has_started: bool) {
        let mut inner = self.lock();
        let now_ms = inner.started_at.elapsed().as_millis() as u64;
        let is_running = has_started || inner.training_generation == Some(generation);
        inner.watcher.iter_mut().for_each(|it| it.tick(now_ms, is_running, rank == Rank(0)));
        inner.report_verdicts(false);
    }

    /// Records the values in a report from a rank or replica.
    pub(crate) fn record_report(&self, RankMessage { generation, report }: &RankMessage) {
        // Only rank 0 reports steps, whichever task currently has that rank.
        let rank_zero = (*generation, Rank(0));
        match report {
            RankReport::Step(step) => {
                self.record_builtin(rank_zero, Some(step.step.0), step_values(step))
            }
            RankReport::Points(Evaluation { step, metrics }) => {
                self.record_builtin(rank_zero, Some(step.0), metrics.clone());
            }
            RankReport::Evaluation(Evaluation { step, metrics }) => {
                // An evaluation repeats the last step's loss and accuracy.
                let is_new = |name: &str| !matches!(name, "train:loss" | "train:accuracy");
                let values = metrics.clone().into_iter().filter(|(name, _)| is_new(name));
                self.record_builtin(rank_zero, Some(step.0), values);
            }
            RankReport::Measured { metrics } => {
                let rank = self.lock().task.rank;
                self.record_builtin((*generation, rank), None, metrics.clone());
                let mut inner = self.lock();
                let is_idle = metrics.get("requests") == Some(&0.0);
                inner.idle_since = is_idle.then(|| inner.idle_since.unwrap_or_else(Instant::now));
            }
            RankReport::Running { .. } => self.lock().training_generation = Some(*generation),
            RankReport::Broken { .. } | RankReport::Paused { .. } => {
                self.lock().training_generation = None
            }
            _ => {}
        }
    }

    /// Records a report from a user's program, subject to the limits. Returns whether to forward it
    /// to the leader.
    pub(crate) fn record_user_report(&self, message: &mut RankMessage) -> bool {
        if let RankReport::Points(points) | RankReport::Evaluation(points) = &mut message.report {
            let mut inner = self.lock();
            let step = Some(points.step.0);
            let time_ms = now_ms();
            points.metrics.retain(|name, value| {
                inner.update_last_value(PointSource::Reports, name, *value);
                inner.push_limited(PointSource::Reports, name, step, time_ms, *value)
            });
            points.metrics =
                std::mem::take(&mut points.metrics).into_iter().take(MAX_LAST_VALUES).collect();
            return inner.generation_and_rank.1 == Rank(0);
        }

        if let RankReport::Step(StepMetrics { loss: Some(loss), .. }) = &message.report {
            self.lock().update_last_value(PointSource::Reports, "train:loss", *loss);
        }
        self.record_report(message);
        true
    }

    /// Returns whether the points since `uploaded_at` may stay on disk because the replica is idle.
    pub(crate) fn can_defer_upload(&self, uploaded_at: Instant) -> bool {
        let inner = self.lock();
        // How long the spool takes to fill at 1 KiB per second.
        let disk_capacity_time = Duration::from_secs(inner.spooler.max_bytes >> 10);
        inner.idle_since.is_some_and(|since| since <= uploaded_at)
            && uploaded_at.elapsed() < MAX_IDLE_UPLOAD_DELAY.min(disk_capacity_time)
    }

    /// Records values that Cohort measured.
    pub(super) fn record_builtin(
        &self,
        generation_and_rank: (Generation, Rank),
        step: Option<u64>,
        values: impl IntoIterator<Item = (impl AsRef<str>, f64)>,
    ) {
        let mut inner = self.lock();
        let time_ms = now_ms();
        let (generation, rank) = generation_and_rank;
        for (name, value) in values {
            let measurement = Measurement { step, time_ms, value };
            inner.push(PointSource::BuiltIn, name.as_ref(), generation, rank, measurement);
        }
    }

    /// Records the values from one line of a user's program. `step` tracks the last step that this
    /// source specified.
    pub(super) fn record_line(
        &self,
        source: PointSource,
        step: &mut Option<u64>,
        mut values: BTreeMap<String, f64>,
    ) {
        if let Some(explicit_step) = values.remove(STEP_KEY).filter(|step| step.is_finite()) {
            *step = Some(explicit_step as u64);
        }

        let mut inner = self.lock();
        let time_ms = now_ms();
        values.retain(|name, value| {
            inner.update_last_value(source, name, *value);
            inner.push_limited(source, name, *step, time_ms, *value)
        });

        if !values.is_empty() && inner.generation_and_rank.1 == Rank(0) {
            inner.line_count += 1;
            let step = Step(step.unwrap_or(inner.line_count));
            inner.report(RankReport::Evaluation(Evaluation { step, metrics: values }));
        }
    }

    /// Records a TensorBoard scalar. With `is_result`, it can become one of the command's last
    /// values.
    pub(super) fn record_scalar(&self, name: &str, point: Point, is_result: bool) {
        let mut inner = self.lock();
        if is_result {
            inner.update_last_value(PointSource::TensorBoard, name, point.value);
        }
        inner.push_limited(
            PointSource::TensorBoard,
            name,
            Some(point.step),
            point.time_ms,
            point.value,
        );
    }

    /// Returns whether a metric has this name.
    pub(super) fn has_metric(&self, name: &str) -> bool {
        self.lock().metrics.contains_key(name)
    }

    /// Writes a line to the log, once for each kind of problem.
    pub(super) fn note_once(&self, problem: &'static str, text: impl FnOnce() -> String) {
        self.lock().note_once(problem, text);
    }

    /// Like `note_once`, but also shows the message in the workload's status.
    pub(super) fn warn_once(&self, problem: &'static str, text: impl FnOnce() -> String) {
        self.lock().warn_once(problem, text);
    }

    /// Returns the last values for the command's record. Empty except on rank 0.
    pub(crate) fn last_values(&self) -> BTreeMap<String, f64> {
        self.lock().last_values()
    }

    /// Sends the last values to the leader if a report is due.
    pub(super) fn report_last_values(&self, now: Instant) {
        let mut inner = self.lock();
        let interval = (now.duration_since(inner.started_at) / 4)
            .clamp(REPORT_INTERVAL_RANGE.0, REPORT_INTERVAL_RANGE.1);
        let (previous_time, has_changed) = inner.last_report;
        if has_changed
            && previous_time
                .is_none_or(|previous_time| now.duration_since(previous_time) >= interval)
        {
            inner.last_report = (Some(now), false);
            inner.report(RankReport::Measured { metrics: inner.last_values() });
        }
    }

    /// Queues the new points for writing to disk.
    pub(crate) fn flush(&self) {
        self.lock().flush();
    }

    /// Closes the stream, even an empty one, because readers treat a missing stream as a gap.
    pub(crate) async fn finish(&self) {
        self.lock().report_verdicts(true);
        let spooler = self.lock().spooler.clone();
        spooler.wait_for_capacity().await;
        let mut inner = self.lock();
        // The end marker takes a sequence number of its own.
        inner.batch.end += 1;
        inner.batch.is_last = true;
        inner.flush();
    }
}

impl RecorderState {
    fn report(&self, report: RankReport) {
        self.ledger
            .report(&self.task, RankMessage { generation: self.generation_and_rank.0, report });
    }

    fn check_rules(&mut self, name: &str, step: Option<u64>, value: f64) {
        self.watcher.iter_mut().for_each(|watcher| watcher.observe_point(name, step, value));
        self.report_verdicts(false);
    }

    fn report_verdicts(&mut self, is_last: bool) {
        let Some(watcher) = &mut self.watcher else { return };
        let now_ms = self.started_at.elapsed().as_millis() as u64;
        let Some(report) = watcher.take_report(now_ms, is_last) else { return };

        if let RankReport::RulesEvaluated { verdicts, .. } = &report {
            let findings = verdicts.iter().filter(|verdict| verdict.state == RuleState::Found);
            findings.for_each(|finding| self.notes.add(finding.to_string()));
        }
        self.report(report);
    }

    fn note_once(
        &mut self,
        problem: &'static str,
        text: impl FnOnce() -> String,
    ) -> Option<String> {
        let text = self.logged_problems.insert(problem).then(text)?;
        self.notes.add(text.clone());
        Some(text)
    }

    fn warn_once(&mut self, problem: &'static str, text: impl FnOnce() -> String) {
        if let Some(text) = self.note_once(problem, text) {
            self.report(RankReport::Warning { text });
        }
    }

    /// Merges the last values. Explicitly logged values take precedence over TensorBoard's.
    fn last_values(&self) -> BTreeMap<String, f64> {
        let [explicit_values, scalars] = &self.latest_values;
        let scalars = scalars.iter().filter(|(name, _)| !explicit_values.contains_key(*name));
        let merged = explicit_values.iter().chain(scalars).take(MAX_LAST_VALUES);
        merged.map(|(name, value)| (name.clone(), *value)).collect()
    }

    fn update_last_value(&mut self, source: PointSource, name: &str, value: f64) {
        let (values, capacity) = match source {
            PointSource::TensorBoard => (&mut self.latest_values[1], MAX_LAST_TENSORBOARD_VALUES),
            _ => (&mut self.latest_values[0], MAX_LAST_VALUES),
        };

        if let Some(latest) = values.get_mut(name) {
            *latest = value;
        } else if self.generation_and_rank.1 == Rank(0)
            && values.len() < capacity
            && is_valid_name(name)
        {
            values.insert(name.to_owned(), value);
        } else {
            return;
        }
        self.last_report.1 = true;
    }

    /// Records a user's point. Returns false if it exceeds a limit, in which case it is counted in
    /// a gap.
    fn push_limited(
        &mut self,
        source: PointSource,
        name: &str,
        step: Option<u64>,
        time_ms: u64,
        value: f64,
    ) -> bool {
        let Some(reason) = self.check_limits(name) else {
            let (generation, rank) = self.generation_and_rank;
            self.push(source, name, generation, rank, Measurement { step, time_ms, value });
            return true;
        };

        self.batch.end += 1;
        match self.batch.gaps.iter_mut().find(|gap| gap.reason == reason) {
            Some(gap) => {
                (gap.point_count, gap.to_ms) = (gap.point_count + 1, gap.to_ms.max(time_ms))
            }
            None => {
                let from_ms = time_ms;
                let to_ms = time_ms;
                let reason = reason.to_owned();
                self.batch.gaps.push(Gap { point_count: 1, from_ms, to_ms, reason });
            }
        }
        false
    }

    /// Returns the reason if the next point of `name` must be dropped. Otherwise counts the point
    /// against the rate limit and returns `None`.
    fn check_limits(&mut self, name: &str) -> Option<&'static str> {
        let is_new = !self.metrics.contains_key(name);
        if is_new && !is_valid_name(name) {
            self.warn_once("name", || {
                format!(
                    "the metric {} is not kept: expected a name of 1 to {MAX_NAME_BYTES} bytes without control characters",
                    quote_excerpt(name)
                )
            });
            return Some("their names are empty, too long or have control characters");
        }

        if is_new && self.user_metric_count >= MAX_METRIC_NAMES {
            self.warn_once("names", || {
                format!(
                    "a process can have at most {MAX_METRIC_NAMES} metric names, so {} and later \
                     new names are dropped; put numbers that change into the step, not into the \
                     name",
                    quote_excerpt(name)
                )
            });
            return Some("the process has too many distinct names of metrics");
        }

        let (tokens, previous_time) = self.token_bucket;
        let now = Instant::now();
        let tokens = (tokens
            + now.duration_since(previous_time).as_secs_f64() * MAX_POINTS_PER_SECOND)
            .min(MAX_BURST_POINTS);
        if tokens < 1.0 {
            self.warn_once("rate", || {
                format!(
                    "some metric points were dropped: a process can write {MAX_BURST_POINTS} at \
                     once and then {MAX_POINTS_PER_SECOND} per second; write them less often"
                )
            });
            return Some("the process wrote points too fast");
        }

        self.token_bucket = (tokens - 1.0, now);
        None
    }

    fn push(
        &mut self,
        source: PointSource,
        name: &str,
        generation: Generation,
        rank: Rank,
        measurement: Measurement,
    ) {
        let Measurement { step, time_ms, value } = measurement;
        self.check_rules(name, step, value);

        let metric = match self.metrics.get_mut(name) {
            Some(metric) => metric,
            None => {
                self.user_metric_count += usize::from(source != PointSource::BuiltIn);
                let metric = Metric { source, count: 0, series: Vec::new() };
                self.metrics.entry(name.to_owned()).or_insert(metric)
            }
        };

        let has_implicit_step = step.is_none();
        metric.count += u64::from(has_implicit_step);
        let point = Point { step: step.unwrap_or(metric.count), time_ms, value };
        let has_same_label = |Series { label, .. }: &&mut Series| {
            label.generation == generation
                && label.rank == rank
                && label.has_implicit_steps == has_implicit_step
        };
        match metric.series.iter_mut().find(has_same_label) {
            Some(series) => series.push(point),
            None => {
                let name = name.to_owned();
                let mut series = Series::new(SeriesLabel {
                    name,
                    generation,
                    rank,
                    has_implicit_steps: has_implicit_step,
                });
                series.push(point);
                metric.series.push(series);
            }
        }

        let first_source = metric.source;
        if first_source != source {
            self.note_once("mixed", || {
                let name = quote_excerpt(name);
                let first = first_source.name();
                let second = source.name();
                format!("the metric {name} has points from {first} and from {second}; give them different names")
            });
        }

        self.batch.end += 1;
        if self.batch.end - self.batch.first >= MAX_BATCH_POINTS {
            self.flush();
        }
    }

    fn flush(&mut self) {
        let end = self.batch.end;
        if end == self.batch.first {
            return;
        }

        let next_batch = Segment { first: end, end, ..Segment::default() };
        let mut batch = std::mem::replace(&mut self.batch, next_batch);
        batch.series = self.metrics.values_mut().flat_map(|it| it.series.drain(..)).collect();
        self.spooler.try_queue_points(&self.task, batch);
    }
}

fn is_valid_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control)
}

/// Quotes the start of a user's string for a message.
pub(super) fn quote_excerpt(text: &str) -> String {
    let start = &text[..text.floor_char_boundary(80)];
    format!("`{}{}`", start.escape_debug(), if start.len() < text.len() { "…" } else { "" })
}

fn step_values(step: &StepMetrics) -> impl Iterator<Item = (&'static str, f64)> {
    let gpu = step.gpu.as_deref();
    let optional = [
        ("train:loss", step.loss),
        ("train:accuracy", step.accuracy),
        ("train:learning_rate", step.learning_rate),
        ("train:gradient_norm", step.gradient_norm),
        ("train:gpu_tflops", gpu.and_then(|gpu| gpu.tflops)),
        ("train:gpu_peak_percent", gpu.and_then(|gpu| Some(gpu.peak_fraction? * 100.0))),
        ("train:gpu_memory_bytes", gpu.map(|gpu| gpu.memory_bytes as f64)),
        ("train:gpu_total_memory_bytes", gpu.map(|gpu| gpu.total_memory_bytes as f64)),
    ];
    let optional = optional.into_iter().filter_map(|(name, value)| Some((name, value?)));

    let required = [
        ("train:epoch", step.epoch),
        ("train:samples_per_second", step.samples_per_second),
        ("train:step_seconds", step.time.total),
        ("train:data_seconds", step.time.data),
        ("train:compute_seconds", step.time.compute),
        ("train:communication_seconds", step.time.communication),
        ("train:checkpoint_seconds", step.time.checkpoint),
    ];

    let tokens = ("train:tokens_per_second", step.tokens_per_second);
    optional.chain(required).chain(Some(tokens).filter(|(_, value)| *value > 0.0))
}
