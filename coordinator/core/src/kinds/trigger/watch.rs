//! Decides which record changes become trigger events.

use std::collections::BTreeMap;

use api::protocol::filter::parse;
use api::protocol::query::{Condition, has_field};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::event::{EventSpec, TriggerEvent};
use super::{CHAIN_TAG, Trigger, TriggerSource, TriggerTarget};
use crate::filter::{self, Cell, FieldFilter};
use crate::kinds::kind::{Kind, RecordOf};
use crate::kinds::starter::EventFields;
use crate::text::{quoted, truncate_for_record};
use crate::transaction::RecordKey;

/// Fields that identify a record, rather than describe what happened to it.
const IDENTITY_FIELDS: [&str; 9] =
    ["kind", "id", "name", "user", "parent", "created", "experiment", "pipeline", "tags."];
/// Fields that exist only for the search index.
const INDEX_ONLY_FIELDS: [&str; 3] = ["text", "inputs", "outputs"];
/// The prefix of event fields that hold a value from before the change.
const PREVIOUS_PREFIX: &str = "previous.";
const MAX_WATCHED_FIELDS: usize = 32;
/// Beyond this size, an event omits nested fields (such as `metrics.loss`), unless its trigger
/// watches or passes them.
const MAX_EVENT_FIELDS_BYTES: usize = 16 << 10;

/// The record changes that a trigger waits for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecordWatch {
    /// The kinds of the records.
    pub kinds: Vec<String>,
    /// A filter that the record must match after the change, in list filter syntax.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// At least one of these fields must have changed. If empty, the leader uses the filter's
    /// fields, or else `state`.
    #[serde(default)]
    pub changes: Vec<String>,
}

impl RecordWatch {
    fn parse_conditions(&self) -> Result<Vec<Condition>, String> {
        let conditions = self.filter.as_deref().map(parse).transpose();
        Ok(conditions
            .map_err(|error| format!("the filter is invalid: {error}"))?
            .unwrap_or_default())
    }

    fn available_fields(&self) -> Result<Vec<&'static str>, String> {
        Ok(filter::filterable_fields(&filter::resolve_kinds(&self.kinds)?))
    }

    /// Validates the watch and fills in defaults. The error is a message for the user.
    pub(super) fn validate(&mut self) -> Result<(), String> {
        if let Some(kind) = self
            .kinds
            .iter()
            .find(|kind| [Trigger::NAME, TriggerEvent::NAME].contains(&kind.as_str()))
        {
            return Err(format!("a trigger cannot watch the kind `{kind}`: it would fire itself"));
        }

        let known_fields = self.available_fields()?;
        let conditions = self.parse_conditions()?;
        filter::check_size(&conditions)?;
        for condition in &conditions {
            filter::check_field(&condition.field, &known_fields)?;
            FieldFilter::new(condition)?;

            let values = condition.value.as_array().map(Vec::as_slice);
            let mut operands = values.unwrap_or(std::slice::from_ref(&condition.value)).iter();
            let non_numeric_value =
                operands.find_map(|it| it.as_str().filter(|it| it.parse::<u64>().is_err()));
            if let Some(non_numeric_value) =
                non_numeric_value.filter(|_| condition.field == "experiment")
            {
                return Err(format!(
                    "the filter refers to experiment {}: expected its id, which `cluster experiments` shows",
                    quoted(non_numeric_value)
                ));
            }
        }

        if self.changes.is_empty() {
            let fields = conditions.into_iter().map(|condition| condition.field);
            self.changes = fields.collect();
            self.changes.retain(|field| !has_field(&IDENTITY_FIELDS, field));
            self.changes.extend(self.changes.is_empty().then(|| "state".to_owned()));
        }

        self.changes.sort();
        self.changes.dedup();
        if self.changes.len() > MAX_WATCHED_FIELDS {
            let field_count = self.changes.len();
            return Err(format!(
                "it waits for changes of {field_count} fields, expected at most {MAX_WATCHED_FIELDS}"
            ));
        }
        self.changes
            .iter()
            .try_for_each(|field| filter::check_field(field, &known_fields))
            .map_err(String::from)
    }

    pub(super) fn check_event_field(&self, event_field: &str) -> Result<(), String> {
        match event_field.strip_prefix(PREVIOUS_PREFIX) {
            Some(field) if self.changes.iter().any(|it| it == field) => Ok(()),
            Some(_) => Err(format!("only {} has a previous value", self.changes.join(" or "))),
            None => Ok(filter::check_field(event_field, &self.available_fields()?)?),
        }
    }
}

/// A [`RecordWatch`] with its filter compiled, ready to be matched against changes.
#[derive(Debug)]
pub(crate) struct CompiledWatch {
    watch: RecordWatch,
    predicates: Vec<FieldFilter>,
    /// The event fields passed to runs. `None` if the trigger starts no runs, and so cannot be part
    /// of a loop.
    passed_fields: Option<Vec<String>>,
}

impl CompiledWatch {
    /// Compiles a trigger's watch. Returns `None` if the trigger has another source.
    pub(crate) fn from_trigger(trigger: &RecordOf<Trigger>) -> Option<Self> {
        let TriggerSource::Records(watch) = &trigger.spec.source else { return None };
        let mut conditions = watch.parse_conditions().ok()?;
        conditions
            .iter_mut()
            .for_each(|it| crate::full_name::widen_condition(it, trigger.project()));
        let predicates = conditions.iter().map(FieldFilter::new).collect::<Result<_, _>>().ok()?;

        let passed_fields = match &trigger.spec.target {
            TriggerTarget::Start { bindings, .. } => Some(bindings.values().cloned().collect()),
            TriggerTarget::Webhook { .. } => None,
        };
        Some(Self { watch: watch.clone(), predicates, passed_fields })
    }

    pub(crate) fn watches_kind(&self, kind: &str) -> bool {
        self.watch.kinds.iter().any(|watched_kind| watched_kind == kind)
    }

    /// Returns the event, still without a number, that a change causes for this trigger.
    ///
    /// The event's *chain* lists the triggers that led to the change. To prevent loops, a trigger
    /// that starts runs ignores changes whose chain includes it. A change that a user requested has
    /// an empty chain.
    pub(crate) fn event_for_change(
        &self,
        trigger: &str,
        key: &RecordKey,
        [before, after]: [&BTreeMap<String, Cell>; 2],
        is_user_request: bool,
    ) -> Option<EventSpec> {
        let [old_value, new_value] = [before, after]
            .map(|cells| move |field: &str| cells.get(field).cloned().map(Cell::into_value));
        if self.watch.changes.iter().all(|field| old_value(field) == new_value(field))
            || !self
                .predicates
                .iter()
                .all(|predicate| predicate.matches(after.get(&predicate.field)))
        {
            return None;
        }

        let chain = new_value(&format!("tags.{CHAIN_TAG}"))
            .filter(|_| !is_user_request)
            .unwrap_or_default();
        let chain = chain.as_str().into_iter().flat_map(|names| names.split(','));
        let chain: Vec<String> = chain.map(str::to_owned).collect();
        let is_own_run = new_value("parent") == Some(format!("{}/{trigger}", Trigger::NAME).into());
        if self.passed_fields.is_some() && (is_own_run || chain.iter().any(|name| name == trigger))
        {
            return None;
        }

        let mut event_fields = EventFields::new();
        let mut total_bytes = 0;
        for (field, cell) in after {
            let is_passed =
                self.passed_fields.iter().flatten().any(|event_field| event_field == field);
            let value = match cell.clone().into_value() {
                Value::String(text) if !is_passed => truncate_for_record(&text).into(),
                value => value,
            };
            let is_needed = is_passed || self.watch.changes.contains(field);
            total_bytes += field.len() + value.to_string().len();
            let fits = total_bytes <= MAX_EVENT_FIELDS_BYTES || !field.contains('.');
            if is_needed || fits && !INDEX_ONLY_FIELDS.contains(&field.as_str()) {
                event_fields.insert(field.clone(), value);
            }
        }
        for field in &self.watch.changes {
            event_fields
                .extend(old_value(field).map(|value| (format!("{PREVIOUS_PREFIX}{field}"), value)));
        }

        let event_type = format!("{}.changed", key.kind.replace('-', "_"));
        Some(EventSpec {
            event_type,
            subject: key.to_string(),
            fields: event_fields,
            chain,
            ..EventSpec::default()
        })
    }
}
