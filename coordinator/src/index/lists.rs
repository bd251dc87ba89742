//! Answers list queries by combining the live records (those in Raft) with the archived ones. A
//! *cell* is an indexed field value.

use std::collections::{BTreeMap, BTreeSet};

use api::document::closest_name;
use api::protocol::query::{MAX_PAGE_BYTES, QueryProjection, has_field};
use api::tracking::{KIND_EXPERIMENT, RUN_KINDS};
use coordinator_core::filter::{
    BARE_NAME_PREFIXES, Cell, FieldFilter, Predicate, record_cells, sanitize_for_error,
};
use coordinator_core::kinds::KINDS;
use coordinator_core::{RecordKey, Records, VersionedRecord};
use rusqlite::{Connection, Result};
use serde_json::json;

use super::experiments::DiscardedExperiments;
use super::query::ValidatedQuery;
use super::select::{RecordSelection, SortPosition};
use super::table::EncodedCells;
use super::{archived, table};

/// The in-memory index of the records in Raft. It is updated only when a list query needs it.
#[derive(Debug)]
pub(super) struct LiveIndex {
    db: Connection,
    /// The log index that this index reflects. `None` before the first update.
    pub(super) applied_index: Option<u64>,
}

impl LiveIndex {
    pub(super) fn new() -> Result<Self> {
        let db = Connection::open_in_memory()?;
        db.set_prepared_statement_cache_capacity(table::STATEMENT_CACHE_SIZE);
        db.execute_batch("PRAGMA temp_store = MEMORY")?;
        table::create(&db)?;
        Ok(Self { db, applied_index: None })
    }

    /// Brings the index up to date with `records`. `changed_keys` lists the keys written since
    /// `applied_index`, if they are known.
    pub(super) fn update(
        &mut self,
        records: &Records,
        changed_keys: Option<Vec<RecordKey>>,
    ) -> Result<()> {
        let db = self.db.transaction()?;
        let keys: BTreeSet<RecordKey> = match changed_keys {
            Some(keys) => keys.into_iter().collect(),
            None => {
                let live = KINDS.iter().flat_map(|kind| records.list_live(kind.name(), ""));
                live.map(|(key, _)| key.clone()).chain(table::keys(&db)?).collect()
            }
        };

        let mut writer = table::TableWriter::new(&db);
        for key in keys {
            let record = records.get_live(&key.kind, &key.id);
            match table::find(&db, &key.kind, &key.id)? {
                Some((_, version)) if record.is_some_and(|it| it.version == version) => continue,
                Some((row, _)) => writer.remove(&key.kind, row)?,
                None => {}
            }
            if let Some(record) = record {
                let cells = EncodedCells::from_record(&key, &mut record.clone());
                writer.insert(key, record.version, cells)?;
            }
        }

        writer.finish()?;
        db.commit()?;
        self.applied_index = Some(records.applied_index());
        Ok(())
    }
}

/// Returns whether Raft has a newer state of an archived record: the record itself, or its
/// deletion.
pub(super) fn is_superseded(records: &Records, kind: &str, id: &str) -> bool {
    records.get_live(kind, id).is_some() || records.is_deleted(&RecordKey::new(kind, id))
}

/// The fields to include in a page of cells.
struct Projection<'a> {
    names: BTreeSet<&'a str>,
    /// Prefixes that select a whole group of fields, such as `metrics.`.
    group_prefixes: Vec<&'a str>,
}

impl<'a> Projection<'a> {
    fn new(fields: &'a [String]) -> Self {
        let names: BTreeSet<&str> = fields.iter().map(String::as_str).collect();
        // A group prefix ends at its first dot. Checking only the last character would also match a
        // metric whose name ends with a dot.
        let is_group = |name: &&str| name.split_once('.').is_some_and(|(_, rest)| rest.is_empty());
        Self { group_prefixes: names.iter().copied().filter(is_group).collect(), names }
    }
}

/// A consistent view of the live and archived records.
pub(super) struct IndexSnapshot<'a> {
    pub(super) records: &'a Records,
    pub(super) live: &'a LiveIndex,
    pub(super) archived: &'a Connection,
}

impl IndexSnapshot<'_> {
    /// Returns a `Page` as JSON. The inner error is a message for the user.
    pub(super) fn page(
        &self,
        query: &ValidatedQuery,
    ) -> Result<std::result::Result<Vec<u8>, String>> {
        if let Some(message) = self.check_field_names(query)? {
            return Ok(Err(message));
        }
        if query.output == QueryProjection::FieldNames {
            return Ok(Ok(json!(self.field_names(query)?).to_string().into_bytes()));
        }

        let discarded = self.discarded_experiments(query)?;
        let positions = self.page_positions(query, &discarded)?;
        let projection = match &query.output {
            QueryProjection::Fields(fields) => Some(Projection::new(fields)),
            _ => None,
        };

        // Documents are copied without being parsed.
        let mut json = b"{\"records\":[".to_vec();
        let mut count = 0;
        for position in positions.iter().take(query.limit) {
            let is_discarded = self.is_in_discarded_experiment(query, position, &discarded)?;
            let VersionedRecord { version, json: record } = match &projection {
                Some(projection) => self.project_record(position, projection, is_discarded)?,
                None => self.record(position)?,
            };
            if count > 0 && json.len() + record.len() > MAX_PAGE_BYTES {
                break;
            }

            let comma = if count > 0 { "," } else { "" };
            let kind = &position.kind;
            json.extend_from_slice(
                format!(r#"{comma}{{"kind":"{kind}","version":{version},"record":"#).as_bytes(),
            );
            json.extend_from_slice(&record);
            json.extend_from_slice(if is_discarded { br#","is_discarded":true}"# } else { b"}" });
            count += 1;
        }

        let cursor =
            json!((count < positions.len()).then(|| query.encode_cursor(&positions[count - 1])));
        let end = format!(r#"],"cursor":{cursor},"version":{}}}"#, self.records.applied_index());
        json.extend_from_slice(end.as_bytes());
        Ok(Ok(json))
    }

    /// Returns the sorted positions of a page's records. If another page follows, there are more
    /// positions than the page limit.
    fn page_positions(
        &self,
        query: &ValidatedQuery,
        discarded: &DiscardedExperiments,
    ) -> Result<Vec<SortPosition>> {
        let mut positions = Vec::new();
        let fetch_count = query.limit + 1;
        for selection in
            query.kinds.iter().flat_map(|kind| discarded.expand_selection(query.selection(kind)))
        {
            let kind = selection.kind;
            positions.extend(selection.run(&self.live.db, query.after.as_ref(), fetch_count)?);

            let mut after = query.after.clone();
            let target_len = positions.len() + fetch_count;
            while query.may_match_archived(kind) && positions.len() < target_len {
                let batch = self.archived_positions(&selection, after.as_ref(), fetch_count)?;
                after = batch.get(fetch_count - 1).cloned();
                positions.extend(
                    batch.into_iter().filter(|it| !is_superseded(self.records, kind, &it.id)),
                );
                if after.is_none() {
                    break;
                }
            }
        }

        positions.sort_by(|a, b| a.compare(b, query.descending));
        Ok(positions)
    }

    fn archived_positions(
        &self,
        selection: &RecordSelection<'_>,
        after: Option<&SortPosition>,
        limit: usize,
    ) -> Result<Vec<SortPosition>> {
        let db = self.archived;
        let (unselective_filters, base_selection) =
            selection.split_unselective_filters(db, limit)?;
        if unselective_filters.is_empty() {
            return selection.run(db, after, limit);
        }

        // Most records pass the unselective filters, so fetch twice the limit without them and
        // check those documents directly.
        let candidates = base_selection.run(db, after, 2 * limit)?;
        let mut matches = Vec::new();
        for position in &candidates {
            let record = archived::get(db, &position.kind, &position.id)?;
            let key = RecordKey::new(&position.kind, &position.id);
            let cells = record.and_then(|it| record_cells(&key, &it.json)).unwrap_or_default();
            if unselective_filters.iter().all(|filter| filter.matches(cells.get(&filter.field))) {
                matches.push(position.clone());
            }
            if matches.len() == limit {
                return Ok(matches);
            }
        }

        // Too few candidates passed and there may be more records, so continue with all filters.
        if candidates.len() == 2 * limit {
            matches.extend(selection.run(db, candidates.last(), limit - matches.len())?);
        }
        Ok(matches)
    }

    fn discarded_experiments(&self, query: &ValidatedQuery) -> Result<DiscardedExperiments> {
        let mut ids = BTreeSet::new();
        if query.needs_experiments() {
            let field = "discarded".to_owned();
            let predicate = Predicate::Present;
            let filter = FieldFilter { field, predicate, is_negated: false };
            let find =
                |db| RecordSelection::matching(KIND_EXPERIMENT, &filter).run(db, None, usize::MAX);
            ids.extend(find(self.archived)?.into_iter().map(|it| it.id));
            ids.retain(|id| !is_superseded(self.records, KIND_EXPERIMENT, id));
            ids.extend(find(&self.live.db)?.into_iter().map(|it| it.id));
        }
        Ok(DiscardedExperiments::new(ids))
    }

    /// Returns whether the record is a run in a discarded experiment.
    fn is_in_discarded_experiment(
        &self,
        query: &ValidatedQuery,
        position: &SortPosition,
        discarded: &DiscardedExperiments,
    ) -> Result<bool> {
        let excludes_discarded =
            |filter: &&FieldFilter| filter.field == "discarded" && filter.is_negated;
        if discarded.ids.is_empty()
            || !RUN_KINDS.contains(&position.kind.as_str())
            || query.selection(&position.kind).tests.iter().any(excludes_discarded)
        {
            return Ok(false);
        }

        let (_, cells) = self.all_cells(position)?;
        let experiment = cells.into_iter().find(|(name, _)| name == "experiment");
        Ok(experiment.is_some_and(|(_, cell)| discarded.ids.contains(&cell.key.to_text())))
    }

    fn version(&self, SortPosition { kind, id, .. }: &SortPosition) -> Result<u64> {
        let is_live = self.records.get_live(kind, id).is_some();
        let row = table::find(if is_live { &self.live.db } else { self.archived }, kind, id)?;
        Ok(row.ok_or(rusqlite::Error::QueryReturnedNoRows)?.1)
    }

    /// Returns a record's version and cells. They are computed from the document, because the index
    /// spreads a record's cells over many columns.
    fn all_cells(&self, position: &SortPosition) -> Result<(u64, Vec<(String, Cell)>)> {
        let mut record = self.record(position)?;
        let cells = table::cells_of(&RecordKey::new(&position.kind, &position.id), &mut record);
        Ok((record.version, cells.map(|(_, cells)| cells).unwrap_or_default()))
    }

    /// Returns the projected fields of a record, as a document.
    fn project_record(
        &self,
        position: &SortPosition,
        projection: &Projection<'_>,
        is_discarded: bool,
    ) -> Result<VersionedRecord> {
        let (version, cells) = match projection.names.is_empty() {
            true => (self.version(position)?, Vec::new()),
            false => self.all_cells(position)?,
        };

        let mut fields = BTreeMap::new();
        for (name, cell) in cells {
            if projection.names.contains(name.as_str())
                || has_field(&projection.group_prefixes, &name)
            {
                fields.entry(name).or_insert_with(|| cell.into_value());
            }
        }
        if is_discarded && projection.names.contains("discarded") {
            fields.insert("discarded".into(), "true".into());
        }

        let identity_fields = [
            ("kind", json!(position.kind)),
            ("id", json!(position.id)),
            ("created", json!(position.created_ms)),
        ];
        fields.extend(identity_fields.map(|(name, value)| (name.to_owned(), value)));
        Ok(VersionedRecord { version, json: json!(fields).to_string().into_bytes().into() })
    }

    /// Returns the field names of the records on a page. Without a limit, this covers all records
    /// of the query's kinds.
    fn field_names(&self, query: &ValidatedQuery) -> Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        if !query.is_limited {
            for kind in &query.kinds {
                names.extend(table::used_fields(&self.live.db, kind)?);
                names.extend(table::used_fields(self.archived, kind)?);
            }
            return Ok(names);
        }

        for position in self
            .page_positions(query, &self.discarded_experiments(query)?)?
            .iter()
            .take(query.limit)
        {
            names.extend(self.all_cells(position)?.1.into_iter().map(|(name, _)| name));
        }
        Ok(names)
    }

    fn record(&self, SortPosition { kind, id, .. }: &SortPosition) -> Result<VersionedRecord> {
        match self.records.get_live(kind, id) {
            Some(record) => Ok(record.clone()),
            None => {
                archived::get(self.archived, kind, id)?.ok_or(rusqlite::Error::QueryReturnedNoRows)
            }
        }
    }

    /// Returns an error message if the query uses a metric or hyperparameter that no record has. A
    /// misspelt name would otherwise just give an empty list.
    fn check_field_names(&self, query: &ValidatedQuery) -> Result<Option<String>> {
        let databases =
            || query.kinds.iter().flat_map(|kind| [(&self.live.db, kind), (self.archived, kind)]);
        let exists = |name: &str| -> Result<bool> {
            databases().try_fold(false, |was_found, (db, kind)| {
                Ok(was_found || table::field_id(db, kind, name)?.is_some())
            })
        };

        for field in &query.required_fields {
            // Every record has a `kind` field. If it is missing, there are no records to check the
            // name against.
            if exists(field)? || !exists("kind")? {
                continue;
            }

            let group_prefix = field.split_inclusive('.').next().unwrap_or_default();
            let mut known_names = BTreeSet::new();
            for (db, kind) in databases() {
                known_names.extend(
                    table::field_names_with_prefix(db, kind, group_prefix)?
                        .iter()
                        .map(|it| sanitize_for_error(&it[group_prefix.len()..])),
                );
            }

            let name = sanitize_for_error(&field[group_prefix.len()..]);
            let mut known_names = Vec::from_iter(known_names.iter().map(String::as_str));
            let mut suggestion = closest_name(&name, &known_names)
                .map(|suggestion| format!("{group_prefix}{suggestion}"));
            // Clients send `--sort lr` and `--sort params.lr` with a `metrics.` prefix, so also
            // look for the name under the other prefixes.
            let name_in_group = &field[group_prefix.len()..];
            let bare_name =
                name_in_group.split_once('.').map_or(name_in_group, |(_, bare_name)| bare_name);
            for candidate in [bare_name, name_in_group]
                .iter()
                .flat_map(|name| BARE_NAME_PREFIXES.map(|it| format!("{it}{name}")))
            {
                if exists(&candidate)? {
                    suggestion = Some(sanitize_for_error(&candidate));
                }
            }

            let hint = suggestion.map(|suggestion| format!("; did you mean `{suggestion}`?"));
            if known_names.len() > 20 {
                known_names.splice(20.., ["…"]);
            }
            let known_names =
                if known_names.is_empty() { "none".to_owned() } else { known_names.join(", ") };
            let kinds = query.kinds.join(" or ");
            let hint = hint.unwrap_or_default();
            return Ok(Some(format!(
                "no {kinds} has `{group_prefix}{name}`{hint} (found: {known_names})"
            )));
        }
        Ok(None)
    }

    /// Returns the number of records by kind and state.
    pub(super) fn counts(&self) -> Result<Vec<(&'static str, String, u64)>> {
        let mut totals = Vec::new();
        for kind in KINDS.iter().map(|kind| kind.name()) {
            let raft_entries = self.records.entries().filter(|(key, _)| key.kind == kind);
            let mut counts = table::count_by_state(
                self.archived,
                kind,
                raft_entries.map(|(key, _)| key.id.as_str()),
            )?;
            for (state, count) in table::count_by_state(&self.live.db, kind, std::iter::empty())? {
                *counts.entry(state).or_default() += count;
            }
            totals.extend(counts.into_iter().map(|(state, count)| (kind, state, count)));
        }
        Ok(totals)
    }
}
