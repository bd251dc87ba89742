//! Moves ended records to the archive, and keeps the number of segments low. The archiver runs
//! alongside the leader, for one term.
//!
//! Only this task changes the archive's *head* (its list of segments), one change at a time.
//! Segments are rewritten from other segments, never from the index.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::NodeId;
use coordinator_core::records::{Archiving, Head, Segment};
use coordinator_core::{RecordKey, Versioned};
use history::records::Entry;
use tokio::sync::oneshot;
use tracing::{info, warn};

use super::loader::Loader;
use super::segments::{ArchiveError, Segments, blocking, next_batch};
use crate::leader::leadership::{LeaderInput, Leadership};
use crate::raft_node::RaftHandle;

/// How often the archiver checks for work.
const TICK: Duration = Duration::from_secs(1);
/// How often the archiver checks whether the index has loaded a segment.
const POLL: Duration = Duration::from_millis(20);
const RETRY: Duration = Duration::from_secs(5);
/// After this many transactions, or this many additional records and tombstones in Raft, archiving
/// does not wait for `archive_after`.
const MANY: u64 = 5_000;
/// How long the other coordinators get to load a batch before it leaves Raft, so that a new leader
/// already has it.
const FOLLOWERS_WAIT: Duration = Duration::from_secs(2);
/// Deleted records stay in the store for this multiple of `archive_after`, because purging them
/// reads all segments.
const PURGE_AFTER: u32 = 288;
/// While nothing is being archived, the segments are checked at this multiple of `archive_after`.
const MAINTAIN_AFTER: u32 = 12;

/// The leader's background task that archives records.
#[derive(Clone)]
pub(crate) struct Archiver {
    pub(crate) raft: RaftHandle,
    pub(crate) loader: Arc<Loader>,
    /// `coordinator.archive_after`.
    pub(crate) after: Duration,
}

impl Archiver {
    /// Runs until the term ends.
    pub(crate) async fn run(self, leadership: Leadership) {
        leadership.over.run_until_cancelled(self.repeat(&leadership)).await;
    }

    async fn repeat(&self, leadership: &Leadership) {
        let applied = || self.raft.records().applied();
        let (mut since, mut marked) = (Instant::now(), applied());
        let (mut left, mut is_due, mut reported) = (0, false, String::new());
        let mut maintained = None::<Instant>;

        loop {
            let (recent, count) = (applied(), self.raft.records().count_all());
            tokio::time::sleep(TICK.min(self.after).max(POLL)).await;
            let is_many = recent - marked >= MANY || count >= left + MANY as usize;
            if !(is_due || is_many || since.elapsed() >= self.after || self.loader.has_failed()) {
                continue;
            }

            let version = if is_many { recent } else { marked };
            (since, marked) = (Instant::now(), applied());
            let moved = self.round(leadership, version).await;
            // Only archiving is retried soon. Extra rounds after a failed merge would add segments
            // that cannot be merged.
            is_due = moved.is_err();
            left = self.raft.records().count_all();

            let pause = self.after.saturating_mul(MAINTAIN_AFTER);
            if matches!(moved, Ok(false)) && maintained.is_some_and(|at| at.elapsed() < pause) {
                continue;
            }

            let done = async { self.maintain(leadership, moved?).await }.await;
            maintained = done.is_ok().then(Instant::now);
            let failure = done.err().map(|error| error.to_string()).unwrap_or_default();
            if !failure.is_empty() {
                if failure != reported {
                    warn!("cannot read or write the archive of what has ended: {failure}");
                }
                tokio::time::sleep(RETRY).await;
            }
            reported = failure;
        }
    }

    /// Archives the ended records that have not changed since `version`. Returns whether a segment
    /// was written.
    async fn round(&self, leadership: &Leadership, version: u64) -> Result<bool, ArchiveError> {
        self.loaded(leadership).await?;
        let records = self.raft.records();
        let ended = blocking(move || coordinator_core::archive::ended(&records, version)).await?;
        let mut entries = ended.into_iter().filter_map(entry);

        let (mut has_written, mut written) = (false, Vec::new());
        loop {
            let batch = next_batch(&mut entries);
            if batch.is_empty() {
                break;
            }
            written.push(batch.iter().map(|it| (key(it), it.version)).collect());
            has_written |= self.append(leadership, batch).await?;
        }

        if has_written && !self.others().is_empty() {
            tokio::time::sleep(FOLLOWERS_WAIT).await;
        }
        for batch in written {
            commit(leadership, Archiving::Evict(batch)).await?;
        }
        Ok(has_written)
    }

    /// Compacts the segments and checks that all exist. A missing segment would otherwise go
    /// unnoticed until the index is rebuilt.
    async fn maintain(&self, leadership: &Leadership, has_grown: bool) -> Result<(), ArchiveError> {
        if self.head().segments.is_empty() {
            return Ok(());
        }
        while self.give_up(leadership).await? {}
        self.compact(leadership, has_grown).await?;
        self.segments().check_present(&self.head()).await
    }

    /// Writes the records that the archive does not have yet, and returns whether there were any.
    async fn append(
        &self,
        leadership: &Leadership,
        mut batch: Vec<Entry>,
    ) -> Result<bool, ArchiveError> {
        let index = self.loader.index.clone();
        let batch = blocking(move || {
            let archived = |it: &Entry| Some(index.get(&it.kind, &it.id).ok()??.version);
            batch.retain(|entry| archived(entry) != Some(entry.version));
            batch
        });
        let batch = batch.await?;
        if batch.is_empty() {
            return Ok(false);
        }

        if !self.loader.index.has_room() {
            return Err(ArchiveError::other("the disk has no room for the index"));
        }
        for node in self.others() {
            self.segments().check_witness(node).await?;
        }

        let keys = batch.iter().map(key).collect();
        let head = self.segments().append(&self.head(), batch).await?;
        commit(leadership, Archiving::Record { head, batch: keys }).await?;
        self.loaded(leadership).await.map(|()| true)
    }

    /// Waits until the index has all segments.
    async fn loaded(&self, leadership: &Leadership) -> Result<(), ArchiveError> {
        while self.loader.index.position() < self.head().last() {
            if self.loader.has_failed() {
                if !self.give_up(leadership).await? {
                    return Err(ArchiveError::other("the index is incomplete"));
                }
                tokio::time::sleep(2 * TICK).await;
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Replaces a segment that a user has marked as lost with an empty one. Returns `false` if
    /// there is no such segment.
    async fn give_up(&self, leadership: &Leadership) -> Result<bool, ArchiveError> {
        let mut head = self.head();
        let Some((at, cause)) = self.segments().given_up(&head).await? else { return Ok(false) };
        warn!("a user has given up a segment: {cause}");
        head.segments[at] = self.segments().write(&head, &head.segments[at], Vec::new()).await?;
        head.has_lost = true;
        commit(leadership, Archiving::Record { head, batch: Vec::new() }).await.map(|()| true)
    }

    /// Merges small segments, and removes deleted records and the objects that the head no longer
    /// lists.
    async fn compact(&self, leadership: &Leadership, has_grown: bool) -> Result<(), ArchiveError> {
        let former = self.head();
        let mut head = former.clone();
        let oldest = head.segments.iter().filter_map(|segment| segment.deleted_ms).min();
        let age = oldest.map(|ms| Duration::from_millis(api::now_ms().saturating_sub(ms)));
        // Wait longer right after a new batch, which another coordinator may still be loading.
        let wait = self.after.saturating_mul(PURGE_AFTER * (1 + u32::from(has_grown)));
        if age.is_some_and(|age| age >= wait) {
            self.purge(&mut head).await?;
        }

        while let Some(run) = head.to_merge() {
            let merged = self.merge(&head, run.clone()).await?;
            head.segments.splice(run, [merged]);
        }
        if head == former {
            return Ok(());
        }

        let listed = self.segments().list(&head).await?;
        commit(leadership, Archiving::Record { head: head.clone(), batch: Vec::new() }).await?;
        self.segments().delete_others(&head, listed).await
    }

    async fn merge(&self, head: &Head, run: Range<usize>) -> Result<Segment, ArchiveError> {
        let mut newest = BTreeMap::new();
        for segment in &head.segments[run.clone()] {
            let entries = self.segments().read(head, segment).await?;
            newest.extend(entries.into_iter().map(|entry| (key(&entry), entry)));
        }

        let deleted_ms = head.segments[run.clone()].iter().filter_map(|it| it.deleted_ms).min();
        let like = Segment { deleted_ms, ..head.segments[run.end - 1].clone() };
        self.segments().write(head, &like, newest.into_values().collect()).await
    }

    /// Rewrites the segments without tombstones and the records that they delete.
    async fn purge(&self, head: &mut Head) -> Result<(), ArchiveError> {
        let mut deleted = BTreeSet::new();
        for at in (0..head.segments.len()).rev() {
            let segment = &head.segments[at];
            if deleted.is_empty() && segment.deleted_ms.is_none() {
                continue;
            }

            let mut entries = self.segments().read(head, segment).await?;
            let all = entries.len();
            deleted.extend(entries.iter().filter(|entry| entry.record.is_none()).map(key));
            entries.retain(|entry| !deleted.contains(&key(entry)));
            if entries.len() < all {
                let written = self.segments().write(head, segment, entries).await?;
                head.purged = head.purged.max(written.last);
                head.segments[at] = written;
            }
        }

        info!(records = deleted.len(), "removed deleted records from the archive");
        Ok(())
    }

    fn others(&self) -> Vec<NodeId> {
        self.raft.members().others(self.raft.status().node)
    }

    fn head(&self) -> Head {
        Head::clone(self.raft.records().head())
    }

    fn segments(&self) -> &Segments {
        &self.loader.segments
    }
}

/// Commits an archiving step. There is no timeout, because the next change must not begin while
/// this one may still be committed.
async fn commit(leadership: &Leadership, step: Archiving) -> Result<(), ArchiveError> {
    let (reply, done) = oneshot::channel();
    let _ = leadership.inputs.send(LeaderInput::Archive { step, reply }).await;
    done.await.map_err(|_| ArchiveError::other("the term has ended"))
}

fn key(entry: &Entry) -> RecordKey {
    RecordKey::new(&entry.kind, &entry.id)
}

/// Converts a record to a segment entry. Returns `None` for a record that is not JSON, which stays
/// in Raft.
fn entry((RecordKey { kind, id }, found): (RecordKey, Versioned)) -> Option<Entry> {
    let record = (!found.is_tombstone()).then(|| serde_json::from_slice(&found.json));
    Some(Entry { kind, id, version: found.version, record: record.transpose().ok()? })
}
