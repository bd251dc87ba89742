//! Reads records from Raft, and from the archive if Raft lacks them.
//!
//! What Raft has always hides the archived copy. A record with empty content is a *tombstone*: it hides the archived copy
//! of a deleted record, until it is archived itself.
//!
//! If the archive cannot be read, the answer lacks records. That is remembered as a *fault*, and whoever acts on an answer
//! asks [`Records::sound`] first.

use std::borrow::Cow;
use std::sync::Arc;

use api::lock;
use serde::de::DeserializeOwned;

use super::reader::Unavailable;
use super::{Archive, Belongs, Head, RecordError, Records, Versioned};
use crate::kinds::team::{self, Project};
use crate::kinds::{self, Kind};
use crate::rights::is_shared;
use crate::transaction::{RecordKey, Write};

/// Most archived records that the leader deletes in one go.
pub(crate) const SOME: usize = 128;
/// Archived records that a list reads in one go. Other reads wait meanwhile.
const PORTION: usize = 128;

impl Records {
    /// The same records with those of the archive.
    pub fn with_archive(mut self, archive: Arc<dyn Archive>) -> Self {
        self.reader.archive = Some(archive);
        self
    }

    /// The same records without those of the archive.
    pub fn live_only(&self) -> Self {
        let mut records = self.clone();
        records.reader.is_live_only = true;
        records
    }

    /// Only those of some projects, and those that belong to none. Its faults are also faults of this value.
    pub fn within(&self, projects: impl IntoIterator<Item = String>) -> Self {
        let mut records = self.clone();
        records.reader.projects = Some(Arc::new(projects.into_iter().collect()));
        records.reader.fault = Arc::clone(&self.reader.fault);
        records
    }

    /// The reverse.
    pub(crate) fn of_all_projects(&self) -> Self {
        let mut records = self.within(Vec::new());
        records.reader.projects = None;
        records
    }

    /// The project, if these are the records of only one.
    pub(crate) fn only_project(&self) -> Option<&str> {
        self.reader.projects.as_ref().filter(|all| all.len() == 1)?.first().map(String::as_str)
    }

    /// Those that a record of this project can refer to.
    pub fn of_project(&self, project: &str) -> Cow<'_, Self> {
        match self.count(Project::NAME) {
            0 => Cow::Borrowed(self),
            _ => Cow::Owned(self.within([project.to_owned()])),
        }
    }

    fn shows(&self, kind: &str, id: &str, found: &Versioned) -> bool {
        let Some(projects) = &self.reader.projects else { return true };
        kinds::named(kind).is_none()
            || team::has_kind(kind)
            || is_shared(kind, id)
            || Belongs::of(&found.json).is_some_and(|it| projects.contains(it.project()))
    }

    /// What the archive consists of.
    pub fn head(&self) -> &Arc<Head> {
        &self.head
    }

    /// The record `id` of `kind`.
    pub fn get(&self, kind: &str, id: &str) -> Option<Versioned> {
        self.note(self.try_get(kind, id))
    }

    /// The record `id` of `kind`, if it is in Raft.
    pub fn get_live(&self, kind: &str, id: &str) -> Option<&Versioned> {
        self.entry(kind, id).filter(|found| !found.is_tombstone() && self.shows(kind, id, found))
    }

    /// Whether a tombstone hides the archived copy of a record.
    pub fn is_deleted(&self, key: &RecordKey) -> bool {
        self.entry(&key.kind, &key.id).is_some_and(Versioned::is_tombstone)
    }

    /// The record `id` of `kind`, parsed, with its version.
    ///
    /// # Errors
    /// When the document is not a `T`, or the archive cannot be read.
    pub fn read<T: DeserializeOwned>(
        &self,
        kind: &str,
        id: &str,
    ) -> Result<Option<(u64, T)>, RecordError> {
        let found = self.try_get(kind, id).inspect_err(|fault| self.note(Err(fault.clone())));
        let found = found.map_err(|fault| fault.about(kind, id))?;
        let Some(Versioned { version, json }) = found else { return Ok(None) };
        let error = |source| RecordError { key: RecordKey::new(kind, id), version, source };
        let document = serde_json::from_slice(&json).map_err(error)?;
        Ok(Some((version, document)))
    }

    /// The records of `kind` whose id begins with `id_prefix`, in order of their ids. The archived ones are read as they
    /// are needed, so [`Records::sound`] only tells afterwards whether they were all.
    pub fn list<'a>(
        &'a self,
        kind: &str,
        id_prefix: &str,
    ) -> Box<dyn Iterator<Item = (RecordKey, Versioned)> + Send + 'a> {
        let live = self.live(kind, id_prefix).map(|(key, found)| (key.clone(), found.clone()));
        let mut live = Vec::from_iter(live).into_iter().peekable();
        let (kind, id_prefix, mut from) =
            (kind.to_owned(), id_prefix.to_owned(), Some(String::new()));
        let portions = std::iter::from_fn(move || {
            let first = from.take()?;
            let read = self.ask(Some(&kind), |it| it.list(&kind, &id_prefix, &first, PORTION));
            let found = self.note(read);
            from = found.get(PORTION - 1).map(|(key, _)| format!("{}\0", key.id));
            Some(found)
        });
        let mut archived =
            portions.flatten().filter(|(key, it)| self.is_only_archived(key, it)).peekable();
        Box::new(std::iter::from_fn(move || match (live.peek(), archived.peek()) {
            (Some(one), Some(other)) if other.0.id < one.0.id => archived.next(),
            _ => live.next().or_else(|| archived.next()),
        }))
    }

    /// Those of them that are in Raft.
    pub fn live(
        &self,
        kind: &str,
        id_prefix: &str,
    ) -> impl Iterator<Item = (&RecordKey, &Versioned)> {
        let all = self.entries_of(kind, id_prefix);
        all.filter(|(key, found)| !found.is_tombstone() && self.shows(&key.kind, &key.id, found))
    }

    /// At most `limit` of those that are only in the archive.
    pub(crate) fn archived(
        &self,
        kind: &str,
        id_prefix: &str,
        limit: usize,
    ) -> Vec<(RecordKey, Versioned)> {
        let mut found = self.note(self.ask(Some(kind), |it| it.list(kind, id_prefix, "", limit)));
        found.retain(|(key, it)| self.is_only_archived(key, it));
        found
    }

    fn is_only_archived(&self, key: &RecordKey, found: &Versioned) -> bool {
        self.entry(&key.kind, &key.id).is_none() && self.shows(&key.kind, &key.id, found)
    }

    /// Some children of a record that are only in the archive; at least one if there is any.
    pub(crate) fn archived_children(&self, parent: &RecordKey) -> Vec<RecordKey> {
        self.some_archived(None, |archive, limit| archive.children(parent, limit))
    }

    /// The same for the records that belong to an experiment.
    pub(crate) fn archived_members(&self, experiment: &str) -> Vec<RecordKey> {
        self.some_archived(None, |archive, limit| archive.members(experiment, limit))
    }

    /// The same for records of a kind that have ended before a time.
    pub(crate) fn archived_before(&self, kind: &str, ms: u64) -> Vec<RecordKey> {
        self.some_archived(Some(kind), |archive, limit| archive.ended_before(kind, ms, limit))
    }

    fn some_archived(
        &self,
        kind: Option<&str>,
        first: impl Fn(&dyn Archive, usize) -> Result<Vec<RecordKey>, String>,
    ) -> Vec<RecordKey> {
        let mut limit = SOME;
        loop {
            let mut keys = self.note(self.ask(kind, |archive| first(archive, limit)));
            let is_all = keys.len() < limit;
            let is_shown = |key: &RecordKey| {
                self.reader.projects.is_none() || self.get(&key.kind, &key.id).is_some()
            };
            keys.retain(|key| self.entry(&key.kind, &key.id).is_none() && is_shown(key));
            if is_all || !keys.is_empty() {
                keys.truncate(SOME);
                return keys;
            }
            limit *= 4;
        }
    }

    /// Whether the answers of this value were complete so far.
    ///
    /// # Errors
    /// The first fault.
    pub fn sound(&self) -> Result<(), Unavailable> {
        lock(&self.reader.fault).clone().map_or(Ok(()), Err)
    }

    /// The same, and whether the archive can be read now. It is asked before a change that reads as it goes.
    ///
    /// # Errors
    /// The first fault.
    pub fn whole(&self) -> Result<(), Unavailable> {
        self.note(self.ask(None, |_| Ok(())));
        self.sound()
    }

    /// Returns the fault, and forgets it.
    pub(crate) fn take_fault(&self) -> Option<Unavailable> {
        lock(&self.reader.fault).take()
    }

    /// Turns deletions into tombstones, unless no index can have a copy.
    pub(crate) fn bury(&self, writes: &mut [Write]) {
        for write in writes {
            let Write::Delete { key } = write else { continue };
            // While the newest batch is not needed, the indexes of other coordinators may have more or less.
            let is_settled = self.head.needed == self.head.last();
            let copy = || self.ask(Some(&key.kind), |archive| archive.get(&key.kind, &key.id));
            if self.head.kinds.contains(&key.kind) && !(is_settled && copy() == Ok(None)) {
                *write = Write::Put { key: key.clone(), json: Vec::new() };
            }
        }
    }

    fn try_get(&self, kind: &str, id: &str) -> Result<Option<Versioned>, Unavailable> {
        let found = match self.entry(kind, id) {
            Some(found) => (!found.is_tombstone()).then(|| found.clone()),
            None => self.ask(Some(kind), |archive| archive.get(kind, id))?,
        };
        Ok(found.filter(|found| self.shows(kind, id, found)))
    }

    /// Asks the archive, unless no record of the kind has left Raft.
    fn ask<T: Default>(
        &self,
        kind: Option<&str>,
        ask: impl FnOnce(&dyn Archive) -> Result<T, String>,
    ) -> Result<T, Unavailable> {
        let Head { needed, kinds, .. } = &*self.head;
        if self.reader.is_live_only || *needed == 0 || kind.is_some_and(|it| !kinds.contains(it)) {
            return Ok(T::default());
        }
        let answer = || {
            let archive = self.reader.archive.as_deref().ok_or("there is no index")?;
            archive.has(*needed)?;
            let answer = ask(archive)?;
            // A damaged index may have been emptied meanwhile.
            archive.has(*needed).map(|()| answer)
        };
        answer().map_err(Unavailable)
    }

    fn note<T: Default>(&self, answer: Result<T, Unavailable>) -> T {
        answer.unwrap_or_else(|fault| {
            lock(&self.reader.fault).get_or_insert(fault);
            T::default()
        })
    }
}
