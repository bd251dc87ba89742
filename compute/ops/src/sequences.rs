//! Which rows of a matrix of tokens see each other.

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use cuda::{Buffer, Gpu};

/// Sequences that lie one after another, with a row for each token. Attention and positions begin anew in each. Clones share
/// what was uploaded to a GPU.
#[derive(Clone, Debug)]
pub struct Sequences(Arc<Borders>);

#[derive(Debug)]
struct Borders {
    /// The first row of each sequence, and then the number of rows.
    starts: Vec<usize>,
    longest: usize,
    uploaded: Mutex<Option<Uploaded>>,
}

/// Sequences on a GPU.
#[derive(Clone, Debug)]
pub(crate) struct Uploaded {
    /// The first row of each sequence, and then the number of rows.
    pub(crate) starts: Buffer<u32>,
    /// The position of each row.
    pub(crate) positions: Buffer<u32>,
}

impl Sequences {
    /// `count` sequences of `length` rows.
    pub fn even(count: usize, length: usize) -> Self {
        Self::of_lengths(std::iter::repeat_n(length, count))
    }

    /// Sequences of these lengths.
    ///
    /// # Panics
    /// If one is empty.
    pub fn of_lengths(lengths: impl IntoIterator<Item = usize>) -> Self {
        let (mut starts, mut longest) = (vec![0], 0);
        for length in lengths {
            assert!(length > 0, "a sequence has a row");
            starts.push(starts[starts.len() - 1] + length);
            longest = longest.max(length);
        }
        Self(Arc::new(Borders { starts, longest, uploaded: Mutex::default() }))
    }

    /// Rows of the longest.
    pub fn longest(&self) -> usize {
        self.0.longest
    }

    /// Rows of all.
    pub fn rows(&self) -> usize {
        self.0.starts[self.count()]
    }

    /// The rows of each.
    pub fn ranges(&self) -> impl Iterator<Item = Range<usize>> {
        self.0.starts.windows(2).map(|pair| pair[0]..pair[1])
    }

    pub(crate) fn count(&self) -> usize {
        self.0.starts.len() - 1
    }

    /// The position of each row in its sequence.
    pub(crate) fn positions(&self) -> impl Iterator<Item = usize> {
        self.ranges().flat_map(|rows| 0..rows.len())
    }

    /// Divides a matrix of this width among the sequences.
    pub(crate) fn divide<'a>(
        &self,
        mut values: &'a mut [f32],
        width: usize,
    ) -> Vec<(Range<usize>, &'a mut [f32])> {
        assert_eq!(values.len(), self.rows() * width, "the sequences have all rows");
        let part = |rows: Range<usize>| {
            let own = values.split_off_mut(..rows.len() * width).expect("as checked");
            (rows, own)
        };
        self.ranges().map(part).collect()
    }

    /// None if they are equally long: then a kernel needs only that length.
    pub(crate) fn on(&self, gpu: Gpu) -> Option<Uploaded> {
        if self.rows() == self.count() * self.longest() {
            return None;
        }
        let upload = |numbers: &mut dyn Iterator<Item = usize>| {
            gpu.upload(&numbers.map(|number| number as u32).collect::<Vec<_>>())
        };
        let mut uploaded = self.0.uploaded.lock().unwrap_or_else(PoisonError::into_inner);
        uploaded.take_if(|kept| kept.starts.gpu() != gpu);
        let kept = uploaded.get_or_insert_with(|| Uploaded {
            starts: upload(&mut self.0.starts.iter().copied()),
            positions: upload(&mut self.positions()),
        });
        Some(kept.clone())
    }
}
