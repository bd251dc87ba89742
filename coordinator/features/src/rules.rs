//! SageMaker's rules for how a write changes a feature record. This module does no I/O.

use std::collections::HashMap;

use coordinator_core::kinds::feature_group::FeatureValues;
use serde_json::json;

use crate::error::{FeatureStoreError, Result};
use crate::journal::{FeatureRecord, OnlineEffect, RecordChange};
use crate::schema::{GroupSchema, ValidatedWrites, WriteOperation, with_row_number};
use crate::values::display_value;

/// Assembles the next step (entry) of the feature group's journal.
pub(crate) struct StepBuilder {
    /// The online records after this step, for the ids in the requests.
    pub(crate) entries: HashMap<String, Option<FeatureRecord>>,
    pub(crate) changes: Vec<RecordChange>,
    /// The write timestamp of the last row. It increases with each row, so that the later write
    /// wins a tie between event times in the offline store, as it does online.
    pub(crate) clock_us: i64,
    pub(crate) now_ms: i64,
}

impl StepBuilder {
    /// Adds all of a request's changes, or none. Returns the number of *historic* changes: those
    /// too old for the online store.
    pub(crate) fn add_request(
        &mut self,
        schema: &GroupSchema,
        request: ValidatedWrites,
    ) -> Result<u64> {
        // For each id, the index of its last change that reaches the online store.
        let mut last_change_by_id = HashMap::<String, usize>::new();
        let mut changes = Vec::<RecordChange>::with_capacity(request.operations.len());
        let mut historic_count = 0;
        for (row_index, (id, operation)) in request.operations.into_iter().enumerate() {
            let last_index = last_change_by_id.get_mut(&id);
            let current = match &last_index {
                Some(last_index) => changes[**last_index].online_record(),
                None => self.entries.get(&id).and_then(Option::as_ref),
            };
            let current = current.filter(|it| request.is_online && !it.has_expired(self.now_ms));

            let (entry, effect) = apply_operation(schema, &id, operation, current)
                .map_err(|error| with_row_number(error, request.first_row, row_index))?;
            historic_count += u64::from(effect == OnlineEffect::Keep);
            let effect = if request.is_online { effect } else { OnlineEffect::Keep };

            match last_index {
                _ if effect == OnlineEffect::Keep => {}
                Some(last_index) => *last_index = changes.len(),
                None => _ = last_change_by_id.insert(id.clone(), changes.len()),
            }

            self.clock_us = (self.clock_us + 1).max(self.now_ms * 1_000);
            let offline_us = request.is_offline.then_some(self.clock_us);
            if effect != OnlineEffect::Keep || request.is_offline {
                changes.push(RecordChange { id, entry, effect, offline_us });
            }
        }

        self.entries.extend(
            last_change_by_id
                .into_iter()
                .map(|(id, change_index)| (id, changes[change_index].online_record().cloned())),
        );
        self.changes.extend(changes);
        Ok(historic_count)
    }
}

/// Returns the row for the offline store, and the operation's effect on the online store.
fn apply_operation(
    schema: &GroupSchema,
    id: &str,
    operation: WriteOperation,
    current: Option<&FeatureRecord>,
) -> Result<(FeatureRecord, OnlineEffect)> {
    let record_label = || format!("record {}", display_value(&json!(id)));
    match operation {
        // With equal event times the later write wins, so that a record can be corrected.
        WriteOperation::Put(entry) => match current {
            Some(current) if current.event_ns > entry.event_ns => Ok((entry, OnlineEffect::Keep)),
            _ => Ok((entry, OnlineEffect::Set)),
        },
        WriteOperation::Delete { tombstone: deletion_record, is_hard } => {
            // The tuple is (the deletion is newer than the current record, it is a hard delete).
            match (current.is_none_or(|it| it.event_ns < deletion_record.event_ns), is_hard) {
                (true, true) => Ok((deletion_record, OnlineEffect::Remove)),
                (true, false) => Ok((deletion_record, OnlineEffect::Set)),
                (false, false) => Ok((deletion_record, OnlineEffect::Keep)),
                (false, true) => Err(FeatureStoreError::Invalid(format!(
                    "{} was not deleted: the event time must be later than the record's",
                    record_label()
                ))),
            }
        }
        WriteOperation::Update { values, ttl_seconds } => {
            let current = current.filter(|it| !it.is_deleted).ok_or_else(|| {
                FeatureStoreError::NotFound(format!(
                    "there is no {} to update: put it first",
                    record_label()
                ))
            })?;

            let mut merged_values: FeatureValues = current.parse_values()?;
            merged_values.extend(values);
            let mut entry = schema.record_from_values(merged_values, ttl_seconds)?;
            if entry.event_ns < current.event_ns {
                return Err(FeatureStoreError::Conflict(format!(
                    "{} has a later event time",
                    record_label()
                )));
            }

            // Expiry is relative to the event time. Without a new TTL, shift it along with the
            // event time.
            let time_shift_ms = ((entry.event_ns - current.event_ns) / 1_000_000) as i64;
            entry.expires_ms = entry.expires_ms.or(current.expires_ms.map(|it| it + time_shift_ms));
            Ok((entry, OnlineEffect::Set))
        }
    }
}
