//! Per-reader state for `Records`: archive access, project scope and the first archive error.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use serde::de::Error as _;

use super::{Archive, RecordError};
use crate::transaction::RecordKey;

/// Archived records that are needed cannot be read at the moment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the records of finished work cannot be read now: {0}")]
pub struct ArchiveUnavailable(pub String);

impl ArchiveUnavailable {
    /// Converts this into a read error for a specific record.
    pub fn into_record_error(self, kind: &str, id: &str) -> RecordError {
        let source = serde_json::Error::custom(self);
        RecordError { key: RecordKey::new(kind, id), version: 0, source }
    }
}

/// A reader's archive handle and scope. This is not part of the replicated state.
#[derive(Debug, Default)]
pub(super) struct ReadContext {
    pub(super) archive: Option<Arc<dyn Archive>>,
    /// Whether to read only the records in Raft and ignore the archive.
    pub(super) is_live_only: bool,
    /// The projects whose records are visible. `None` means all projects.
    pub(super) visible_projects: Option<Arc<BTreeSet<String>>>,
    pub(super) archive_error: Arc<Mutex<Option<ArchiveUnavailable>>>,
}

/// A clone starts without an archive error.
impl Clone for ReadContext {
    fn clone(&self) -> Self {
        let archive = self.archive.clone();
        let visible_projects = self.visible_projects.clone();
        Self { archive, visible_projects, archive_error: Arc::default(), ..*self }
    }
}

/// All contexts are equal, so that comparing `Records` compares only the replicated state.
impl PartialEq for ReadContext {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ReadContext {}
