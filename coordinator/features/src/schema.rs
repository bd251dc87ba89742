//! What a group's record says, and the checks of requests against it. Nothing here does input or output.

use std::collections::HashMap;
use std::thread;

use api::records::Desired;
use coordinator_core::kinds::feature_group::{
    self, Deletion, Feature, FeatureGroupRecord, TTL_SECONDS_MAX, Target, Values, Writes,
};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::journal::{Entry, Key};
use crate::values::{event_ns, is_typed, shown, typed};

/// The limits of SageMaker.
const RECORD_BYTES_MAX: usize = 350 << 10;
const ID_BYTES_MAX: usize = 2 << 10;
/// More records than this are checked on several threads.
const THREAD_RECORDS: usize = 2_000;
const THREADS_MAX: usize = 4;

/// One version of a group's record.
#[derive(Debug)]
pub(crate) struct Schema {
    pub(crate) version: u64,
    pub(crate) group: FeatureGroupRecord,
    places: HashMap<String, usize>,
}

/// A request whose values fit the group.
#[derive(Debug)]
pub(crate) struct Checked {
    /// Each with the id of its record.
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
        let places = group.spec.features.iter().map(|it| it.name.clone()).zip(0..).collect();
        Self { version, group, places }
    }

    pub(crate) fn title(&self) -> &str {
        feature_group::title(&self.group)
    }

    /// Its folder in the store. A later group of this name has another one.
    pub(crate) fn folder(&self) -> String {
        format!("features/{}-{}", self.group.id, self.group.created_ms)
    }

    pub(crate) fn feature(&self, name: &str) -> Result<&Feature> {
        let place = self.places.get(name).ok_or_else(|| {
            let (title, name) = (self.title(), shown(&json!(name)));
            Error::Invalid(format!("feature group `{title}` has no feature {name}"))
        })?;
        Ok(&self.group.spec.features[*place])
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

    /// The text under which a record is stored: `7` for an integer that is written as `007`.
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

    /// Types all values but `null`, and returns the id.
    fn type_all(&self, values: &mut Values) -> Result<String> {
        for (name, value) in values.iter_mut() {
            match value.take() {
                Value::Null => drop(self.feature(name)?),
                given => *value = self.typed(name, given)?,
            }
        }
        self.id_in(values)
    }

    fn id_in(&self, values: &Values) -> Result<String> {
        self.id(required(values, "identifier", &self.group.spec.identifier)?.clone())
    }

    /// A whole record whose values are typed.
    pub(crate) fn entry(&self, mut values: Values, ttl_seconds: Option<u64>) -> Result<Entry> {
        values.retain(|_, value| !value.is_null());
        self.entry_with(&values, Box::<str>::from(text_of(&values)).into(), ttl_seconds)
    }

    /// The same if its text is known.
    fn entry_with(
        &self,
        typed: &Values,
        values: String,
        ttl_seconds: Option<u64>,
    ) -> Result<Entry> {
        let name = &self.group.spec.event_time;
        let event_ns =
            event_ns(required(typed, "event time", name)?).map_err(|why| wrong(name, &why))?;
        if values.len() > RECORD_BYTES_MAX {
            return Err(Error::Invalid(format!(
                "the record has {} bytes: expected at most {RECORD_BYTES_MAX}",
                values.len()
            )));
        }
        let expires = |seconds: u64| event_ns.div_euclid(1_000_000) as i64 + seconds as i64 * 1_000;
        Ok(Entry { event_ns, expires_ms: ttl_seconds.map(expires), is_deleted: false, values })
    }

    /// Also gives the record one form, so that the key of a request does not depend on spaces or the order of fields.
    fn put(&self, given: &mut Box<RawValue>, ttl: Option<u64>) -> Result<(String, Operation)> {
        let mut values: Values = serde_json::from_str(given.get())
            .map_err(|error| Error::Invalid(format!("cannot read the record: {error}")))?;
        *given = text_of(&values);
        let fits = |(name, value): (&String, &Value)| {
            self.feature(name).is_ok_and(|feature| is_typed(feature, value))
        };
        let (id, entry) = match values.iter().all(fits) {
            true => (self.id_in(&values)?, self.entry_with(&values, given.get().to_owned(), ttl)?),
            false => (self.type_all(&mut values)?, self.entry(values, ttl)?),
        };
        Ok((id, Operation::Put(entry)))
    }

    pub(crate) fn check(&self, mut writes: Writes) -> Result<Checked> {
        self.check_options(&writes)?;
        let spec = &self.group.spec;
        let ttl = writes.ttl_seconds.or(spec.ttl_seconds);
        let put = in_parallel(&mut writes.put, |given| self.put(given, ttl));
        let key = (writes.key.is_some() && !writes.check_only).then(|| {
            let mut key = Key::default();
            let json = serde_json::to_vec(&writes).unwrap_or_default();
            blake3::Hasher::new().update(&json).finalize_xof().fill(&mut key);
            key
        });
        let Writes { update, delete, only, ttl_seconds, first_row, .. } = writes;
        let first_row = first_row.or((put.len() + update.len() + delete.len() > 1).then_some(1));
        let update = update.into_iter().map(|mut values| -> Result<_> {
            if ttl_seconds.is_some() {
                required(&values, "event time", &spec.event_time)?;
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
        let all = put.into_iter().chain(update).chain(delete).enumerate();
        let all = all.map(|(place, it)| it.map_err(|error| in_row(error, first_row, place)));
        Ok(Checked {
            operations: all.collect::<Result<_>>()?,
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

fn text_of(values: &Values) -> Box<RawValue> {
    to_raw_value(values).expect("writing to memory cannot fail")
}

/// The results of `work` for all records, in their order.
fn in_parallel<T: Send, R: Send>(records: &mut [T], work: impl Fn(&mut T) -> R + Sync) -> Vec<R> {
    let each = |part: &mut [T]| Vec::from_iter(part.iter_mut().map(&work));
    if records.len() <= THREAD_RECORDS {
        return each(records);
    }
    let threads = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
    let size = records.len().div_ceil(threads);
    let (first, rest) = records.split_at_mut(size);
    thread::scope(|scope| {
        let others =
            Vec::from_iter(rest.chunks_mut(size).map(|part| scope.spawn(move || each(part))));
        let mut all = each(first);
        for other in others {
            all.extend(other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        all
    })
}

fn wrong(feature: &str, why: &str) -> Error {
    Error::Invalid(format!("feature `{feature}`: {why}"))
}

fn required<'a>(values: &'a Values, role: &str, name: &str) -> Result<&'a Value> {
    let found = values.get(name).filter(|value| !value.is_null());
    found.ok_or_else(|| Error::Invalid(format!("the {role} `{name}` is missing")))
}

/// Names the row of an error.
pub(crate) fn in_row(error: Error, first_row: Option<u64>, place: usize) -> Error {
    match first_row {
        Some(first) => error.after(&format!("row {}: ", first.saturating_add(place as u64))),
        None => error,
    }
}
