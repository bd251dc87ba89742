//! Flushes pending audit events to the store, and reads the audit log. Only the leader does either.
//!
//! An object is named after the number of its first entry, and is written only if absent. If it
//! already exists, a previous leader wrote it, or the cluster did before it was restored from a
//! backup. The chain then continues after that object.

use std::sync::Arc;
use std::time::Duration;

use api::audit::{Entry, Event, Link, Outcome, Page, Request, Who};
use coordinator_core::{RecordKey, Records, Write};
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use store::{Store, StoreError};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tracing::warn;

use super::chain::{self, Walk};
use super::pending;
use crate::leader::attempts::{AttemptError, in_time};
use crate::leader::leadership::Leadership;
use crate::raft_node::RaftHandle;

const KIND_HEAD: &str = "audit-head";
const HEAD: &str = "head";
/// The action of an entry about the log itself.
const NOTE: &str = "audit";
/// The number of pending events that triggers a flush. Objects are also grouped into one folder per
/// this many entries.
const ENTRIES: u64 = 1_000;
/// Fewer events are flushed once the oldest reaches this age, which keeps the number of objects per
/// year low.
const AGE_MS: u64 = 600_000;
const POLL: Duration = Duration::from_secs(1);
/// Far more than the largest object that is written.
const OBJECT_BYTES_MAX: u64 = 64 << 20;
/// The timeout for one store request. Clients wait for 20 seconds.
const STORE_WAIT: Duration = Duration::from_secs(15);
/// A page ends after this time, or once it has `PAGE_MAX` entries or problems.
const PAGE_TIME: Duration = Duration::from_secs(3);
const PAGE_MAX: usize = 5_000;
const READS_AT_ONCE: usize = 8;
/// How far a search reads back beyond its start time, because events reach the leader late and
/// clocks differ.
const DISORDER_MS: u64 = 86_400_000;

/// The log's location in the store, and the last entry stored there.
#[derive(Default, Serialize, Deserialize)]
struct Head {
    /// Random, because clusters may share a store.
    folder: String,
    last: Link,
}

impl Head {
    fn of(records: &Records) -> Result<Self, String> {
        let found = records.get_live(KIND_HEAD, HEAD).map(|it| serde_json::from_slice(&it.json));
        let found =
            found.transpose().map_err(|it| format!("cannot read record `{KIND_HEAD}`: {it}"));
        Ok(found?.unwrap_or_default())
    }

    fn write(&self) -> Write {
        let json = serde_json::to_vec(self).unwrap_or_default();
        Write::Put { key: RecordKey::new(KIND_HEAD, HEAD), json }
    }

    fn group(&self, number: u64) -> String {
        format!("audit/{}/{:09}", self.folder, number / ENTRIES)
    }

    fn key(&self, first: u64) -> String {
        format!("{}/{first:012}.jsonl", self.group(first))
    }
}

/// Returns the write that assigns the log a folder, unless it has one. This is part of the first
/// change, so that every backup names the folder.
pub(super) fn name_folder(records: &Records) -> Option<Write> {
    let new = || Head { folder: store::nonce(), last: Link::default() }.write();
    records.get_live(KIND_HEAD, HEAD).is_none().then(new)
}

/// One coordinator's handle on the audit log.
#[derive(Clone)]
pub(crate) struct AuditLog {
    store: Store,
    raft: RaftHandle,
    /// `false` if the cluster is read-only.
    writes: bool,
    moving: Arc<Mutex<()>>,
}

impl AuditLog {
    pub(crate) fn new(store: Store, raft: RaftHandle, writes: bool) -> Self {
        Self { store, raft, writes, moving: Arc::default() }
    }

    /// Spawns a task that flushes events when they are due, until the term ends.
    pub(crate) fn lead(&self, leadership: Leadership) {
        let (log, over) = (self.clone(), leadership.over.clone());
        tokio::spawn(over.run_until_cancelled_owned(async move {
            let mut reported = String::new();
            loop {
                sleep(POLL).await;
                let mut failure = String::new();
                while failure.is_empty() && log.is_due() {
                    failure = log.move_some(&leadership).await.err().unwrap_or_default();
                }
                if !failure.is_empty() && failure != reported {
                    warn!("cannot write the audit log to the store: {failure}");
                }
                reported = failure;
            }
        }));
    }

    fn is_due(&self) -> bool {
        let records = self.raft.records();
        let oldest = pending::read(&records).next().map(|found| {
            found.ok().and_then(|(_, events)| Some(events.first()?.time_ms)).unwrap_or(0)
        });
        oldest.is_some_and(|time_ms| api::now_ms().abs_diff(time_ms) >= AGE_MS)
            || pending::count(&records) >= ENTRIES
    }

    /// Makes one attempt to flush the oldest pending events to the store.
    async fn move_some(&self, leadership: &Leadership) -> Result<(), String> {
        let _moving = self.moving.lock().await;
        let commit = async |writes: Vec<Write>, events: Vec<Event>| {
            leadership.audit(writes, events).await.map_err(|status| status.message().to_owned())
        };

        // An earlier flush whose caller has gone away may not be committed yet.
        commit(Vec::new(), Vec::new()).await?;

        let records = self.raft.records();
        let mut head = Head::of(&records)?;
        let (mut batches, mut count) = (Vec::new(), 0);
        for found in pending::read(&records) {
            let (key, events) = found?;
            count += events.len() as u64;
            batches.push((key, events));
            if count >= ENTRIES {
                break;
            }
        }
        if batches.is_empty() {
            return Ok(());
        }

        let note = self.store_events(&mut head, &mut batches).await.map_err(|it| it.to_string())?;
        let notes = Vec::from_iter(note.map(|(key, detail)| {
            Event::new(Who::unknown("cluster", ""), Outcome::Changed, NOTE, &key, &detail)
        }));
        let deletions = batches.into_iter().map(|(key, _)| Write::Delete { key });
        commit(deletions.chain([head.write()]).collect(), notes).await
    }

    /// Writes the next object, or adopts the one that already exists, and trims `batches` to those
    /// that the object contains. If the object was unexpected, returns a key and a note for the
    /// log.
    async fn store_events(
        &self,
        head: &mut Head,
        batches: &mut Vec<(RecordKey, Vec<Event>)>,
    ) -> Result<Option<(String, String)>, AttemptError> {
        let (key, mut last) = (head.key(head.last.number + 1), head.last.clone());
        let events = batches.iter().flat_map(|(_, events)| events).cloned();
        let object = chain::extend(&mut last, events.collect::<Vec<_>>());

        in_time(STORE_WAIT, self.store.check_key_once()).await?;
        if in_time(STORE_WAIT, self.store.put_if_absent(&key, object.clone().into())).await? {
            head.last = last;
            return Ok(None);
        }

        let found = in_time(STORE_WAIT, self.store.get_bounded(&key, OBJECT_BYTES_MAX)).await?;
        let Some((end, events)) = chain::follow(&head.last, &found) else {
            let aside = format!("{key}.foreign-{}", store::nonce());
            in_time(STORE_WAIT, self.store.put(&aside, found)).await?;
            in_time(STORE_WAIT, self.store.put(&key, object.into())).await?;
            head.last = last;
            return Ok(Some((
                aside,
                "an object that does not continue the log was moved here".into(),
            )));
        };

        let (mut rest, mut known) = (&events[..], 0);
        while let Some(after) = batches.get(known).and_then(|(_, batch)| rest.strip_prefix(&batch[..])) {
            (rest, known) = (after, known + 1);
        }
        batches.truncate(known);

        let (first, number) = (end.number + 1 - rest.len() as u64, end.number);
        head.last = end;
        let note = format!(
            "entries {first} to {number} were in the store, but unknown to the coordinators; this is \
             expected only after a restore"
        );
        Ok((!rest.is_empty()).then_some((key, note)))
    }

    /// Returns one page of the log for a client, newest entries first.
    pub(crate) async fn page(
        &self,
        leadership: &Leadership,
        request: &Request,
    ) -> Result<Page, Status> {
        let failed = |why: String| Status::unavailable(format!("cannot read the audit log: {why}"));
        let Request { search, from } = request;
        let began = Instant::now();

        if search.is_none() && from.is_none() && self.writes {
            let newest = pending::read(&self.raft.records()).last().and_then(Result::ok);
            while let Some((key, _)) = &newest
                && self.raft.records().get_live(&key.kind, &key.id).is_some()
                && began.elapsed() < PAGE_TIME
            {
                self.move_some(leadership).await.map_err(failed)?;
            }
        }

        let records = self.raft.records();
        let head = Head::of(&records).map_err(failed)?;
        let is_wanted = |entry: &Entry| match search {
            Some(search) => search.matches(entry),
            None => entry.event.outcome == Outcome::Changed && entry.event.action == NOTE,
        };
        let limit = search.as_ref().map_or(PAGE_MAX, |it| it.limit.min(PAGE_MAX));

        let mut page = Page { head: head.last.clone(), ..Page::default() };
        let mut expected = from.clone().unwrap_or_default();
        if from.is_none() || expected.number > head.last.number {
            let (batches, mut number) = (pending::read(&records), head.last.number);
            for found in batches {
                for event in found.map_err(failed)?.1 {
                    number += 1;
                    let entry = Entry { number, event };
                    if from.as_ref().is_none_or(|it| number <= it.number) && is_wanted(&entry) {
                        page.entries.push(entry);
                    }
                }
            }

            page.entries.reverse();
            if let Some(next) = page.entries.get(limit) {
                page.next = Some(Link { number: next.number, hash: String::new() });
                page.entries.truncate(limit);
                return Ok(page);
            }
            expected = head.last.clone();
        }

        let after = search.as_ref().and_then(|it| it.after).unwrap_or(0);
        if expected.number <= after {
            return Ok(page);
        }

        let since_ms = search.as_ref().map_or(0, |it| it.since_ms.saturating_sub(DISORDER_MS));
        // If the cursor's entry was flushed since the previous page, its object may also hold later
        // entries.
        let newest = expected.number;
        let mut walk = Walk { expected, problems: Vec::new() };
        let mut is_inside = from.as_ref().is_some_and(|it| it.hash.is_empty());
        'groups: for group in (0..=newest / ENTRIES).rev().filter(|_| newest > 0) {
            let listed = in_time(STORE_WAIT, self.store.list(&head.group(group * ENTRIES))).await;
            let listed = listed.map_err(|error| failed(error.to_string()))?;
            let keys = listed.into_iter().rev().map(|object| object.key);
            let keys: Vec<String> =
                keys.filter(|key| key.ends_with(".jsonl") && *key <= head.key(newest)).collect();

            let store = self.store.clone();
            let read = move |key: String| {
                let store = store.clone();
                async move {
                    (in_time(STORE_WAIT, store.get_bounded(&key, OBJECT_BYTES_MAX)).await, key)
                }
            };
            let mut objects = stream::iter(keys).map(read).buffered(READS_AT_ONCE).boxed();
            while let Some((object, key)) = objects.next().await {
                let entries = match object {
                    Ok(object) if std::mem::take(&mut is_inside) => {
                        walk.read(&key, chain::up_to(newest, &object))
                    }
                    Ok(object) => walk.read(&key, &object),
                    Err(AttemptError::Store(error)) if is_damage(&error) => {
                        walk.problems.push(error.to_string());
                        continue;
                    }
                    Err(error) => return Err(failed(error.to_string())),
                };

                let latest_ms = entries.iter().map(|entry| entry.event.time_ms).max();
                if latest_ms.is_some_and(|time_ms| time_ms < since_ms) {
                    walk.expected = Link::default();
                    break 'groups;
                }

                let has_moved = !entries.is_empty();
                page.entries.extend(entries.into_iter().filter(is_wanted));
                if walk.expected.number <= after {
                    walk.expected = Link::default();
                    break 'groups;
                }

                let is_full = page.entries.len() >= limit || walk.problems.len() >= PAGE_MAX;
                if has_moved && walk.expected.number > 0 && (is_full || began.elapsed() > PAGE_TIME)
                {
                    page.next = Some(std::mem::take(&mut walk.expected));
                    break 'groups;
                }
            }
        }

        walk.skip_to(after);
        walk.problems.dedup();
        walk.problems.truncate(PAGE_MAX);
        Ok(Page { problems: walk.problems, ..page })
    }
}

fn is_damage(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::Corrupt { .. } | StoreError::TooLarge { .. } | StoreError::NotFound { .. }
    )
}
