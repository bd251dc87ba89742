//! Loads the segments listed in the archive's head into this coordinator's index, and serves the
//! decision core's archive reads from that index.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::lock;
use coordinator_core::records::{Archive, Head, KIND_ARCHIVE, Segment};
use coordinator_core::{RecordKey, Versioned};
use history::records::Entry;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::segments::{ArchiveError, Segments, blocking};
use crate::index::Index;
use crate::raft_node::RaftHandle;

/// How often the loader checks the head for new segments.
const POLL: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(1);
/// The id of the [`LoadState`] record in the index.
const LOADED: &str = "loaded";

/// The index's record of the last segment that it loaded.
#[derive(Serialize, Deserialize)]
struct Loaded {
    mark: String,
    /// The head's purge position when the segment was loaded.
    purged: u64,
    /// The head's store move counter when the segment was loaded.
    #[serde(default)]
    moved: u64,
}

/// One coordinator's copy of the archive.
pub(crate) struct Loader {
    pub(super) index: Index,
    pub(super) segments: Segments,
    /// Whether the index is known to belong to this cluster's history.
    is_checked: Mutex<bool>,
    /// The error from the last load attempt. Empty if that attempt succeeded.
    failure: Mutex<String>,
}

impl Loader {
    pub(crate) fn new(index: Index, segments: Segments) -> Arc<Self> {
        Arc::new(Self { index, segments, is_checked: Mutex::default(), failure: Mutex::default() })
    }

    /// Runs until `shutdown`. With `writes_witness`, it also writes an object that shows the other
    /// coordinators that this one shares their store.
    pub(crate) async fn run(
        self: Arc<Self>,
        raft: RaftHandle,
        witnesses: bool,
        shutdown: CancellationToken,
    ) {
        let witness = async {
            // A coordinator that waits to be added knows no members.
            let _ = raft.watch_members().wait_for(|members| members.seats.len() != 1).await;
            // The leader reports it if this never succeeds.
            while witnesses && self.segments.witness(raft.status().node).await.is_err() {
                tokio::time::sleep(10 * RETRY).await;
            }
        };

        shutdown.run_until_cancelled(async { tokio::join!(witness, self.follow(&raft)) }).await;
    }

    async fn follow(self: &Arc<Self>, raft: &RaftHandle) {
        // When the index began to lack needed records.
        let mut behind: Option<Instant> = None;
        let mut reported = String::new();
        loop {
            let head = Arc::clone(raft.records().head());
            let position = self.index.position();
            if position < head.needed {
                behind.get_or_insert_with(Instant::now);
            } else if let Some(since) = behind.take() {
                let seconds = format!("{:.1}", since.elapsed().as_secs_f64());
                info!(%seconds, "the index has all archived records");
            }

            let loaded = self.load_next(&head).await;
            // A segment that was merged in the meantime is not really missing.
            if loaded.is_err() && *raft.records().head() != head {
                continue;
            }

            let failure = loaded.as_ref().err().map(ToString::to_string).unwrap_or_default();
            let former = std::mem::replace(&mut *lock(&self.failure), failure.clone());
            // A starting coordinator has an old head at first, whose segments may have been merged
            // since.
            let status = raft.status();
            let is_sure = status.is_leader || (former == failure && status.leader.is_some());
            if loaded.is_ok() {
                reported.clear();
            } else if is_sure && reported != failure {
                warn!("cannot load archived records: {failure}");
                reported.clone_from(&failure);
                self.index.stalls(failure);
            }

            match loaded {
                Ok(true) if behind.is_some() => {
                    let (position, last) = (self.index.position(), head.last());
                    info!("building the index: batch {position} of {last}");
                }
                Ok(true) => {}
                Ok(false) => tokio::time::sleep(POLL).await,
                Err(_) => tokio::time::sleep(RETRY).await,
            }
        }
    }

    /// Loads the next segment. Returns `false` if there is nothing to load.
    async fn load_next(self: &Arc<Self>, head: &Arc<Head>) -> Result<bool, ArchiveError> {
        if !self.check(head, false).await? {
            return Ok(false);
        }

        let from = self.index.position();
        let Some(segment) = head.segments.iter().find(|segment| segment.last > from) else {
            return Ok(false);
        };

        let entries = self.segments.read(head, segment).await?;
        let (this, segment, head) = (Arc::clone(self), segment.clone(), Arc::clone(head));
        blocking(move || this.load(from, segment, &head, entries)).await?.map(|()| true)
    }

    fn load(
        &self,
        from: u64,
        Segment { last, mark, .. }: Segment,
        &Head { purged, moved, .. }: &Head,
        entries: Vec<Entry>,
    ) -> Result<(), ArchiveError> {
        // An index from before the last purge would keep records whose tombstones are gone.
        if (1..purged).contains(&from) && self.loaded().is_none_or(|it| it.purged != purged) {
            return self.index.clear().map_err(ArchiveError::other);
        }

        let json =
            serde_json::to_vec(&Loaded { mark, purged, moved }).map_err(ArchiveError::other)?;
        let loaded = Versioned { version: last, json: json.into() };
        let entries = entries.into_iter().map(|Entry { kind, id, version, record }| {
            let record = record.map(|it| Versioned { version, json: it.get().as_bytes().into() });
            (RecordKey { kind, id }, record)
        });
        let entries = entries.chain([(RecordKey::new(KIND_ARCHIVE, LOADED), Some(loaded))]);
        self.index.load(from, last, entries).map_err(ArchiveError::other)
    }

    fn loaded(&self) -> Option<Loaded> {
        serde_json::from_slice(&self.index.get(KIND_ARCHIVE, LOADED).ok()??.json).ok()
    }

    /// Clears the index unless it provably belongs to this history, which it may not after a backup
    /// is restored. Returns `false` if it is too early to tell, because a starting coordinator has
    /// an old head at first. `is_newest` asserts that `head` is current.
    pub(crate) async fn check(
        self: &Arc<Self>,
        head: &Arc<Head>,
        is_newest: bool,
    ) -> Result<bool, ArchiveError> {
        if head.moved > 0 {
            let (this, moved) = (Arc::clone(self), head.moved);
            blocking(move || this.forget_former_addresses(moved)).await??;
        }

        if self.is_checked.try_lock().is_ok_and(|is_checked| *is_checked) {
            return Ok(true);
        }

        let (this, head) = (Arc::clone(self), Arc::clone(head));
        let check = move || {
            let (mut is_checked, position) = (lock(&this.is_checked), this.index.position());
            if *is_checked || (position > head.last() && !is_newest) {
                return Ok(*is_checked);
            }

            let mark = this.loaded().map(|loaded| loaded.mark);
            let is_it = |it: &Segment| it.last == position && mark.as_ref() == Some(&it.mark);
            if position > 0 && !head.segments.iter().any(is_it) {
                info!("the index does not end with a segment of the archive, so it is built again");
                this.index.clear().map_err(ArchiveError::other)?;
            }

            *is_checked = true;
            Ok(true)
        };
        blocking(check).await?
    }

    fn forget_former_addresses(&self, moved: u64) -> Result<(), ArchiveError> {
        if self.loaded().is_some_and(|loaded| loaded.moved < moved) {
            info!("the store has moved, so the index is built again");
            self.index.clear().map_err(ArchiveError::other)?;
        }
        Ok(())
    }

    pub(super) fn has_failed(&self) -> bool {
        !lock(&self.failure).is_empty()
    }
}

impl fmt::Debug for Loader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Loader({})", self.index.position())
    }
}

impl Archive for Loader {
    fn has(&self, number: u64) -> Result<(), String> {
        let position = self.index.position();
        if position >= number {
            return Ok(());
        }
        Err(match &*lock(&self.failure) {
            failure if failure.is_empty() => {
                format!("the index is being built (batch {position} of {number}): try again")
            }
            failure => failure.clone(),
        })
    }

    fn get(&self, kind: &str, id: &str) -> Result<Option<Versioned>, String> {
        self.index.get(kind, id).map_err(|error| error.to_string())
    }

    fn list(
        &self,
        kind: &str,
        prefix: &str,
        from: &str,
        limit: usize,
    ) -> Result<Vec<(RecordKey, Versioned)>, String> {
        self.index.list(kind, prefix, from, limit).map_err(|error| error.to_string())
    }

    fn children(&self, parent: &RecordKey, limit: usize) -> Result<Vec<RecordKey>, String> {
        self.index.having("parent", &parent.to_string(), limit).map_err(|error| error.to_string())
    }

    fn members(&self, experiment: &str, limit: usize) -> Result<Vec<RecordKey>, String> {
        self.index.having("experiment", experiment, limit).map_err(|error| error.to_string())
    }

    fn ended_before(&self, kind: &str, ms: u64, limit: usize) -> Result<Vec<RecordKey>, String> {
        self.index.ended_before(kind, ms, limit).map_err(|error| error.to_string())
    }
}
