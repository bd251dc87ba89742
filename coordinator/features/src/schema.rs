//! A feature group's schema, and the validation of requests against it. This module does no I/O.

use api::records::Desired;
use coordinator_core::kinds::feature_group::{
    self, Deletion, Feature, FeatureGroupRecord, TTL_SECONDS_MAX, Target, Values, Writes,
};
use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::journal::{Entry, Key};
use crate::layout::{Layout, Row};
use crate::values::{event_ns, is_typed, shown, typed};

/// SageMaker's limits.
const RECORD_BYTES_MAX: usize = 350 << 10;
const ID_BYTES_MAX: usize = 2 << 10;
/// The start of a serialized [`Writes`].
const BEFORE_PUTS: &[u8] = br#"{"put":["#;

/// One version of a group's record.
#[derive(Debug)]
pub(crate) struct Schema {
    pub(crate) version: u64,
    pub(crate) group: FeatureGroupRecord,
    pub(crate) layout: Layout,
}

/// A write request whose values match the group's schema.
#[derive(Debug)]
pub(crate) struct Checked {
    /// The operations, each with the id of its record.
    pub(crate) operations: Vec<(String, Operation)>,
    pub(crate) is_online: bool,
    pub(crate) is_offline: bool,
    pub(crate) key: Option<Key>,
    pub(crate) first_row: Option<u64>,
}

#[derive(Debug)]
pub(crate) enum Operation {
    Put(Entry),
    Update { values: Values, ttl_seconds: Option<u64> },
    Delete { marker: Entry, is_hard: bool },
}

impl Schema {
    pub(crate) fn new(version: u64, group: FeatureGroupRecord) -> Self {
        Self { version, layout: Layout::new(&group.spec.features), group }
    }

    pub(crate) fn title(&self) -> &str {
        feature_group::title(&self.group)
    }

    /// Returns the group's folder in the store. A later group with the same name gets a different
    /// folder.
    pub(crate) fn folder(&self) -> String {
        format!("features/{}-{}", self.group.id, self.group.created_ms)
    }

    pub(crate) fn feature(&self, name: &str) -> Result<&Feature> {
        Ok(&self.group.spec.features[self.place(name)?])
    }

    pub(crate) fn place(&self, name: &str) -> Result<usize> {
        self.layout.place(name).ok_or_else(|| self.unknown(name))
    }

    fn unknown(&self, name: &str) -> Error {
        let (title, name) = (self.title(), shown(&json!(name)));
        Error::Invalid(format!("feature group `{title}` has no feature {name}"))
    }

    /// Fails unless the group has this store.
    pub(crate) fn needs(&self, target: Target) -> Result<()> {
        let (has, name) = match target {
            Target::Online => (self.group.spec.online, "online"),
            Target::Offline => (self.group.spec.offline.is_some(), "offline"),
        };
        let missing = || format!("feature group `{}` has no {name} store", self.title());
        has.then_some(()).ok_or_else(|| Error::Invalid(missing()))
    }

    /// Returns the string under which a record is stored, such as `7` for the integer id `007`.
    pub(crate) fn id(&self, value: Value) -> Result<String> {
        let name = &self.group.spec.identifier;
        let id = match self.typed(name, value)? {
            Value::String(text) => text,
            number => number.to_string(),
        };
        if !(1..=ID_BYTES_MAX).contains(&id.len()) {
            let why = format!("found {} bytes, expected 1 to {ID_BYTES_MAX}", id.len());
            return Err(wrong(name, &why));
        }
        Ok(id)
    }

    fn typed(&self, name: &str, value: Value) -> Result<Value> {
        typed(self.feature(name)?, value).map_err(|why| wrong(name, &why))
    }

    /// Coerces every non-null value to its feature's type, and returns the record id.
    fn type_all(&self, values: &mut Values) -> Result<String> {
        for (name, value) in values.iter_mut() {
            match value.take() {
                Value::Null => drop(self.feature(name)?),
                given => *value = self.typed(name, given)?,
            }
        }

        let name = &self.group.spec.identifier;
        self.id(required(values.get(name), "identifier", name)?.clone())
    }

    /// Builds a record from values that have already been coerced.
    pub(crate) fn entry(&self, mut values: Values, ttl_seconds: Option<u64>) -> Result<Entry> {
        values.retain(|_, value| !value.is_null());
        let time = values.get(&self.group.spec.event_time).cloned();
        self.entry_with(time.as_ref(), Value::Object(values).to_string(), ttl_seconds)
    }

    fn entry_with(
        &self,
        time: Option<&Value>,
        values: String,
        ttl_seconds: Option<u64>,
    ) -> Result<Entry> {
        let name = &self.group.spec.event_time;
        let event_ns =
            event_ns(required(time, "event time", name)?).map_err(|why| wrong(name, &why))?;
        if values.len() > RECORD_BYTES_MAX {
            return Err(Error::Invalid(format!(
                "the record has {} bytes: expected at most {RECORD_BYTES_MAX}",
                values.len()
            )));
        }

        let expires = |seconds: u64| event_ns.div_euclid(1_000_000) as i64 + seconds as i64 * 1_000;
        Ok(Entry { event_ns, expires_ms: ttl_seconds.map(expires), is_deleted: false, values })
    }

    /// Coerces a row, and returns its id and record.
    pub(crate) fn record(&self, mut row: Row, ttl_seconds: Option<u64>) -> Result<(String, Entry)> {
        let spec = &self.group.spec;
        for (cell, feature) in row.iter_mut().zip(&spec.features) {
            let given = cell.take_if(|it| !is_typed(feature, it)).filter(|it| !it.is_null());
            if let Some(given) = given {
                *cell = Some(typed(feature, given).map_err(|why| wrong(&feature.name, &why))?);
            }
        }

        let value = |name: &str| row[self.layout.place(name)?].as_ref();
        let id =
            self.id(required(value(&spec.identifier), "identifier", &spec.identifier)?.clone())?;
        Ok((id, self.entry_with(value(&spec.event_time), self.layout.text(&row), ttl_seconds)?))
    }

    /// Parses one put. Also appends its uncoerced values to `canonical_json`, without whitespace
    /// and sorted by name.
    fn put(&self, json: &str, ttl: Option<u64>, request: &mut Vec<u8>) -> Result<(String, Entry)> {
        let unread = |error| Error::Invalid(format!("cannot read the record: {error}"));
        let row = self.layout.parse(json).map_err(unread)?.map_err(|name| self.unknown(&name))?;

        let mut cells = row.iter().zip(&self.group.spec.features);
        let changes = cells.any(|(cell, it)| cell.as_ref().is_some_and(|cell| !is_typed(it, cell)));
        let given = changes.then(|| self.layout.text(&row));

        let (id, entry) = self.record(row, ttl)?;
        request.extend_from_slice(given.as_ref().unwrap_or(&entry.values).as_bytes());
        Ok((id, entry))
    }

    pub(crate) fn check(&self, mut writes: Writes) -> Result<Checked> {
        self.check_options(&writes)?;

        let (spec, put) = (&self.group.spec, std::mem::take(&mut writes.put));
        let ttl = writes.ttl_seconds.or(spec.ttl_seconds);
        let count = put.len() + writes.update.len() + writes.delete.len();
        let first_row = writes.first_row.or((count > 1).then_some(1));

        // Every release derives the key from this same JSON, so that the next leader recognises a
        // repeated request.
        let (mut request, mut operations) = (BEFORE_PUTS.to_vec(), Vec::with_capacity(count));
        request.reserve(put.iter().map(|json| json.get().len() + 1).sum::<usize>() + 256);
        for (place, json) in put.iter().enumerate() {
            request.extend((place > 0).then_some(b','));
            let put = self.put(json.get(), ttl, &mut request);
            let (id, entry) = put.map_err(|error| in_row(error, first_row, place))?;
            operations.push((id, Operation::Put(entry)));
        }

        let key = writes.key.is_some().then(|| {
            let rest = serde_json::to_vec(&writes).expect("writing to memory cannot fail");
            request.extend_from_slice(&rest[BEFORE_PUTS.len()..]);
            let mut key = Key::default();
            blake3::Hasher::new().update(&request).finalize_xof().fill(&mut key);
            key
        });

        let Writes { update, delete, only, ttl_seconds, .. } = writes;
        let update = update.into_iter().map(|mut values| -> Result<_> {
            if ttl_seconds.is_some() {
                required(values.get(&spec.event_time), "event time", &spec.event_time)?;
            }
            Ok((self.type_all(&mut values)?, Operation::Update { values, ttl_seconds }))
        });
        let delete = delete.into_iter().map(|Deletion { id, event_time, hard }| -> Result<_> {
            let values = [(&spec.identifier, id), (&spec.event_time, event_time)];
            let mut values = Values::from_iter(values.map(|(name, it)| (name.clone(), it.into())));
            let id = self.type_all(&mut values)?;
            let marker = Entry { is_deleted: true, ..self.entry(values, ttl)? };
            Ok((id, Operation::Delete { marker, is_hard: hard }))
        });

        for operation in update.chain(delete) {
            let place = operations.len();
            operations.push(operation.map_err(|error| in_row(error, first_row, place))?);
        }

        Ok(Checked {
            operations,
            is_online: spec.online && only != Some(Target::Offline),
            is_offline: spec.offline.is_some() && only != Some(Target::Online),
            key,
            first_row,
        })
    }

    fn check_options(&self, writes: &Writes) -> Result<()> {
        if self.group.desired == Desired::Stopped {
            return Err(Error::Conflict(format!(
                "feature group `{0}` is stopped, and takes no writes: `cluster features change {0}` starts it again",
                self.title()
            )));
        }

        if let Some(target) = writes.only {
            self.needs(target)?;
        }
        if !writes.update.is_empty() {
            self.needs(Target::Online)?;
            if writes.only == Some(Target::Offline) {
                return Err(Error::Invalid("an update must include the online store".into()));
            }
        }

        match writes.ttl_seconds {
            Some(seconds) if !(1..=TTL_SECONDS_MAX).contains(&seconds) => Err(Error::Invalid(
                format!("the time to live is {seconds} s: expected 1 s to 10,000 years"),
            )),
            _ => Ok(()),
        }
    }
}

fn wrong(feature: &str, why: &str) -> Error {
    Error::Invalid(format!("feature `{feature}`: {why}"))
}

fn required<'a>(value: Option<&'a Value>, role: &str, name: &str) -> Result<&'a Value> {
    let found = value.filter(|value| !value.is_null());
    found.ok_or_else(|| Error::Invalid(format!("the {role} `{name}` is missing")))
}

/// Prefixes an error with its row number.
pub(crate) fn in_row(error: Error, first_row: Option<u64>, place: usize) -> Error {
    match first_row {
        Some(first) => {
            Error::InRow { row: first.saturating_add(place as u64), error: Box::new(error) }
        }
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_of_a_request_is_that_of_earlier_releases() {
        let features =
            json!([{ "name": "t", "type": "float" }, { "name": "id", "type": "integer" }]);
        let spec = json!({ "identifier": "id", "event_time": "t", "features": features });
        let group =
            json!({ "id": "g", "name": "g", "spec": spec, "status": {}, "desired": "running" });
        let schema = Schema::new(0, serde_json::from_value(group).expect("a group"));

        let given = r#"{"key":"a", "put":[{ "t": 15e-1, "id": 1 }, {"t":2,"id":"02"}]}"#;
        let hashed = concat!(
            r#"{"put":[{"id":1,"t":1.5},{"id":"02","t":2}],"update":[],"delete":[],"only":null,"#,
            r#""ttl_seconds":null,"key":"a","first_row":null,"check_only":false}"#
        );

        let checked = schema.check(serde_json::from_str(given).expect("writes")).expect("checked");
        assert_eq!(checked.key.expect("a key"), blake3::hash(hashed.as_bytes()).as_bytes()[..16]);
    }
}
