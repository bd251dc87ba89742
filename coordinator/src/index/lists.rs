//! Answers list queries by combining the live records with the archived ones.

use std::collections::{BTreeMap, BTreeSet};

use api::document::nearest;
use api::protocol::query::{PAGE_BYTES_MAX, Wanted, has_field};
use api::tracking::{KIND_EXPERIMENT, RUN_KINDS};
use coordinator_core::filter::{Cell, NAMED, Predicate, Test, of_record, shown};
use coordinator_core::kinds::KINDS;
use coordinator_core::{RecordKey, Records, Versioned};
use rusqlite::{Connection, Result};
use serde_json::json;

use super::experiments::Discarded;
use super::query::Checked;
use super::select::{Place, Selection};
use super::table::Listing;
use super::{archived, table};

/// The in-memory index of the records in Raft. It is updated only when a list query needs it.
#[derive(Debug)]
pub(super) struct Live {
    db: Connection,
    /// The log index that this index reflects. `None` before the first update.
    pub(super) applied: Option<u64>,
}

impl Live {
    pub(super) fn new() -> Result<Self> {
        let db = Connection::open_in_memory()?;
        db.set_prepared_statement_cache_capacity(table::STATEMENTS_MAX);
        db.execute_batch("PRAGMA temp_store = MEMORY")?;
        table::create(&db)?;
        Ok(Self { db, applied: None })
    }

    /// Brings the index up to date with `records`. `written` lists the keys written since
    /// `applied`, if they are known.
    pub(super) fn follow(
        &mut self,
        records: &Records,
        written: Option<Vec<RecordKey>>,
    ) -> Result<()> {
        let db = self.db.transaction()?;
        let keys: BTreeSet<RecordKey> = match written {
            Some(keys) => keys.into_iter().collect(),
            None => {
                let live = KINDS.iter().flat_map(|kind| records.live(kind.name(), ""));
                live.map(|(key, _)| key.clone()).chain(table::keys(&db)?).collect()
            }
        };

        let mut writer = table::Writer::new(&db);
        for key in keys {
            let record = records.get_live(&key.kind, &key.id);
            match table::find(&db, &key.kind, &key.id)? {
                Some((_, version)) if record.is_some_and(|it| it.version == version) => continue,
                Some((row, _)) => writer.remove(&key.kind, row)?,
                None => {}
            }
            if let Some(record) = record {
                let listing = Listing::of(&key, &mut record.clone());
                writer.insert(key, record.version, listing)?;
            }
        }

        writer.finish()?;
        db.commit()?;
        self.applied = Some(records.applied());
        Ok(())
    }
}

/// Returns whether Raft has a newer state of an archived record: the record itself, or its
/// deletion.
pub(super) fn is_hidden(records: &Records, kind: &str, id: &str) -> bool {
    records.get_live(kind, id).is_some() || records.is_deleted(&RecordKey::new(kind, id))
}

/// The fields to include in a page of cells.
struct Chosen<'a> {
    names: BTreeSet<&'a str>,
    /// Prefixes that select a whole group of fields, such as `metrics.`.
    groups: Vec<&'a str>,
}

impl<'a> Chosen<'a> {
    fn new(fields: &'a [String]) -> Self {
        let names: BTreeSet<&str> = fields.iter().map(String::as_str).collect();
        // A metric's name may also end with a dot.
        let is_group = |name: &&str| name.split_once('.').is_some_and(|(_, rest)| rest.is_empty());
        Self { groups: names.iter().copied().filter(is_group).collect(), names }
    }
}

/// A consistent view of the live and archived records.
pub(super) struct Sources<'a> {
    pub(super) records: &'a Records,
    pub(super) live: &'a Live,
    pub(super) archived: &'a Connection,
}

impl Sources<'_> {
    /// Returns a `Page` as JSON. The inner error is a message for the user.
    pub(super) fn page(&self, query: &Checked) -> Result<std::result::Result<Vec<u8>, String>> {
        if let Some(text) = self.unknown_name(query)? {
            return Ok(Err(text));
        }
        if query.wanted == Wanted::Names {
            return Ok(Ok(json!(self.names(query)?).to_string().into_bytes()));
        }

        let discarded = self.discarded(query)?;
        let places = self.places(query, &discarded)?;
        let chosen = match &query.wanted {
            Wanted::Cells(fields) => Some(Chosen::new(fields)),
            _ => None,
        };

        // Documents are copied without being parsed.
        let (mut json, mut count) = (b"{\"records\":[".to_vec(), 0);
        for place in places.iter().take(query.limit) {
            let is_discarded = self.is_in(query, place, &discarded)?;
            let Versioned { version, json: record } = match &chosen {
                Some(chosen) => self.cells(place, chosen, is_discarded)?,
                None => self.record(place)?,
            };
            if count > 0 && json.len() + record.len() > PAGE_BYTES_MAX {
                break;
            }

            let (comma, kind) = (if count > 0 { "," } else { "" }, &place.kind);
            json.extend_from_slice(
                format!(r#"{comma}{{"kind":"{kind}","version":{version},"record":"#).as_bytes(),
            );
            json.extend_from_slice(&record);
            json.extend_from_slice(if is_discarded { br#","is_discarded":true}"# } else { b"}" });
            count += 1;
        }

        let cursor = json!((count < places.len()).then(|| query.cursor(&places[count - 1])));
        let end = format!(r#"],"cursor":{cursor},"version":{}}}"#, self.records.applied());
        json.extend_from_slice(end.as_bytes());
        Ok(Ok(json))
    }

    /// Returns the sorted positions of a page's records. An extra one shows that another page
    /// follows.
    fn places(&self, query: &Checked, discarded: &Discarded) -> Result<Vec<Place>> {
        let (mut places, wanted) = (Vec::new(), query.limit + 1);
        for selection in query.kinds.iter().flat_map(|kind| discarded.widen(query.selection(kind)))
        {
            let kind = selection.kind;
            places.extend(selection.run(&self.live.db, query.after.as_ref(), wanted)?);

            let (mut after, enough) = (query.after.clone(), places.len() + wanted);
            while query.lists_ended(kind) && places.len() < enough {
                let found = self.archived_places(&selection, after.as_ref(), wanted)?;
                after = found.get(wanted - 1).cloned();
                places
                    .extend(found.into_iter().filter(|it| !is_hidden(self.records, kind, &it.id)));
                if after.is_none() {
                    break;
                }
            }
        }

        places.sort_by(|a, b| a.compare(b, query.descending));
        Ok(places)
    }

    fn archived_places(
        &self,
        selection: &Selection<'_>,
        after: Option<&Place>,
        limit: usize,
    ) -> Result<Vec<Place>> {
        let db = self.archived;
        let (lenient, rest) = selection.split_lenient(db, limit)?;
        if lenient.is_empty() {
            return selection.run(db, after, limit);
        }

        let (tried, mut found) = (rest.run(db, after, 2 * limit)?, Vec::new());
        for place in &tried {
            let record = archived::get(db, &place.kind, &place.id)?;
            let key = RecordKey::new(&place.kind, &place.id);
            let cells = record.and_then(|it| of_record(&key, &it.json)).unwrap_or_default();
            if lenient.iter().all(|test| test.holds(cells.get(&test.field))) {
                found.push(place.clone());
            }
            if found.len() == limit {
                return Ok(found);
            }
        }

        if tried.len() == 2 * limit {
            found.extend(selection.run(db, tried.last(), limit - found.len())?);
        }
        Ok(found)
    }

    fn discarded(&self, query: &Checked) -> Result<Discarded> {
        let mut ids = BTreeSet::new();
        if query.needs_experiments() {
            let (field, predicate) = ("discarded".to_owned(), Predicate::Present);
            let test = Test { field, predicate, is_negated: false };
            let find = |db| Selection::of(KIND_EXPERIMENT, &test).run(db, None, usize::MAX);
            ids.extend(find(self.archived)?.into_iter().map(|it| it.id));
            ids.retain(|id| !is_hidden(self.records, KIND_EXPERIMENT, id));
            ids.extend(find(&self.live.db)?.into_iter().map(|it| it.id));
        }
        Ok(Discarded::new(ids))
    }

    /// Returns whether the record is a run in a discarded experiment.
    fn is_in(&self, query: &Checked, place: &Place, discarded: &Discarded) -> Result<bool> {
        let excludes = |test: &&Test| test.field == "discarded" && test.is_negated;
        if discarded.ids.is_empty()
            || !RUN_KINDS.contains(&place.kind.as_str())
            || query.selection(&place.kind).tests.iter().any(excludes)
        {
            return Ok(false);
        }

        let (_, cells) = self.all_cells(place)?;
        let experiment = cells.into_iter().find(|(name, _)| name == "experiment");
        Ok(experiment.is_some_and(|(_, cell)| discarded.ids.contains(&cell.key.written())))
    }

    fn version(&self, Place { kind, id, .. }: &Place) -> Result<u64> {
        let is_live = self.records.get_live(kind, id).is_some();
        let found = table::find(if is_live { &self.live.db } else { self.archived }, kind, id)?;
        Ok(found.ok_or(rusqlite::Error::QueryReturnedNoRows)?.1)
    }

    /// Returns a record's version and cells. They are read from the document, because the columns
    /// scatter them.
    fn all_cells(&self, place: &Place) -> Result<(u64, Vec<(String, Cell)>)> {
        let mut record = self.record(place)?;
        let cells = table::cells_of(&RecordKey::new(&place.kind, &place.id), &mut record);
        Ok((record.version, cells.map(|(_, cells)| cells).unwrap_or_default()))
    }

    /// Returns the projected fields of a record, as a document.
    fn cells(&self, place: &Place, chosen: &Chosen<'_>, is_discarded: bool) -> Result<Versioned> {
        let (version, cells) = match chosen.names.is_empty() {
            true => (self.version(place)?, Vec::new()),
            false => self.all_cells(place)?,
        };

        let mut found = BTreeMap::new();
        for (name, cell) in cells {
            if chosen.names.contains(name.as_str()) || has_field(&chosen.groups, &name) {
                found.entry(name).or_insert_with(|| cell.into_value());
            }
        }
        if is_discarded && chosen.names.contains("discarded") {
            found.insert("discarded".into(), "true".into());
        }

        let own = [
            ("kind", json!(place.kind)),
            ("id", json!(place.id)),
            ("created", json!(place.created)),
        ];
        found.extend(own.map(|(name, value)| (name.to_owned(), value)));
        Ok(Versioned { version, json: json!(found).to_string().into_bytes().into() })
    }

    /// Returns the field names of the records on a page. Without a limit, this covers all records
    /// of the query's kinds.
    fn names(&self, query: &Checked) -> Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        if !query.is_limited {
            for kind in &query.kinds {
                names.extend(table::used_fields(&self.live.db, kind)?);
                names.extend(table::used_fields(self.archived, kind)?);
            }
            return Ok(names);
        }

        for place in self.places(query, &self.discarded(query)?)?.iter().take(query.limit) {
            names.extend(self.all_cells(place)?.1.into_iter().map(|(name, _)| name));
        }
        Ok(names)
    }

    fn record(&self, Place { kind, id, .. }: &Place) -> Result<Versioned> {
        match self.records.get_live(kind, id) {
            Some(record) => Ok(record.clone()),
            None => {
                archived::get(self.archived, kind, id)?.ok_or(rusqlite::Error::QueryReturnedNoRows)
            }
        }
    }

    /// Returns an error message if the query uses a metric or hyperparameter that no record has. A
    /// misspelt name would otherwise just give an empty list.
    fn unknown_name(&self, query: &Checked) -> Result<Option<String>> {
        let all =
            || query.kinds.iter().flat_map(|kind| [(&self.live.db, kind), (self.archived, kind)]);
        let exists = |name: &str| -> Result<bool> {
            all().try_fold(false, |found, (db, kind)| {
                Ok(found || table::field(db, kind, name)?.is_some())
            })
        };

        for field in &query.expected {
            if exists(field)? || !exists("kind")? {
                continue;
            }

            let group = field.split_inclusive('.').next().unwrap_or_default();
            let mut found = BTreeSet::new();
            for (db, kind) in all() {
                found.extend(
                    table::fields(db, kind, group)?.iter().map(|it| shown(&it[group.len()..])),
                );
            }

            let (name, mut found) =
                (shown(&field[group.len()..]), Vec::from_iter(found.iter().map(String::as_str)));
            let mut near = nearest(&name, &found).map(|near| format!("{group}{near}"));
            // `--sort lr` and `--sort params.lr` arrive as metrics.
            let rest = &field[group.len()..];
            let last = rest.split_once('.').map_or(rest, |(_, last)| last);
            for other in [last, rest].iter().flat_map(|name| NAMED.map(|it| format!("{it}{name}")))
            {
                if exists(&other)? {
                    near = Some(shown(&other));
                }
            }

            let hint = near.map(|near| format!("; did you mean `{near}`?"));
            if found.len() > 20 {
                found.splice(20.., ["…"]);
            }
            let found = if found.is_empty() { "none".to_owned() } else { found.join(", ") };
            let (kinds, hint) = (query.kinds.join(" or "), hint.unwrap_or_default());
            return Ok(Some(format!("no {kinds} has `{group}{name}`{hint} (found: {found})")));
        }
        Ok(None)
    }

    /// Returns the number of records by kind and state.
    pub(super) fn counts(&self) -> Result<Vec<(&'static str, String, u64)>> {
        let mut all = Vec::new();
        for kind in KINDS.iter().map(|kind| kind.name()) {
            let own = self.records.entries().filter(|(key, _)| key.kind == kind);
            let mut counts = table::states(self.archived, kind, own.map(|(key, _)| key.id.as_str()))?;
            for (state, count) in table::states(&self.live.db, kind, std::iter::empty())? {
                *counts.entry(state).or_default() += count;
            }
            all.extend(counts.into_iter().map(|(state, count)| (kind, state, count)));
        }
        Ok(all)
    }
}
