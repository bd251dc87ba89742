//! Schedules, which start a job, command or pipeline at recurring times.
//!
//! Invariant: a due time is removed from the status in the same transaction that submits its run,
//! so it runs once even if the leader changes.

mod cron;
pub(crate) mod times;

use api::records::{Desired, Phase, Reference};
use api::spec::command::SourceId;
use api::units::Span;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(super) use self::times::in_utc;
pub use self::times::{Times, Timing, TimingError};
use super::child::Child;
use super::kind::{Action, Kind, Plan, RecordOf, Row};
use super::starter::{self, Facts, Overlap, Pass, RUNS_MAX, Runs};
use super::view::View;
use crate::decision::{Millis, Refusal};
use crate::text::count;

/// The tag on a run that names its schedule.
pub const SCHEDULE_TAG: &str = "schedule";
/// The tag that holds a run's scheduled time.
pub const TIME_TAG: &str = "scheduled-for";
/// The environment variable that gives a command its scheduled time.
const TIME_VARIABLE: &str = "CLUSTER_SCHEDULED_TIME";
/// A time that is overdue by more than this was missed in an outage. A leader change takes much
/// less.
const LATE_MS: u64 = 60_000;
/// Maximum number of missed times that are examined and counted after one outage.
const COUNTED_MAX: usize = 1_000;

/// The specification of a schedule: what to run, and when.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScheduleSpec {
    /// The template for each run. Jobs and commands all share its name, so their models are
    /// versions of one model.
    pub run: Child,
    /// The run parameters that receive the scheduled time, as `time` (local) or `utc`.
    #[serde(default, skip_serializing_if = "Pass::is_empty")]
    pub pass: Pass,
    /// A cron expression.
    pub cron: Option<String>,
    /// The interval between runs, as an alternative to `cron`.
    pub every: Option<Span>,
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
    pub missed: Missed,
    /// How to handle a due time while the previous run is still active.
    #[serde(default)]
    pub overlap: Overlap,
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
    pub fn timing(&self) -> Timing<'_> {
        let [cron, at, start, end] =
            [&self.cron, &self.at, &self.start, &self.end].map(Option::as_deref);
        Timing { cron, every: self.every, at, start, end, zone: &self.time_zone }
    }

    /// Parses the timing settings. The error is a message for the user.
    pub fn times(&self) -> Result<Times, TimingError> {
        Times::parse(self.timing())
    }
}

/// How to handle times missed while the cluster was down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Missed {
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
    /// The times whose runs wait for their turn.
    pub waiting_ms: Vec<u64>,
    /// The active runs and run counters.
    #[serde(flatten)]
    pub runs: Runs,
    /// The number of times that got no run because the cluster was down.
    pub missed: u64,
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
    const FIRST: [&'static str; 2] = [
        "A schedule starts a job, a command or a pipeline at regular times.",
        "cluster schedule submit job.toml --cron @daily",
    ];
    type Spec = ScheduleSpec;
    type Status = ScheduleStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        let spec = &record.spec;
        let times = spec.times().map_err(|error| Refusal::Invalid(error.to_string()))?;
        let refuse = |text: &str| Err(Refusal::Invalid(text.into()));

        // Validate only on change, so that a schedule whose pipeline was deleted can still be
        // paused.
        if former.is_none_or(|it| (&it.spec.run, &it.spec.pass) != (&spec.run, &spec.pass)) {
            let has_fact = |fact: &str| match fact {
                "time" | "utc" => Ok(()),
                _ => Err("expected time or utc".to_owned()),
            };
            starter::check(&spec.run, &spec.pass, has_fact, view)?;
        }
        if (spec.missed, spec.overlap) == (Missed::All, Overlap::Replace) {
            return refuse(
                "the runs for missed times would replace each other: change one of the two rules",
            );
        }

        let (timing, now) = (spec.timing(), view.now.0);
        if former.is_some_and(|former| former.spec.timing() == timing) {
            record.status.next_ms = record.status.next_ms.or_else(|| times.after(now));
            return Ok(());
        }

        // Accept a start time that has just passed: a client that means "now" read its clock a
        // moment ago.
        let first = times.first().filter(|first| first + LATE_MS >= now);
        record.status.next_ms = first.or_else(|| times.after(now));
        if record.status.next_ms.is_none() {
            return refuse(&match (timing.cron, timing.start.or(timing.end)) {
                (Some(cron), None) => {
                    format!("the cron expression `{cron:.80}` matches no time in the future")
                }
                _ => format!("the schedule {timing} has no time in the future"),
            });
        }
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let status = &record.status;
        let mut columns = status.runs.columns();
        columns.extend(status.next_ms.and_then(in_utc).map(|next| ("next".into(), next.into())));
        Row::new(status.phase, &status.reason, record.created_ms, status.ended_ms).with(columns)
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        record.spec.run.sources()
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        let (spec, status, now) = (&record.spec, &mut record.status, view.now.0);
        status.runs.follow(view);
        let times = match (record.desired, spec.times()) {
            (Desired::Running, Ok(times)) => times,
            (Desired::Running, Err(reason)) => {
                return end(status, Phase::Failed, reason.to_string(), now);
            }
            _ => {
                status.runs.running.retain(|_| spec.request.is_none());
                let (phase, reason) = status.runs.stopping();
                return end(status, phase, reason, now);
            }
        };

        if spec.paused {
            status.next_ms = None;
        }
        take_due(spec, status, &times, now);
        if std::mem::replace(&mut status.triggers, spec.triggers) < spec.triggers {
            status.waiting_ms.extend((status.waiting_ms.len() < RUNS_MAX).then_some(now));
        }

        let mut plan = Plan { wake: status.next_ms.map(Millis), ..Plan::default() };
        if !status.waiting_ms.is_empty() && status.runs.make_room(spec.overlap, &mut plan) {
            let time = status.waiting_ms.remove(0);
            let run =
                view.refusal.clone().map_or_else(|| run(spec, &record.id, &times, time, view), Err);
            status.runs.started += u64::from(run.is_ok());
            match run {
                Ok(Child::Record(apply)) if spec.request.is_some() => {
                    let id = super::named(&apply.kind)
                        .and_then(|it| it.id(&apply.name, &apply.spec, view).ok());
                    status
                        .runs
                        .running
                        .extend(id.map(|id| Reference { kind: apply.kind.clone(), id }));
                    plan.actions.push(Action::ApplyUnowned(apply));
                }
                Ok(run) => plan.actions.push(run.into()),
                Err(why) => {
                    let reason = format!("the run for {} was refused: {why}", times.show(time));
                    status.runs.refuse(&reason, now);
                }
            }
        }

        let is_idle = status.runs.running.is_empty()
            && plan.actions.is_empty()
            && status.waiting_ms.is_empty();
        let next = match status.next_ms {
            Some(next) => format!("the next run is at {}", times.show(next)),
            None if spec.paused => "paused".into(),
            None if is_idle => {
                let then = spec.request.as_ref().map(|request| &request["ActionAfterCompletion"]);
                let plan = end(status, Phase::Succeeded, "it has no more times".into(), now);
                return Plan { is_over: then.is_some_and(|it| it == "DELETE"), ..plan };
            }
            None => "it has no more times".into(),
        };

        (status.phase, status.ended_ms) = (Phase::Running, None);
        status.reason = match status.waiting_ms.len() {
            0 => next,
            runs => format!("{} waiting; {next}", count(runs, "run")),
        };
        plan
    }
}

/// Queues a run for each due time, or counts that time as missed or overlapped.
fn take_due(spec: &ScheduleSpec, status: &mut ScheduleStatus, times: &Times, now: u64) {
    let Some(first) = status.next_ms.filter(|next| *next <= now) else { return };
    let due: Vec<u64> = times.back(first, now).take(COUNTED_MAX).collect();
    let is_late = now - first > LATE_MS || (spec.missed == Missed::All && due.len() > 1);

    for (newer, time) in due.iter().copied().enumerate().rev() {
        let is_wanted = match spec.missed {
            Missed::Skip => !is_late,
            Missed::Latest => !is_late || newer == 0,
            Missed::All => newer < RUNS_MAX,
        };
        let waiting = status.waiting_ms.len();
        let has_room = match spec.overlap {
            _ if is_late && spec.missed == Missed::All => waiting < RUNS_MAX,
            Overlap::Skip => status.runs.running.len() + waiting == 0,
            Overlap::Wait | Overlap::Replace => waiting == 0,
            Overlap::Allow => waiting < RUNS_MAX,
        };

        match (is_wanted, has_room) {
            (false, _) => status.missed += 1,
            (true, false) => status.runs.overlapped += 1,
            (true, true) => status.waiting_ms.push(time),
        }
    }

    status.next_ms = times.after(due.first().copied().unwrap_or(now));
}

/// Builds the run for a scheduled time.
fn run(
    spec: &ScheduleSpec,
    id: &str,
    times: &Times,
    time: u64,
    view: &View<'_>,
) -> Result<Child, String> {
    let (shown, utc) = (times.show(time), in_utc(time).unwrap_or_default());
    let facts = Facts::from([("time".into(), shown.clone().into()), ("utc".into(), utc.into())]);
    let tags = [(SCHEDULE_TAG.to_owned(), id.to_owned()), (TIME_TAG.to_owned(), shown.clone())];
    let run = starter::run(&spec.run, &spec.pass, &facts, TIME_VARIABLE, shown, view)?;
    Ok(run.tagged(tags.into()))
}

/// Stops the schedule from starting further runs.
fn end(status: &mut ScheduleStatus, phase: Phase, reason: String, now: u64) -> Plan {
    (status.phase, status.reason, status.next_ms) = (phase, reason, None);
    status.waiting_ms.clear();
    status.ended_ms = status.ended_ms.or(Some(now)).filter(|_| phase.is_terminal());
    Plan::default()
}
