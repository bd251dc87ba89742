//! What the record of a monitor contains.

use api::ids::Name;
use api::records::Phase;
use api::spec::command::CommandSpec;
use api::units::Span;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::kinds::alarm::State;
use crate::kinds::analysis::{Cursor, HOUR_MS, Outcome, Source};
use crate::kinds::child::Child;
use crate::kinds::schedule::{Times, Timing};

/// The channel in which an execution finds the baseline that its monitor has computed.
pub const BASELINE: &str = "baseline";

/// What to watch, and when.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MonitorSpec {
    /// What its program checks.
    pub subject: Subject,
    /// Whose requests it reads.
    pub input: Input,
    /// The folder to which labels are sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(serialize_with = "api::spec::address::read")]
    pub labels: Option<String>,
    /// How long after its request a label can come.
    #[serde(default = "week")]
    pub labels_within: Span,
    /// What computes the baseline; absent: the command has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub baseline: Option<Baseline>,
    /// The template of the commands of its executions.
    pub command: CommandSpec,
    /// Whether they ask the model that the endpoint serves at that time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub asks_model: bool,
    /// The folder for the results of all monitors, which are in `ENDPOINT/MONITOR`.
    #[serde(serialize_with = "api::spec::address::written")]
    pub output: String,
    /// A cron expression.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cron: Option<String>,
    /// Or the time between two runs. Without both, it runs only when a user asks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<Span>,
    /// That of the cron expression; absent: UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Its windows are these hours; absent: what is new since the last run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offsets: Option<Offsets>,
    /// When its alarm is raised.
    #[serde(default)]
    pub alert: Alert,
    /// What starts then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_violation: Option<Child>,
    /// Its times do not count.
    #[serde(default)]
    pub paused: bool,
    /// The request of SageMaker's API that has made it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
    /// Only in a request: one more run is due.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_now: bool,
    /// Only in a request: the baseline is computed again, because its data or the model may have changed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub renews_baseline: bool,
}

fn week() -> Span {
    Span::seconds(7 * 86_400)
}

impl MonitorSpec {
    /// One without times, labels or a baseline of its own.
    pub fn new(subject: Subject, input: Input, command: CommandSpec, output: String) -> Self {
        let (labels, baseline, cron, every, time_zone, offsets) = Default::default();
        let (alert, on_violation, request) = Default::default();
        let [asks_model, paused, runs_now, renews_baseline] = [false; 4];
        Self {
            subject,
            input,
            labels,
            labels_within: week(),
            baseline,
            command,
            asks_model,
            output,
            cron,
            every,
            time_zone,
            offsets,
            alert,
            on_violation,
            paused,
            request,
            runs_now,
            renews_baseline,
        }
    }

    /// What says when it is due.
    pub fn timing(&self) -> Timing<'_> {
        let zone = self.time_zone.as_deref().unwrap_or("UTC");
        Timing { cron: self.cron.as_deref(), every: self.every, zone, ..Timing::default() }
    }

    /// Its times, if it has some. The error is a message for the user.
    pub fn times(&self) -> Result<Option<Times>, String> {
        let has_times = self.cron.is_some() || self.every.is_some();
        has_times.then(|| Times::parse(self.timing())).transpose()
    }

    /// "every 1h".
    pub fn when(&self) -> String {
        match self.times() {
            Ok(None) => "on request".into(),
            _ => self.timing().to_string(),
        }
    }
}

/// What a monitor checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Subject {
    /// The types, the completeness and the distributions of the columns.
    #[default]
    Data,
    /// How right the answers are.
    Quality,
    /// Whether the answers differ between groups.
    Bias,
    /// Which columns decide the answers.
    Attributions,
}

impl Subject {
    /// As in options and records.
    pub fn name(self) -> &'static str {
        ["data", "quality", "bias", "attributions"][self as usize]
    }

    /// The end of the namespace of its metrics in CloudWatch.
    pub(super) fn namespace(self) -> &'static str {
        ["data-metrics", "model-metrics", "bias-metrics", "explainability-metrics"][self as usize]
    }
}

/// Whose requests a monitor reads.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Input {
    /// Those that an endpoint captures.
    Endpoint(Name),
    /// The files of the batch transforms that capture to this folder.
    Batches(String),
}

impl Input {
    /// The endpoint, if it is one.
    pub fn endpoint(&self) -> Option<&Name> {
        match self {
            Self::Endpoint(name) => Some(name),
            Self::Batches(_) => None,
        }
    }
}

/// What computes a baseline.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Baseline {
    /// The program.
    pub command: CommandSpec,
    /// Whether it asks the model of the endpoint.
    #[serde(default)]
    pub asks_model: bool,
}

/// How long before the time of a run its window begins and ends.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs, reason = "the names say it")]
pub struct Offsets {
    pub start: Span,
    pub end: Span,
}

/// The alarm is raised while so many of the last runs with data have found violations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs, reason = "see above")]
pub struct Alert {
    pub violations: usize,
    pub of_last: usize,
}

impl Default for Alert {
    fn default() -> Self {
        Self { violations: 1, of_last: 1 }
    }
}

/// What a monitor has found.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MonitorStatus {
    /// Starting while it computes its baseline, and failed if it could not. Then running, also while it is paused.
    pub phase: Phase,
    /// What it does, in one sentence.
    pub reason: String,
    /// The state that it gives its alarm.
    pub alarm: State,
    /// The columns or metrics with violations in the last run that had data.
    pub drifting: String,
    /// The last run.
    pub last: Option<Last>,
    /// Whether each of the last runs with data has found violations, the oldest first.
    pub recent: Vec<bool>,
    /// The number of runs that have ended.
    pub runs: u64,
    /// Its next time.
    pub next_ms: Option<u64>,
    /// The id of the analysis that has not ended.
    pub running: Option<String>,
    /// That analysis has another baseline, program or input than the monitor has now.
    pub is_outdated: bool,
    /// The id of the analysis that has computed its baseline, and the folder with its files.
    pub baseline: Option<(String, String)>,
    /// Since when it has this baseline.
    pub baseline_ms: u64,
    /// The folder of the run with which windows are compared in what the baseline lacks, such as the answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// Why it has no baseline.
    pub failure: Option<String>,
    /// Where the requests are. It includes variants that the endpoint no longer has.
    pub source: Option<Source>,
    /// Where the last window has ended.
    pub cursor: Cursor,
    /// How many runs users have asked for.
    pub asked: u64,
    /// How many they had asked for when the last run began.
    pub taken: u64,
    /// The same for the last run that has ended.
    pub answered: u64,
    /// Its alarm has not got the state yet.
    pub owes_alarm: bool,
    /// Its trigger is not as it should be yet.
    pub owes_trigger: bool,
    /// Why one of these could not be changed.
    pub problem: Option<String>,
    /// When a user last changed it.
    pub modified_ms: u64,
    /// When it was stopped.
    pub ended_ms: Option<u64>,
}

/// The end of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Last {
    /// The id of its analysis; absent: it could not be started.
    pub analysis: Option<String>,
    /// How it has ended.
    pub outcome: Outcome,
    /// In a sentence.
    pub reason: String,
    /// When.
    pub ended_ms: u64,
}

impl MonitorStatus {
    /// The first window begins with the hour before the present one.
    pub(super) fn first_cursor(now_ms: u64) -> Cursor {
        let hour_ms = (now_ms / HOUR_MS).saturating_sub(1) * HOUR_MS;
        Cursor { time_ms: hour_ms, hour_ms, seen: None }
    }

    /// What was found with another baseline says nothing about the present one.
    pub(super) fn forget_results(&mut self, now_ms: u64) {
        (self.recent, self.drifting, self.last, self.reference) = Default::default();
        (self.baseline_ms, self.owes_alarm) = (now_ms, true);
    }
}
