//! Alarms, whose state either follows a metric or is set by an owning record or a user.
//!
//! The record is written when the state changes, not on every evaluation of the metric. Event
//! triggers react to changes of the `alarm` list column, which holds the state.

mod metric;
mod rule;

use api::ids::Name;
use api::protocol::command::ApplyRequest;
use api::records::{DesiredState, Phase};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

pub use self::metric::{
    Datapoint, Metric, MetricError, MetricOwner, MetricQuery, ProjectMetricQuery, READ_METRIC,
    Statistic,
};
pub use self::rule::{AlarmRule, Comparison, MissingDataPolicy};
use super::kind::{Kind, ListRow, ReconcilePlan, RecordOf};
use super::view::ReconcileView;
use crate::decision::{Millis, Rejection};
use crate::text::{quoted, truncate_for_record};

/// Maximum number of alarms, because the leader reads each one's metric every few seconds.
const MAX_ALARMS: usize = 1_000;
/// Number of state changes that an alarm keeps.
const MAX_HISTORY_LEN: usize = 30;
/// This limit and the next two are CloudWatch's.
const MAX_TITLE_CHARS: usize = 255;
const MAX_TEXT_CHARS: usize = 1_024;
const MAX_ACTIONS: usize = 5;
/// How long a rule leaves a manually set state alone, so that people can see it.
const MANUAL_STATE_HOLD_MS: u64 = 10_000;

/// An alarm. Its id is its name.
pub type AlarmRecord = RecordOf<Alarm>;

/// An alarm's configuration.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AlarmSpec {
    /// The alarm's name in CloudWatch, which can be any string; see [`name_from_title`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub title: Option<String>,
    /// A human-readable description.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// The threshold rule. Without one, the state changes only when it is set explicitly.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule: Option<AlarmRule>,
    /// The actions for each state.
    pub actions: AlarmActions,
    /// Sets the alarm's state. This field appears only in requests and is never stored. If the
    /// request contains nothing else, the stored spec is left unchanged.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "set")]
    pub state_override: Option<AlarmVerdict>,
}

/// The ARNs of the actions that follow an alarm, such as scaling policies.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AlarmActions {
    /// Whether all actions are currently disabled.
    pub disabled: bool,
    /// The actions while the alarm is raised.
    pub alarm: Vec<String>,
    /// The actions while the alarm is OK.
    pub ok: Vec<String>,
    /// The actions while the alarm has insufficient data.
    pub insufficient_data: Vec<String>,
}

impl AlarmActions {
    /// Returns the actions that apply in a state.
    pub fn for_state(&self, state: AlarmState) -> &[String] {
        match state {
            _ if self.disabled => &[],
            AlarmState::Alarm => &self.alarm,
            AlarmState::Ok => &self.ok,
            AlarmState::InsufficientData => &self.insufficient_data,
        }
    }
}

/// The state of an alarm, named as in CloudWatch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum AlarmState {
    /// The alarm is not raised.
    Ok,
    /// The alarm is raised.
    Alarm,
    /// There is not enough data to determine the state.
    #[default]
    InsufficientData,
}

api::impl_display_via_serde!(AlarmState);

/// An alarm state and the reason for it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AlarmVerdict {
    /// The state.
    pub state: AlarmState,
    /// The reason, as a single sentence.
    pub reason: String,
    /// The last value of the metric.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<f64>,
}

impl AlarmVerdict {
    /// Builds the request that gives an alarm this state. If the alarm does not exist, the request
    /// creates it without a rule.
    pub fn into_request(self, alarm: Name) -> ApplyRequest {
        ApplyRequest::new(
            Alarm::NAME,
            alarm,
            json!(AlarmSpec { state_override: Some(self), ..AlarmSpec::default() }),
        )
    }
}

/// A change of the state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AlarmTransition {
    /// When the state changed.
    pub time_ms: u64,
    /// The state before.
    pub from: AlarmState,
    /// The state afterwards.
    pub to: AlarmState,
    /// Why the state changed.
    pub reason: String,
}

/// An alarm's current state and history.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlarmStatus {
    /// The current state.
    pub state: AlarmState,
    /// The reason for the state.
    pub reason: String,
    /// When the alarm entered this state.
    pub changed_ms: u64,
    /// The metric's value when the state was entered. If the state has actions, every evaluation
    /// updates the value.
    pub value: Option<f64>,
    /// When its specification last changed.
    pub configured_ms: u64,
    /// When the state was last set explicitly.
    pub set_ms: Option<u64>,
    /// The last changes, the oldest first.
    pub history: Vec<AlarmTransition>,
    /// Why the metric cannot be read. The state is unchanged meanwhile.
    #[serde(rename = "problem")]
    pub read_error: Option<String>,
    /// When the alarm was stopped.
    pub ended_ms: Option<u64>,
}

impl AlarmStatus {
    /// Returns why the alarm is raised, or was raised at any point since `time_ms`.
    pub fn raised_since(&self, time_ms: u64) -> Option<&str> {
        let mut recent_changes = self.history.iter().filter(|change| change.time_ms >= time_ms);
        let earlier_reason = recent_changes
            .rfind(|change| change.to == AlarmState::Alarm)
            .map(|it| it.reason.as_str());
        (self.state == AlarmState::Alarm).then_some(self.reason.as_str()).or(earlier_reason)
    }

    fn apply_verdict(&mut self, AlarmVerdict { state, reason, value }: AlarmVerdict, now: Millis) {
        self.reason = truncate_for_record(&reason);
        self.value = value;
        if state != self.state {
            let reason = self.reason.clone();
            self.history.push(AlarmTransition {
                time_ms: now.0,
                from: self.state,
                to: state,
                reason,
            });
            self.history.drain(..self.history.len().saturating_sub(MAX_HISTORY_LEN));
            self.state = state;
            self.changed_ms = now.0;
        }
    }
}

/// Returns the record name for a CloudWatch alarm name. A title that is already a valid name is
/// used as is.
pub fn name_from_title(title: &str) -> Name {
    title.parse().unwrap_or_else(|_| {
        let words =
            title.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
        let slug = format!("{:.50}", words.collect::<Vec<_>>().join("-").to_lowercase());
        let digest = api::hex(&Sha256::digest(title)[..6]);
        let name = format!("{}-{digest}", slug.trim_end_matches('-'));
        name.trim_start_matches('-').parse().expect("words and digits are a name")
    })
}

/// Returns an alarm's name as the user wrote it.
pub fn display_title(alarm: &AlarmRecord) -> &str {
    alarm
        .spec
        .title
        .as_deref()
        .unwrap_or(crate::full_name::strip_project(&alarm.id, alarm.project()))
}

/// The `alarm` record kind.
#[derive(Debug)]
pub struct Alarm;

impl Kind for Alarm {
    const NAME: &'static str = "alarm";
    const COLUMNS: &'static [&'static str] = &["alarm", "title", "metric", "endpoint"];
    const IS_OPEN_TO_USERS: bool = true;
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "An alarm watches a metric. It can roll an update back, start a pipeline or call a webhook.",
        "cluster alarm create slow --endpoint NAME --metric ModelLatency --statistic p99 --above 50ms",
    ];
    type Spec = AlarmSpec;
    type Status = AlarmStatus;

    fn admit(
        record: &mut AlarmRecord,
        previous: Option<&AlarmRecord>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        if previous.is_none() && view.records().count(Self::NAME) >= MAX_ALARMS {
            let text = format!("there are already {MAX_ALARMS} alarms: delete some");
            return Err(Rejection::Invalid(text));
        }

        let spec = &mut record.spec;
        let status = &mut record.status;
        let state_override = spec.state_override.take();
        if let Some(previous) =
            previous.filter(|_| state_override.is_some() && *spec == AlarmSpec::default())
        {
            spec.clone_from(&previous.spec);
        }
        validate_spec(&record.name, spec)
            .map_err(|error| Rejection::Invalid(format!("alarm `{}`: {error}", record.name)))?;

        if previous.is_none() {
            status.reason = "it is new".into();
            status.changed_ms = view.now.0;
        }
        if previous.is_none_or(|previous| previous.spec != *spec) {
            status.configured_ms = view.now.0;
            status.set_ms = None;
            status.read_error = None;
        }

        if let Some(verdict) = state_override {
            status.apply_verdict(verdict, view.now);
            status.set_ms = Some(view.now.0);
        }
        Ok(())
    }

    fn row(record: &AlarmRecord) -> ListRow {
        let status = &record.status;
        let metric = record.spec.rule.as_ref().map(|it| &it.metric);
        let columns = [
            ("alarm", Some(status.state.to_string())),
            ("title", Some(display_title(record).to_owned())),
            ("metric", metric.map(|it| it.name.clone())),
            (
                "endpoint",
                metric
                    .and_then(|it| it.dimension(Metric::ENDPOINT_DIMENSION))
                    .map(str::to_lowercase),
            ),
        ];
        let columns = columns.into_iter().filter_map(|(name, it)| Some((name, it?.into())));

        let read_error =
            status.read_error.as_ref().map(|error| format!("; cannot read the metric: {error}"));
        let phase = if status.ended_ms.is_some() { Phase::Stopped } else { Phase::Running };
        let reason =
            format!("{}: {}{}", status.state, status.reason, read_error.unwrap_or_default());
        ListRow::new(phase, &reason, record.created_ms, status.ended_ms).with_columns(columns)
    }

    fn reconcile(record: &mut AlarmRecord, view: &ReconcileView<'_>) -> ReconcilePlan {
        let status = &mut record.status;
        if record.desired_state != DesiredState::Running {
            let reason = "it was stopped".to_owned();
            status.apply_verdict(AlarmVerdict { reason, ..AlarmVerdict::default() }, view.now);
            status.ended_ms.get_or_insert(view.now.0);
            return ReconcilePlan::default();
        }

        status.ended_ms = None;
        let Some(rule) = &record.spec.rule else { return ReconcilePlan::default() };
        let hold_until = status.set_ms.map(|set_ms| Millis(set_ms).plus(MANUAL_STATE_HOLD_MS));
        if hold_until.is_some_and(|until| view.now < until) {
            return ReconcilePlan { wake_at: hold_until, ..ReconcilePlan::default() };
        }

        // A background task reads the metric. Its name contains the record's revision and the
        // evaluation time, so the record need not store them.
        let interval = rule.interval_ms();
        let prefix = format!("{} ", record.revision);
        let read_task = |time_ms: u64| rule.query(time_ms).into_task(format!("{prefix}{time_ms}"));
        let last_read = view
            .task_names()
            .find_map(|name| Some((name, name.strip_prefix(&prefix)?.parse().ok()?)));
        let Some((name, time_ms)) = last_read else {
            return ReconcilePlan {
                tasks: vec![read_task(view.now.0)],
                ..ReconcilePlan::default()
            };
        };
        let Some(periods) = READ_METRIC.result(view, name) else {
            return ReconcilePlan { tasks: vec![read_task(time_ms)], ..ReconcilePlan::default() };
        };

        status.read_error = periods.as_ref().err().map(|error| truncate_for_record(error));
        if let Some(verdict) = periods.ok().and_then(|periods| rule.evaluate(&periods)) {
            let has_actions = !record.spec.actions.for_state(verdict.state).is_empty();
            // Store the first evaluation after a change even if the state is the same. Its reason
            // replaces "it is new" or the reason from a previous rule.
            let is_first_evaluation =
                time_ms < status.configured_ms.max(hold_until.unwrap_or_default().0) + interval;
            if verdict.state != status.state || has_actions || is_first_evaluation {
                status.apply_verdict(verdict, view.now);
            }
        }

        let next_evaluation = Millis(time_ms).plus(interval);
        match view.now < next_evaluation {
            // Keep the finished task in the plan, because its name holds the last evaluation time.
            true => ReconcilePlan {
                tasks: vec![read_task(time_ms)],
                wake_at: Some(next_evaluation),
                ..ReconcilePlan::default()
            },
            // Stay aligned with the last evaluation, so that no value falls between two periods.
            false => {
                let time_ms = view.now.0 - view.now.since(next_evaluation) % interval;
                ReconcilePlan { tasks: vec![read_task(time_ms)], ..ReconcilePlan::default() }
            }
        }
    }
}

fn validate_spec(name: &Name, spec: &AlarmSpec) -> Result<(), String> {
    if let Some(title) = &spec.title {
        if !(1..=MAX_TITLE_CHARS).contains(&title.chars().count())
            || title.contains(char::is_control)
        {
            let quoted_title = quoted(title);
            return Err(format!(
                "{quoted_title} is not a valid name: expected 1 to {MAX_TITLE_CHARS} printable characters"
            ));
        }
        if !crate::full_name::is_same_name(name_from_title(title), name) {
            return Err(format!(
                "the title {} belongs to `{}`",
                quoted(title),
                name_from_title(title)
            ));
        }
    }

    let action_lists = [&spec.actions.alarm, &spec.actions.ok, &spec.actions.insufficient_data];
    if action_lists.iter().any(|list| list.len() > MAX_ACTIONS) {
        return Err(format!("a state can have at most {MAX_ACTIONS} actions"));
    }

    let mut texts = action_lists.into_iter().flatten().chain([&spec.description]);
    if let Some(too_long) = texts.find(|text| text.chars().count() > MAX_TEXT_CHARS) {
        return Err(format!(
            "{} is too long: expected at most {MAX_TEXT_CHARS} characters",
            quoted(too_long)
        ));
    }

    spec.rule.as_ref().map_or(Ok(()), AlarmRule::validate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_title_maps_to_a_distinct_name() {
        assert_eq!(name_from_title("slow-digits").as_str(), "slow-digits");
        assert!(name_from_title("Slow Digits (p99)").as_str().starts_with("slow-digits-p99-"));
        let titles = ["Slow", "SLOW", "日本", "-", &"a-".repeat(120), &"ab-".repeat(80)];
        assert_eq!(
            std::collections::BTreeSet::from(titles.map(name_from_title)).len(),
            titles.len()
        );
    }
}
