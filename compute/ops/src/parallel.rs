//! Parallel loops over rows. Chunk boundaries depend only on the row width, so sums are
//! bit-identical for any thread count.

// `uninitialized_vec` needs unsafe code.
#![allow(unsafe_code)]

use std::arch::asm;

use rayon::prelude::*;

use crate::vector::add_rows;
use crate::vectorized;

/// The number of elements in a chunk, large enough to amortize the cost of starting a thread.
const CHUNK_ELEMENTS: usize = 1 << 14;

/// Each task of `column_sums` handles a multiple of this many columns.
const COLUMN_ALIGNMENT: usize = 256;

/// Returns the number of rows that one task processes.
pub(crate) fn rows_per_chunk(width: usize) -> usize {
    (CHUNK_ELEMENTS / width.max(1)).max(1)
}

/// Calls `process_chunk` on each chunk of `out` with the index of its first row. Returns the
/// results in row order.
pub(crate) fn map_row_chunks<R: Send>(
    out: &mut [f32],
    width: usize,
    process_chunk: impl Fn(usize, &mut [f32]) -> R + Sync,
) -> Vec<R> {
    let chunk_rows = rows_per_chunk(width);
    let chunks = out.par_chunks_mut(chunk_rows * width).enumerate();
    chunks.map(|(index, chunk)| process_chunk(index * chunk_rows, chunk)).collect()
}

/// Creates a `rows` × `width` matrix, calling `process_chunk` as [`map_row_chunks`] does. The
/// callback must write every value.
pub(crate) fn build_rows<R: Send>(
    rows: usize,
    width: usize,
    process_chunk: impl Fn(usize, &mut [f32]) -> R + Sync,
) -> (Vec<f32>, Vec<R>) {
    let chunk_rows = rows_per_chunk(width);
    build_in_chunks(rows * width, chunk_rows * width, |index, chunk| {
        process_chunk(index * chunk_rows, chunk)
    })
}

/// Creates a vector in chunks of `chunk_size` values. `fill` receives the chunk index and must
/// write every value.
pub(crate) fn build_in_chunks<R: Send>(
    length: usize,
    chunk_size: usize,
    fill: impl Fn(usize, &mut [f32]) -> R + Sync,
) -> (Vec<f32>, Vec<R>) {
    let mut values = uninitialized_vec(length);
    let chunks = values.par_chunks_mut(chunk_size.max(1)).enumerate();
    let results = chunks.map(|(index, chunk)| fill(index, chunk)).collect();
    (values, results)
}

/// Allocates a vector with arbitrary contents, which saves a pass over its memory. With debug
/// assertions the values are NaN, so tests catch a read before the first write.
pub(crate) fn uninitialized_vec(length: usize) -> Vec<f32> {
    if cfg!(debug_assertions) {
        return vec![f32::NAN; length];
    }

    let mut values = Vec::<f32>::with_capacity(length);
    // SAFETY: the compiler must assume that the assembly block has written the memory, and any bits are a valid f32.
    unsafe {
        asm!("/* {} */", in(reg) values.as_mut_ptr(), options(nostack, preserves_flags));
        values.set_len(length);
    }
    values
}

/// Adds the vectors elementwise, in order.
pub(crate) fn add_partial_sums(partial_sums: Vec<Vec<f32>>) -> Vec<f32> {
    let mut partial_sums = partial_sums.into_iter();
    let mut total = partial_sums.next().unwrap_or_default();
    vectorized!(partial_sums.for_each(|partial_sum| add_rows(&mut total, &partial_sum)));
    total
}

/// Returns the sum of each column.
pub(crate) fn column_sums(rows: &[f32], width: usize) -> Vec<f32> {
    let mut sum = vec![0f32; width];
    let task_columns =
        width.div_ceil(rayon::current_num_threads()).next_multiple_of(COLUMN_ALIGNMENT);
    sum.par_chunks_mut(task_columns).enumerate().for_each(|(index, sum)| {
        vectorized!(for row in rows.chunks_exact(width) {
            add_rows(sum, &row[index * task_columns..][..sum.len()]);
        });
    });
    sum
}
