//! Changes scattered rows of a large table with all threads.

use rayon::prelude::*;

use crate::LearnError;

/// Rows are requested from memory this many changes before their use.
pub(super) const AHEAD: usize = 8;
/// Most numbers of a table.
const NUMBERS_MAX: usize = 1 << 31;

/// Refuses a table that would not fit into memory.
pub(super) fn check_size(rows: usize, stride: usize) -> Result<(), LearnError> {
    if rows * stride <= NUMBERS_MAX {
        return Ok(());
    }
    Err(format!(
        "{rows} vectors need {} GiB, expected at most 8: lower vector_dim or buckets, or raise min_count",
        (rows * stride).div_ceil(1 << 28)
    )
    .into())
}

/// Calls `apply` with the number of a row, the row and the change, for each change that `list` names. A row gets its
/// changes in the order of the list, so the result does not depend on the threads.
pub(super) fn scatter<'a>(
    (table, stride): (&mut [f32], usize),
    changes: impl Iterator<Item = (u32, &'a [f32])>,
    apply: impl Fn(usize, &mut [f32], &[f32]) + Sync,
) {
    let rows = table.len() / stride;
    let shift = rows.div_ceil(8 * rayon::current_num_threads()).next_power_of_two().ilog2();
    let mut parts = vec![Vec::new(); rows.div_ceil(1 << shift)];
    changes.for_each(|change| parts[change.0 as usize >> shift].push(change));
    let parts = table.par_chunks_mut(stride << shift).zip(parts);
    parts.with_max_len(1).for_each(|(part, changes)| {
        let start = |row: u32| (row as usize & ((1 << shift) - 1)) * stride;
        ops::vectorized!(for (at, &(row, change)) in changes.iter().enumerate() {
            if let Some(&(later, _)) = changes.get(at + AHEAD) {
                ops::prefetch(&part[start(later)..][..stride]);
            }
            apply(row as usize, &mut part[start(row)..][..stride], change);
        });
    });
}

/// Rows are padded to whole blocks, which fill a vector register.
pub(super) const BLOCK: usize = 8;

/// `target += factor * values` for whole blocks. It has less overhead than [`ops::add_scaled`] on short rows.
#[inline(always)]
pub(super) fn add_blocks(target: &mut [f32], factor: f32, values: &[f32]) {
    let (target, values) = (target.as_chunks_mut::<BLOCK>().0, values.as_chunks::<BLOCK>().0);
    for at in 0..target.len().min(values.len()) {
        target[at] = fused(factor, values[at], target[at]);
    }
}

/// `factor * values + sums`, rounded once.
#[inline(always)]
pub(super) fn fused<const N: usize>(factor: f32, values: [f32; N], mut sums: [f32; N]) -> [f32; N] {
    for at in 0..N {
        sums[at] = factor.mul_add(values[at], sums[at]);
    }
    sums
}

/// The first `width` numbers of each row.
pub(super) fn unpadded(table: &[f32], stride: usize, width: usize) -> Vec<f32> {
    let mut rows = vec![0.0; table.len() / stride * width];
    let pairs = rows.par_chunks_mut(width).zip(table.par_chunks(stride));
    pairs.for_each(|(row, padded)| row.copy_from_slice(&padded[..width]));
    rows
}
