//! The KV cache, in pages of [`PAGE_TOKENS`] tokens.
//!
//! Each page covers all layers and heads. A head's keys are stored as one SIMD vector per feature,
//! with one token per lane. The head's values follow. Their features are split into blocks of 16,
//! and each block is stored as one vector per token. With this layout, attention never sums across
//! lanes.

use std::ops::Range;

use bytemuck::bytes_of;
use half::f16;
use half::slice::HalfFloatSliceExt;

use crate::attention::HeadLayout;
use crate::matrix::SimdLanes;
use crate::rowwise::LANES;
use crate::{PAGE_TOKENS, SequenceChunk, ThreadPool};

const _: () = assert!(PAGE_TOKENS == LANES, "the tokens of a page are the lanes of a vector");

/// An element type for cached keys and values.
pub(crate) trait CacheElement: Copy + Default + Send + Sync {
    /// Converts up to [`LANES`] values to this type, padding with zeros.
    fn pack_vector(values: &[f32]) -> AlignedVector<Self>;

    /// Loads one register-sized part of a vector as `f32`.
    fn load<L: SimdLanes>(lanes: L, vector: &AlignedVector<Self>, part: usize) -> L::Floats;
}

impl CacheElement for f32 {
    fn pack_vector(values: &[f32]) -> AlignedVector<Self> {
        let mut vector = AlignedVector::default();
        vector.0[..values.len()].copy_from_slice(values);
        vector
    }

    #[inline(always)]
    fn load<L: SimdLanes>(lanes: L, vector: &AlignedVector<Self>, part: usize) -> L::Floats {
        lanes.load(&vector.0, part)
    }
}

impl CacheElement for f16 {
    fn pack_vector(values: &[f32]) -> AlignedVector<Self> {
        let mut vector = AlignedVector::<Self>::default();
        vector.0[..values.len()].convert_from_f32_slice(values);
        vector
    }

    #[inline(always)]
    fn load<L: SimdLanes>(lanes: L, vector: &AlignedVector<Self>, part: usize) -> L::Floats {
        lanes.load_f16(bytes_of(&vector.0), part)
    }
}

/// The in-memory form of a SIMD vector.
#[derive(Clone, Copy, Default)]
#[repr(C, align(32))]
pub(crate) struct AlignedVector<T>(pub(crate) [T; LANES]);

/// A model's paged key/value cache.
pub(crate) struct KvCache<T> {
    heads: HeadLayout,
    layers: usize,
    /// A page is empty until it is written.
    pages: Vec<Vec<AlignedVector<T>>>,
    writes: Vec<PageWrite<T>>,
}

/// The rows of a step that go to one page.
struct PageWrite<T> {
    page: usize,
    /// The first row's token index within the page.
    slot: usize,
    rows: Range<usize>,
    /// The page's memory, moved here while a thread writes to it.
    memory: Vec<AlignedVector<T>>,
}

/// Returns the number of vectors that a head occupies in a page.
fn vectors_per_head(heads: HeadLayout) -> usize {
    // The keys, then the values.
    heads.head_dim + heads.head_dim.next_multiple_of(LANES)
}

impl<T: CacheElement> KvCache<T> {
    pub(crate) fn new(heads: HeadLayout, layers: usize) -> Self {
        Self { heads, layers, pages: Vec::new(), writes: Vec::new() }
    }

    fn vectors_per_page(&self) -> usize {
        self.layers * self.heads.kv_heads * vectors_per_head(self.heads)
    }

    pub(crate) fn page_bytes(&self) -> usize {
        self.vectors_per_page() * size_of::<AlignedVector<T>>()
    }

    /// Assigns each row of a step to its page and slot.
    pub(crate) fn plan_writes(&mut self, chunks: &[SequenceChunk<'_>]) {
        self.writes.clear();
        let mut row = 0;
        for chunk in chunks {
            let mut position = chunk.position;
            let end = chunk.position + chunk.tokens.len();
            while position < end {
                let page = chunk.pages[position / LANES] as usize;
                let slot = position % LANES;
                let count = (LANES - slot).min(end - position);
                assert!(
                    self.writes.iter().all(|other| other.page != page),
                    "each page must have only one writer"
                );
                self.writes.push(PageWrite {
                    page,
                    slot,
                    rows: row..row + count,
                    memory: Vec::new(),
                });
                self.pages.resize_with(self.pages.len().max(page + 1), Vec::new);
                row += count;
                position += count;
            }
        }
    }

    /// Stores the keys and values of the planned rows. Each row of `qkv` holds queries, keys and
    /// values.
    pub(crate) fn store(&mut self, pool: &ThreadPool, layer: usize, qkv: &[f32]) {
        let heads = self.heads;
        let page_len = self.vectors_per_page();
        self.swap_pages();

        pool.for_each_chunk(&mut self.writes, 1, |_, writes| {
            let PageWrite { slot, rows, memory, .. } = &mut writes[0];
            memory.resize(page_len, AlignedVector::default());

            let head_slices =
                memory.chunks_exact_mut(vectors_per_head(heads)).skip(layer * heads.kv_heads);
            for (head, vectors) in head_slices.take(heads.kv_heads).enumerate() {
                let (keys, values) = vectors.split_at_mut(heads.head_dim);
                for (slot, row) in (*slot..).zip(rows.clone()) {
                    let key = &qkv
                        [row * heads.qkv_width() + heads.query_width() + head * heads.head_dim..];
                    let value = &key[heads.kv_heads * heads.head_dim..][..heads.head_dim];
                    for (vectors, features) in keys.chunks_mut(LANES).zip(key.chunks(LANES)) {
                        for (vector, feature) in vectors.iter_mut().zip(T::pack_vector(features).0)
                        {
                            vector.0[slot] = feature;
                        }
                    }
                    for (block, features) in value.chunks(LANES).enumerate() {
                        values[block * LANES + slot] = T::pack_vector(features);
                    }
                }
            }
        });

        self.swap_pages();
    }

    /// Moves the pages to be written into `writes`, so that each thread owns its page. A second
    /// call moves them back.
    fn swap_pages(&mut self) {
        for write in &mut self.writes {
            std::mem::swap(&mut write.memory, &mut self.pages[write.page]);
        }
    }

    /// Returns one head's keys and values in a page.
    #[inline(always)]
    pub(crate) fn head_kv(
        &self,
        page: u32,
        layer: usize,
        head: usize,
    ) -> (&[AlignedVector<T>], &[AlignedVector<T>]) {
        let length = vectors_per_head(self.heads);
        let start = (layer * self.heads.kv_heads + head) * length;
        self.pages[page as usize][start..start + length].split_at(self.heads.head_dim)
    }
}
