//! Triggers, which start a run or call a webhook when objects arrive or records change.
//!
//! Both sources create [`TriggerEvent`] records, which queue up as children of their trigger.
//! Invariants:
//! - an event is recorded in the same transaction as its cause, and removed in the transaction that
//!   starts its run, so it runs once even if the leader changes;
//! - the event for a webhook is removed after its delivery, so it arrives at least once.

mod event;
mod objects;
mod queue;
mod watch;

use std::collections::BTreeMap;

use api::records::{Desired, Phase};
use api::spec::command::SourceId;
use serde::{Deserialize, Serialize};

pub use self::event::{Event, EventSpec, WAITING_MAX};
pub use self::objects::{LOOK, Look, Looked, OBJECTS_MAX, Objects};
pub use self::queue::{DELIVER, Delivery};
pub use self::watch::Watch;
pub(crate) use self::watch::Watching;
use super::child::Child;
use super::kind::{Kind, Plan, RecordOf, Row};
use super::starter::{self, Overlap, Pass, Runs};
use super::team::webhooks;
use super::view::View;
use crate::decision::Refusal;
use crate::text::{count, quoted};

/// The tag on a run that names its trigger.
pub const TRIGGER_TAG: &str = "trigger";
/// The tag that describes the event that started a run.
pub const EVENT_TAG: &str = "trigger-event";
/// The tag that lists all triggers that led to a record, separated by commas. Children and models
/// inherit it.
pub const CHAIN_TAG: &str = "triggered-by";
/// The number of triggers is limited because the leader evaluates all of them for each transaction.
const TRIGGERS_MAX: usize = 1_000;
const URL_BYTES_MAX: usize = 2_000;

/// The specification of a trigger: which events to wait for, and how to react.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TriggerSpec {
    /// Where the events come from.
    pub source: Source,
    /// The action taken for each event.
    pub target: Target,
    /// Whether events are queued instead of handled.
    #[serde(default)]
    pub paused: bool,
}

/// Where events come from.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Source {
    /// Objects that are new or have changed.
    Objects(Objects),
    /// Records that change.
    Records(Watch),
    /// Notifications from asynchronous endpoints with this topic. They queue in the store, not as
    /// event records.
    Topic(#[serde(serialize_with = "api::spec::address::topic")] String),
}

/// The action that a trigger takes for an event.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Target {
    /// Starts a run.
    Start {
        /// The run's template.
        run: Child,
        /// The event fields passed to the run's parameters.
        #[serde(default)]
        pass: Pass,
        /// How to handle an event while the previous run is still active.
        overlap: Overlap,
    },
    /// Sends the event to a webhook.
    Webhook {
        /// The webhook's URL.
        url: String,
        /// The signing key, encrypted for this URL.
        secret: String,
    },
}

/// The status of a trigger.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TriggerStatus {
    /// Running, even while paused, until the trigger is stopped.
    pub phase: Phase,
    /// One sentence on what the trigger is doing.
    pub reason: String,
    /// The active runs and run counters. For a webhook, each delivery counts as a run.
    #[serde(flatten)]
    pub runs: Runs,
    /// The number of queued events.
    pub waiting: usize,
    /// The number of events dropped because the queue was full.
    pub lost: u64,
    /// The events whose last attempt failed, keyed by id.
    pub retries: BTreeMap<String, Failure>,
    /// The most recent events that were abandoned.
    pub failures: Vec<Failure>,
    /// The start of the current one-hour window, and the number of runs in it.
    pub hour: (u64, u32),
    /// The store key of the listing of objects already seen.
    pub seen: Option<String>,
    /// The number of listings written so far.
    pub lists: u64,
    /// The earliest time for the next object scan.
    pub look_ms: u64,
    /// Why the last object scan failed.
    pub problem: Option<String>,
    /// When the trigger was stopped.
    pub ended_ms: Option<u64>,
}

/// An event whose run could not start, or that could not be delivered.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Failure {
    /// A description of the event.
    pub event: String,
    /// The number of attempts.
    pub attempts: u32,
    /// Why the last attempt has failed.
    pub reason: String,
    /// When the event will be retried, or when it was abandoned.
    pub time_ms: u64,
}

impl Source {
    /// Describes the source, such as "new objects below `s3://data/in/`".
    pub fn shown(&self) -> String {
        match self {
            Self::Objects(Objects { uri, suffix, .. }) if suffix.is_empty() => {
                format!("new objects below {}", quoted(uri))
            }
            Self::Objects(Objects { uri, suffix, .. }) => {
                format!("new objects below {} that end with {}", quoted(uri), quoted(suffix))
            }
            Self::Records(Watch { kinds, filter, changes }) => {
                let filter = filter.as_deref().map(|it| format!(" with {}", quoted(it)));
                let (changes, kinds) = (changes.join(" or "), kinds.join(" or "));
                format!("a change of {changes} in any {kinds}{}", filter.unwrap_or_default())
            }
            Self::Topic(topic) => format!("notifications of the topic {}", quoted(topic)),
        }
    }

    fn has_fact(&self, fact: &str) -> Result<(), String> {
        match self {
            _ if event::FACTS.contains(&fact) => Ok(()),
            Self::Objects(objects) => objects.has_fact(fact),
            Self::Records(watch) => watch.has_fact(fact),
            Self::Topic(_) => Err(format!("a notification has no fact {}", quoted(fact))),
        }
    }
}

impl Target {
    /// Describes the target, such as "starts the job `digits`".
    pub fn shown(&self) -> String {
        match self {
            Self::Start { run, .. } => format!("starts the {} `{}`", run.kind(), run.name()),
            // Show only the origin, because some services have a secret in the path.
            Self::Webhook { url, .. } => {
                let origin: Vec<&str> = url.splitn(4, ['/', '?']).take(3).collect();
                format!("calls {}", quoted(&origin.join("/")))
            }
        }
    }
}

/// The record kind for triggers.
#[derive(Debug)]
pub struct Trigger;

impl Kind for Trigger {
    const NAME: &'static str = "trigger";
    const COLUMNS: &'static [&'static str] = &["runs", "waiting", "failed", "last"];
    const FIRST: [&'static str; 2] = [
        "A trigger starts a run or calls a webhook when objects arrive, or when something changes.",
        "cluster trigger create --help",
    ];
    type Spec = TriggerSpec;
    type Status = TriggerStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        let (spec, status, former) =
            (&mut record.spec, &mut record.status, former.map(|it| &it.spec));
        if former.is_none() && view.records().count(Self::NAME) >= TRIGGERS_MAX {
            let text = format!("there are {TRIGGERS_MAX} triggers already: delete some of them");
            return Err(Refusal::Invalid(text));
        }

        match &mut spec.source {
            Source::Objects(objects) => objects.check(),
            Source::Records(watch) => watch.check(),
            Source::Topic(_) if matches!(spec.target, Target::Start { .. }) => {
                Err("a topic can only call a webhook: to start runs, wait for new objects among the outputs".into())
            }
            Source::Topic(topic) => check_topic(topic).map_err(String::from),
        }
        .map_err(Refusal::Invalid)?;

        match (&spec.source, former.map(|it| &it.source)) {
            (Source::Objects(new), Some(Source::Objects(old))) if new.is_same_place(old) => {}
            _ => (status.seen, status.problem) = (None, None),
        }

        // The change may have fixed an earlier failure, so retry immediately.
        status.look_ms = 0;
        status.retries.values_mut().for_each(|retry| retry.time_ms = view.now.0);

        // Validate the target only on change, so that a trigger whose pipeline was deleted can
        // still be paused.
        if former.is_some_and(|it| it.source == spec.source && it.target == spec.target) {
            return Ok(());
        }
        match &spec.target {
            Target::Start { run, pass, .. } => {
                starter::check(run, pass, |fact| spec.source.has_fact(fact), view)
            }
            Target::Webhook { url, .. } => check_url(url, view).map_err(Refusal::Invalid),
        }
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let status = &record.status;
        let mut columns = status.runs.columns();
        columns.insert("waiting".into(), status.waiting.into());
        columns.insert("failed".into(), (status.runs.refused + status.lost).into());
        Row::new(status.phase, &status.reason, record.created_ms, status.ended_ms).with(columns)
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        match &record.spec.target {
            Target::Start { run, .. } => run.sources(),
            Target::Webhook { .. } => Vec::new(),
        }
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        let mut plan = Plan::default();
        record.status.runs.follow(view);
        if record.desired != Desired::Running {
            plan.folder = (record.status.lists > 0).then(|| objects::folder(record));
            let status = &mut record.status;
            (status.phase, status.reason) = status.runs.stopping();
            status.waiting = 0;
            status.retries.clear();
            status.ended_ms = status.ended_ms.or(Some(view.now.0));
            status.ended_ms.take_if(|_| !status.phase.is_terminal());
            return plan;
        }

        let brake = queue::advance(record, view, &mut plan);
        objects::look(record, view, &mut plan);

        let (spec, status) = (&record.spec, &mut record.status);
        let failed = status.retries.values().next().map(|retry| {
            format!("{} failed: {}", count(retry.attempts as usize, "attempt"), retry.reason)
        });
        let doing = spec.paused.then(|| "paused".to_owned()).or(brake).or(failed);
        let doing = doing.or_else(|| status.problem.clone());

        (status.phase, status.ended_ms) = (Phase::Running, None);
        status.reason = match (status.waiting, doing) {
            (0, None) => format!("waiting for {}", spec.source.shown()),
            (0, Some(doing)) => doing,
            (events, None) => format!("{} waiting", count(events, "event")),
            (events, Some(doing)) => format!("{} waiting; {doing}", count(events, "event")),
        };
        if status.lost > 0 {
            status.reason += &format!("; {} lost, because too many waited", status.lost);
        }
        plan
    }
}

/// Checks the name of a topic.
///
/// # Errors
/// A message for the user.
pub fn check_topic(topic: &str) -> Result<(), TopicError> {
    let is_plain = topic.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    match is_plain && (1..=256).contains(&topic.len()) {
        true => Ok(()),
        false => Err(TopicError::InvalidName { topic: quoted(topic) }),
    }
}

fn check_url(url: &str, view: &View<'_>) -> Result<(), String> {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
    let host = rest.and_then(|rest| rest.split(['/', '?', '#']).next()).unwrap_or_default();
    if host.contains('@') {
        return Err("the address of a webhook has a user or a password, which everybody could read: the receiver \
                    should check the signature instead"
            .into());
    }

    let is_plain = url.bytes().all(|byte| byte.is_ascii_graphic());
    match is_plain && !host.is_empty() && url.len() <= URL_BYTES_MAX {
        true => webhooks::check_host(view.records(), host),
        false => Err(format!(
            "the webhook is {}: expected an address such as https://host/path, of at most {URL_BYTES_MAX} ASCII \
             characters",
            quoted(url)
        )),
    }
}

/// A text cannot be the name of a topic.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum TopicError {
    /// The name is empty, too long or has illegal characters.
    #[error("the topic is {topic}: expected 1 to 256 letters, digits, `-`, `_` or `.`")]
    InvalidName {
        /// The name, quoted.
        topic: String,
    },
}

api::error_into_message!(TopicError);
