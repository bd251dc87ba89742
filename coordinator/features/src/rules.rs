//! SageMaker's rules for how a write changes a feature record. This module does no I/O.

use std::collections::HashMap;

use coordinator_core::kinds::feature_group::Values;
use serde_json::json;

use crate::error::{Error, Result};
use crate::journal::{Change, Effect, Entry};
use crate::schema::{Checked, Operation, Schema, in_row};
use crate::values::shown;

/// The next journal step, while it is being assembled.
pub(crate) struct Draft {
    /// The online records after this step, for the ids in the requests.
    pub(crate) entries: HashMap<String, Option<Entry>>,
    pub(crate) changes: Vec<Change>,
    /// The last row's timestamp. It increases with each row, so that the offline store breaks
    /// event-time ties as the online store does.
    pub(crate) clock_us: i64,
    pub(crate) now_ms: i64,
}

impl Draft {
    /// Adds all of a request's changes, or none. Returns the number of *historic* changes: those
    /// too old for the online store.
    pub(crate) fn add(&mut self, schema: &Schema, request: Checked) -> Result<u64> {
        // For each id, the index of its last change that reaches the online store.
        let mut staged = HashMap::<String, usize>::new();
        let mut changes = Vec::<Change>::with_capacity(request.operations.len());
        let mut historic = 0;
        for (place, (id, operation)) in request.operations.into_iter().enumerate() {
            let last = staged.get_mut(&id);
            let present = match &last {
                Some(last) => changes[**last].online(),
                None => self.entries.get(&id).and_then(Option::as_ref),
            };
            let present = present.filter(|it| request.is_online && !it.has_expired(self.now_ms));

            let (entry, effect) = decide(schema, &id, operation, present)
                .map_err(|error| in_row(error, request.first_row, place))?;
            historic += u64::from(effect == Effect::Keep);
            let effect = if request.is_online { effect } else { Effect::Keep };

            match last {
                _ if effect == Effect::Keep => {}
                Some(last) => *last = changes.len(),
                None => _ = staged.insert(id.clone(), changes.len()),
            }

            self.clock_us = (self.clock_us + 1).max(self.now_ms * 1_000);
            let offline_us = request.is_offline.then_some(self.clock_us);
            if effect != Effect::Keep || request.is_offline {
                changes.push(Change { id, entry, effect, offline_us });
            }
        }

        self.entries.extend(staged.into_iter().map(|(id, at)| (id, changes[at].online().cloned())));
        self.changes.extend(changes);
        Ok(historic)
    }
}

/// Returns the row for the offline store, and the operation's effect on the online store.
fn decide(
    schema: &Schema,
    id: &str,
    operation: Operation,
    present: Option<&Entry>,
) -> Result<(Entry, Effect)> {
    let record = || format!("record {}", shown(&json!(id)));
    match operation {
        // With equal event times the later write wins, so that a record can be corrected.
        Operation::Put(entry) => match present {
            Some(present) if present.event_ns > entry.event_ns => Ok((entry, Effect::Keep)),
            _ => Ok((entry, Effect::Set)),
        },
        Operation::Delete { marker, is_hard } => {
            match (present.is_none_or(|it| it.event_ns < marker.event_ns), is_hard) {
                (true, true) => Ok((marker, Effect::Remove)),
                (true, false) => Ok((marker, Effect::Set)),
                (false, false) => Ok((marker, Effect::Keep)),
                (false, true) => Err(Error::Invalid(format!(
                    "{} was not deleted: the event time must be later than the record's",
                    record()
                ))),
            }
        }
        Operation::Update { values, ttl_seconds } => {
            let present = present.filter(|it| !it.is_deleted).ok_or_else(|| {
                Error::NotFound(format!("there is no {} to update: put it first", record()))
            })?;

            let mut all: Values = present.parse()?;
            all.extend(values);
            let mut entry = schema.entry(all, ttl_seconds)?;
            if entry.event_ns < present.event_ns {
                return Err(Error::Conflict(format!("{} has a later event time", record())));
            }

            let later_ms = ((entry.event_ns - present.event_ns) / 1_000_000) as i64;
            entry.expires_ms = entry.expires_ms.or(present.expires_ms.map(|it| it + later_ms));
            Ok((entry, Effect::Set))
        }
    }
}
