//! Schedules: a job, a command or a pipeline that is started again and again.
//!
//! Invariant: a time leaves the status in the transaction that submits its run, so it runs once, whoever leads.

mod cron;
pub(crate) mod times;

use api::records::{Desired, Phase, Reference};
use api::spec::command::SourceId;
use api::units::Span;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(super) use self::times::in_utc;
pub use self::times::{Times, Timing};
use super::child::Child;
use super::kind::{Action, Kind, Plan, RecordOf, Row};
use super::starter::{self, Facts, Overlap, Pass, RUNS_MAX, Runs};
use super::view::View;
use crate::decision::{Millis, Refusal};
use crate::text::count;

/// The tag with which a run names its schedule.
pub const SCHEDULE_TAG: &str = "schedule";
/// The tag with the time for which a run was due.
pub const TIME_TAG: &str = "scheduled-for";
/// The same for the program of a command.
const TIME_VARIABLE: &str = "CLUSTER_SCHEDULED_TIME";
/// If a time has not been seen for so long, the cluster did not run. A change of leader takes much less.
const LATE_MS: u64 = 60_000;
/// Of one outage, so many times are looked at and counted.
const COUNTED_MAX: usize = 1_000;

/// What to run, and when.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScheduleSpec {
    /// The template of its runs. Jobs and commands all have its name, so their models are versions of one model.
    pub run: Child,
    /// Which parameters of a run get its `time`, or the same in `utc`.
    #[serde(default, skip_serializing_if = "Pass::is_empty")]
    pub pass: Pass,
    /// A cron expression.
    pub cron: Option<String>,
    /// Or the time between two runs.
    pub every: Option<Span>,
    /// Or its only time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// It has no earlier times. A rate begins with this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start: Option<String>,
    /// It has no later times.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<String>,
    /// Such as `Europe/Berlin`.
    pub time_zone: String,
    /// What happens to times at which the cluster did not run.
    #[serde(default)]
    pub missed: Missed,
    /// What happens to a time at which the last run has not ended.
    #[serde(default)]
    pub overlap: Overlap,
    /// Its times do not count.
    #[serde(default)]
    pub paused: bool,
    /// How many runs users have asked for besides its times.
    #[serde(default)]
    pub triggers: u64,
    /// The request of AWS's API that has made it. As on AWS, its runs are then no children: they outlive it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

impl ScheduleSpec {
    /// What says when it is due.
    pub fn timing(&self) -> Timing<'_> {
        let [cron, at, start, end] =
            [&self.cron, &self.at, &self.start, &self.end].map(Option::as_deref);
        Timing { cron, every: self.every, at, start, end, zone: &self.time_zone }
    }

    /// Its times. The error is a message for the user.
    pub fn times(&self) -> Result<Times, String> {
        Times::parse(self.timing())
    }
}

/// What happens to times at which the cluster did not run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Missed {
    /// They are left out.
    Skip,
    /// One run makes up for all of them.
    #[default]
    Latest,
    /// Each gets its run.
    All,
}

/// What has become of the times.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScheduleStatus {
    /// Running, also while it is paused, until it is stopped or has no more times.
    pub phase: Phase,
    /// What it does, in one sentence.
    pub reason: String,
    /// Its next time.
    pub next_ms: Option<u64>,
    /// The times whose runs wait for their turn.
    pub waiting_ms: Vec<u64>,
    /// What has become of the runs.
    #[serde(flatten)]
    pub runs: Runs,
    /// Times without a run, because the cluster did not run.
    pub missed: u64,
    /// The last of `triggers` that it has seen.
    pub triggers: u64,
    /// When the schedule ended.
    pub ended_ms: Option<u64>,
}

/// The kind.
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
        let times = spec.times().map_err(Refusal::Invalid)?;
        let refuse = |text: &str| Err(Refusal::Invalid(text.into()));
        // It must be possible to pause one whose pipeline is gone.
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
        // A client that means "now" has read its clock a moment ago.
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
            (Desired::Running, Err(reason)) => return end(status, Phase::Failed, reason, now),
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

/// Decides for each time that has come whether it gets a run.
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

/// The run for a time.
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
    let run = starter::run(&spec.run, &spec.pass, &facts, (TIME_VARIABLE, shown), view)?;
    Ok(run.tagged(tags.into()))
}

/// The schedule starts no more runs.
fn end(status: &mut ScheduleStatus, phase: Phase, reason: String, now: u64) -> Plan {
    (status.phase, status.reason, status.next_ms) = (phase, reason, None);
    status.waiting_ms.clear();
    status.ended_ms = status.ended_ms.or(Some(now)).filter(|_| phase.is_terminal());
    Plan::default()
}
