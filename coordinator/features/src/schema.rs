//! A feature group's schema, and the validation of requests against it. This module does no I/O.

use std::sync::Arc;

use api::records::DesiredState;
use coordinator_core::kinds::feature_group::{
    self, Feature, FeatureGroupRecord, FeatureValues, MAX_TTL_SECONDS, RecordDeletion,
    StreamPositions, TargetStore, WriteBatch,
};
use serde_json::{Number, Value, json};

use crate::error::{FeatureStoreError, Result};
use crate::journal::{FeatureRecord, RequestDigest};
use crate::layout::{FeatureRow, RowLayout};
use crate::values::{coerce_value, display_value, is_canonical, parse_event_time_ns};

/// SageMaker's limits.
const MAX_RECORD_BYTES: usize = 350 << 10;
const MAX_ID_BYTES: usize = 2 << 10;
/// From here on, different whole numbers are the same 64-bit float.
const MAX_FLOAT_ID: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;
/// The limit for a stream's name, and for a position in it.
const MAX_STREAM_TEXT_BYTES: usize = 256;
/// The start of a serialized [`WriteBatch`].
const WRITES_JSON_PREFIX: &[u8] = br#"{"put":["#;

/// A feature group's definition at a specific record version.
#[derive(Debug)]
pub(crate) struct GroupSchema {
    pub(crate) version: u64,
    pub(crate) group: Arc<FeatureGroupRecord>,
    pub(crate) layout: RowLayout,
}

/// A write request whose values match the group's schema.
#[derive(Debug)]
pub(crate) struct ValidatedWrites {
    /// The operations, each with the id of its record.
    pub(crate) operations: Vec<(String, WriteOperation)>,
    pub(crate) is_online: bool,
    pub(crate) is_offline: bool,
    /// Identifies a repeated request. Set only if the request has an idempotency key.
    pub(crate) key: Option<RequestDigest>,
    /// The number that error messages give to the first row. With `None`, they name no row.
    pub(crate) first_row: Option<u64>,
    /// If set, has one position for each operation, and all of those are puts.
    pub(crate) stream: Option<StreamPositions>,
}

#[derive(Debug)]
pub(crate) enum WriteOperation {
    Put(FeatureRecord),
    Update { values: FeatureValues, ttl_seconds: Option<u64> },
    Delete { tombstone: FeatureRecord, is_hard: bool },
}

impl GroupSchema {
    pub(crate) fn new(version: u64, group: FeatureGroupRecord) -> Self {
        Self { version, layout: RowLayout::new(&group.spec.features), group: Arc::new(group) }
    }

    pub(crate) fn title(&self) -> &str {
        feature_group::display_title(&self.group)
    }

    /// Returns the group's folder in the store. A later group with the same name gets a different
    /// folder.
    pub(crate) fn folder(&self) -> String {
        format!("features/{}-{}", self.group.id, self.group.created_ms)
    }

    pub(crate) fn feature(&self, name: &str) -> Result<&Feature> {
        Ok(&self.group.spec.features[self.column_of(name)?])
    }

    pub(crate) fn column_of(&self, name: &str) -> Result<usize> {
        self.layout.column_of(name).ok_or_else(|| self.unknown_feature_error(name))
    }

    fn unknown_feature_error(&self, name: &str) -> FeatureStoreError {
        let title = self.title();
        let name = display_value(&json!(name));
        FeatureStoreError::Invalid(format!("feature group `{title}` has no feature {name}"))
    }

    /// Fails unless the group has this store.
    pub(crate) fn require_store(&self, target: TargetStore) -> Result<()> {
        let (has_store, name) = match target {
            TargetStore::Online => (self.group.spec.online, "online"),
            TargetStore::Offline => (self.group.spec.offline.is_some(), "offline"),
        };
        let message = || format!("feature group `{}` has no {name} store", self.title());
        has_store.then_some(()).ok_or_else(|| FeatureStoreError::Invalid(message()))
    }

    /// Returns the string under which a record is stored, such as `7` for the integer id `007`.
    pub(crate) fn canonical_id(&self, value: Value) -> Result<String> {
        let name = &self.group.spec.identifier;
        let id = match self.coerce_feature(name, value)? {
            Value::String(text) => text,
            Value::Number(number) if number.is_f64() => {
                float_id(&number).map_err(|reason| invalid_feature_error(name, &reason))?
            }
            number => number.to_string(),
        };
        if !(1..=MAX_ID_BYTES).contains(&id.len()) {
            let reason = format!("found {} bytes, expected 1 to {MAX_ID_BYTES}", id.len());
            return Err(invalid_feature_error(name, &reason));
        }
        Ok(id)
    }

    fn coerce_feature(&self, name: &str, value: Value) -> Result<Value> {
        coerce_value(self.feature(name)?, value)
            .map_err(|reason| invalid_feature_error(name, &reason))
    }

    /// Coerces every non-null value to its feature's type, and returns the record id.
    fn coerce_all(&self, values: &mut FeatureValues) -> Result<String> {
        for (name, value) in values.iter_mut() {
            match value.take() {
                Value::Null => drop(self.feature(name)?),
                raw_value => *value = self.coerce_feature(name, raw_value)?,
            }
        }

        let name = &self.group.spec.identifier;
        self.canonical_id(require_value(values.get(name), "identifier", name)?.clone())
    }

    /// Builds a record from values that have already been coerced.
    pub(crate) fn record_from_values(
        &self,
        mut values: FeatureValues,
        ttl_seconds: Option<u64>,
    ) -> Result<FeatureRecord> {
        values.retain(|_, value| !value.is_null());
        let time = values.get(&self.group.spec.event_time).cloned();
        self.record_from_json(time.as_ref(), Value::Object(values).to_string(), ttl_seconds)
    }

    fn record_from_json(
        &self,
        time: Option<&Value>,
        values: String,
        ttl_seconds: Option<u64>,
    ) -> Result<FeatureRecord> {
        let name = &self.group.spec.event_time;
        let event_ns = parse_event_time_ns(require_value(time, "event time", name)?)
            .map_err(|reason| invalid_feature_error(name, &reason))?;
        if values.len() > MAX_RECORD_BYTES {
            return Err(FeatureStoreError::Invalid(format!(
                "the record has {} bytes: expected at most {MAX_RECORD_BYTES}",
                values.len()
            )));
        }

        let expiry_ms =
            |seconds: u64| event_ns.div_euclid(1_000_000) as i64 + seconds as i64 * 1_000;
        Ok(FeatureRecord {
            event_ns,
            expires_ms: ttl_seconds.map(expiry_ms),
            is_deleted: false,
            values,
        })
    }

    /// Coerces a row, and returns its id and record.
    pub(crate) fn record_from_row(
        &self,
        mut row: FeatureRow,
        ttl_seconds: Option<u64>,
    ) -> Result<(String, FeatureRecord)> {
        let spec = &self.group.spec;
        for (cell, feature) in row.iter_mut().zip(&spec.features) {
            let raw_value =
                cell.take_if(|it| !is_canonical(feature, it)).filter(|it| !it.is_null());
            if let Some(raw_value) = raw_value {
                *cell = Some(
                    coerce_value(feature, raw_value)
                        .map_err(|reason| invalid_feature_error(&feature.name, &reason))?,
                );
            }
        }

        let value = |name: &str| row[self.layout.column_of(name)?].as_ref();
        let id = self.canonical_id(
            require_value(value(&spec.identifier), "identifier", &spec.identifier)?.clone(),
        )?;
        Ok((
            id,
            self.record_from_json(value(&spec.event_time), self.layout.to_json(&row), ttl_seconds)?,
        ))
    }

    /// Parses one put. Also appends its uncoerced values to `canonical_json`, without whitespace
    /// and sorted by name.
    fn parse_put(
        &self,
        json: &str,
        ttl: Option<u64>,
        canonical_json: &mut Vec<u8>,
    ) -> Result<(String, FeatureRecord)> {
        let parse_error =
            |error| FeatureStoreError::Invalid(format!("cannot read the record: {error}"));
        let row = self
            .layout
            .parse(json)
            .map_err(parse_error)?
            .map_err(|name| self.unknown_feature_error(&name))?;

        let mut cells = row.iter().zip(&self.group.spec.features);
        let needs_coercion =
            cells.any(|(cell, it)| cell.as_ref().is_some_and(|cell| !is_canonical(it, cell)));
        let original_json = needs_coercion.then(|| self.layout.to_json(&row));

        let (id, entry) = self.record_from_row(row, ttl)?;
        canonical_json
            .extend_from_slice(original_json.as_ref().unwrap_or(&entry.values).as_bytes());
        Ok((id, entry))
    }

    pub(crate) fn validate_writes(&self, mut writes: WriteBatch) -> Result<ValidatedWrites> {
        self.check_options(&writes)?;

        let spec = &self.group.spec;
        let puts = std::mem::take(&mut writes.put);
        let ttl = writes.ttl_seconds.or(spec.ttl_seconds);
        let count = puts.len() + writes.update.len() + writes.delete.len();
        let first_row = writes.first_row.or((count > 1).then_some(1));

        // The request digest is a hash of this JSON. Its form must be the same in every release, so
        // that a leader on another release still recognises a repeated request.
        let mut canonical_json = WRITES_JSON_PREFIX.to_vec();
        let mut operations = Vec::with_capacity(count);
        canonical_json.reserve(puts.iter().map(|json| json.get().len() + 1).sum::<usize>() + 256);
        for (row_index, json) in puts.iter().enumerate() {
            canonical_json.extend((row_index > 0).then_some(b','));
            let parsed_put = self.parse_put(json.get(), ttl, &mut canonical_json);
            let (id, entry) =
                parsed_put.map_err(|error| with_row_number(error, first_row, row_index))?;
            operations.push((id, WriteOperation::Put(entry)));
        }

        let request_digest = writes.idempotency_key.is_some().then(|| {
            // `writes.put` is empty by now, so this supplies the JSON that follows the puts.
            let rest = serde_json::to_vec(&writes).expect("writing to memory cannot fail");
            canonical_json.extend_from_slice(&rest[WRITES_JSON_PREFIX.len()..]);
            let mut digest = RequestDigest::default();
            blake3::Hasher::new().update(&canonical_json).finalize_xof().fill(&mut digest);
            digest
        });

        let WriteBatch { update, delete, target_store: only_store, ttl_seconds, stream, .. } =
            writes;
        let update = update.into_iter().map(|mut values| -> Result<_> {
            if ttl_seconds.is_some() {
                require_value(values.get(&spec.event_time), "event time", &spec.event_time)?;
            }
            Ok((self.coerce_all(&mut values)?, WriteOperation::Update { values, ttl_seconds }))
        });
        let delete =
            delete.into_iter().map(|RecordDeletion { id, event_time, hard }| -> Result<_> {
                let values = [(&spec.identifier, id), (&spec.event_time, event_time)];
                let mut values =
                    FeatureValues::from_iter(values.map(|(name, it)| (name.clone(), it.into())));
                let id = self.coerce_all(&mut values)?;
                let tombstone =
                    FeatureRecord { is_deleted: true, ..self.record_from_values(values, ttl)? };
                Ok((id, WriteOperation::Delete { tombstone, is_hard: hard }))
            });

        for operation in update.chain(delete) {
            let row_index = operations.len();
            operations
                .push(operation.map_err(|error| with_row_number(error, first_row, row_index))?);
        }

        Ok(ValidatedWrites {
            operations,
            is_online: spec.online && only_store != Some(TargetStore::Offline),
            is_offline: spec.offline.is_some() && only_store != Some(TargetStore::Online),
            key: request_digest,
            first_row,
            stream,
        })
    }

    fn check_options(&self, writes: &WriteBatch) -> Result<()> {
        if self.group.desired_state == DesiredState::Stopped {
            return Err(FeatureStoreError::Conflict(format!(
                "feature group `{0}` is stopped and does not accept writes: `cluster features change {0}` starts it again",
                self.title()
            )));
        }

        if let Some(StreamPositions { name, positions }) = &writes.stream {
            let is_valid = positions.len() == writes.put.len()
                && positions.is_sorted_by(|earlier, later| earlier < later)
                && positions.iter().chain([name]).all(|it| it.len() <= MAX_STREAM_TEXT_BYTES)
                && writes.update.is_empty()
                && writes.delete.is_empty();
            if !is_valid {
                return Err(FeatureStoreError::Invalid(format!(
                    "`stream` is invalid: expected only puts, one increasing position for each, \
                     and at most {MAX_STREAM_TEXT_BYTES} bytes in the name and in a position"
                )));
            }
        }

        if let Some(target) = writes.target_store {
            self.require_store(target)?;
        }
        if !writes.update.is_empty() {
            self.require_store(TargetStore::Online)?;
            if writes.target_store == Some(TargetStore::Offline) {
                return Err(FeatureStoreError::Invalid(
                    "an update must include the online store".into(),
                ));
            }
        }

        match writes.ttl_seconds {
            Some(seconds) if !(1..=MAX_TTL_SECONDS).contains(&seconds) => {
                Err(FeatureStoreError::Invalid(format!(
                    "the time to live is {seconds} s: expected 1 s to 10,000 years"
                )))
            }
            _ => Ok(()),
        }
    }
}

fn invalid_feature_error(feature: &str, reason: &str) -> FeatureStoreError {
    FeatureStoreError::Invalid(format!("feature `{feature}`: {reason}"))
}

fn require_value<'a>(value: Option<&'a Value>, role: &str, name: &str) -> Result<&'a Value> {
    let non_null = value.filter(|value| !value.is_null());
    non_null.ok_or_else(|| FeatureStoreError::Invalid(format!("the {role} `{name}` is missing")))
}

/// Prefixes an error with its row number.
pub(crate) fn with_row_number(
    error: FeatureStoreError,
    first_row: Option<u64>,
    row_index: usize,
) -> FeatureStoreError {
    match first_row {
        // A damaged record is an error of the group, not of the request's row.
        Some(first) if matches!(error, FeatureStoreError::Broken(_)) => {
            error.with_prefix(&format!("row {}: ", first.saturating_add(row_index as u64)))
        }
        Some(first) => FeatureStoreError::InRow {
            row: first.saturating_add(row_index as u64),
            error: Box::new(error),
        },
        None => error,
    }
}

/// Returns the string for an id of the type float, such as `7.0`.
fn float_id(number: &Number) -> Result<String, String> {
    let id = number.as_f64().unwrap_or_default();
    if id.abs() >= MAX_FLOAT_ID {
        return Err(format!(
            "found {number}, expected an id below 2^53, because larger floats merge different ids: \
             use a group with string ids"
        ));
    }

    // Adding zero turns -0.0 into 0.0.
    Ok(json!(id + 0.0).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_float_id_has_one_spelling_and_never_merges_with_another() {
        let features = json!([{ "name": "t", "type": "float" }, { "name": "id", "type": "float" }]);
        let spec = json!({ "identifier": "id", "event_time": "t", "features": features });
        let group =
            json!({ "id": "g", "name": "g", "spec": spec, "status": {}, "desired": "running" });
        let schema = GroupSchema::new(0, serde_json::from_value(group).expect("a group"));
        let id = |value: Value| schema.canonical_id(value).ok();

        for spelling in [json!(10), json!(10.0), json!("10"), json!("10.0"), json!("1e1")] {
            assert_eq!(id(spelling).as_deref(), Some("10.0"));
        }
        assert_eq!(id(json!("-0.0")).as_deref(), Some("0.0"));
        assert_eq!(id(json!("9007199254740991")).as_deref(), Some("9007199254740991.0"));
        assert_eq!(id(json!("9007199254740993")), None);
    }

    #[test]
    fn request_digest_matches_earlier_releases() {
        let features =
            json!([{ "name": "t", "type": "float" }, { "name": "id", "type": "integer" }]);
        let spec = json!({ "identifier": "id", "event_time": "t", "features": features });
        let group =
            json!({ "id": "g", "name": "g", "spec": spec, "status": {}, "desired": "running" });
        let schema = GroupSchema::new(0, serde_json::from_value(group).expect("a group"));

        let request_json = r#"{"key":"a", "put":[{ "t": 15e-1, "id": 1 }, {"t":2,"id":"02"}]}"#;
        let expected_json = concat!(
            r#"{"put":[{"id":1,"t":1.5},{"id":"02","t":2}],"update":[],"delete":[],"only":null,"#,
            r#""ttl_seconds":null,"key":"a","first_row":null,"check_only":false}"#
        );

        let validated_writes = schema
            .validate_writes(serde_json::from_str(request_json).expect("writes"))
            .expect("checked");
        assert_eq!(
            validated_writes.key.expect("a key"),
            blake3::hash(expected_json.as_bytes()).as_bytes()[..16]
        );
    }
}
