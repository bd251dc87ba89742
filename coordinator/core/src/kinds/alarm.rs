//! Alarms, whose state either follows a metric or is set by an owning record or a user.
//!
//! The record is written when the state changes, not on every evaluation of the metric. Triggers
//! watch the `alarm` column.

mod metric;
mod rule;

use api::ids::Name;
use api::protocol::command::Apply;
use api::records::{Desired, Phase};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

pub use self::metric::{
    Datapoint, Metric, MetricError, Owner, ProjectReading, READ, Reading, Statistic,
};
pub use self::rule::{Comparison, Missing, Rule};
use super::kind::{Kind, Plan, RecordOf, Row};
use super::view::View;
use crate::decision::{Millis, Refusal};
use crate::text::{clip, quoted};

/// Maximum number of alarms, because the leader reads each one's metric every few seconds.
const ALARMS_MAX: usize = 1_000;
/// Number of state changes that an alarm keeps.
const HISTORY_MAX: usize = 30;
/// This limit and the next two are CloudWatch's.
const TITLE_CHARS_MAX: usize = 255;
const TEXT_CHARS_MAX: usize = 1_024;
const ACTIONS_MAX: usize = 5;
/// How long a rule leaves a manually set state alone, so that people can see it.
const HELD_MS: u64 = 10_000;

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
    pub rule: Option<Rule>,
    /// The actions for each state.
    pub actions: Actions,
    /// Sets the state, and appears only in requests. If the request contains nothing else, the spec
    /// is left unchanged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub set: Option<Verdict>,
}

/// The ARNs of the actions that follow an alarm, such as scaling policies.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Actions {
    /// Whether all actions are currently disabled.
    pub disabled: bool,
    /// The actions while the alarm is raised.
    pub alarm: Vec<String>,
    /// The actions while the alarm is OK.
    pub ok: Vec<String>,
    /// The actions while the alarm has insufficient data.
    pub insufficient_data: Vec<String>,
}

impl Actions {
    /// Returns the actions that apply in a state.
    pub fn of(&self, state: State) -> &[String] {
        match state {
            _ if self.disabled => &[],
            State::Alarm => &self.alarm,
            State::Ok => &self.ok,
            State::InsufficientData => &self.insufficient_data,
        }
    }
}

/// The state of an alarm, named as in CloudWatch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum State {
    /// All is well.
    Ok,
    /// The alarm is raised.
    Alarm,
    /// Nothing is known.
    #[default]
    InsufficientData,
}

api::displayed_as_written!(State);

/// An alarm state and the reason for it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Verdict {
    /// The state.
    pub state: State,
    /// One sentence.
    pub reason: String,
    /// The last value of the metric.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<f64>,
}

impl Verdict {
    /// Builds the request that gives an alarm this state. If the alarm does not exist, the request
    /// creates it without a rule.
    pub fn of(self, alarm: Name) -> Apply {
        Apply::new(Alarm::NAME, alarm, json!(AlarmSpec { set: Some(self), ..AlarmSpec::default() }))
    }
}

/// A change of the state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Transition {
    /// When the state changed.
    pub time_ms: u64,
    /// The state before.
    pub from: State,
    /// The state afterwards.
    pub to: State,
    /// Why the state changed.
    pub reason: String,
}

/// An alarm's current state and history.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlarmStatus {
    /// The current state.
    pub state: State,
    /// The reason for the state.
    pub reason: String,
    /// When the alarm entered this state.
    pub changed_ms: u64,
    /// The metric's value at that time. It is kept up to date while the state has actions.
    pub value: Option<f64>,
    /// When its specification last changed.
    pub configured_ms: u64,
    /// When the state was last set explicitly.
    pub set_ms: Option<u64>,
    /// The last changes, the oldest first.
    pub history: Vec<Transition>,
    /// Why the metric cannot be read. The state is unchanged meanwhile.
    pub problem: Option<String>,
    /// When the alarm was stopped.
    pub ended_ms: Option<u64>,
}

impl AlarmStatus {
    /// Returns why the alarm is raised, or was raised at any point since `time_ms`.
    pub fn raised_since(&self, time_ms: u64) -> Option<&str> {
        let mut since = self.history.iter().filter(|change| change.time_ms >= time_ms);
        let earlier = since.rfind(|change| change.to == State::Alarm).map(|it| it.reason.as_str());
        (self.state == State::Alarm).then_some(self.reason.as_str()).or(earlier)
    }

    fn take(&mut self, Verdict { state, reason, value }: Verdict, now: Millis) {
        (self.reason, self.value) = (clip(&reason), value);
        if state != self.state {
            let reason = self.reason.clone();
            self.history.push(Transition { time_ms: now.0, from: self.state, to: state, reason });
            self.history.drain(..self.history.len().saturating_sub(HISTORY_MAX));
            (self.state, self.changed_ms) = (state, now.0);
        }
    }
}

/// Returns the record name for a CloudWatch alarm name. A title that is already a valid name is
/// used as is.
pub fn name_of(title: &str) -> Name {
    title.parse().unwrap_or_else(|_| {
        let words =
            title.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
        let plain = format!("{:.50}", words.collect::<Vec<_>>().join("-").to_lowercase());
        let digest = api::hex(&Sha256::digest(title)[..6]);
        let name = format!("{}-{digest}", plain.trim_end_matches('-'));
        name.trim_start_matches('-').parse().expect("words and digits are a name")
    })
}

/// Returns an alarm's name as the user wrote it.
pub fn title(alarm: &AlarmRecord) -> &str {
    alarm.spec.title.as_deref().unwrap_or(crate::full_name::short(&alarm.id, alarm.project()))
}

/// The `alarm` record kind.
#[derive(Debug)]
pub struct Alarm;

impl Kind for Alarm {
    const NAME: &'static str = "alarm";
    const COLUMNS: &'static [&'static str] = &["alarm", "title", "metric", "endpoint"];
    const IS_OPEN_TO_USERS: bool = true;
    const FIRST: [&'static str; 2] = [
        "An alarm watches a metric. It can roll an update back, start a pipeline or call a webhook.",
        "cluster alarm create slow --endpoint NAME --metric ModelLatency --statistic p99 --above 50ms",
    ];
    type Spec = AlarmSpec;
    type Status = AlarmStatus;

    fn admit(
        record: &mut AlarmRecord,
        former: Option<&AlarmRecord>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        if former.is_none() && view.records().count(Self::NAME) >= ALARMS_MAX {
            let text = format!("there are {ALARMS_MAX} alarms already: delete some of them");
            return Err(Refusal::Invalid(text));
        }

        let (spec, status) = (&mut record.spec, &mut record.status);
        let set = spec.set.take();
        if let Some(former) = former.filter(|_| set.is_some() && *spec == AlarmSpec::default()) {
            spec.clone_from(&former.spec);
        }
        check(&record.name, spec)
            .map_err(|why| Refusal::Invalid(format!("alarm `{}`: {why}", record.name)))?;

        if former.is_none() {
            (status.reason, status.changed_ms) = ("it is new".into(), view.now.0);
        }
        if former.is_none_or(|former| former.spec != *spec) {
            (status.configured_ms, status.set_ms, status.problem) = (view.now.0, None, None);
        }

        if let Some(verdict) = set {
            status.take(verdict, view.now);
            status.set_ms = Some(view.now.0);
        }
        Ok(())
    }

    fn row(record: &AlarmRecord) -> Row {
        let (status, metric) = (&record.status, record.spec.rule.as_ref().map(|it| &it.metric));
        let columns = [
            ("alarm", Some(status.state.to_string())),
            ("title", Some(title(record).to_owned())),
            ("metric", metric.map(|it| it.name.clone())),
            (
                "endpoint",
                metric.and_then(|it| it.dimension(Metric::ENDPOINT)).map(str::to_lowercase),
            ),
        ];
        let columns = columns.into_iter().filter_map(|(name, it)| Some((name, it?.into())));

        let problem = status.problem.as_ref().map(|why| format!("; cannot read the metric: {why}"));
        let phase = if status.ended_ms.is_some() { Phase::Stopped } else { Phase::Running };
        let reason = format!("{}: {}{}", status.state, status.reason, problem.unwrap_or_default());
        Row::new(phase, &reason, record.created_ms, status.ended_ms).with(columns)
    }

    fn reconcile(record: &mut AlarmRecord, view: &View<'_>) -> Plan {
        let status = &mut record.status;
        if record.desired != Desired::Running {
            let reason = "it was stopped".to_owned();
            status.take(Verdict { reason, ..Verdict::default() }, view.now);
            status.ended_ms.get_or_insert(view.now.0);
            return Plan::default();
        }

        status.ended_ms = None;
        let Some(rule) = &record.spec.rule else { return Plan::default() };
        let held = status.set_ms.map(|set| Millis(set).plus(HELD_MS));
        if held.is_some_and(|until| view.now < until) {
            return Plan { wake: held, ..Plan::default() };
        }

        // A task's name contains the revision and the evaluation time, so the record need not store
        // them.
        let interval = rule.interval_ms();
        let prefix = format!("{} ", record.revision);
        let look = |time_ms: u64| rule.reading(time_ms).task(format!("{prefix}{time_ms}"));
        let last =
            view.tasks().find_map(|name| Some((name, name.strip_prefix(&prefix)?.parse().ok()?)));
        let Some((name, time_ms)) = last else {
            return Plan { tasks: vec![look(view.now.0)], ..Plan::default() };
        };
        let Some(periods) = READ.result(view, name) else {
            return Plan { tasks: vec![look(time_ms)], ..Plan::default() };
        };

        status.problem = periods.as_ref().err().map(|why| clip(why));
        if let Some(verdict) = periods.ok().and_then(|periods| rule.judge(&periods)) {
            let is_followed = !record.spec.actions.of(verdict.state).is_empty();
            // The first evaluation after a change is more informative than "it is new" or a
            // previous rule's reason.
            let is_first =
                time_ms < status.configured_ms.max(held.unwrap_or_default().0) + interval;
            if verdict.state != status.state || is_followed || is_first {
                status.take(verdict, view.now);
            }
        }

        let next = Millis(time_ms).plus(interval);
        match view.now < next {
            true => Plan { tasks: vec![look(time_ms)], wake: Some(next), ..Plan::default() },
            // Stay aligned with the last evaluation, so that no value falls between two periods.
            false => {
                let time_ms = view.now.0 - view.now.since(next) % interval;
                Plan { tasks: vec![look(time_ms)], ..Plan::default() }
            }
        }
    }
}

fn check(name: &Name, spec: &AlarmSpec) -> Result<(), String> {
    if let Some(title) = &spec.title {
        if !(1..=TITLE_CHARS_MAX).contains(&title.chars().count())
            || title.contains(char::is_control)
        {
            let found = quoted(title);
            return Err(format!(
                "{found} is no name: expected 1 to {TITLE_CHARS_MAX} printable characters"
            ));
        }
        if !crate::full_name::same(name_of(title), name) {
            return Err(format!("the title {} belongs to `{}`", quoted(title), name_of(title)));
        }
    }

    let lists = [&spec.actions.alarm, &spec.actions.ok, &spec.actions.insufficient_data];
    if lists.iter().any(|list| list.len() > ACTIONS_MAX) {
        return Err(format!("a state can have {ACTIONS_MAX} actions"));
    }

    let mut texts = lists.into_iter().flatten().chain([&spec.description]);
    if let Some(long) = texts.find(|text| text.chars().count() > TEXT_CHARS_MAX) {
        return Err(format!(
            "{} is too long: expected at most {TEXT_CHARS_MAX} characters",
            quoted(long)
        ));
    }

    spec.rule.as_ref().map_or(Ok(()), Rule::check)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_title_has_a_name_of_its_own() {
        assert_eq!(name_of("slow-digits").as_str(), "slow-digits");
        assert!(name_of("Slow Digits (p99)").as_str().starts_with("slow-digits-p99-"));
        let titles = ["Slow", "SLOW", "日本", "-", &"a-".repeat(120), &"ab-".repeat(80)];
        assert_eq!(std::collections::BTreeSet::from(titles.map(name_of)).len(), titles.len());
    }
}
