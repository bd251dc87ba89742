//! Tracks which records the most recent Raft entries changed. Watches and the index use this log to
//! stay up to date. Every coordinator keeps one, so a watch can continue on a new leader.
//!
//! Only the newest changes are read often. Older ones are compressed to a twentieth of their size.

use std::collections::VecDeque;
use std::sync::Arc;

use coordinator_core::{RecordKey, Write, kinds};

const ENTRIES_KEPT: usize = if cfg!(test) { 8 } else { 100_000 };
const PAGE_ENTRIES: usize = if cfg!(test) { 4 } else { 500 };

/// One write to a record.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) version: u64,
    pub(crate) key: RecordKey,
    /// Whether the record was merely moved from Raft to the archive.
    pub(crate) is_archived: bool,
}

/// A run of consecutive record changes.
#[derive(Debug)]
pub(crate) struct Written {
    pub(crate) entries: Vec<Entry>,
    /// The batch is complete up to this version.
    pub(crate) version: u64,
}

/// The compressed changes of consecutive versions.
#[derive(Clone, Debug)]
struct Page {
    last: u64,
    count: usize,
    packed: Arc<[u8]>,
}

impl Page {
    fn of(entries: &[Entry]) -> Option<Self> {
        let rows = entries.iter().map(|it| (it.version, &it.key.kind, &it.key.id, it.is_archived));
        let json = serde_json::to_vec(&Vec::from_iter(rows)).ok()?;
        let packed = zstd::bulk::compress(&json, 1).ok()?.into();
        Some(Self { last: entries.last()?.version, count: entries.len(), packed })
    }

    fn entries(&self) -> Option<impl Iterator<Item = Entry>> {
        let rows: Vec<_> = serde_json::from_slice(&zstd::decode_all(&*self.packed).ok()?).ok()?;
        Some(rows.into_iter().map(|(version, kind, id, is_archived)| Entry {
            version,
            key: RecordKey { kind, id },
            is_archived,
        }))
    }
}

#[derive(Debug)]
pub(super) struct Journal {
    /// The log holds every change after this version.
    since: u64,
    pages: VecDeque<Page>,
    newest: Vec<Entry>,
}

impl Journal {
    pub(super) fn after(since: u64) -> Self {
        Self { since, pages: VecDeque::new(), newest: Vec::new() }
    }

    pub(super) fn push(&mut self, version: u64, writes: &[Write]) {
        if self.newest.len() >= PAGE_ENTRIES
            && let Some(page) = Page::of(&self.newest)
        {
            self.pages.push_back(page);
            self.newest = Vec::new();
            while self.pages.iter().skip(1).map(|it| it.count).sum::<usize>() >= ENTRIES_KEPT {
                self.since = self.pages.pop_front().map_or(self.since, |old| old.last);
            }
        }

        for write in writes.iter().filter(|write| kinds::named(&write.key().kind).is_some()) {
            let is_archived = matches!(write, Write::Evict { .. });
            self.newest.push(Entry { version, key: write.key().clone(), is_archived });
        }
    }

    /// Returns a cheap copy of the changes after `since`, which can be read without blocking Raft.
    /// Returns `None` if some were already dropped.
    pub(super) fn tail(&self, since: u64) -> Option<Self> {
        (since >= self.since).then(|| Self {
            since,
            pages: self.pages.iter().filter(|it| it.last > since).cloned().collect(),
            newest: self.newest.iter().filter(|it| it.version > since).cloned().collect(),
        })
    }

    /// Returns the changes up to version `until`. After `limit` changes, stops at the next version
    /// boundary.
    pub(super) fn read(self, until: u64, limit: usize) -> Option<Written> {
        let mut entries = Vec::new();
        for page in &self.pages {
            if entries.len() <= limit {
                entries.extend(page.entries()?.filter(|it| it.version > self.since));
            }
        }

        // If pages were skipped above, the limit is already exceeded and these are dropped again
        // below.
        entries.extend(self.newest);
        let version = entries.get(limit).map_or(until, |it| it.version.min(until)).max(self.since);
        entries.retain(|it| it.version <= version);
        Some(Written { entries, version })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_returns_whole_versions_and_says_what_it_has_forgotten() {
        let (mut journal, mut all) = (Journal::after(2), Vec::new());
        assert!(journal.tail(1).is_none());

        for newest in 3..30 {
            let key = |number| RecordKey::new("job", format!("{newest}-{number}"));
            let mut writes = vec![Write::Delete { key: RecordKey::new("name", "a") }];
            writes.extend((0..newest % 4).map(|number| match number {
                1 => Write::Evict { key: key(number) },
                _ => Write::Delete { key: key(number) },
            }));
            journal.push(newest, &writes);
            all.extend((0..newest % 4).map(|number| (newest, key(number), number == 1)));

            for after in 2..=newest {
                let later = Vec::from_iter(all.iter().filter(|it| it.0 > after).cloned());
                for (until, limit) in [(newest, usize::MAX), (after + 1, 99), (99, 1), (99, 5)] {
                    let Some(tail) = journal.tail(after) else {
                        assert!(later.len() > ENTRIES_KEPT, "forgot {after} at {newest}");
                        continue;
                    };
                    let Written { entries, version } = tail.read(until, limit).expect("readable");
                    assert_eq!(version, later.get(limit).map_or(until, |it| it.0));
                    let found = entries.into_iter().map(|it| (it.version, it.key, it.is_archived));
                    assert!(found.eq(later.iter().filter(|it| it.0 <= version).cloned()));
                }
            }
        }

        assert!(journal.tail(15).is_none());
    }
}
