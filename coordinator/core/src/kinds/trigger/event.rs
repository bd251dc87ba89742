//! Events queued for a trigger. Each is a separate record, so that queuing one adds little to the
//! transaction that caused it.

use api::ids::Name;
use api::records::{Desired, Phase};
use serde::{Deserialize, Serialize};

use crate::decision::Refusal;
use crate::kinds::kind::{Kind, Plan, RecordOf, Row};
use crate::kinds::schedule::in_utc;
use crate::kinds::starter::Facts;
use crate::kinds::view::View;
use crate::records::Records;
use crate::transaction::RecordKey;

/// Maximum number of queued events per trigger.
pub const WAITING_MAX: usize = 10_000;
/// The fields that all events have.
pub(super) const FACTS: [&str; 3] = ["event", "time", "trigger"];

/// The record kind for trigger events. An event has its trigger's name, and the id
/// `TRIGGER.NUMBER`.
#[derive(Debug)]
pub struct Event;

/// The content of an event.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EventSpec {
    /// A unique sequence number that sorts, as a string, after those of earlier events.
    pub number: String,
    /// The event type, such as `model.changed` or `objects.arrived`.
    #[serde(rename = "type")]
    pub of: String,
    /// The record or first object that the event is about.
    pub subject: String,
    /// The details.
    pub facts: Facts,
    /// The triggers that have led to it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub chain: Vec<String>,
    /// If set, this record only counts the events dropped from a full queue, and its `number` is
    /// `lost`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost: Option<u64>,
}

impl Event {
    /// The `number` of the record that counts dropped events.
    pub(crate) const LOST: &str = "lost";

    /// Returns the sequence number for the event at `index` in the next transaction. It is unique,
    /// and sorts after all earlier ones.
    pub(crate) fn number(records: &Records, index: usize) -> String {
        format!("{:015}-{index:05}", records.applied() + 1)
    }

    pub(crate) fn key(trigger: &str, number: &str) -> RecordKey {
        RecordKey::new(Self::NAME, format!("{trigger}.{number}"))
    }

    /// Returns the keys of a trigger's queued events, oldest first.
    pub(crate) fn waiting<'a>(records: &'a Records, trigger: &str) -> Vec<&'a RecordKey> {
        records.live(Self::NAME, &format!("{trigger}.0")).map(|(key, _)| key).collect::<Vec<_>>()
    }

    /// Returns all fields that are passed to a run or webhook.
    pub(super) fn facts(event: &RecordOf<Self>) -> Facts {
        let time = in_utc(event.created_ms).unwrap_or_default();
        let own = [event.id.clone(), time, event.name.to_string()];
        let own = FACTS.into_iter().zip(own).map(|(name, text)| (name.to_owned(), text.into()));
        event.spec.facts.clone().into_iter().chain(own).collect()
    }
}

impl Kind for Event {
    const NAME: &'static str = "event";
    const FIRST: [&'static str; 2] =
        ["Events are here while they wait for their trigger.", "cluster trigger list"];
    type Spec = EventSpec;
    type Status = Empty;

    fn id(name: &Name, spec: &EventSpec, _view: &View<'_>) -> Result<String, Refusal> {
        Ok(Self::key(name.as_str(), &spec.number).id)
    }

    fn admit(
        event: &mut RecordOf<Self>,
        _former: Option<&RecordOf<Self>>,
        _view: &View<'_>,
    ) -> Result<(), Refusal> {
        let refusal = || Refusal::Invalid("only a trigger can create an event".into());
        event.parent.as_ref().map(drop).ok_or_else(refusal)
    }

    fn row(event: &RecordOf<Self>) -> Row {
        let (reason, created_ms) = (event.spec.subject.clone(), event.created_ms);
        Row { phase: Phase::Queued, reason, created_ms, ..Row::default() }
    }

    fn reconcile(event: &mut RecordOf<Self>, _view: &View<'_>) -> Plan {
        Plan { is_over: event.desired != Desired::Running, ..Plan::default() }
    }
}

/// An event's status is empty, because its trigger tracks the attempts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Empty {}
