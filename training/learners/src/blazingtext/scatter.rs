//! Applies sparse row updates to a large embedding table in parallel.

use rayon::prelude::*;

use crate::LearnError;

/// Rows are prefetched this many updates ahead.
pub(super) const PREFETCH_DISTANCE: usize = 8;
/// 8 GiB of f32 values.
const MAX_TABLE_ELEMENTS: usize = 1 << 31;

/// Rejects a table that would not fit in memory.
pub(super) fn check_table_size(rows: usize, stride: usize) -> Result<(), LearnError> {
    if rows * stride <= MAX_TABLE_ELEMENTS {
        return Ok(());
    }
    Err(format!(
        "{rows} vectors need {} GiB, expected at most 8: lower vector_dim or buckets, or raise min_count",
        (rows * stride).div_ceil(1 << 28)
    )
    .into())
}

/// Calls `apply(row_index, row, update)` for each of `updates`. Each row receives its updates in
/// iteration order, so the result does not depend on the thread count.
pub(super) fn scatter_updates<'a>(
    table: &mut [f32],
    stride: usize,
    updates: impl Iterator<Item = (u32, &'a [f32])>,
    apply: impl Fn(usize, &mut [f32], &[f32]) + Sync,
) {
    let rows = table.len() / stride;
    let shard_bits = rows.div_ceil(8 * rayon::current_num_threads()).next_power_of_two().ilog2();
    let mut updates_by_shard = vec![Vec::new(); rows.div_ceil(1 << shard_bits)];
    updates.for_each(|update| updates_by_shard[update.0 as usize >> shard_bits].push(update));

    let shards = table.par_chunks_mut(stride << shard_bits).zip(updates_by_shard);
    shards.with_max_len(1).for_each(|(shard, updates)| {
        let offset_in_shard = |row: u32| (row as usize & ((1 << shard_bits) - 1)) * stride;
        ops::vectorized!(for (index, &(row, update)) in updates.iter().enumerate() {
            if let Some(&(upcoming_row, _)) = updates.get(index + PREFETCH_DISTANCE) {
                ops::prefetch(&shard[offset_in_shard(upcoming_row)..][..stride]);
            }
            apply(row as usize, &mut shard[offset_in_shard(row)..][..stride], update);
        });
    });
}

/// Rows are padded to blocks of this many values, each of which fills a vector register.
pub(super) const SIMD_WIDTH: usize = 8;

/// Computes `target += factor * values` over whole blocks. Has less overhead than
/// [`ops::add_scaled`] on short rows.
#[inline(always)]
pub(super) fn add_scaled_blocks(target: &mut [f32], factor: f32, values: &[f32]) {
    let target = target.as_chunks_mut::<SIMD_WIDTH>().0;
    let values = values.as_chunks::<SIMD_WIDTH>().0;
    for index in 0..target.len().min(values.len()) {
        target[index] = fused_multiply_add(factor, values[index], target[index]);
    }
}

/// Computes `factor * values + sums` with a single rounding.
#[inline(always)]
pub(super) fn fused_multiply_add<const N: usize>(
    factor: f32,
    values: [f32; N],
    mut sums: [f32; N],
) -> [f32; N] {
    for index in 0..N {
        sums[index] = factor.mul_add(values[index], sums[index]);
    }
    sums
}

/// Copies the first `width` values of each row.
pub(super) fn strip_padding(table: &[f32], stride: usize, width: usize) -> Vec<f32> {
    let mut rows = vec![0.0; table.len() / stride * width];
    let pairs = rows.par_chunks_mut(width).zip(table.par_chunks(stride));
    pairs.for_each(|(row, padded_row)| row.copy_from_slice(&padded_row[..width]));
    rows
}
