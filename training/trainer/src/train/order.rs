//! Chooses each step's samples as a pure function of (seed, step, index), independent of the rank
//! count. The job's position in the data is just the number of samples drawn so far.
//!
//! Samples are drawn without replacement: every epoch is a fresh permutation keyed by (seed,
//! epoch). A batch may begin in one epoch and end in the next, so none is short.

/// Caches the permutations of the (at most two) epochs that the current batches touch.
#[derive(Debug)]
pub struct SampleOrder {
    seed: u64,
    len: u64,
    cached_permutations: Vec<(u64, Vec<u64>)>,
}

impl SampleOrder {
    /// Creates the order for a dataset of `len` samples, which must be at least 1.
    pub fn new(seed: u64, len: u64) -> Self {
        assert!(len > 0, "a data set holds at least one sample");
        Self { seed, len, cached_permutations: Vec::new() }
    }

    /// Returns the samples at positions `first..first + count`.
    pub fn samples(&mut self, first: u64, count: u64) -> Vec<u64> {
        (first..first + count)
            .map(|position| {
                let epoch = position / self.len;
                let index = (position % self.len) as usize;
                self.permutation(epoch)[index]
            })
            .collect()
    }

    fn permutation(&mut self, epoch: u64) -> &[u64] {
        if let Some(index) =
            self.cached_permutations.iter().position(|(cached_epoch, _)| *cached_epoch == epoch)
        {
            return &self.cached_permutations[index].1;
        }

        if self.cached_permutations.len() == 2 {
            self.cached_permutations.remove(0);
        }
        self.cached_permutations.push((epoch, permutation(self.seed, epoch, self.len)));
        &self.cached_permutations[self.cached_permutations.len() - 1].1
    }
}

/// Fisher and Yates' shuffle (Durstenfeld, CACM 1964), driven by BLAKE3's extendable output.
fn permutation(seed: u64, epoch: u64, len: u64) -> Vec<u64> {
    let mut hasher = blake3::Hasher::new_derive_key("cohort 2026 sample order");
    hasher.update(&seed.to_le_bytes()).update(&epoch.to_le_bytes());
    let mut stream =
        RandomStream { reader: hasher.finalize_xof(), buffer: [0; 4096], position: 4096 };

    let mut order: Vec<u64> = (0..len).collect();
    for i in (1..len).rev() {
        order.swap(i as usize, stream.next_below(i + 1) as usize);
    }
    order
}

struct RandomStream {
    reader: blake3::OutputReader,
    buffer: [u8; 4096],
    position: usize,
}

impl RandomStream {
    fn next(&mut self) -> u64 {
        if self.position == self.buffer.len() {
            self.reader.fill(&mut self.buffer);
            self.position = 0;
        }

        let mut word = [0; 8];
        word.copy_from_slice(&self.buffer[self.position..self.position + 8]);
        self.position += 8;
        u64::from_le_bytes(word)
    }

    /// Returns a uniform value below `bound`, using rejection sampling to avoid bias.
    fn next_below(&mut self, bound: u64) -> u64 {
        let limit = u64::MAX - u64::MAX % bound;
        loop {
            let word = self.next();
            if word < limit {
                return word % bound;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sample_comes_once_per_epoch_and_batches_cross_epochs() {
        let len = 101;
        let batch = 8;
        let mut order = SampleOrder::new(7, len);
        let mut counts = vec![0; len as usize];
        for step in 0..len {
            for sample in order.samples(step * batch, batch) {
                counts[sample as usize] += 1;
            }
        }
        assert!(counts.iter().all(|&n| n == batch), "{counts:?}");
    }

    #[test]
    fn the_order_depends_on_seed_and_epoch_only() {
        let uninterrupted = SampleOrder::new(3, 50).samples(0, 150);
        let mut resumed = SampleOrder::new(3, 50);
        assert_eq!(resumed.samples(70, 80), uninterrupted[70..]);
        assert_ne!(uninterrupted[..50], uninterrupted[50..100]);
        assert_ne!(SampleOrder::new(4, 50).samples(0, 50), uninterrupted[..50]);
    }
}
