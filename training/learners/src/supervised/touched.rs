//! Sums for the few features that some sparse rows have, out of any number.

use std::ops::AddAssign;

use bytemuck::Pod;

/// A record of `width` sums for each key, in the order in which the keys were first used.
pub(crate) struct Touched<T> {
    width: usize,
    /// Each record follows an element that holds its key.
    records: Vec<T>,
    /// A hash table of keys and the numbers of their records, from 1. It is at most half full.
    slots: Vec<[u32; 2]>,
    count: u32,
}

impl<T: Pod + AddAssign> Touched<T> {
    pub fn new(width: usize) -> Self {
        Self { width, records: Vec::new(), slots: vec![[0; 2]; 1024], count: 0 }
    }

    /// The sums of all lanes, from their [lists](Self::into_list).
    pub fn merged(width: usize, lists: Vec<Vec<T>>) -> Self {
        let mut all = Self::new(width);
        ops::vectorized!(for list in &lists {
            for (key, sums) in Self::entries(list, width) {
                all.at(key).iter_mut().zip(sums).for_each(|(sum, value)| *sum += *value);
            }
        });
        all
    }

    /// The sums of a key; zeros at first.
    #[inline(always)]
    pub fn at(&mut self, key: u32) -> &mut [T] {
        let number = match self.slots[self.slot(key)][1] {
            0 => self.insert(key),
            number => number,
        };
        let end = number as usize * (self.width + 1);
        &mut self.records[end - self.width..end]
    }

    /// Keys and their sums.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &[T])> {
        Self::entries(&self.records, self.width)
    }

    /// What a lane gives to `Lanes::gather`.
    pub fn into_list(self) -> Vec<T> {
        self.records
    }

    fn entries(list: &[T], width: usize) -> impl Iterator<Item = (u32, &[T])> {
        list.chunks_exact(width + 1)
            .map(|record| (bytemuck::cast_slice(&record[..1])[0], &record[1..]))
    }

    /// Where a key is, or would be.
    #[inline(always)]
    fn slot(&self, key: u32) -> usize {
        let hash = u64::from(key).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut slot = (hash >> (64 - self.slots.len().trailing_zeros())) as usize;
        while self.slots[slot][0] != key && self.slots[slot][1] != 0 {
            slot = (slot + 1) & (self.slots.len() - 1);
        }
        slot
    }

    fn insert(&mut self, key: u32) -> u32 {
        self.count += 1;
        let mut entries = Vec::new();
        if 2 * self.count as usize > self.slots.len() {
            let larger = vec![[0; 2]; 4 * self.slots.len()];
            entries = std::mem::replace(&mut self.slots, larger);
        }
        for entry in entries.into_iter().filter(|entry| entry[1] != 0).chain([[key, self.count]]) {
            let slot = self.slot(entry[0]);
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
    use crate::random::Random;

    #[test]
    fn the_sums_are_those_of_a_map() {
        let (mut random, mut expected) = (Random::new(1, "test", &[]), BTreeMap::new());
        let lane = |_| {
            let mut touched = Touched::<f64>::new(2);
            for _ in 0..5000 {
                let (key, at) = ((random.below(4000) << 20) as u32, random.below(2) as usize);
                touched.at(key)[at] += 1.0;
                expected.entry(key).or_insert(vec![0.0; 2])[at] += 1.0;
            }
            touched.into_list()
        };
        let all = Touched::merged(2, (0..3).map(lane).collect());
        assert_eq!(all.iter().count(), expected.len());
        assert!(all.iter().all(|(key, sums)| expected[&key] == sums));
    }
}
