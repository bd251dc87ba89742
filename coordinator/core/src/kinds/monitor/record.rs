//! The specification and status of a monitor record.

use api::ids::Name;
use api::records::Phase;
use api::spec::command::CommandSpec;
use api::units::TimeSpan;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::kinds::alarm::AlarmState;
use crate::kinds::analysis::{AnalysisOutcome, CaptureSource, HOUR_MS, WindowCursor};
use crate::kinds::child::ChildSpec;
use crate::kinds::schedule::{ScheduleTimes, ScheduleTiming, TimingError};

/// The channel (named data input) through which a run receives the monitor's baseline.
pub const BASELINE_CHANNEL: &str = "baseline";

/// The specification of a monitor: what to check, and when.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MonitorSpec {
    /// The aspect of the model to check.
    pub subject: MonitorSubject,
    /// Where the monitored requests come from.
    pub input: MonitorInput,
    /// The folder to which users upload ground truth labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(serialize_with = "api::spec::address::read")]
    pub labels: Option<String>,
    /// How long after a request its label may arrive.
    #[serde(default = "week")]
    pub labels_within: TimeSpan,
    /// How to compute the baseline. `None` if `command` already includes a baseline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub baseline: Option<BaselineSpec>,
    /// The command template for each run.
    pub command: CommandSpec,
    /// Whether runs query the model that the endpoint serves at the time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "asks_model")]
    pub queries_model: bool,
    /// The root folder for results. Each monitor writes to `ENDPOINT/MONITOR` below it.
    #[serde(serialize_with = "api::spec::address::written")]
    pub output: String,
    /// A cron expression.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cron: Option<String>,
    /// The interval between runs, as an alternative to `cron`. With neither, the monitor runs only
    /// on request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<TimeSpan>,
    /// The time zone of the cron expression. `None` means UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// A fixed window relative to each run. `None` checks whatever is new since the last run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offsets: Option<WindowOffsets>,
    /// When the monitor's alarm is raised.
    #[serde(default)]
    pub alert: AlertThreshold,
    /// The child to start when the alarm is raised.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_violation: Option<ChildSpec>,
    /// Whether scheduled runs are skipped.
    #[serde(default)]
    pub paused: bool,
    /// The SageMaker request that created the monitor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
    /// Requests one extra run. Only set in requests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_now: bool,
    /// Recomputes the baseline, because its data or the model may have changed. Only set in
    /// requests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub renews_baseline: bool,
}

fn week() -> TimeSpan {
    TimeSpan::seconds(7 * 86_400)
}

impl MonitorSpec {
    /// Creates a specification with no schedule, labels or baseline.
    pub fn new(
        subject: MonitorSubject,
        input: MonitorInput,
        command: CommandSpec,
        output: String,
    ) -> Self {
        Self {
            subject,
            input,
            labels: None,
            labels_within: week(),
            baseline: None,
            command,
            queries_model: false,
            output,
            cron: None,
            every: None,
            time_zone: None,
            offsets: None,
            alert: AlertThreshold::default(),
            on_violation: None,
            paused: false,
            request: None,
            runs_now: false,
            renews_baseline: false,
        }
    }

    /// Returns the schedule settings.
    pub fn timing(&self) -> ScheduleTiming<'_> {
        let zone = self.time_zone.as_deref().unwrap_or("UTC");
        ScheduleTiming {
            cron: self.cron.as_deref(),
            every: self.every,
            zone,
            ..ScheduleTiming::default()
        }
    }

    /// Parses the schedule, if there is one. The error is a message for the user.
    pub fn parse_schedule(&self) -> Result<Option<ScheduleTimes>, TimingError> {
        let has_schedule = self.cron.is_some() || self.every.is_some();
        has_schedule.then(|| ScheduleTimes::parse(self.timing())).transpose()
    }

    /// Describes the schedule, such as "every 1h".
    pub fn describe_schedule(&self) -> String {
        match self.parse_schedule() {
            Ok(None) => "on request".into(),
            _ => self.timing().to_string(),
        }
    }
}

/// The aspect of a model that a monitor checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MonitorSubject {
    /// The types, the completeness and the distributions of the columns.
    #[default]
    Data,
    /// How accurate the predictions are.
    Quality,
    /// Whether the predictions differ between groups.
    Bias,
    /// Which columns drive the predictions.
    Attributions,
}

impl MonitorSubject {
    /// Returns the name used in options and records.
    pub fn name(self) -> &'static str {
        ["data", "quality", "bias", "attributions"][self as usize]
    }

    /// Returns the last segment of the CloudWatch metric namespace.
    pub(super) fn namespace(self) -> &'static str {
        ["data-metrics", "model-metrics", "bias-metrics", "explainability-metrics"][self as usize]
    }
}

/// Where a monitor's requests come from.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MonitorInput {
    /// The requests that an endpoint captures.
    Endpoint(Name),
    /// The files of the batch transforms that capture to this folder.
    Batches(String),
}

impl MonitorInput {
    /// Returns the endpoint name, if the input is an endpoint.
    pub fn endpoint(&self) -> Option<&Name> {
        match self {
            Self::Endpoint(name) => Some(name),
            Self::Batches(_) => None,
        }
    }
}

/// How a monitor computes its baseline.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BaselineSpec {
    /// The command that computes the baseline.
    pub command: CommandSpec,
    /// Whether the command queries the endpoint's model.
    #[serde(default)]
    #[serde(rename = "asks_model")]
    pub queries_model: bool,
}

/// How long before the time of a run its window begins and ends.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub struct WindowOffsets {
    pub start: TimeSpan,
    pub end: TimeSpan,
}

/// Raises the alarm while at least `violations` of the last `of_last` runs with data found
/// violations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs, reason = "see above")]
pub struct AlertThreshold {
    pub violations: usize,
    pub of_last: usize,
}

impl Default for AlertThreshold {
    fn default() -> Self {
        Self { violations: 1, of_last: 1 }
    }
}

/// The state and results of a monitor.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MonitorStatus {
    /// Starting while the baseline is computed, and failed if that fails. Running afterwards, even
    /// while paused.
    pub phase: Phase,
    /// A one-sentence description of what the monitor is doing.
    pub reason: String,
    /// The state that the monitor sets on its alarm.
    pub alarm: AlarmState,
    /// The columns or metrics with violations in the last run that had data.
    #[serde(rename = "drifting")]
    pub drifting_columns: String,
    /// The last run.
    #[serde(rename = "last")]
    pub last_run: Option<RunResult>,
    /// Whether each of the last runs with data has found violations, the oldest first.
    #[serde(rename = "recent")]
    pub recent_violations: Vec<bool>,
    /// The number of runs that have ended.
    pub runs: u64,
    /// The next scheduled run time.
    pub next_ms: Option<u64>,
    /// The id of the analysis that has not ended.
    #[serde(rename = "running")]
    pub running_analysis: Option<String>,
    /// Whether the running analysis uses a baseline, program or input that has since changed.
    pub is_outdated: bool,
    /// The id of the analysis that computed the baseline, and the folder with its files.
    pub baseline: Option<(String, String)>,
    /// When the current baseline took effect.
    pub baseline_ms: u64,
    /// The results folder of an earlier run. Later runs compare against it for anything that the
    /// baseline lacks, such as responses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// Why the baseline could not be computed.
    pub failure: Option<String>,
    /// Where the captured requests are, including those of variants that were removed.
    pub source: Option<CaptureSource>,
    /// Where the last window ended.
    pub cursor: WindowCursor,
    /// How many runs users have requested.
    #[serde(rename = "asked")]
    pub runs_requested: u64,
    /// The value of `runs_requested` when the last run started.
    #[serde(rename = "taken")]
    pub requests_started: u64,
    /// The value of `requests_started` for the last run that ended.
    #[serde(rename = "answered")]
    pub requests_completed: u64,
    /// Whether the alarm still has to be updated with the current state.
    #[serde(rename = "owes_alarm")]
    pub alarm_needs_update: bool,
    /// Whether the trigger still has to be updated.
    #[serde(rename = "owes_trigger")]
    pub trigger_needs_update: bool,
    /// Why the alarm or trigger could not be updated.
    pub problem: Option<String>,
    /// When a user last changed the monitor.
    pub modified_ms: u64,
    /// When the monitor was stopped.
    pub ended_ms: Option<u64>,
}

/// The result of a monitor run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunResult {
    /// The id of the run's analysis. `None` if it could not be started.
    pub analysis: Option<String>,
    /// How the run ended.
    pub outcome: AnalysisOutcome,
    /// A one-sentence explanation of the outcome.
    pub reason: String,
    /// When the run ended.
    pub ended_ms: u64,
}

impl MonitorStatus {
    /// Returns the initial cursor, which is at the start of the previous hour.
    pub(super) fn first_cursor(now_ms: u64) -> WindowCursor {
        let hour_ms = (now_ms / HOUR_MS).saturating_sub(1) * HOUR_MS;
        WindowCursor { time_ms: hour_ms, hour_ms, seen_list_key: None }
    }

    /// Clears past results, which mean nothing once the baseline changes.
    pub(super) fn clear_results(&mut self, now_ms: u64) {
        self.recent_violations.clear();
        self.drifting_columns.clear();
        self.last_run = None;
        self.reference = None;
        self.baseline_ms = now_ms;
        self.alarm_needs_update = true;
    }
}
