//! Flushes pending audit events to the store, and reads the audit log. Only the leader does either.
//!
//! The log is a hash chain of numbered entries. Each object is named after the number of its first
//! entry, and is written only if absent. An existing object was written either by a previous leader
//! or before the cluster was restored from a backup. The chain then continues after that object.

use std::sync::Arc;
use std::time::Duration;

use api::audit::{
    AuditActor, AuditEntry, AuditEvent, AuditOutcome, AuditPage, AuditRequest, ChainLink,
};
use coordinator_core::{RecordKey, RecordWrite, Records};
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use store::{Store, StoreError};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tracing::warn;

use super::chain::{self, ChainVerifier};
use super::pending;
use crate::leader::attempts::{StoreRequestError, with_timeout};
use crate::leader::leadership::LeaderHandle;
use crate::raft_node::RaftHandle;

const KIND_HEAD: &str = "audit-head";
const HEAD_ID: &str = "head";
/// The action of an entry about the log itself.
const LOG_NOTE_ACTION: &str = "audit";
/// The number of pending events that triggers a flush. Objects are also grouped into one folder per
/// this many entries.
const ENTRIES_PER_FLUSH: u64 = 1_000;
/// Fewer events are flushed once the oldest reaches this age, which keeps the number of objects per
/// year low.
const MAX_PENDING_AGE_MS: u64 = 600_000;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Far more than the largest object that is written.
const MAX_OBJECT_BYTES: u64 = 64 << 20;
/// The timeout for one store request. It is shorter than the clients' 20-second timeout.
const STORE_TIMEOUT: Duration = Duration::from_secs(15);
/// A page ends after this time, or once it has `MAX_PAGE_ENTRIES` entries or problems.
const PAGE_TIME_LIMIT: Duration = Duration::from_secs(3);
const MAX_PAGE_ENTRIES: usize = 5_000;
const MAX_CONCURRENT_READS: usize = 8;
/// How far a search reads back beyond its start time, because events reach the leader late and
/// clocks differ.
const REORDER_MARGIN_MS: u64 = 86_400_000;

/// The log's location in the store, and the last entry stored there.
#[derive(Default, Serialize, Deserialize)]
struct AuditHead {
    /// Random, because clusters may share a store.
    folder: String,
    last: ChainLink,
}

impl AuditHead {
    fn from_records(records: &Records) -> Result<Self, String> {
        let head = records.get_live(KIND_HEAD, HEAD_ID).map(|it| serde_json::from_slice(&it.json));
        let head = head.transpose().map_err(|it| format!("cannot read record `{KIND_HEAD}`: {it}"));
        Ok(head?.unwrap_or_default())
    }

    fn to_write(&self) -> RecordWrite {
        let json = serde_json::to_vec(self).unwrap_or_default();
        RecordWrite::Put { key: RecordKey::new(KIND_HEAD, HEAD_ID), json }
    }

    fn folder_for(&self, number: u64) -> String {
        format!("audit/{}/{:09}", self.folder, number / ENTRIES_PER_FLUSH)
    }

    fn object_key(&self, first: u64) -> String {
        format!("{}/{first:012}.jsonl", self.folder_for(first))
    }
}

/// Returns the write that assigns the log a folder, unless it has one. The write is committed with
/// the first audit event, so that every backup names the folder.
pub(super) fn assign_folder(records: &Records) -> Option<RecordWrite> {
    let initial_head =
        || AuditHead { folder: store::nonce(), last: ChainLink::default() }.to_write();
    records.get_live(KIND_HEAD, HEAD_ID).is_none().then(initial_head)
}

/// A coordinator's handle on the audit log.
#[derive(Clone)]
pub(crate) struct AuditLog {
    store: Store,
    raft: RaftHandle,
    /// `false` if the cluster is read-only.
    is_writable: bool,
    flush_lock: Arc<Mutex<()>>,
}

impl AuditLog {
    pub(crate) fn new(store: Store, raft: RaftHandle, is_writable: bool) -> Self {
        Self { store, raft, is_writable, flush_lock: Arc::default() }
    }

    /// Spawns a task that flushes events when they are due, until the term ends.
    pub(crate) fn spawn_flusher(&self, leadership: LeaderHandle) {
        let log = self.clone();
        let term_ended = leadership.term_ended.clone();
        tokio::spawn(term_ended.run_until_cancelled_owned(async move {
            let mut last_warning = String::new();
            loop {
                sleep(POLL_INTERVAL).await;
                let mut failure = String::new();
                while failure.is_empty() && log.is_flush_due() {
                    failure = log.flush_oldest(&leadership).await.err().unwrap_or_default();
                }
                if !failure.is_empty() && failure != last_warning {
                    warn!("cannot write the audit log to the store: {failure}");
                }
                last_warning = failure;
            }
        }));
    }

    fn is_flush_due(&self) -> bool {
        let records = self.raft.records();
        let oldest_time_ms = pending::read_batches(&records).next().map(|pending_batch| {
            pending_batch.ok().and_then(|(_, events)| Some(events.first()?.time_ms)).unwrap_or(0)
        });
        oldest_time_ms.is_some_and(|time_ms| api::now_ms().abs_diff(time_ms) >= MAX_PENDING_AGE_MS)
            || pending::count(&records) >= ENTRIES_PER_FLUSH
    }

    /// Makes one attempt to flush the oldest pending events to the store.
    async fn flush_oldest(&self, leadership: &LeaderHandle) -> Result<(), String> {
        let _flush_guard = self.flush_lock.lock().await;
        let commit = async |writes: Vec<RecordWrite>, events: Vec<AuditEvent>| {
            leadership
                .update_audit_log(writes, events)
                .await
                .map_err(|status| status.message().to_owned())
        };

        // Use an empty commit as a barrier, because an earlier flush that was cancelled may still
        // have a commit in flight.
        commit(Vec::new(), Vec::new()).await?;

        let records = self.raft.records();
        let mut head = AuditHead::from_records(&records)?;
        let mut batches = Vec::new();
        let mut count = 0;
        for pending_batch in pending::read_batches(&records) {
            let (key, events) = pending_batch?;
            count += events.len() as u64;
            batches.push((key, events));
            if count >= ENTRIES_PER_FLUSH {
                break;
            }
        }
        if batches.is_empty() {
            return Ok(());
        }

        let note = self.store_events(&mut head, &mut batches).await.map_err(|it| it.to_string())?;
        let notes = Vec::from_iter(note.map(|(key, detail)| {
            AuditEvent::new(
                AuditActor::unauthenticated("cluster", ""),
                AuditOutcome::Changed,
                LOG_NOTE_ACTION,
                &key,
                &detail,
            )
        }));
        let deletions = batches.into_iter().map(|(key, _)| RecordWrite::Delete { key });
        commit(deletions.chain([head.to_write()]).collect(), notes).await
    }

    /// Writes the next object, or adopts the one that already exists, and trims `batches` to those
    /// that the object contains. If the object was unexpected, returns a key and a note for the
    /// log.
    async fn store_events(
        &self,
        head: &mut AuditHead,
        batches: &mut Vec<(RecordKey, Vec<AuditEvent>)>,
    ) -> Result<Option<(String, String)>, StoreRequestError> {
        let key = head.object_key(head.last.number + 1);
        let mut last = head.last.clone();
        let events = batches.iter().flat_map(|(_, events)| events).cloned();
        let object = chain::encode_events(&mut last, events.collect::<Vec<_>>());

        with_timeout(STORE_TIMEOUT, self.store.check_encryption_key_once()).await?;
        if with_timeout(STORE_TIMEOUT, self.store.put_if_absent(&key, object.clone().into()))
            .await?
        {
            head.last = last;
            return Ok(None);
        }

        let existing_object =
            with_timeout(STORE_TIMEOUT, self.store.get_bounded(&key, MAX_OBJECT_BYTES)).await?;
        let Some((end, events)) = chain::read_continuation(&head.last, &existing_object) else {
            let quarantine_key = format!("{key}.foreign-{}", store::nonce());
            with_timeout(STORE_TIMEOUT, self.store.put(&quarantine_key, existing_object)).await?;
            with_timeout(STORE_TIMEOUT, self.store.put(&key, object.into())).await?;
            head.last = last;
            return Ok(Some((
                quarantine_key,
                "an object that does not continue the log was moved here".into(),
            )));
        };

        // Count the pending batches that the existing object already contains.
        let mut unmatched_events = &events[..];
        let mut matched_batches = 0;
        while let Some(after) = batches
            .get(matched_batches)
            .and_then(|(_, batch)| unmatched_events.strip_prefix(&batch[..]))
        {
            unmatched_events = after;
            matched_batches += 1;
        }
        batches.truncate(matched_batches);

        let first_unknown_number = end.number + 1 - unmatched_events.len() as u64;
        let number = end.number;
        head.last = end;
        let note = format!(
            "entries {first_unknown_number} to {number} were in the store, but unknown to the coordinators; this is \
             expected only after a restore"
        );
        Ok((!unmatched_events.is_empty()).then_some((key, note)))
    }

    /// Returns one page of the log for a client, newest entries first.
    pub(crate) async fn read_page(
        &self,
        leadership: &LeaderHandle,
        request: &AuditRequest,
    ) -> Result<AuditPage, Status> {
        let read_error =
            |reason: String| Status::unavailable(format!("cannot read the audit log: {reason}"));
        let AuditRequest { search, from } = request;
        let started_at = Instant::now();

        // A request without a search verifies the whole log. Flush the pending events before its
        // first page.
        if search.is_none() && from.is_none() && self.is_writable {
            let newest_pending =
                pending::read_batches(&self.raft.records()).last().and_then(Result::ok);
            while let Some((key, _)) = &newest_pending
                && self.raft.records().get_live(&key.kind, &key.id).is_some()
                && started_at.elapsed() < PAGE_TIME_LIMIT
            {
                self.flush_oldest(leadership).await.map_err(read_error)?;
            }
        }

        let records = self.raft.records();
        let head = AuditHead::from_records(&records).map_err(read_error)?;
        let is_wanted = |entry: &AuditEntry| match search {
            Some(search) => search.matches(entry),
            None => {
                entry.event.outcome == AuditOutcome::Changed
                    && entry.event.action == LOG_NOTE_ACTION
            }
        };
        let limit = search.as_ref().map_or(MAX_PAGE_ENTRIES, |it| it.limit.min(MAX_PAGE_ENTRIES));

        let mut page = AuditPage { head: head.last.clone(), ..AuditPage::default() };
        let mut expected = from.clone().unwrap_or_default();
        // The newest entries are still pending in Raft, so list those first.
        if from.is_none() || expected.number > head.last.number {
            let batches = pending::read_batches(&records);
            let mut number = head.last.number;
            for pending_batch in batches {
                for event in pending_batch.map_err(read_error)?.1 {
                    number += 1;
                    let entry = AuditEntry { number, event };
                    if from.as_ref().is_none_or(|it| number <= it.number) && is_wanted(&entry) {
                        page.entries.push(entry);
                    }
                }
            }

            page.entries.reverse();
            if let Some(next) = page.entries.get(limit) {
                page.next = Some(ChainLink { number: next.number, hash: String::new() });
                page.entries.truncate(limit);
                return Ok(page);
            }
            expected = head.last.clone();
        }

        let after_number = search.as_ref().and_then(|it| it.after).unwrap_or(0);
        if expected.number <= after_number {
            return Ok(page);
        }

        let since_ms =
            search.as_ref().map_or(0, |it| it.since_ms.saturating_sub(REORDER_MARGIN_MS));
        // A cursor without a hash points to an entry that was pending when the previous page was
        // read. If it has been flushed since, its object may also hold later entries, which must be
        // skipped.
        let newest_number = expected.number;
        let mut verifier = ChainVerifier { expected, problems: Vec::new() };
        let mut starts_mid_object = from.as_ref().is_some_and(|it| it.hash.is_empty());
        'groups: for folder_index in
            (0..=newest_number / ENTRIES_PER_FLUSH).rev().filter(|_| newest_number > 0)
        {
            let listing = with_timeout(
                STORE_TIMEOUT,
                self.store.list(&head.folder_for(folder_index * ENTRIES_PER_FLUSH)),
            )
            .await;
            let listing = listing.map_err(|error| read_error(error.to_string()))?;
            let keys = listing.into_iter().rev().map(|object| object.key);
            let keys: Vec<String> = keys
                .filter(|key| key.ends_with(".jsonl") && *key <= head.object_key(newest_number))
                .collect();

            let store = self.store.clone();
            let read = move |key: String| {
                let store = store.clone();
                async move {
                    (
                        with_timeout(STORE_TIMEOUT, store.get_bounded(&key, MAX_OBJECT_BYTES))
                            .await,
                        key,
                    )
                }
            };
            let mut objects = stream::iter(keys).map(read).buffered(MAX_CONCURRENT_READS).boxed();
            while let Some((object, key)) = objects.next().await {
                let entries = match object {
                    Ok(object) if std::mem::take(&mut starts_mid_object) => {
                        verifier.verify_object(&key, chain::truncate_after(newest_number, &object))
                    }
                    Ok(object) => verifier.verify_object(&key, &object),
                    Err(StoreRequestError::Store(error)) if is_data_loss(&error) => {
                        verifier.problems.push(error.to_string());
                        continue;
                    }
                    Err(error) => return Err(read_error(error.to_string())),
                };

                let latest_ms = entries.iter().map(|entry| entry.event.time_ms).max();
                if latest_ms.is_some_and(|time_ms| time_ms < since_ms) {
                    // Reset the verifier, so that the older, unread entries are not reported as
                    // missing.
                    verifier.expected = ChainLink::default();
                    break 'groups;
                }

                let made_progress = !entries.is_empty();
                page.entries.extend(entries.into_iter().filter(is_wanted));
                if verifier.expected.number <= after_number {
                    verifier.expected = ChainLink::default();
                    break 'groups;
                }

                let is_full =
                    page.entries.len() >= limit || verifier.problems.len() >= MAX_PAGE_ENTRIES;
                if made_progress
                    && verifier.expected.number > 0
                    && (is_full || started_at.elapsed() > PAGE_TIME_LIMIT)
                {
                    page.next = Some(std::mem::take(&mut verifier.expected));
                    break 'groups;
                }
            }
        }

        verifier.skip_to(after_number);
        verifier.problems.dedup();
        verifier.problems.truncate(MAX_PAGE_ENTRIES);
        Ok(AuditPage { problems: verifier.problems, ..page })
    }
}

fn is_data_loss(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::Corrupt { .. } | StoreError::TooLarge { .. } | StoreError::NotFound { .. }
    )
}
