//! Packs blocks of a matrix into panels: fixed-width groups of columns, in the order in which the
//! `kernel` module reads them.

use super::Matrix;
use crate::parallel::uninitialized_vec;
use crate::vector::{pack_bf16_pair, prefetch};
use crate::vectorized;

/// How many rows ahead to prefetch.
const PREFETCH_ROWS: usize = 4;

/// Returns whether the offsets are consecutive.
#[inline(always)]
pub(super) fn is_contiguous(offsets: &[usize]) -> bool {
    offsets.windows(2).all(|pair| pair[0] + 1 == pair[1])
}

/// Copies the elements `values[row_offsets[k] + column_offsets[j]]` into row-major panels of `W`
/// columns, zero-padding the last panel. With `use_bf16`, each pair of rows is rounded to bf16 and
/// stored as one row. `out` is reallocated if it is too short.
pub(super) fn pack_panels<const W: usize>(
    out: &mut Vec<f32>,
    values: &[f32],
    column_offsets: &[usize],
    row_offsets: &[usize],
    use_bf16: bool,
) {
    let length = column_offsets.len().next_multiple_of(W) * row_offsets.len();
    if out.len() < length {
        *out = uninitialized_vec(length);
    }
    let (out, _) = out[..length].as_chunks_mut::<W>();
    out[column_offsets.len() / W * row_offsets.len()..].fill([0.0; W]);

    vectorized!({
        // Read the source sequentially where its columns are contiguous.
        let contiguous_panels =
            if is_contiguous(column_offsets) { column_offsets.len() / W } else { 0 };
        for (k, row) in row_offsets.iter().enumerate().filter(|_| contiguous_panels > 0) {
            if let Some(upcoming_row) = row_offsets.get(k + PREFETCH_ROWS) {
                prefetch(&values[upcoming_row + column_offsets[0]..][..column_offsets.len()]);
            }
            let (panel_rows, _) =
                values[row + column_offsets[0]..][..contiguous_panels * W].as_chunks();
            for (panel, panel_row) in panel_rows.iter().enumerate() {
                out[panel * row_offsets.len() + k] = *panel_row;
            }
        }
        for (out, column_offsets) in
            out.chunks_mut(row_offsets.len()).zip(column_offsets.chunks(W)).skip(contiguous_panels)
        {
            gather_panel(out, values, column_offsets, row_offsets);
        }
        // For bf16, merge each pair of rows into one, in place.
        for out in out.chunks_mut(row_offsets.len()).filter(|_| use_bf16) {
            for row in 0..out.len().div_ceil(2) {
                let (low, high) = (out[2 * row], out.get(2 * row + 1).copied().unwrap_or([0.0; W]));
                for (out, (low, high)) in out[row].iter_mut().zip(low.into_iter().zip(high)) {
                    *out = pack_bf16_pair(low, high);
                }
            }
        }
    });
}

/// Copies a matrix with contiguous columns row by row, storing two adjacent elements in each f32 as
/// a bf16 pair.
pub(super) fn pack_column_pairs(
    Matrix { values, row_offsets, column_offsets }: &Matrix<'_>,
) -> Vec<f32> {
    let width = column_offsets.len().div_ceil(2);
    let mut out = uninitialized_vec(row_offsets.len() * width);
    vectorized!(for (out, row) in out.chunks_exact_mut(width).zip(row_offsets.iter()) {
        let (pairs, rest) = values[row + column_offsets[0]..][..column_offsets.len()].as_chunks();
        for (out, &[low, high]) in out.iter_mut().zip(pairs) {
            *out = pack_bf16_pair(low, high);
        }
        if let &[low] = rest {
            out[width - 1] = pack_bf16_pair(low, 0.0);
        }
    });
    out
}

/// Copies one panel. If the row offsets are consecutive, a 4 × 4 block is copied at a time.
#[inline(always)]
fn gather_panel<const W: usize>(
    out: &mut [[f32; W]],
    values: &[f32],
    column_offsets: &[usize],
    row_offsets: &[usize],
) {
    let mut copied_rows = 0;
    let column_count = column_offsets.len();
    if column_count >= 4 && is_contiguous(row_offsets) {
        let (row_groups, _) = out.as_chunks_mut::<4>();
        copied_rows = 4 * row_groups.len();
        // The last four columns may overlap the previous four.
        for first_column in
            (0..column_count).step_by(4).map(|first_column| first_column.min(column_count - 4))
        {
            let column_chunks = |j: usize| {
                values[row_offsets[0] + column_offsets[first_column + j]..][..copied_rows]
                    .as_chunks::<4>()
                    .0
                    .iter()
            };
            for (out, (((a, b), c), d)) in row_groups.iter_mut().zip(
                column_chunks(0).zip(column_chunks(1)).zip(column_chunks(2)).zip(column_chunks(3)),
            ) {
                for (out, row) in out.iter_mut().zip(transpose_4x4([*a, *b, *c, *d])) {
                    out[first_column..first_column + 4].copy_from_slice(&row);
                }
            }
        }
    }

    let has_contiguous_columns = is_contiguous(column_offsets);
    for (out, row) in out.iter_mut().zip(row_offsets).skip(copied_rows) {
        if has_contiguous_columns && column_count == W {
            out.copy_from_slice(&values[row + column_offsets[0]..][..W]);
        } else if has_contiguous_columns {
            out[..column_count].copy_from_slice(&values[row + column_offsets[0]..][..column_count]);
        } else {
            out.iter_mut()
                .zip(column_offsets)
                .for_each(|(out, column)| *out = values[row + column]);
        }
    }
}

#[inline(always)]
fn transpose_4x4(block: [[f32; 4]; 4]) -> [[f32; 4]; 4] {
    #[cfg(target_arch = "x86_64")]
    if let Some(sse) = pulp::core_arch::x86::Sse::try_new() {
        let [a, b, c, d] = pulp::cast(block);
        let unpack_low = |a, b| sse._mm_unpacklo_ps(a, b);
        let unpack_high = |a, b| sse._mm_unpackhi_ps(a, b);
        let (a, b, c, d) =
            (unpack_low(a, c), unpack_low(b, d), unpack_high(a, c), unpack_high(b, d));
        return pulp::cast([
            unpack_low(a, b),
            unpack_high(a, b),
            unpack_low(c, d),
            unpack_high(c, d),
        ]);
    }
    [0, 1, 2, 3].map(|k| block.map(|row| row[k]))
}

#[cfg(test)]
mod tests {
    use half::bf16;

    use super::*;

    #[test]
    fn bf16_rounding_matches_the_half_crate() {
        for high_bits in 0..=0xffff {
            for low_bits in [0, 1, 0x7fff, 0x8000, 0x8001, 0xffff] {
                let value = f32::from_bits(high_bits << 16 | low_bits);
                let expected = u32::from(bf16::from_f32(value).to_bits());
                assert_eq!(pack_bf16_pair(value, 0.0).to_bits(), expected, "{value}");
                assert_eq!(pack_bf16_pair(0.0, value).to_bits(), expected << 16, "{value}");
            }
        }
    }
}
