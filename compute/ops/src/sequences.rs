//! Sequence boundaries in a token matrix, which determine the rows that can attend to each other.

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use cuda::{Buffer, Gpu};

/// Consecutive sequences with one row per token. Attention and positions restart in each sequence.
/// Clones share the GPU copy.
#[derive(Clone, Debug)]
pub struct Sequences(Arc<SequenceBoundaries>);

#[derive(Debug)]
struct SequenceBoundaries {
    /// The first row of each sequence, followed by the total row count.
    starts: Vec<usize>,
    max_length: usize,
    gpu_cache: Mutex<Option<GpuSequences>>,
}

/// Sequence boundaries in GPU memory.
#[derive(Clone, Debug)]
pub(crate) struct GpuSequences {
    /// The first row of each sequence, followed by the total row count.
    pub(crate) starts: Buffer<u32>,
    /// The position of each row.
    pub(crate) positions: Buffer<u32>,
}

impl Sequences {
    /// Creates `count` sequences of `length` rows each.
    pub fn uniform(count: usize, length: usize) -> Self {
        Self::from_lengths(std::iter::repeat_n(length, count))
    }

    /// Creates sequences with the given lengths.
    ///
    /// # Panics
    /// If a length is zero.
    pub fn from_lengths(lengths: impl IntoIterator<Item = usize>) -> Self {
        let mut starts = vec![0];
        let mut max_length = 0;
        for length in lengths {
            assert!(length > 0, "a sequence must have at least one row");
            starts.push(starts[starts.len() - 1] + length);
            max_length = max_length.max(length);
        }
        Self(Arc::new(SequenceBoundaries { starts, max_length, gpu_cache: Mutex::default() }))
    }

    /// Returns the length of the longest sequence.
    pub fn max_length(&self) -> usize {
        self.0.max_length
    }

    /// Returns the number of rows across all sequences.
    pub fn total_rows(&self) -> usize {
        self.0.starts[self.count()]
    }

    /// Returns the row range of each sequence.
    pub fn ranges(&self) -> impl Iterator<Item = Range<usize>> {
        self.0.starts.windows(2).map(|pair| pair[0]..pair[1])
    }

    pub(crate) fn count(&self) -> usize {
        self.0.starts.len() - 1
    }

    /// Returns whether all sequences are equally long.
    pub(crate) fn is_uniform(&self) -> bool {
        self.total_rows() == self.count() * self.max_length()
    }

    /// Returns the position of each row within its sequence.
    pub(crate) fn positions(&self) -> impl Iterator<Item = usize> {
        self.ranges().flat_map(|rows| 0..rows.len())
    }

    /// Splits a matrix with `width` columns into the row range and values of each sequence.
    pub(crate) fn split_matrix<'a>(
        &self,
        mut values: &'a mut [f32],
        width: usize,
    ) -> Vec<(Range<usize>, &'a mut [f32])> {
        assert_eq!(values.len(), self.total_rows() * width, "the sequences must cover all rows");
        let take_sequence = |rows: Range<usize>| {
            let sequence_values =
                values.split_off_mut(..rows.len() * width).expect("the length was checked above");
            (rows, sequence_values)
        };
        self.ranges().map(take_sequence).collect()
    }

    /// Returns the GPU copy, uploading it on first use. Returns `None` if all sequences are equally
    /// long, because a kernel then needs only that length.
    pub(crate) fn to_gpu(&self, gpu: Gpu) -> Option<GpuSequences> {
        if self.is_uniform() {
            return None;
        }

        let upload = |numbers: &mut dyn Iterator<Item = usize>| {
            gpu.upload(&numbers.map(|number| number as u32).collect::<Vec<_>>())
        };

        let mut gpu_cache = self.0.gpu_cache.lock().unwrap_or_else(PoisonError::into_inner);
        gpu_cache.take_if(|gpu_sequences| gpu_sequences.starts.gpu() != gpu);
        let gpu_sequences = gpu_cache.get_or_insert_with(|| GpuSequences {
            starts: upload(&mut self.0.starts.iter().copied()),
            positions: upload(&mut self.positions()),
        });
        Some(gpu_sequences.clone())
    }
}
