//! Events that wait for their trigger. They are records of their own, so that a change adds little to its transaction.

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

/// Most events that wait for one trigger.
pub const WAITING_MAX: usize = 10_000;
/// The facts that all events have.
pub(super) const FACTS: [&str; 3] = ["event", "time", "trigger"];

/// The kind. An event has the name of its trigger, and the id `TRIGGER.NUMBER`.
#[derive(Debug)]
pub struct Event;

/// What has happened.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EventSpec {
    /// No earlier event had it, and as a text it sorts after theirs.
    pub number: String,
    /// Such as `model.changed` or `objects.arrived`.
    #[serde(rename = "type")]
    pub of: String,
    /// To what: a record, or the first object.
    pub subject: String,
    /// The details.
    pub facts: Facts,
    /// The triggers that have led to it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub chain: Vec<String>,
    /// It only counts so many events for which there was no room. Its number is `lost`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost: Option<u64>,
}

impl Event {
    /// The number of the record that counts lost events.
    pub(crate) const LOST: &str = "lost";

    /// The number of an event in the next transaction. No earlier one had it, and as a text it sorts after them.
    pub(crate) fn number(records: &Records, index: usize) -> String {
        format!("{:015}-{index:05}", records.applied() + 1)
    }

    pub(crate) fn key(trigger: &str, number: &str) -> RecordKey {
        RecordKey::new(Self::NAME, format!("{trigger}.{number}"))
    }

    /// Those that wait for a trigger, the oldest first.
    pub(crate) fn waiting<'a>(records: &'a Records, trigger: &str) -> Vec<&'a RecordKey> {
        records.live(Self::NAME, &format!("{trigger}.0")).map(|(key, _)| key).collect::<Vec<_>>()
    }

    /// All that a run or a webhook is told.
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

/// Its trigger keeps the attempts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Empty {}
