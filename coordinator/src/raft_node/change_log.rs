//! Tracks which records the most recent Raft entries changed. Clients that watch records, and the
//! query index, use this log to stay up to date. Every coordinator keeps its own log, so a client
//! can continue watching on a new leader.
//!
//! Only the newest changes are read often. Older ones are compressed to a twentieth of their size.

use std::collections::VecDeque;
use std::sync::Arc;

use coordinator_core::{RecordKey, RecordWrite, kinds};

const RETAINED_ENTRIES: usize = if cfg!(test) { 8 } else { 100_000 };
const ENTRIES_PER_PAGE: usize = if cfg!(test) { 4 } else { 500 };

/// One write to a record.
#[derive(Clone, Debug)]
pub(crate) struct RecordChange {
    pub(crate) version: u64,
    pub(crate) key: RecordKey,
    /// Whether the record was merely moved from Raft to the archive.
    pub(crate) is_archived: bool,
}

/// A run of consecutive record changes.
#[derive(Debug)]
pub(crate) struct ChangeBatch {
    pub(crate) entries: Vec<RecordChange>,
    /// The batch is complete up to this version.
    pub(crate) version: u64,
}

/// The compressed changes of consecutive versions.
#[derive(Clone, Debug)]
struct CompressedPage {
    last_version: u64,
    count: usize,
    compressed_json: Arc<[u8]>,
}

impl CompressedPage {
    fn compress(entries: &[RecordChange]) -> Option<Self> {
        let rows = entries.iter().map(|it| (it.version, &it.key.kind, &it.key.id, it.is_archived));
        let json = serde_json::to_vec(&Vec::from_iter(rows)).ok()?;
        let compressed_json = zstd::bulk::compress(&json, 1).ok()?.into();
        Some(Self { last_version: entries.last()?.version, count: entries.len(), compressed_json })
    }

    fn decompress(&self) -> Option<impl Iterator<Item = RecordChange>> {
        let rows: Vec<_> =
            serde_json::from_slice(&zstd::decode_all(&*self.compressed_json).ok()?).ok()?;
        Some(rows.into_iter().map(|(version, kind, id, is_archived)| RecordChange {
            version,
            key: RecordKey { kind, id },
            is_archived,
        }))
    }
}

#[derive(Debug)]
pub(super) struct ChangeLog {
    /// The log holds every change after this version.
    since: u64,
    pages: VecDeque<CompressedPage>,
    recent_changes: Vec<RecordChange>,
}

impl ChangeLog {
    pub(super) fn starting_after(since: u64) -> Self {
        Self { since, pages: VecDeque::new(), recent_changes: Vec::new() }
    }

    pub(super) fn push(&mut self, version: u64, writes: &[RecordWrite]) {
        if self.recent_changes.len() >= ENTRIES_PER_PAGE
            && let Some(page) = CompressedPage::compress(&self.recent_changes)
        {
            self.pages.push_back(page);
            self.recent_changes = Vec::new();
            while self.pages.iter().skip(1).map(|it| it.count).sum::<usize>() >= RETAINED_ENTRIES {
                self.since = self.pages.pop_front().map_or(self.since, |page| page.last_version);
            }
        }

        for write in writes.iter().filter(|write| kinds::by_name(&write.key().kind).is_some()) {
            let is_archived = matches!(write, RecordWrite::Evict { .. });
            self.recent_changes.push(RecordChange {
                version,
                key: write.key().clone(),
                is_archived,
            });
        }
    }

    /// Returns a cheap copy of the changes after `since`, which can be read without blocking Raft.
    /// Returns `None` if some were already dropped.
    pub(super) fn tail(&self, since: u64) -> Option<Self> {
        (since >= self.since).then(|| Self {
            since,
            pages: self.pages.iter().filter(|it| it.last_version > since).cloned().collect(),
            recent_changes: self
                .recent_changes
                .iter()
                .filter(|it| it.version > since)
                .cloned()
                .collect(),
        })
    }

    /// Returns the changes up to version `until`. After `limit` changes, stops at the next version
    /// boundary.
    pub(super) fn read(self, until: u64, limit: usize) -> Option<ChangeBatch> {
        let mut entries = Vec::new();
        for page in &self.pages {
            if entries.len() <= limit {
                entries.extend(page.decompress()?.filter(|it| it.version > self.since));
            }
        }

        // If pages were skipped above, the limit is already exceeded, so `retain` below drops the
        // recent changes again and leaves no hole.
        entries.extend(self.recent_changes);
        let version = entries.get(limit).map_or(until, |it| it.version.min(until)).max(self.since);
        entries.retain(|it| it.version <= version);
        Some(ChangeBatch { entries, version })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_whole_versions_and_detects_dropped_changes() {
        let mut change_log = ChangeLog::starting_after(2);
        let mut all_changes = Vec::new();
        assert!(change_log.tail(1).is_none());

        for latest_version in 3..30 {
            let key = |number| RecordKey::new("job", format!("{latest_version}-{number}"));
            // The log ignores this write, because `name` is not a registered record kind.
            let mut writes = vec![RecordWrite::Delete { key: RecordKey::new("name", "a") }];
            writes.extend((0..latest_version % 4).map(|number| match number {
                1 => RecordWrite::Evict { key: key(number) },
                _ => RecordWrite::Delete { key: key(number) },
            }));
            change_log.push(latest_version, &writes);
            all_changes.extend(
                (0..latest_version % 4).map(|number| (latest_version, key(number), number == 1)),
            );

            for after in 2..=latest_version {
                let expected_changes =
                    Vec::from_iter(all_changes.iter().filter(|it| it.0 > after).cloned());
                for (until, limit) in
                    [(latest_version, usize::MAX), (after + 1, 99), (99, 1), (99, 5)]
                {
                    let Some(tail) = change_log.tail(after) else {
                        assert!(
                            expected_changes.len() > RETAINED_ENTRIES,
                            "forgot {after} at {latest_version}"
                        );
                        continue;
                    };
                    let ChangeBatch { entries, version } =
                        tail.read(until, limit).expect("readable");
                    assert_eq!(version, expected_changes.get(limit).map_or(until, |it| it.0));
                    let actual_changes =
                        entries.into_iter().map(|it| (it.version, it.key, it.is_archived));
                    assert!(
                        actual_changes
                            .eq(expected_changes.iter().filter(|it| it.0 <= version).cloned())
                    );
                }
            }
        }

        assert!(change_log.tail(15).is_none());
    }
}
