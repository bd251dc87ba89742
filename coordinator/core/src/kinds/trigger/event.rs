//! Events queued for a trigger. Each event is a separate record, so the transaction that causes it
//! writes only that small record instead of the whole queue.

use api::ids::Name;
use api::records::{DesiredState, Phase};
use serde::{Deserialize, Serialize};

use crate::decision::Rejection;
use crate::kinds::kind::{Kind, ListRow, ReconcilePlan, RecordOf};
use crate::kinds::schedule::format_utc;
use crate::kinds::starter::EventFields;
use crate::kinds::view::ReconcileView;
use crate::records::Records;
use crate::transaction::RecordKey;

/// Maximum number of queued events per trigger.
pub const MAX_QUEUED_EVENTS: usize = 10_000;
/// The fields that all events have.
pub(super) const COMMON_FIELDS: [&str; 3] = ["event", "time", "trigger"];

/// The record kind for trigger events. An event has its trigger's name, and the id
/// `TRIGGER.NUMBER`.
#[derive(Debug)]
pub struct TriggerEvent;

/// The content of an event.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EventSpec {
    /// A unique sequence number that sorts, as a string, after those of earlier events.
    pub number: String,
    /// The event type, such as `model.changed` or `objects.arrived`.
    #[serde(rename = "type")]
    pub event_type: String,
    /// The record or first object that the event is about.
    pub subject: String,
    /// The event's details, keyed by field name.
    #[serde(rename = "facts")]
    pub fields: EventFields,
    /// The triggers that led to this event.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub chain: Vec<String>,
    /// If set, this record only counts the events dropped from a full queue, and its `number` is
    /// `lost`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "lost")]
    pub dropped_count: Option<u64>,
}

impl TriggerEvent {
    /// The `number` of the record that counts dropped events.
    pub(crate) const DROPPED_NUMBER: &str = "lost";

    /// Returns the sequence number for the event at `index` in the next transaction. It is unique,
    /// and sorts after all earlier ones.
    pub(crate) fn next_number(records: &Records, index: usize) -> String {
        format!("{:015}-{index:05}", records.applied_index() + 1)
    }

    pub(crate) fn key(trigger: &str, number: &str) -> RecordKey {
        RecordKey::new(Self::NAME, format!("{trigger}.{number}"))
    }

    /// Returns the keys of a trigger's queued events, oldest first.
    pub(crate) fn queued_keys<'a>(records: &'a Records, trigger: &str) -> Vec<&'a RecordKey> {
        // Sequence numbers are zero-padded, so the prefix `.0` excludes the dropped-event counter.
        records
            .list_live(Self::NAME, &format!("{trigger}.0"))
            .map(|(key, _)| key)
            .collect::<Vec<_>>()
    }

    /// Returns all fields that are passed to a run or webhook.
    pub(super) fn fields(event: &RecordOf<Self>) -> EventFields {
        let time = format_utc(event.created_ms).unwrap_or_default();
        let common_values = [event.id.clone(), time, event.name.to_string()];
        let common_fields = COMMON_FIELDS
            .into_iter()
            .zip(common_values)
            .map(|(name, text)| (name.to_owned(), text.into()));
        event.spec.fields.clone().into_iter().chain(common_fields).collect()
    }
}

impl Kind for TriggerEvent {
    const NAME: &'static str = "event";
    const EMPTY_LIST_HELP: [&'static str; 2] =
        ["Events appear here while they are waiting for their trigger.", "cluster trigger list"];
    type Spec = EventSpec;
    type Status = EventStatus;

    fn id(name: &Name, spec: &EventSpec, _view: &ReconcileView<'_>) -> Result<String, Rejection> {
        Ok(Self::key(name.as_str(), &spec.number).id)
    }

    fn admit(
        event: &mut RecordOf<Self>,
        _previous: Option<&RecordOf<Self>>,
        _view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let rejection = || Rejection::Invalid("only a trigger can create an event".into());
        // An event must have a parent, which is its trigger.
        event.parent.as_ref().map(drop).ok_or_else(rejection)
    }

    fn row(event: &RecordOf<Self>) -> ListRow {
        let reason = event.spec.subject.clone();
        let created_ms = event.created_ms;
        ListRow { phase: Phase::Queued, reason, created_ms, ..ListRow::default() }
    }

    fn reconcile(event: &mut RecordOf<Self>, _view: &ReconcileView<'_>) -> ReconcilePlan {
        ReconcilePlan {
            remove_record: event.desired_state != DesiredState::Running,
            ..ReconcilePlan::default()
        }
    }
}

/// An event's status is empty, because its trigger tracks the attempts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct EventStatus {}
