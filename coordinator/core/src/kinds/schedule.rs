//! Schedules, which start a job, a command (a user program) or a pipeline at recurring times.
//!
//! Invariant: a due time is removed from the status in the same transaction that submits its run,
//! so it runs once even if the leader changes.

mod cron;
pub(crate) mod times;

use api::records::{DesiredState, Phase, RecordRef};
use api::spec::command::SourceId;
use api::units::TimeSpan;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(super) use self::times::format_utc;
pub use self::times::{ScheduleTimes, ScheduleTiming, TimingError};
use super::child::ChildSpec;
use super::hooks::KindHooks;
use super::kind::{ChildAction, Kind, ListRow, ReconcilePlan, RecordOf};
use super::starter::{
    self, EventFields, MAX_CONCURRENT_RUNS, OverlapPolicy, ParameterBindings, RunTracker,
};
use super::view::ReconcileView;
use crate::decision::{Millis, Rejection};
use crate::text::format_count;

/// The tag on a run that names its schedule.
pub const SCHEDULE_TAG: &str = "schedule";
/// The tag that holds a run's scheduled time.
pub const TIME_TAG: &str = "scheduled-for";
/// The environment variable that gives a command its scheduled time.
const TIME_VARIABLE: &str = "CLUSTER_SCHEDULED_TIME";
/// A run that is overdue by more than this counts as missed in an outage. A leader change is much
/// shorter, so it causes no missed runs.
const MISSED_AFTER_MS: u64 = 60_000;
/// Maximum number of missed times that are examined and counted after one outage.
const MAX_MISSED_COUNTED: usize = 1_000;

/// The specification of a schedule: what to run, and when.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScheduleSpec {
    /// The template for each run. Every job or command started from it has the template's name, so
    /// the models that they produce are versions of one model.
    pub run: ChildSpec,
    /// The run parameters that receive the scheduled time, as `time` (local) or `utc`.
    #[serde(default, skip_serializing_if = "ParameterBindings::is_empty")]
    #[serde(rename = "pass")]
    pub bindings: ParameterBindings,
    /// A cron expression.
    pub cron: Option<String>,
    /// The interval between runs, as an alternative to `cron`.
    pub every: Option<TimeSpan>,
    /// A single run time, as an alternative to `cron`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// The earliest run time. An interval schedule first runs at this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start: Option<String>,
    /// The latest run time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<String>,
    /// The time zone, such as `Europe/Berlin`.
    pub time_zone: String,
    /// How to handle times missed while the cluster was down.
    #[serde(default)]
    pub missed: MissedRunPolicy,
    /// How to handle a due time while the previous run is still active.
    #[serde(default)]
    pub overlap: OverlapPolicy,
    /// Whether scheduled times are skipped.
    #[serde(default)]
    pub paused: bool,
    /// How many extra runs users have triggered manually.
    #[serde(default)]
    pub triggers: u64,
    /// The AWS request that created the schedule. If set, runs are not children and outlive the
    /// schedule, as on AWS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

impl ScheduleSpec {
    /// Returns the settings that determine when the schedule is due.
    pub fn timing(&self) -> ScheduleTiming<'_> {
        let [cron, at, start, end] =
            [&self.cron, &self.at, &self.start, &self.end].map(Option::as_deref);
        ScheduleTiming { cron, every: self.every, at, start, end, zone: &self.time_zone }
    }

    /// Parses the timing settings. The error is a message for the user.
    pub fn parse_schedule(&self) -> Result<ScheduleTimes, TimingError> {
        ScheduleTimes::parse(self.timing())
    }
}

/// How to handle times missed while the cluster was down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MissedRunPolicy {
    /// Skip the missed times.
    Skip,
    /// Start one run for all missed times.
    #[default]
    Latest,
    /// Start a run for each missed time.
    All,
}

/// The status of a schedule.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScheduleStatus {
    /// Running, even while paused, until the schedule is stopped or has no more times.
    pub phase: Phase,
    /// One sentence on what the schedule is doing.
    pub reason: String,
    /// The next scheduled time.
    pub next_ms: Option<u64>,
    /// The scheduled times of the runs that are due but have not started yet.
    pub waiting_ms: Vec<u64>,
    /// The active runs and run counters.
    #[serde(flatten)]
    pub runs: RunTracker,
    /// The number of times that got no run because the cluster was down.
    #[serde(rename = "missed")]
    pub missed_count: u64,
    /// The last value of the specification's `triggers` that was handled.
    pub triggers: u64,
    /// When the schedule ended.
    pub ended_ms: Option<u64>,
}

/// The record kind for schedules.
#[derive(Debug)]
pub struct Schedule;

impl Kind for Schedule {
    const NAME: &'static str = "schedule";
    const COLUMNS: &'static [&'static str] = &["next", "runs", "last"];
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "A schedule starts a job, a command or a pipeline periodically.",
        "cluster schedule submit job.toml --cron @daily",
    ];
    const HOOKS: &'static KindHooks =
        &KindHooks { has_independent_children: true, ..KindHooks::NONE };
    type Spec = ScheduleSpec;
    type Status = ScheduleStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let spec = &record.spec;
        let times = spec.parse_schedule().map_err(|error| Rejection::Invalid(error.to_string()))?;
        let reject = |text: &str| Err(Rejection::Invalid(text.into()));

        // Validate only on change, so that a schedule whose pipeline was deleted can still be
        // paused.
        if previous
            .is_none_or(|it| (&it.spec.run, &it.spec.bindings) != (&spec.run, &spec.bindings))
        {
            let check_field = |field: &str| match field {
                "time" | "utc" => Ok(()),
                _ => Err("expected time or utc".to_owned()),
            };
            starter::check_template(&spec.run, &spec.bindings, check_field, view)?;
        }
        if (spec.missed, spec.overlap) == (MissedRunPolicy::All, OverlapPolicy::Replace) {
            return reject(
                "the runs for missed times would replace each other: change the missed-run or overlap policy",
            );
        }

        let timing = spec.timing();
        let now = view.now.0;
        if previous.is_some_and(|previous| previous.spec.timing() == timing) {
            record.status.next_ms = record.status.next_ms.or_else(|| times.next_after(now));
            return Ok(());
        }

        // Accept a start time that has just passed: a client that means "now" read its clock a
        // moment ago.
        let first = times.interval_start().filter(|first| first + MISSED_AFTER_MS >= now);
        record.status.next_ms = first.or_else(|| times.next_after(now));
        if record.status.next_ms.is_none() {
            return reject(&match (timing.cron, timing.start.or(timing.end)) {
                (Some(cron), None) => {
                    format!("the cron expression `{cron:.80}` matches no time in the future")
                }
                _ => format!("the schedule {timing} has no future run time"),
            });
        }
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let status = &record.status;
        let mut columns = status.runs.columns();
        columns
            .extend(status.next_ms.and_then(format_utc).map(|next| ("next".into(), next.into())));
        ListRow::new(status.phase, &status.reason, record.created_ms, status.ended_ms)
            .with_columns(columns)
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        record.spec.run.sources()
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        let spec = &record.spec;
        let status = &mut record.status;
        let now = view.now.0;
        status.runs.refresh(view);
        let times = match (record.desired_state, spec.parse_schedule()) {
            (DesiredState::Running, Ok(times)) => times,
            (DesiredState::Running, Err(reason)) => {
                return finish(status, Phase::Failed, reason.to_string(), now);
            }
            _ => {
                // The runs of an AWS schedule outlive it, so do not wait for them to stop.
                status.runs.running.retain(|_| spec.request.is_none());
                let (phase, reason) = status.runs.stop_state();
                return finish(status, phase, reason, now);
            }
        };

        if spec.paused {
            status.next_ms = None;
        }
        queue_due_runs(spec, status, &times, now);
        // Queue a run if a user has triggered one manually.
        if std::mem::replace(&mut status.triggers, spec.triggers) < spec.triggers {
            status
                .waiting_ms
                .extend((status.waiting_ms.len() < MAX_CONCURRENT_RUNS).then_some(now));
        }

        let mut plan =
            ReconcilePlan { wake_at: status.next_ms.map(Millis), ..ReconcilePlan::default() };
        if !status.waiting_ms.is_empty() && status.runs.prepare_start(spec.overlap, &mut plan) {
            let time = status.waiting_ms.remove(0);
            let run = view
                .rejection
                .clone()
                .map_or_else(|| build_run(spec, &record.id, &times, time, view), Err);
            status.runs.started_count += u64::from(run.is_ok());
            match run {
                Ok(ChildSpec::Record(apply)) if spec.request.is_some() => {
                    let id = super::by_name(&apply.kind)
                        .and_then(|it| it.id(&apply.name, &apply.spec, view).ok());
                    status
                        .runs
                        .running
                        .extend(id.map(|id| RecordRef { kind: apply.kind.clone(), id }));
                    plan.actions.push(ChildAction::ApplyUnowned(apply));
                }
                Ok(run) => plan.actions.push(run.into()),
                Err(error) => {
                    let reason =
                        format!("the run for {} was refused: {error}", times.format_local(time));
                    status.runs.record_rejection(&reason, now);
                }
            }
        }

        let is_idle = status.runs.running.is_empty()
            && plan.actions.is_empty()
            && status.waiting_ms.is_empty();
        let next = match status.next_ms {
            Some(next) => format!("the next run is at {}", times.format_local(next)),
            None if spec.paused => "paused".into(),
            None if is_idle => {
                let completion_action =
                    spec.request.as_ref().map(|request| &request["ActionAfterCompletion"]);
                let plan = finish(status, Phase::Succeeded, "no scheduled runs remain".into(), now);
                return ReconcilePlan {
                    remove_record: completion_action.is_some_and(|it| it == "DELETE"),
                    ..plan
                };
            }
            None => "no scheduled runs remain".into(),
        };

        status.phase = Phase::Running;
        status.ended_ms = None;
        status.reason = match status.waiting_ms.len() {
            0 => next,
            runs => format!("{} waiting; {next}", format_count(runs, "run")),
        };
        plan
    }
}

/// Queues a run for each due time, or counts that time as missed or overlapped.
fn queue_due_runs(
    spec: &ScheduleSpec,
    status: &mut ScheduleStatus,
    times: &ScheduleTimes,
    now: u64,
) {
    let Some(first) = status.next_ms.filter(|next| *next <= now) else { return };
    let due_times: Vec<u64> = times.iter_backwards(first, now).take(MAX_MISSED_COUNTED).collect();
    let is_late = now - first > MISSED_AFTER_MS
        || (spec.missed == MissedRunPolicy::All && due_times.len() > 1);

    for (newer_count, time) in due_times.iter().copied().enumerate().rev() {
        let should_run = match spec.missed {
            MissedRunPolicy::Skip => !is_late,
            MissedRunPolicy::Latest => !is_late || newer_count == 0,
            MissedRunPolicy::All => newer_count < MAX_CONCURRENT_RUNS,
        };
        let waiting = status.waiting_ms.len();
        let can_queue = match spec.overlap {
            _ if is_late && spec.missed == MissedRunPolicy::All => waiting < MAX_CONCURRENT_RUNS,
            OverlapPolicy::Skip => status.runs.running.len() + waiting == 0,
            OverlapPolicy::Wait | OverlapPolicy::Replace => waiting == 0,
            OverlapPolicy::Allow => waiting < MAX_CONCURRENT_RUNS,
        };

        match (should_run, can_queue) {
            (false, _) => status.missed_count += 1,
            (true, false) => status.runs.overlap_skips += 1,
            (true, true) => status.waiting_ms.push(time),
        }
    }

    status.next_ms = times.next_after(due_times.first().copied().unwrap_or(now));
}

/// Builds the run for a scheduled time.
fn build_run(
    spec: &ScheduleSpec,
    id: &str,
    times: &ScheduleTimes,
    time: u64,
    view: &ReconcileView<'_>,
) -> Result<ChildSpec, String> {
    let local_time = times.format_local(time);
    let utc = format_utc(time).unwrap_or_default();
    let event_fields =
        EventFields::from([("time".into(), local_time.clone().into()), ("utc".into(), utc.into())]);
    let tags =
        [(SCHEDULE_TAG.to_owned(), id.to_owned()), (TIME_TAG.to_owned(), local_time.clone())];
    let run = starter::build_run(
        &spec.run,
        &spec.bindings,
        &event_fields,
        TIME_VARIABLE,
        local_time,
        view,
    )?;
    Ok(run.with_tags(tags.into()))
}

/// Stops the schedule from starting further runs.
fn finish(status: &mut ScheduleStatus, phase: Phase, reason: String, now: u64) -> ReconcilePlan {
    status.phase = phase;
    status.reason = reason;
    status.next_ms = None;
    status.waiting_ms.clear();
    status.ended_ms = status.ended_ms.or(Some(now)).filter(|_| phase.is_terminal());
    ReconcilePlan::default()
}
