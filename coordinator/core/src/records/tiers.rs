//! Reads records from the Raft state (*live* records), and falls back to the archive of finished
//! records. Each coordinator reads the archive through its own local *index*.
//!
//! An entry in Raft always hides the archived copy. A record with empty content is a *tombstone*:
//! it hides the archived copy of a deleted record until the tombstone itself is archived.
//!
//! If the archive cannot be read, results are incomplete and the error is remembered. Callers must
//! call [`Records::check_archive_reads`] before acting on a result.

use std::borrow::Cow;
use std::sync::Arc;

use api::lock;
use serde::de::DeserializeOwned;

use super::reader::ArchiveUnavailable;
use super::{Archive, ArchiveHead, RecordError, RecordOwner, Records, VersionedRecord};
use crate::kinds::team::{self, Project};
use crate::kinds::{self, Kind};
use crate::permissions::is_shared_across_projects;
use crate::transaction::{RecordKey, RecordWrite};

/// Maximum number of archived records that the leader deletes at once.
pub(crate) const ARCHIVE_DELETE_BATCH_SIZE: usize = 128;
/// How many archived records a listing reads at once. Other archive reads are blocked during each
/// page.
const ARCHIVE_PAGE_SIZE: usize = 128;

impl Records {
    /// Attaches the archive, so that reads include archived records.
    pub fn with_archive(mut self, archive: Arc<dyn Archive>) -> Self {
        self.reader.archive = Some(archive);
        self
    }

    /// Returns a view that ignores the archive.
    pub fn live_only(&self) -> Self {
        let mut records = self.clone();
        records.reader.is_live_only = true;
        records
    }

    /// Returns a view of these projects' records and of those that belong to no project. The view
    /// shares its archive error with `self`.
    pub fn scoped_to_projects(&self, projects: impl IntoIterator<Item = String>) -> Self {
        let mut records = self.clone();
        records.reader.visible_projects = Some(Arc::new(projects.into_iter().collect()));
        records.reader.archive_error = Arc::clone(&self.reader.archive_error);
        records
    }

    /// Returns a view of all projects' records.
    pub(crate) fn unscoped(&self) -> Self {
        let mut records = self.scoped_to_projects(Vec::new());
        records.reader.visible_projects = None;
        records
    }

    /// Returns the project, if this view is scoped to exactly one.
    pub(crate) fn scoped_project(&self) -> Option<&str> {
        self.reader
            .visible_projects
            .as_ref()
            .filter(|projects| projects.len() == 1)?
            .first()
            .map(String::as_str)
    }

    /// Returns a view of the records that this project's records can refer to.
    pub fn scoped_to_project(&self, project: &str) -> Cow<'_, Self> {
        match self.count(Project::NAME) {
            0 => Cow::Borrowed(self),
            _ => Cow::Owned(self.scoped_to_projects([project.to_owned()])),
        }
    }

    fn is_visible(&self, kind: &str, id: &str, record: &VersionedRecord) -> bool {
        let Some(projects) = &self.reader.visible_projects else { return true };
        kinds::by_name(kind).is_none()
            || team::is_access_control_kind(kind)
            || is_shared_across_projects(kind, id)
            || RecordOwner::from_json(&record.json)
                .is_some_and(|it| projects.contains(it.project()))
    }

    /// Returns the archive's manifest.
    pub fn archive_head(&self) -> &Arc<ArchiveHead> {
        &self.head
    }

    /// Looks up a record in Raft or the archive.
    pub fn get(&self, kind: &str, id: &str) -> Option<VersionedRecord> {
        self.remember_error_or_unwrap(self.try_get(kind, id))
    }

    /// Looks up a record in Raft only.
    pub fn get_live(&self, kind: &str, id: &str) -> Option<&VersionedRecord> {
        self.entry(kind, id)
            .filter(|record| !record.is_tombstone() && self.is_visible(kind, id, record))
    }

    /// Returns whether a tombstone hides the archived copy of a record.
    pub fn is_deleted(&self, key: &RecordKey) -> bool {
        self.entry(&key.kind, &key.id).is_some_and(VersionedRecord::is_tombstone)
    }

    /// Looks up and parses a record, and returns it with its version.
    ///
    /// # Errors
    /// When the document is not a `T`, or the archive cannot be read.
    pub fn read<T: DeserializeOwned>(
        &self,
        kind: &str,
        id: &str,
    ) -> Result<Option<(u64, T)>, RecordError> {
        let record = self
            .try_get(kind, id)
            .inspect_err(|archive_error| self.remember_error_or_unwrap(Err(archive_error.clone())));
        let record = record.map_err(|archive_error| archive_error.into_record_error(kind, id))?;
        let Some(VersionedRecord { version, json }) = record else { return Ok(None) };
        let to_record_error =
            |source| RecordError { key: RecordKey::new(kind, id), version, source };
        let document = serde_json::from_slice(&json).map_err(to_record_error)?;
        Ok(Some((version, document)))
    }

    /// Lists the records of `kind` whose id starts with `id_prefix`, ordered by id. Archived
    /// records are read lazily, so call [`Records::check_archive_reads`] after iterating.
    pub fn list<'a>(
        &'a self,
        kind: &str,
        id_prefix: &str,
    ) -> Box<dyn Iterator<Item = (RecordKey, VersionedRecord)> + Send + 'a> {
        let live_records =
            self.list_live(kind, id_prefix).map(|(key, record)| (key.clone(), record.clone()));
        let mut live_records = Vec::from_iter(live_records).into_iter().peekable();

        let kind = kind.to_owned();
        let id_prefix = id_prefix.to_owned();
        let mut next_start_id = Some(String::new());
        let pages = std::iter::from_fn(move || {
            let start_id = next_start_id.take()?;
            let result = self.query_archive(Some(&kind), |it| {
                it.list(&kind, &id_prefix, &start_id, ARCHIVE_PAGE_SIZE)
            });
            let page = self.remember_error_or_unwrap(result);
            // After a full page, continue at the smallest id that sorts after the last one.
            next_start_id = page.get(ARCHIVE_PAGE_SIZE - 1).map(|(key, _)| format!("{}\0", key.id));
            Some(page)
        });
        let mut archived_records =
            pages.flatten().filter(|(key, it)| self.is_only_archived(key, it)).peekable();

        Box::new(std::iter::from_fn(move || match (live_records.peek(), archived_records.peek()) {
            (Some(next_live), Some(next_archived)) if next_archived.0.id < next_live.0.id => {
                archived_records.next()
            }
            _ => live_records.next().or_else(|| archived_records.next()),
        }))
    }

    /// Lists the records of `kind` in Raft whose id starts with `id_prefix`.
    pub fn list_live(
        &self,
        kind: &str,
        id_prefix: &str,
    ) -> impl Iterator<Item = (&RecordKey, &VersionedRecord)> {
        let entries = self.entries_with_prefix(kind, id_prefix);
        entries.filter(|(key, record)| {
            !record.is_tombstone() && self.is_visible(&key.kind, &key.id, record)
        })
    }

    /// Lists at most `limit` matching records that exist only in the archive.
    pub(crate) fn list_archived(
        &self,
        kind: &str,
        id_prefix: &str,
        limit: usize,
    ) -> Vec<(RecordKey, VersionedRecord)> {
        let mut records = self.remember_error_or_unwrap(
            self.query_archive(Some(kind), |it| it.list(kind, id_prefix, "", limit)),
        );
        records.retain(|(key, it)| self.is_only_archived(key, it));
        records
    }

    fn is_only_archived(&self, key: &RecordKey, record: &VersionedRecord) -> bool {
        self.entry(&key.kind, &key.id).is_none() && self.is_visible(&key.kind, &key.id, record)
    }

    /// Returns a batch of a record's children that exist only in the archive. The batch is empty
    /// only if there are none.
    pub(crate) fn archived_children(&self, parent: &RecordKey) -> Vec<RecordKey> {
        self.archived_key_batch(None, |archive, limit| archive.children(parent, limit))
    }

    /// Returns a batch of an experiment's records that exist only in the archive.
    pub(crate) fn archived_experiment_members(&self, experiment: &str) -> Vec<RecordKey> {
        self.archived_key_batch(None, |archive, limit| {
            archive.experiment_members(experiment, limit)
        })
    }

    /// Returns a batch of records that exist only in the archive and finished before `cutoff_ms`.
    pub(crate) fn archived_before(&self, kind: &str, cutoff_ms: u64) -> Vec<RecordKey> {
        self.archived_key_batch(Some(kind), |archive, limit| {
            archive.ended_before(kind, cutoff_ms, limit)
        })
    }

    fn archived_key_batch(
        &self,
        kind: Option<&str>,
        fetch_keys: impl Fn(&dyn Archive, usize) -> Result<Vec<RecordKey>, String>,
    ) -> Vec<RecordKey> {
        let mut limit = ARCHIVE_DELETE_BATCH_SIZE;
        loop {
            let mut keys = self.remember_error_or_unwrap(
                self.query_archive(kind, |archive| fetch_keys(archive, limit)),
            );
            let is_exhausted = keys.len() < limit;
            let is_in_scope = |key: &RecordKey| {
                self.reader.visible_projects.is_none() || self.get(&key.kind, &key.id).is_some()
            };
            keys.retain(|key| self.entry(&key.kind, &key.id).is_none() && is_in_scope(key));

            if is_exhausted || !keys.is_empty() {
                keys.truncate(ARCHIVE_DELETE_BATCH_SIZE);
                return keys;
            }
            // All fetched keys were filtered out, so fetch more.
            limit *= 4;
        }
    }

    /// Checks that all reads through this view have been complete so far.
    ///
    /// # Errors
    /// Returns the first archive error.
    pub fn check_archive_reads(&self) -> Result<(), ArchiveUnavailable> {
        lock(&self.reader.archive_error).clone().map_or(Ok(()), Err)
    }

    /// Checks that all reads so far were complete and that the archive is readable now. Call this
    /// before a change that interleaves reads and writes.
    ///
    /// # Errors
    /// Returns the first archive error.
    pub fn check_archive_available(&self) -> Result<(), ArchiveUnavailable> {
        self.remember_error_or_unwrap(self.query_archive(None, |_| Ok(())));
        self.check_archive_reads()
    }

    /// Returns and clears the remembered archive error.
    pub(crate) fn take_archive_error(&self) -> Option<ArchiveUnavailable> {
        lock(&self.reader.archive_error).take()
    }

    /// Replaces each deletion with a tombstone if any coordinator's index may hold an archived copy
    /// of the record.
    pub(crate) fn convert_deletes_to_tombstones(&self, writes: &mut [RecordWrite]) {
        for write in writes {
            let RecordWrite::Delete { key } = write else { continue };
            // A miss in this coordinator's index is conclusive only once the newest batch is
            // evicted from Raft. Until then, other indexes may hold more or fewer records.
            let is_fully_evicted = self.head.evicted_through == self.head.last_batch();
            let archived_copy =
                || self.query_archive(Some(&key.kind), |archive| archive.get(&key.kind, &key.id));
            if self.head.kinds.contains(&key.kind)
                && !(is_fully_evicted && archived_copy() == Ok(None))
            {
                *write = RecordWrite::Put { key: key.clone(), json: Vec::new() };
            }
        }
    }

    fn try_get(&self, kind: &str, id: &str) -> Result<Option<VersionedRecord>, ArchiveUnavailable> {
        let record = match self.entry(kind, id) {
            Some(record) => (!record.is_tombstone()).then(|| record.clone()),
            None => self.query_archive(Some(kind), |archive| archive.get(kind, id))?,
        };
        Ok(record.filter(|record| self.is_visible(kind, id, record)))
    }

    /// Queries the archive, unless no record of the kind has left Raft.
    fn query_archive<T: Default>(
        &self,
        kind: Option<&str>,
        query: impl FnOnce(&dyn Archive) -> Result<T, String>,
    ) -> Result<T, ArchiveUnavailable> {
        let ArchiveHead { evicted_through: required_batch, kinds, .. } = &*self.head;
        if self.reader.is_live_only
            || *required_batch == 0
            || kind.is_some_and(|it| !kinds.contains(it))
        {
            return Ok(T::default());
        }

        let run_query = || {
            let archive = self.reader.archive.as_deref().ok_or("there is no index")?;
            archive.check_loaded_through(*required_batch)?;
            let result = query(archive)?;
            // Check again, because an index that was found to be damaged may have been emptied
            // during the query.
            archive.check_loaded_through(*required_batch).map(|()| result)
        };
        run_query().map_err(ArchiveUnavailable)
    }

    /// Returns the value. On an error, stores it for `check_archive_reads` and returns the default.
    fn remember_error_or_unwrap<T: Default>(&self, result: Result<T, ArchiveUnavailable>) -> T {
        result.unwrap_or_else(|archive_error| {
            lock(&self.reader.archive_error).get_or_insert(archive_error);
            T::default()
        })
    }
}
