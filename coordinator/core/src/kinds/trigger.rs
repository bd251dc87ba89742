//! Triggers, which start a run or call a webhook when objects arrive or records change.
//!
//! Both sources create [`TriggerEvent`] records, which queue up as children of their trigger.
//! Invariants:
//! - an event is recorded in the same transaction as its cause, and removed in the transaction that
//!   starts its run, so it starts one run even if the leader changes;
//! - the event for a webhook is removed only after its delivery, so it arrives at least once.

mod event;
mod objects;
mod queue;
mod watch;

use std::collections::BTreeMap;

use api::records::{DesiredState, Phase};
use api::spec::command::SourceId;
use serde::{Deserialize, Serialize};

pub use self::event::{EventSpec, MAX_QUEUED_EVENTS, TriggerEvent};
pub use self::objects::{MAX_OBJECTS_PER_EVENT, ObjectWatch, SCAN_TASK, ScanRequest, ScanResult};
pub use self::queue::{DELIVER_TASK, WebhookDelivery};
pub(crate) use self::watch::CompiledWatch;
pub use self::watch::RecordWatch;
use super::child::ChildSpec;
use super::hooks::KindHooks;
use super::kind::{Kind, ListRow, ReconcilePlan, RecordOf};
use super::starter::{self, OverlapPolicy, ParameterBindings, RunTracker};
use super::team::webhooks;
use super::view::ReconcileView;
use crate::decision::Rejection;
use crate::text::{format_count, quoted};

/// The tag on a run that names its trigger.
pub const TRIGGER_TAG: &str = "trigger";
/// The tag that describes the event that started a run.
pub const EVENT_TAG: &str = "trigger-event";
/// The tag that lists all triggers that led to a record, separated by commas. Children and models
/// inherit it.
pub const CHAIN_TAG: &str = "triggered-by";
/// The number of triggers is limited because the leader evaluates all of them for each transaction.
const MAX_TRIGGERS: usize = 1_000;
const MAX_URL_BYTES: usize = 2_000;

/// The specification of a trigger: which events to wait for, and how to react.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TriggerSpec {
    /// Where the events come from.
    pub source: TriggerSource,
    /// The action taken for each event.
    pub target: TriggerTarget,
    /// Whether events are queued instead of handled.
    #[serde(default)]
    pub paused: bool,
}

/// Where events come from.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TriggerSource {
    /// Objects that are new or have changed.
    Objects(ObjectWatch),
    /// Records that change.
    Records(RecordWatch),
    /// Notifications from asynchronous endpoints with this topic. They queue in the store, not as
    /// event records.
    Topic(#[serde(serialize_with = "api::spec::address::topic")] String),
}

/// The action that a trigger takes for an event.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum TriggerTarget {
    /// Starts a run.
    Start {
        /// The run's template.
        run: ChildSpec,
        /// The event fields passed to the run's parameters.
        #[serde(default)]
        #[serde(rename = "pass")]
        bindings: ParameterBindings,
        /// How to handle an event while the previous run is still active.
        overlap: OverlapPolicy,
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
    pub runs: RunTracker,
    /// The number of queued events.
    #[serde(rename = "waiting")]
    pub queued_events: usize,
    /// The number of events dropped because the queue was full.
    #[serde(rename = "lost")]
    pub dropped_events: u64,
    /// The events whose last attempt failed, keyed by id.
    pub retries: BTreeMap<String, EventFailure>,
    /// The most recent events that were abandoned.
    pub failures: Vec<EventFailure>,
    /// For rate limiting: (the start of the current one-hour window in ms, the runs started in it).
    #[serde(rename = "hour")]
    pub hourly_runs: (u64, u32),
    /// The store key of the listing of objects already seen.
    #[serde(rename = "seen")]
    pub seen_list_key: Option<String>,
    /// The number of listings written so far.
    #[serde(rename = "lists")]
    pub listings_written: u64,
    /// The earliest time for the next object scan.
    #[serde(rename = "look_ms")]
    pub next_scan_ms: u64,
    /// Why the last object scan failed.
    #[serde(rename = "problem")]
    pub scan_error: Option<String>,
    /// When the trigger was stopped.
    pub ended_ms: Option<u64>,
}

/// An event whose run could not start, or that could not be delivered.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct EventFailure {
    /// A description of the event.
    pub event: String,
    /// The number of attempts.
    pub attempts: u32,
    /// Why the last attempt has failed.
    pub reason: String,
    /// When the event will be retried, or when it was abandoned.
    pub time_ms: u64,
}

impl TriggerSource {
    /// Describes the source, such as "new objects below `s3://data/in/`".
    pub fn describe(&self) -> String {
        match self {
            Self::Objects(ObjectWatch { uri, suffix, .. }) if suffix.is_empty() => {
                format!("new objects under {}", quoted(uri))
            }
            Self::Objects(ObjectWatch { uri, suffix, .. }) => {
                format!("new objects under {} that end with {}", quoted(uri), quoted(suffix))
            }
            Self::Records(RecordWatch { kinds, filter, changes }) => {
                let filter = filter.as_deref().map(|it| format!(" with {}", quoted(it)));
                let changes = changes.join(" or ");
                let kinds = kinds.join(" or ");
                format!("a change of {changes} in any {kinds}{}", filter.unwrap_or_default())
            }
            Self::Topic(topic) => format!("notifications on topic {}", quoted(topic)),
        }
    }

    fn check_field(&self, field: &str) -> Result<(), String> {
        match self {
            _ if event::COMMON_FIELDS.contains(&field) => Ok(()),
            Self::Objects(objects) => objects.check_event_field(field),
            Self::Records(watch) => watch.check_event_field(field),
            Self::Topic(_) => Err(format!("a notification has no field {}", quoted(field))),
        }
    }
}

impl TriggerTarget {
    /// Describes the target, such as "starts the job `digits`".
    pub fn describe(&self) -> String {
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
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "A trigger starts a run or calls a webhook when objects arrive, or when something changes.",
        "cluster trigger create --help",
    ];
    const HOOKS: &'static KindHooks =
        &KindHooks { has_independent_children: true, ..KindHooks::NONE };
    type Spec = TriggerSpec;
    type Status = TriggerStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let spec = &mut record.spec;
        let status = &mut record.status;
        let previous = previous.map(|it| &it.spec);
        if previous.is_none() && view.records().count(Self::NAME) >= MAX_TRIGGERS {
            let text = format!("there are already {MAX_TRIGGERS} triggers: delete some");
            return Err(Rejection::Invalid(text));
        }

        match &mut spec.source {
            TriggerSource::Objects(objects) => objects.validate(),
            TriggerSource::Records(watch) => watch.validate(),
            TriggerSource::Topic(_) if matches!(spec.target, TriggerTarget::Start { .. }) => {
                Err("a topic can only call a webhook: to start runs, trigger on new output objects"
                    .into())
            }
            TriggerSource::Topic(topic) => check_topic(topic).map_err(String::from),
        }
        .map_err(Rejection::Invalid)?;

        match (&spec.source, previous.map(|it| &it.source)) {
            (TriggerSource::Objects(new), Some(TriggerSource::Objects(old)))
                if new.watches_same_objects(old) => {}
            _ => (status.seen_list_key, status.scan_error) = (None, None),
        }

        // The change may have fixed an earlier failure, so retry immediately.
        status.next_scan_ms = 0;
        status.retries.values_mut().for_each(|retry| retry.time_ms = view.now.0);

        // Validate the target only on change, so that a trigger whose pipeline was deleted can
        // still be paused.
        if previous.is_some_and(|it| it.source == spec.source && it.target == spec.target) {
            return Ok(());
        }
        match &spec.target {
            TriggerTarget::Start { run, bindings, .. } => {
                starter::check_template(run, bindings, |field| spec.source.check_field(field), view)
            }
            TriggerTarget::Webhook { url, .. } => check_url(url, view).map_err(Rejection::Invalid),
        }
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let status = &record.status;
        let mut columns = status.runs.columns();
        columns.insert("waiting".into(), status.queued_events.into());
        columns
            .insert("failed".into(), (status.runs.rejected_count + status.dropped_events).into());
        ListRow::new(status.phase, &status.reason, record.created_ms, status.ended_ms)
            .with_columns(columns)
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        match &record.spec.target {
            TriggerTarget::Start { run, .. } => run.sources(),
            TriggerTarget::Webhook { .. } => Vec::new(),
        }
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        let mut plan = ReconcilePlan::default();
        record.status.runs.refresh(view);
        if record.desired_state != DesiredState::Running {
            plan.folder_to_delete =
                (record.status.listings_written > 0).then(|| objects::listing_folder(record));
            let status = &mut record.status;
            (status.phase, status.reason) = status.runs.stop_state();
            status.queued_events = 0;
            status.retries.clear();
            status.ended_ms = status.ended_ms.or(Some(view.now.0));
            status.ended_ms.take_if(|_| !status.phase.is_terminal());
            return plan;
        }

        let throttle_reason = queue::process_next_event(record, view, &mut plan);
        objects::scan_for_new_objects(record, view, &mut plan);

        let spec = &record.spec;
        let status = &mut record.status;
        let oldest_retry_error = status.retries.values().next().map(|retry| {
            format!("{} failed: {}", format_count(retry.attempts as usize, "attempt"), retry.reason)
        });
        let detail =
            spec.paused.then(|| "paused".to_owned()).or(throttle_reason).or(oldest_retry_error);
        let detail = detail.or_else(|| status.scan_error.clone());

        status.phase = Phase::Running;
        status.ended_ms = None;
        status.reason = match (status.queued_events, detail) {
            (0, None) => format!("waiting for {}", spec.source.describe()),
            (0, Some(detail)) => detail,
            (events, None) => format!("{} waiting", format_count(events, "event")),
            (events, Some(detail)) => {
                format!("{} waiting; {detail}", format_count(events, "event"))
            }
        };
        if status.dropped_events > 0 {
            status.reason +=
                &format!("; {} lost because too many were queued", status.dropped_events);
        }
        plan
    }
}

/// Checks the name of a topic.
///
/// # Errors
/// A message for the user.
pub fn check_topic(topic: &str) -> Result<(), TopicError> {
    let has_valid_chars =
        topic.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    match has_valid_chars && (1..=256).contains(&topic.len()) {
        true => Ok(()),
        false => Err(TopicError::InvalidName { topic: quoted(topic) }),
    }
}

fn check_url(url: &str, view: &ReconcileView<'_>) -> Result<(), String> {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
    let host = rest.and_then(|rest| rest.split(['/', '?', '#']).next()).unwrap_or_default();
    if host.contains('@') {
        return Err(
            "the address of a webhook contains a username or password, which anyone could \
                    read: the receiver should check the signature instead"
                .into(),
        );
    }

    let has_valid_chars = url.bytes().all(|byte| byte.is_ascii_graphic());
    match has_valid_chars && !host.is_empty() && url.len() <= MAX_URL_BYTES {
        true => webhooks::check_host(view.records(), host),
        false => Err(format!(
            "the webhook is {}: expected an address such as https://host/path, of at most {MAX_URL_BYTES} ASCII \
             characters",
            quoted(url)
        )),
    }
}

/// A string is not a valid topic name.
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
