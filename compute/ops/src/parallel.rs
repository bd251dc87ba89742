//! Loops over rows, with all threads. How the rows are divided depends only on their width, so that sums
//! have the same bits with any number of threads.

// For `unwritten`.
#![allow(unsafe_code)]

use std::arch::asm;

use rayon::prelude::*;

use crate::vector::add_rows;
use crate::vectorized;

/// Elements of a part: enough that starting a thread takes little time beside it.
const ELEMENTS: usize = 1 << 14;

/// A task sums up a multiple of this many columns.
const COLUMNS: usize = 256;

/// Rows that one task gets.
pub(crate) fn rows_per_part(width: usize) -> usize {
    (ELEMENTS / width.max(1)).max(1)
}

/// Calls `each` with parts of `out`: the number of the first row, and the rows. Returns what it returns, in
/// the order of the rows.
pub(crate) fn by_rows<R: Send>(
    out: &mut [f32],
    width: usize,
    each: impl Fn(usize, &mut [f32]) -> R + Sync,
) -> Vec<R> {
    let rows = rows_per_part(width);
    let parts = out.par_chunks_mut(rows * width).enumerate();
    parts.map(|(index, part)| each(index * rows, part)).collect()
}

/// Makes `rows` of `width` values. Calls `each` as [`by_rows`] does. It must write every value.
pub(crate) fn make_rows<R: Send>(
    rows: usize,
    width: usize,
    each: impl Fn(usize, &mut [f32]) -> R + Sync,
) -> (Vec<f32>, Vec<R>) {
    let share = rows_per_part(width);
    filled(rows * width, share * width, |index, part| each(index * share, part))
}

/// Makes a vector in parts of `part` values. `fill` gets the number of a part, and must write every value.
pub(crate) fn filled<R: Send>(
    length: usize,
    part: usize,
    fill: impl Fn(usize, &mut [f32]) -> R + Sync,
) -> (Vec<f32>, Vec<R>) {
    let mut values = unwritten(length);
    let parts = values.par_chunks_mut(part.max(1)).enumerate();
    let results = parts.map(|(index, part)| fill(index, part)).collect();
    (values, results)
}

/// A vector with arbitrary values, which saves a pass over its memory. With debug assertions they are NaN, so that tests
/// notice a value that is read before it is written.
pub(crate) fn unwritten(length: usize) -> Vec<f32> {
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

/// Adds up sums over parts.
pub(crate) fn total(parts: Vec<Vec<f32>>) -> Vec<f32> {
    let mut parts = parts.into_iter();
    let mut total = parts.next().unwrap_or_default();
    vectorized!(parts.for_each(|part| add_rows(&mut total, &part)));
    total
}

/// The sum of each column.
pub(crate) fn column_sums(rows: &[f32], width: usize) -> Vec<f32> {
    let mut sum = vec![0f32; width];
    let columns = width.div_ceil(rayon::current_num_threads()).next_multiple_of(COLUMNS);
    sum.par_chunks_mut(columns).enumerate().for_each(|(index, sum)| {
        vectorized!(for row in rows.chunks_exact(width) {
            add_rows(sum, &row[index * columns..][..sum.len()]);
        });
    });
    sum
}
