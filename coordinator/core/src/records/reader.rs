//! How a reader of records reaches the archive, and what it says if it cannot.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use serde::de::Error as _;

use super::{Archive, RecordError};
use crate::transaction::RecordKey;

/// Archived records that are needed cannot be read at the moment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the records of what has ended cannot be read now: {0}")]
pub struct Unavailable(pub String);

impl Unavailable {
    /// As the reason why one record cannot be read.
    pub fn about(self, kind: &str, id: &str) -> RecordError {
        let source = serde_json::Error::custom(self);
        RecordError { key: RecordKey::new(kind, id), version: 0, source }
    }
}

/// How one reader reaches the archive. It is no part of the replicated state.
#[derive(Debug, Default)]
pub(super) struct Reader {
    pub(super) archive: Option<Arc<dyn Archive>>,
    pub(super) is_live_only: bool,
    /// The records of other projects seem not to exist; absent: all are there.
    pub(super) projects: Option<Arc<BTreeSet<String>>>,
    pub(super) fault: Arc<Mutex<Option<Unavailable>>>,
}

/// A clone has had no fault.
impl Clone for Reader {
    fn clone(&self) -> Self {
        let (archive, projects) = (self.archive.clone(), self.projects.clone());
        Self { archive, projects, fault: Arc::default(), ..*self }
    }
}

impl PartialEq for Reader {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Reader {}
