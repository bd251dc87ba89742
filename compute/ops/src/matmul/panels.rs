//! Copies parts of a matrix into the order in which [`super::kernel`] reads them.

use super::Matrix;
use crate::parallel::unwritten;
use crate::vector::prefetch;
use crate::vectorized;

/// The distance of prefetching, in rows.
const AHEAD: usize = 4;

/// Whether places in memory are neighbours.
#[inline(always)]
pub(super) fn is_run(places: &[usize]) -> bool {
    places.windows(2).all(|pair| pair[0] + 1 == pair[1])
}

/// Copies the elements at `rows[k] + columns[j]` of `values` into panels of `W` columns. A panel has one row after
/// another, and the last panel is filled up with zeros. With `pairs`, two rows are rounded to bf16 and take the place of one.
/// `out` is replaced if it is too short.
pub(super) fn pack<const W: usize>(
    out: &mut Vec<f32>,
    (values, columns, rows): (&[f32], &[usize], &[usize]),
    pairs: bool,
) {
    let length = columns.len().next_multiple_of(W) * rows.len();
    if out.len() < length {
        *out = unwritten(length);
    }
    let (out, _) = out[..length].as_chunks_mut::<W>();
    out[columns.len() / W * rows.len()..].fill([0.0; W]);
    vectorized!({
        // Memory is read in its own order.
        let whole = if is_run(columns) { columns.len() / W } else { 0 };
        for (k, row) in rows.iter().enumerate().filter(|_| whole > 0) {
            if let Some(later) = rows.get(k + AHEAD) {
                prefetch(&values[later + columns[0]..][..columns.len()]);
            }
            let (parts, _) = values[row + columns[0]..][..whole * W].as_chunks();
            for (panel, part) in parts.iter().enumerate() {
                out[panel * rows.len() + k] = *part;
            }
        }
        for (out, columns) in out.chunks_mut(rows.len()).zip(columns.chunks(W)).skip(whole) {
            gather(out, values, columns, rows);
        }
        for out in out.chunks_mut(rows.len()).filter(|_| pairs) {
            for row in 0..out.len().div_ceil(2) {
                let (low, high) = (out[2 * row], out.get(2 * row + 1).copied().unwrap_or([0.0; W]));
                for (out, (low, high)) in out[row].iter_mut().zip(low.into_iter().zip(high)) {
                    *out = pair(low, high);
                }
            }
        }
    });
}

/// Copies a matrix whose columns are adjacent, row by row. Rounds to bf16, and stores two neighbours in each f32.
pub(super) fn pack_pairs_of_columns(Matrix { values, rows, columns }: &Matrix<'_>) -> Vec<f32> {
    let width = columns.len().div_ceil(2);
    let mut out = unwritten(rows.len() * width);
    vectorized!(for (out, row) in out.chunks_exact_mut(width).zip(rows.iter()) {
        let (pairs, rest) = values[row + columns[0]..][..columns.len()].as_chunks();
        for (out, &[low, high]) in out.iter_mut().zip(pairs) {
            *out = pair(low, high);
        }
        if let &[low] = rest {
            out[width - 1] = pair(low, 0.0);
        }
    });
    out
}

/// Rounds two numbers to bf16 (ties to even) and packs them into one f32. It has no branches, so loops
/// over it use vector instructions.
#[inline(always)]
fn pair(low: f32, high: f32) -> f32 {
    let rounded = |value: f32| {
        let bits = value.to_bits();
        let nearest = bits.wrapping_add(0x7fff + (bits >> 16 & 1));
        if value.is_nan() { bits | 0x0040_0000 } else { nearest }
    };
    f32::from_bits(rounded(low) >> 16 | rounded(high) & 0xffff_0000)
}

/// One panel. If its rows are neighbours in memory, four rows and columns are copied at a time.
#[inline(always)]
fn gather<const W: usize>(out: &mut [[f32; W]], values: &[f32], columns: &[usize], rows: &[usize]) {
    let (mut done, count) = (0, columns.len());
    if count >= 4 && is_run(rows) {
        let (squares, _) = out.as_chunks_mut::<4>();
        done = 4 * squares.len();
        // The last four columns may overlap those before.
        for first in (0..count).step_by(4).map(|first| first.min(count - 4)) {
            let run =
                |j: usize| values[rows[0] + columns[first + j]..][..done].as_chunks::<4>().0.iter();
            for (out, (((a, b), c), d)) in
                squares.iter_mut().zip(run(0).zip(run(1)).zip(run(2)).zip(run(3)))
            {
                for (out, row) in out.iter_mut().zip(transposed([*a, *b, *c, *d])) {
                    out[first..first + 4].copy_from_slice(&row);
                }
            }
        }
    }
    let is_adjacent = is_run(columns);
    for (out, row) in out.iter_mut().zip(rows).skip(done) {
        if is_adjacent && count == W {
            out.copy_from_slice(&values[row + columns[0]..][..W]);
        } else if is_adjacent {
            out[..count].copy_from_slice(&values[row + columns[0]..][..count]);
        } else {
            out.iter_mut().zip(columns).for_each(|(out, column)| *out = values[row + column]);
        }
    }
}

#[inline(always)]
fn transposed(square: [[f32; 4]; 4]) -> [[f32; 4]; 4] {
    #[cfg(target_arch = "x86_64")]
    if let Some(sse) = pulp::core_arch::x86::Sse::try_new() {
        let [a, b, c, d] = pulp::cast(square);
        let (low, high) = (|a, b| sse._mm_unpacklo_ps(a, b), |a, b| sse._mm_unpackhi_ps(a, b));
        let (a, b, c, d) = (low(a, c), low(b, d), high(a, c), high(b, d));
        return pulp::cast([low(a, b), high(a, b), low(c, d), high(c, d)]);
    }
    [0, 1, 2, 3].map(|k| square.map(|row| row[k]))
}

#[cfg(test)]
mod tests {
    use half::bf16;

    use super::*;

    #[test]
    fn pairs_are_rounded_as_the_library_rounds() {
        for upper in 0..=0xffff {
            for lower in [0, 1, 0x7fff, 0x8000, 0x8001, 0xffff] {
                let value = f32::from_bits(upper << 16 | lower);
                let expected = u32::from(bf16::from_f32(value).to_bits());
                assert_eq!(pair(value, 0.0).to_bits(), expected, "{value}");
                assert_eq!(pair(0.0, value).to_bits(), expected << 16, "{value}");
            }
        }
    }
}
