//! Triggers: new objects or changes of records start a run, or are sent to a webhook.
//!
//! Both sources make records of the kind [`Event`], which wait as children of their trigger. Invariants:
//! - an event is recorded in the transaction of its cause, and removed in that of its run, so it runs once, whoever leads;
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

/// The tag with which a run names its trigger.
pub const TRIGGER_TAG: &str = "trigger";
/// The tag with what has happened.
pub const EVENT_TAG: &str = "trigger-event";
/// The tag with all triggers that have led to a record, joined by commas. Children and models inherit it.
pub const CHAIN_TAG: &str = "triggered-by";
/// The leader tries all of them on each transaction.
const TRIGGERS_MAX: usize = 1_000;
const URL_BYTES_MAX: usize = 2_000;

/// What to wait for, and what to do then.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TriggerSpec {
    /// Where its events come from.
    pub source: Source,
    /// What it does for each.
    pub target: Target,
    /// Its events wait.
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
    /// The notifications of asynchronous endpoints with this topic. They wait in the store, and are no events.
    Topic(#[serde(serialize_with = "api::spec::address::topic")] String),
}

/// What is done for an event.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Target {
    /// A run starts.
    Start {
        /// Its template.
        run: Child,
        /// What it gets of the event.
        #[serde(default)]
        pass: Pass,
        /// What happens if the last one has not ended.
        overlap: Overlap,
    },
    /// The event is sent there.
    Webhook {
        /// The address.
        url: String,
        /// The key for signatures, encrypted for this address.
        secret: String,
    },
}

/// What has become of the events.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TriggerStatus {
    /// Running, also while it is paused, until it is stopped.
    pub phase: Phase,
    /// What it does, in one sentence.
    pub reason: String,
    /// For a webhook, a run is a delivery.
    #[serde(flatten)]
    pub runs: Runs,
    /// Events that wait.
    pub waiting: usize,
    /// Events for which there was no room.
    pub lost: u64,
    /// The events whose last attempt has failed, by their ids.
    pub retries: BTreeMap<String, Failure>,
    /// The last ones that were given up.
    pub failures: Vec<Failure>,
    /// When the present hour began, and the runs since then.
    pub hour: (u64, u32),
    /// The key in the store of the list of objects that it knows.
    pub seen: Option<String>,
    /// The number of such lists so far.
    pub lists: u64,
    /// It does not look for objects before this time.
    pub look_ms: u64,
    /// Why the last look has failed.
    pub problem: Option<String>,
    /// When it was stopped.
    pub ended_ms: Option<u64>,
}

/// An event whose run could not start, or that could not be delivered.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Failure {
    /// What had happened.
    pub event: String,
    /// How often it was tried.
    pub attempts: u32,
    /// Why the last attempt has failed.
    pub reason: String,
    /// When it is tried again, or was given up.
    pub time_ms: u64,
}

impl Source {
    /// "new objects below `s3://data/in/`".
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
    /// "starts the job `digits`".
    pub fn shown(&self) -> String {
        match self {
            Self::Start { run, .. } => format!("starts the {} `{}`", run.kind(), run.name()),
            // Some services have a secret in the path.
            Self::Webhook { url, .. } => {
                let origin: Vec<&str> = url.splitn(4, ['/', '?']).take(3).collect();
                format!("calls {}", quoted(&origin.join("/")))
            }
        }
    }
}

/// The kind.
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
            Source::Topic(topic) => check_topic(topic),
        }
        .map_err(Refusal::Invalid)?;
        match (&spec.source, former.map(|it| &it.source)) {
            (Source::Objects(new), Some(Source::Objects(old))) if new.is_same_place(old) => {}
            _ => (status.seen, status.problem) = (None, None),
        }
        // Whatever was wrong may be mended now.
        status.look_ms = 0;
        status.retries.values_mut().for_each(|retry| retry.time_ms = view.now.0);
        // It must be possible to pause one whose pipeline is gone.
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
            (status.waiting, status.retries) = Default::default();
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
pub fn check_topic(topic: &str) -> Result<(), String> {
    let is_plain = topic.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    match is_plain && (1..=256).contains(&topic.len()) {
        true => Ok(()),
        false => Err(format!(
            "the topic is {}: expected 1 to 256 letters, digits, `-`, `_` or `.`",
            quoted(topic)
        )),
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
