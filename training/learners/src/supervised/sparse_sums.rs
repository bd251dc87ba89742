//! Accumulates per-feature sums, storing only the features that occur in a batch of sparse rows.

use std::ops::AddAssign;

use bytemuck::Pod;

/// A record of `width` sums for each key, in the order in which the keys were first used.
pub(crate) struct SparseSums<T> {
    width: usize,
    /// Each record is preceded by one element that holds its key.
    records: Vec<T>,
    /// An open-addressing hash table, at most half full. Each slot is `[key, record number]`.
    /// Record numbers start at 1, and 0 marks an empty slot.
    slots: Vec<[u32; 2]>,
    count: u32,
}

impl<T: Pod + AddAssign> SparseSums<T> {
    pub fn new(width: usize) -> Self {
        Self { width, records: Vec::new(), slots: vec![[0; 2]; 1024], count: 0 }
    }

    /// Adds up the [lists](Self::into_list) of all lanes (the slices of a batch).
    pub fn merge(width: usize, lists: Vec<Vec<T>>) -> Self {
        let mut totals = Self::new(width);
        ops::vectorized!(for list in &lists {
            for (key, sums) in Self::entries(list, width) {
                totals.sums_mut(key).iter_mut().zip(sums).for_each(|(sum, value)| *sum += *value);
            }
        });
        totals
    }

    /// Returns a key's sums, inserting zeros on first use.
    #[inline(always)]
    pub fn sums_mut(&mut self, key: u32) -> &mut [T] {
        let record_number = match self.slots[self.find_slot(key)][1] {
            0 => self.insert(key),
            record_number => record_number,
        };
        let end = record_number as usize * (self.width + 1);
        &mut self.records[end - self.width..end]
    }

    /// Iterates over the keys and their sums.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &[T])> {
        Self::entries(&self.records, self.width)
    }

    /// Returns the flat records, which `LaneExecutor::gather` exchanges between ranks.
    pub fn into_list(self) -> Vec<T> {
        self.records
    }

    fn entries(list: &[T], width: usize) -> impl Iterator<Item = (u32, &[T])> {
        list.chunks_exact(width + 1)
            .map(|record| (bytemuck::cast_slice(&record[..1])[0], &record[1..]))
    }

    /// Returns the slot that holds `key`, or the empty slot where it belongs.
    #[inline(always)]
    fn find_slot(&self, key: u32) -> usize {
        let hash = u64::from(key).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut slot = (hash >> (64 - self.slots.len().trailing_zeros())) as usize;
        while self.slots[slot][0] != key && self.slots[slot][1] != 0 {
            slot = (slot + 1) & (self.slots.len() - 1);
        }
        slot
    }

    fn insert(&mut self, key: u32) -> u32 {
        self.count += 1;
        let mut old_entries = Vec::new();
        if 2 * self.count as usize > self.slots.len() {
            let larger_slots = vec![[0; 2]; 4 * self.slots.len()];
            old_entries = std::mem::replace(&mut self.slots, larger_slots);
        }

        for entry in
            old_entries.into_iter().filter(|entry| entry[1] != 0).chain([[key, self.count]])
        {
            let slot = self.find_slot(entry[0]);
            self.slots[slot] = entry;
        }

        let start = self.records.len();
        self.records.resize(start + self.width + 1, T::zeroed());
        bytemuck::cast_slice_mut(&mut self.records[start..])[0] = key;
        self.count
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::random::SeededRng;

    #[test]
    fn sums_match_a_btree_map() {
        let mut rng = SeededRng::new(1, "test", &[]);
        let mut expected = BTreeMap::new();
        let run_lane = |_| {
            let mut lane_sums = SparseSums::<f64>::new(2);
            for _ in 0..5000 {
                let key = (rng.below(4000) << 20) as u32;
                let column = rng.below(2) as usize;
                lane_sums.sums_mut(key)[column] += 1.0;
                expected.entry(key).or_insert(vec![0.0; 2])[column] += 1.0;
            }
            lane_sums.into_list()
        };

        let totals = SparseSums::merge(2, (0..3).map(run_lane).collect());
        assert_eq!(totals.iter().count(), expected.len());
        assert!(totals.iter().all(|(key, sums)| expected[&key] == sums));
    }
}
