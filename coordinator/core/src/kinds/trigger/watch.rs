//! Decides which record changes become trigger events.

use std::collections::BTreeMap;

use api::protocol::filter::parse;
use api::protocol::query::{Condition, has_field};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::event::{Event, EventSpec};
use super::{CHAIN_TAG, Source, Target, Trigger};
use crate::filter::{self, Cell, Test};
use crate::kinds::kind::{Kind, RecordOf};
use crate::kinds::starter::Facts;
use crate::text::{clip, quoted};
use crate::transaction::RecordKey;

/// Fields that identify a record, rather than describe what happened to it.
const LASTING: [&str; 9] =
    ["kind", "id", "name", "user", "parent", "created", "experiment", "pipeline", "tags."];
/// Fields that only serve the index.
const HIDDEN: [&str; 3] = ["text", "inputs", "outputs"];
/// The prefix of event fields that hold a value from before the change.
const PREVIOUS: &str = "previous.";
const CHANGES_MAX: usize = 32;
/// Beyond this size, an event gets only the fields that its trigger names and those without a dot.
const FACTS_BYTES_MAX: usize = 16 << 10;

/// The record changes that a trigger waits for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Watch {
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

impl Watch {
    fn conditions(&self) -> Result<Vec<Condition>, String> {
        let conditions = self.filter.as_deref().map(parse).transpose();
        Ok(conditions.map_err(|why| format!("the filter is wrong: {why}"))?.unwrap_or_default())
    }

    fn fields(&self) -> Result<Vec<&'static str>, String> {
        Ok(filter::fields_of(&filter::kinds_named(&self.kinds)?))
    }

    /// Validates the watch and fills in defaults. The error is a message for the user.
    pub(super) fn check(&mut self) -> Result<(), String> {
        if let Some(kind) =
            self.kinds.iter().find(|kind| [Trigger::NAME, Event::NAME].contains(&kind.as_str()))
        {
            return Err(format!(
                "a trigger cannot wait for the kind `{kind}`: it would fire itself"
            ));
        }

        let (known, conditions) = (self.fields()?, self.conditions()?);
        filter::check_size(&conditions)?;
        for condition in &conditions {
            filter::check_field(&condition.field, &known)?;
            Test::new(condition)?;

            let values = condition.value.as_array().map(Vec::as_slice);
            let mut texts = values.unwrap_or(std::slice::from_ref(&condition.value)).iter();
            let title = texts.find_map(|it| it.as_str().filter(|it| it.parse::<u64>().is_err()));
            if let Some(title) = title.filter(|_| condition.field == "experiment") {
                return Err(format!(
                    "the filter names the experiment {}: expected its id, which `cluster experiments` shows",
                    quoted(title)
                ));
            }
        }

        if self.changes.is_empty() {
            let fields = conditions.into_iter().map(|condition| condition.field);
            self.changes = fields.collect();
            self.changes.retain(|field| !has_field(&LASTING, field));
            self.changes.extend(self.changes.is_empty().then(|| "state".to_owned()));
        }

        self.changes.sort();
        self.changes.dedup();
        if self.changes.len() > CHANGES_MAX {
            let found = self.changes.len();
            return Err(format!(
                "it waits for changes of {found} fields, expected at most {CHANGES_MAX}"
            ));
        }
        self.changes
            .iter()
            .try_for_each(|field| filter::check_field(field, &known))
            .map_err(String::from)
    }

    pub(super) fn has_fact(&self, fact: &str) -> Result<(), String> {
        match fact.strip_prefix(PREVIOUS) {
            Some(field) if self.changes.iter().any(|it| it == field) => Ok(()),
            Some(_) => Err(format!("only {} has a previous value", self.changes.join(" or "))),
            None => Ok(filter::check_field(fact, &self.fields()?)?),
        }
    }
}

/// A [`RecordWatch`] with its filter compiled, ready to be matched against changes.
#[derive(Debug)]
pub(crate) struct Watching {
    watch: Watch,
    tests: Vec<Test>,
    /// The event fields passed to runs. `None` if the trigger starts no runs, and so cannot be part
    /// of a loop.
    passed: Option<Vec<String>>,
}

impl Watching {
    /// Compiles a trigger's watch. Returns `None` if the trigger has another source.
    pub(crate) fn of(trigger: &RecordOf<Trigger>) -> Option<Self> {
        let Source::Records(watch) = &trigger.spec.source else { return None };
        let mut conditions = watch.conditions().ok()?;
        conditions.iter_mut().for_each(|it| crate::full_name::widen(it, trigger.project()));
        let tests = conditions.iter().map(Test::new).collect::<Result<_, _>>().ok()?;

        let passed = match &trigger.spec.target {
            Target::Start { pass, .. } => Some(pass.values().cloned().collect()),
            Target::Webhook { .. } => None,
        };
        Some(Self { watch: watch.clone(), tests, passed })
    }

    pub(crate) fn has_kind(&self, kind: &str) -> bool {
        self.watch.kinds.iter().any(|own| own == kind)
    }

    /// Returns the event, still without a number, that a change causes for this trigger. A change
    /// that a user requested does not count as caused by the triggers that led to the record.
    pub(crate) fn event(
        &self,
        trigger: &str,
        key: &RecordKey,
        [before, after]: [&BTreeMap<String, Cell>; 2],
        is_request: bool,
    ) -> Option<EventSpec> {
        let [old, new] = [before, after]
            .map(|cells| move |field: &str| cells.get(field).cloned().map(Cell::into_value));
        if self.watch.changes.iter().all(|field| old(field) == new(field))
            || !self.tests.iter().all(|test| test.holds(after.get(&test.field)))
        {
            return None;
        }

        let chain = new(&format!("tags.{CHAIN_TAG}")).filter(|_| !is_request).unwrap_or_default();
        let chain = chain.as_str().into_iter().flat_map(|names| names.split(','));
        let chain: Vec<String> = chain.map(str::to_owned).collect();
        let is_own = new("parent") == Some(format!("{}/{trigger}", Trigger::NAME).into());
        if self.passed.is_some() && (is_own || chain.iter().any(|name| name == trigger)) {
            return None;
        }

        let (mut facts, mut bytes) = (Facts::new(), 0);
        for (field, cell) in after {
            let is_passed = self.passed.iter().flatten().any(|fact| fact == field);
            let value = match cell.clone().into_value() {
                Value::String(text) if !is_passed => clip(&text).into(),
                value => value,
            };
            let is_needed = is_passed || self.watch.changes.contains(field);
            bytes += field.len() + value.to_string().len();
            let has_room = bytes <= FACTS_BYTES_MAX || !field.contains('.');
            if is_needed || has_room && !HIDDEN.contains(&field.as_str()) {
                facts.insert(field.clone(), value);
            }
        }
        for field in &self.watch.changes {
            facts.extend(old(field).map(|value| (format!("{PREVIOUS}{field}"), value)));
        }

        let of = format!("{}.changed", key.kind.replace('-', "_"));
        Some(EventSpec { of, subject: key.to_string(), facts, chain, ..EventSpec::default() })
    }
}
