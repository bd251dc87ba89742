//! A sorted map whose clones share their entries.
//!
//! Readers often hold a clone of the records during a write. The write then copies one chunk of
//! entries and the list of chunks, instead of every entry.

use std::sync::Arc;

/// A chunk that grows beyond this many entries is split in two.
const MAX_CHUNK_ENTRIES: usize = 128;

type Entry<V> = (Arc<str>, V);

#[derive(Clone, Debug)]
pub(super) struct SharedMap<V> {
    /// The entries in key order. No chunk is empty.
    chunks: Arc<Vec<Arc<Vec<Entry<V>>>>>,
    len: usize,
}

impl<V> SharedMap<V> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, key: &str) -> Option<&V> {
        let (chunk_index, position) = self.locate(key);
        Some(&self.chunks.get(chunk_index)?[position.ok()?].1)
    }

    /// Returns the values whose keys start with `prefix`, in key order.
    pub(super) fn values_with_prefix<'a>(&'a self, prefix: &str) -> impl Iterator<Item = &'a V> {
        let (chunk_index, Ok(position) | Err(position)) = self.locate(prefix);
        let entries = self.chunks[chunk_index..].iter().flat_map(|chunk| chunk.iter());
        entries
            .skip(position)
            .take_while(move |(key, _)| key.starts_with(prefix))
            .map(|(_, value)| value)
    }

    fn entries(&self) -> impl Iterator<Item = &Entry<V>> {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }

    /// Returns the index of the chunk to which `key` belongs, and the result of searching that chunk.
    fn locate(&self, key: &str) -> (usize, Result<usize, usize>) {
        let later_chunks = self.chunks.get(1..).unwrap_or_default();
        let chunk_index = later_chunks.partition_point(|chunk| *chunk[0].0 <= *key);
        let position = match self.chunks.get(chunk_index) {
            Some(chunk) => chunk.binary_search_by(|(other, _)| (**other).cmp(key)),
            None => Err(0),
        };
        (chunk_index, position)
    }
}

impl<V: Clone> SharedMap<V> {
    /// Sets a key's value, and returns the previous one.
    pub(super) fn insert(&mut self, key: &str, value: V) -> Option<V> {
        let (chunk_index, position) = self.locate(key);
        let chunks = Arc::make_mut(&mut self.chunks);
        if chunks.is_empty() {
            chunks.push(Arc::default());
        }

        let chunk = Arc::make_mut(&mut chunks[chunk_index]);
        match position {
            Ok(position) => return Some(std::mem::replace(&mut chunk[position].1, value)),
            Err(position) => chunk.insert(position, (key.into(), value)),
        }
        self.len += 1;

        if chunk.len() > MAX_CHUNK_ENTRIES {
            let upper_half = chunk.split_off(MAX_CHUNK_ENTRIES / 2);
            chunk.shrink_to_fit();
            chunks.insert(chunk_index + 1, Arc::new(upper_half));
        }
        None
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<V> {
        let (chunk_index, Ok(position)) = self.locate(key) else { return None };
        let chunks = Arc::make_mut(&mut self.chunks);
        let chunk = Arc::make_mut(&mut chunks[chunk_index]);
        let (_, value) = chunk.remove(position);
        self.len -= 1;

        if chunk.is_empty() {
            chunks.remove(chunk_index);
        }
        Some(value)
    }
}

impl<V> Default for SharedMap<V> {
    fn default() -> Self {
        Self { chunks: Arc::default(), len: 0 }
    }
}

/// Ignores the chunk boundaries, which depend on the order of the writes.
impl<V: PartialEq> PartialEq for SharedMap<V> {
    fn eq(&self, other: &Self) -> bool {
        self.entries().eq(other.entries())
    }
}

impl<V: Eq> Eq for SharedMap<V> {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn behaves_like_a_btree_map_and_leaves_its_clones_unchanged() {
        let mut map = SharedMap::default();
        let mut expected = BTreeMap::new();
        let mut snapshots = Vec::new();
        for step in 0..6_000_usize {
            // Each thousand steps visit every key once. The last thousand empty the map.
            let key = (step * 7_919 % 1_000).to_string();
            match step % 3 == 0 || step >= 5_000 {
                true => assert_eq!(map.remove(&key), expected.remove(&key)),
                false => assert_eq!(map.insert(&key, step), expected.insert(key, step)),
            }
            if step % 500 == 499 {
                snapshots.push((map.clone(), expected.clone()));
            }
        }

        for (map, expected) in snapshots {
            assert_eq!(map.len(), expected.len());
            for prefix in ["", "/", "1", "42", "999", "a"] {
                let matches = expected.iter().filter(|(key, _)| key.starts_with(prefix));
                assert!(map.values_with_prefix(prefix).eq(matches.map(|(_, value)| value)));
            }
            for key in (0..1_000).map(|number| number.to_string()) {
                assert_eq!(map.get(&key), expected.get(&key));
            }

            let mut rebuilt = SharedMap::default();
            for (key, value) in &expected {
                rebuilt.insert(key, *value);
            }
            assert_eq!(rebuilt, map);
        }
    }
}
