//! The memory of keys and values, in pages of [`PAGE_TOKENS`] tokens.
//!
//! A page has all layers and heads. A head's keys are one vector per feature, whose lanes are the
//! tokens. Its values follow: for every 16 features, one vector per token. So attention never adds
//! across lanes.

use std::ops::Range;

use bytemuck::bytes_of;
use half::f16;
use half::slice::HalfFloatSliceExt;

use crate::attention::Heads;
use crate::matrix::Lanes;
use crate::rowwise::LANES;
use crate::{PAGE_TOKENS, Piece, Pool};

const _: () = assert!(PAGE_TOKENS == LANES, "the tokens of a page are the lanes of a vector");

/// A type in which keys and values are kept.
pub(crate) trait Number: Copy + Default + Send + Sync {
    /// Up to [`LANES`] numbers in this type, and zeros after them.
    fn of(values: &[f32]) -> Vector<Self>;

    fn load<L: Lanes>(lanes: L, vector: &Vector<Self>, part: usize) -> L::Floats;
}

impl Number for f32 {
    fn of(values: &[f32]) -> Vector<Self> {
        let mut vector = Vector::default();
        vector.0[..values.len()].copy_from_slice(values);
        vector
    }

    #[inline(always)]
    fn load<L: Lanes>(lanes: L, vector: &Vector<Self>, part: usize) -> L::Floats {
        lanes.load(&vector.0, part)
    }
}

impl Number for f16 {
    fn of(values: &[f32]) -> Vector<Self> {
        let mut vector = Vector::<Self>::default();
        vector.0[..values.len()].convert_from_f32_slice(values);
        vector
    }

    #[inline(always)]
    fn load<L: Lanes>(lanes: L, vector: &Vector<Self>, part: usize) -> L::Floats {
        lanes.f16s(bytes_of(&vector.0), part)
    }
}

/// One vector in memory.
#[derive(Clone, Copy, Default)]
#[repr(C, align(32))]
pub(crate) struct Vector<T>(pub(crate) [T; LANES]);

/// The pages of a model.
pub(crate) struct Cache<T> {
    heads: Heads,
    layers: usize,
    /// A page is empty until it is written.
    pages: Vec<Vec<Vector<T>>>,
    writes: Vec<Write<T>>,
}

/// The rows of a step that go to one page.
struct Write<T> {
    page: usize,
    /// The place of the first row in the page.
    slot: usize,
    rows: Range<usize>,
    /// The page, while a thread writes it.
    memory: Vec<Vector<T>>,
}

/// The vectors of one head in one page.
fn head_vectors(heads: Heads) -> usize {
    heads.size + heads.size.next_multiple_of(LANES)
}

impl<T: Number> Cache<T> {
    pub(crate) fn new(heads: Heads, layers: usize) -> Self {
        Self { heads, layers, pages: Vec::new(), writes: Vec::new() }
    }

    fn page_vectors(&self) -> usize {
        self.layers * self.heads.keys * head_vectors(self.heads)
    }

    pub(crate) fn page_bytes(&self) -> usize {
        self.page_vectors() * size_of::<Vector<T>>()
    }

    /// Finds the place of every row of a step.
    pub(crate) fn plan(&mut self, pieces: &[Piece<'_>]) {
        self.writes.clear();
        let mut row = 0;
        for piece in pieces {
            let (mut position, end) = (piece.position, piece.position + piece.tokens.len());
            while position < end {
                let (page, slot) = (piece.pages[position / LANES] as usize, position % LANES);
                let count = (LANES - slot).min(end - position);
                assert!(self.writes.iter().all(|other| other.page != page), "one writer a page");
                self.writes.push(Write { page, slot, rows: row..row + count, memory: Vec::new() });
                self.pages.resize_with(self.pages.len().max(page + 1), Vec::new);
                (row, position) = (row + count, position + count);
            }
        }
    }

    /// Keeps the keys and values of the planned rows. A row of `packed` has queries, keys and values.
    pub(crate) fn store(&mut self, pool: &Pool, layer: usize, packed: &[f32]) {
        let (heads, length) = (self.heads, self.page_vectors());
        self.swap_pages();
        pool.chunks(&mut self.writes, 1, |_, writes| {
            let Write { slot, rows, memory, .. } = &mut writes[0];
            memory.resize(length, Vector::default());
            let of_heads = memory.chunks_exact_mut(head_vectors(heads)).skip(layer * heads.keys);
            for (head, vectors) in of_heads.take(heads.keys).enumerate() {
                let (keys, values) = vectors.split_at_mut(heads.size);
                for (slot, row) in (*slot..).zip(rows.clone()) {
                    let key = &packed[row * heads.packed() + heads.width() + head * heads.size..];
                    let value = &key[heads.keys * heads.size..][..heads.size];
                    for (vectors, features) in keys.chunks_mut(LANES).zip(key.chunks(LANES)) {
                        for (vector, feature) in vectors.iter_mut().zip(T::of(features).0) {
                            vector.0[slot] = feature;
                        }
                    }
                    for (block, features) in value.chunks(LANES).enumerate() {
                        values[block * LANES + slot] = T::of(features);
                    }
                }
            }
        });
        self.swap_pages();
    }

    fn swap_pages(&mut self) {
        for write in &mut self.writes {
            std::mem::swap(&mut write.memory, &mut self.pages[write.page]);
        }
    }

    /// The keys and the values of one head in one page.
    #[inline(always)]
    pub(crate) fn head(
        &self,
        page: u32,
        layer: usize,
        head: usize,
    ) -> (&[Vector<T>], &[Vector<T>]) {
        let length = head_vectors(self.heads);
        let start = (layer * self.heads.keys + head) * length;
        self.pages[page as usize][start..start + length].split_at(self.heads.size)
    }
}
