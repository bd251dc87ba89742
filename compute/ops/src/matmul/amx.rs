//! Products in bf16 with Intel's Advanced Matrix Extensions (Intel's manual, volume 1, "Programming with Intel AMX").
//!
//! A register holds 16 rows of 64 bytes. A square of 32 × 32 elements needs four registers in f32, and two in bf16.

#![allow(unsafe_code, reason = "the instructions need inline assembly")]

use std::arch::asm;
use std::arch::x86_64::__cpuid_count;
use std::array::from_fn;
use std::sync::LazyLock;

use half::bf16;
use pulp::bytemuck::{cast_slice, cast_slice_mut};

use super::kernel::Multiply;
use super::panels::pack;
use crate::vector::add_rows;
use crate::vectorized;

/// Rows and columns of a square.
pub(super) const SIDE: usize = 32;

type Sums = [[f32; SIDE]; SIDE];

/// A square of each factor. The right one holds pairs, so it has half as many rows.
#[repr(C)]
struct Term<'a>(&'a [[bf16; SIDE]; SIDE], &'a [[f32; SIDE]; SIDE / 2]);

/// Exists only if this process can use the instructions.
#[derive(Clone, Copy)]
pub(super) struct Amx(());

impl Amx {
    pub(super) fn new() -> Option<Self> {
        static FOUND: LazyLock<Option<Amx>> = LazyLock::new(|| {
            const AMX_BF16: u32 = 1 << 22;
            const ARCH_REQ_XCOMP_PERM: libc::c_long = 0x1023;
            const XTILEDATA: libc::c_long = 18;
            let is_allowed = matches!(crate::processor::arch(), pulp::Arch::V4(_))
                && __cpuid_count(7, 0).edx & AMX_BF16 != 0
                // SAFETY: the call has no pointers. It asks Linux to save the registers of all threads.
                && unsafe { libc::syscall(libc::SYS_arch_prctl, ARCH_REQ_XCOMP_PERM, XTILEDATA) } == 0;
            is_allowed.then_some(Amx(())).filter(|amx| amx.passes_self_test())
        });
        *FOUND
    }

    pub(super) fn multiply(self, multiply: Multiply<'_, '_>) {
        by_squares(multiply, |terms| self.sums(terms));
    }

    /// Small integers give the same sums in any order.
    fn passes_self_test(self) -> bool {
        let number = |i: usize, j: usize| bf16::from_f32(((i * SIDE + j) % 101) as f32);
        let pair = |i, j| u32::from(number(i, j).to_bits()) | number(j, i).to_f32().to_bits();
        let left = [0, 1].map(|term| from_fn(|i| from_fn(|j| number(i + term, j))));
        let right = from_fn(|i| from_fn(|j| f32::from_bits(pair(i, j))));
        let terms = left.each_ref().map(|left| Term(left, &right));
        let passes = self.sums(&terms) == plain_sums(&terms);
        debug_assert!(passes, "AMX gives the products of the plain code");
        if !passes {
            tracing::warn!("AMX gives wrong products on this processor, so it is not used");
        }
        passes
    }

    fn sums(self, terms: &[Term<'_>]) -> Sums {
        /// Palette 1, with eight registers of full size. Loading it sets them to 0.
        static CONFIG: [[u16; 8]; 4] = [
            [1, 0, 0, 0, 0, 0, 0, 0],
            [64; 8],
            [0; 8],
            [0x1010, 0x1010, 0x1010, 0x1010, 0, 0, 0, 0],
        ];
        assert!(!terms.is_empty(), "the loop runs at least once");
        let mut sums = [[0.0; SIDE]; SIDE];
        // SAFETY: `self` proves that the instructions work. They read the 2,048 bytes of each square, and write the
        // 4,096 bytes of `sums`.
        unsafe {
            asm!(
                "ldtilecfg [{config}]",
                "2:",
                "mov {square}, [{term}]",
                "tileloadd tmm4, [{square} + {line}]",
                "tileloadd tmm5, [{square} + {line} + 1024]",
                "mov {square}, [{term} + 8]",
                "tileloadd tmm6, [{square} + 2 * {line}]",
                "tileloadd tmm7, [{square} + 2 * {line} + 64]",
                "tdpbf16ps tmm0, tmm4, tmm6",
                "tdpbf16ps tmm1, tmm4, tmm7",
                "tdpbf16ps tmm2, tmm5, tmm6",
                "tdpbf16ps tmm3, tmm5, tmm7",
                "add {term}, 16",
                "dec {count}",
                "jnz 2b",
                "tilestored [{sums} + 2 * {line}], tmm0",
                "tilestored [{sums} + 2 * {line} + 64], tmm1",
                "tilestored [{sums} + 2 * {line} + 2048], tmm2",
                "tilestored [{sums} + 2 * {line} + 2112], tmm3",
                "tilerelease",
                config = in(reg) &raw const CONFIG,
                term = inout(reg) terms.as_ptr() => _,
                count = inout(reg) terms.len() => _,
                sums = in(reg) &raw mut sums,
                line = in(reg) 64usize,
                square = out(reg) _,
                out("tmm0") _, out("tmm1") _, out("tmm2") _, out("tmm3") _,
                out("tmm4") _, out("tmm5") _, out("tmm6") _, out("tmm7") _,
                options(nostack),
            );
        }
        sums
    }
}

/// What [`Amx::sums`] computes, except for rounding.
fn plain_sums(terms: &[Term<'_>]) -> Sums {
    let product = |Term(left, right): &Term<'_>, i: usize, j: usize| -> f32 {
        let right = |k: usize| bf16::from_bits((right[k / 2][j].to_bits() >> (k % 2 * 16)) as u16);
        (0..SIDE).map(|k| left[i][k].to_f32() * right(k).to_f32()).sum()
    };
    from_fn(|i| from_fn(|j| terms.iter().map(|term| product(term, i, j)).sum()))
}

/// Cuts a product into squares. Along the sum, the last ones are filled up with zeros.
fn by_squares(multiply: Multiply<'_, '_>, sums: impl Fn(&[Term<'_>]) -> Sums) {
    let Multiply { a, packed, strip, columns, panel: [depth, width], out, adds, .. } = multiply;
    assert!(width == SIDE, "a panel is as wide as a square");
    let (rows, count) = (out.len(), a.columns.len().div_ceil(SIDE));
    if columns.start == 0 {
        let mut exact = Vec::new();
        pack::<SIDE>(&mut exact, (a.values, &a.columns, &a.rows), false);
        // A square always reads 32 rows, also if fewer are left. The sums of the extra rows are not stored.
        packed.resize((exact.len() + SIDE * SIDE) / 2, 0.0);
        vectorized!(for (to, from) in cast_slice_mut(packed).iter_mut().zip(&exact) {
            *to = bf16::from_f32(*from);
        });
    }
    let (left, _) = cast_slice::<_, bf16>(packed).as_chunks::<SIDE>();
    for (from, panel) in columns.clone().step_by(SIDE).zip(strip.as_chunks().0.chunks(depth)) {
        let (right, rest) = panel[..a.columns.len().div_ceil(2)].as_chunks();
        let last = from_fn(|row| rest.get(row).copied().unwrap_or_default());
        let mut terms = Vec::with_capacity(count);
        for (index, out) in out.chunks_mut(SIDE).enumerate() {
            let left = |term: usize| &left[term * rows + index * SIDE..].as_chunks().0[0];
            terms.clear();
            terms.extend((0..count).map(|at| Term(left(at), right.get(at).unwrap_or(&last))));
            vectorized!(for (row, sums) in out.iter_mut().zip(&sums(&terms)) {
                let row = &mut row[from..columns.end.min(from + SIDE)];
                match adds {
                    true => add_rows(row, &sums[..row.len()]),
                    false => row.copy_from_slice(&sums[..row.len()]),
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::matmul::Matrix;

    #[test]
    fn squares_give_the_product_for_any_size() {
        let numbers = |count: usize| (0..count).map(|i| (i % 23) as f32 - 9.0).collect::<Vec<_>>();
        let (packed, strip) = (&mut Vec::new(), &mut Vec::new());
        for [rows, terms, width] in [[1, 1, 1], [32, 64, 32], [33, 415, 135], [70, 45, 7]] {
            // The right factor has further rows and columns, which must not count.
            let (depth, stride) = (terms + 3, SIDE + width);
            let (a, b) = (numbers(rows * terms), numbers(depth * stride));
            let right = Matrix::dense(&b, stride);
            let mut found = vec![f32::NAN; rows * width];
            for adds in [false, true] {
                for first in (0..width).step_by(2 * SIDE) {
                    pack::<SIDE>(strip, (&b, &right.columns[first..], &right.rows), true);
                    let out = &mut found.chunks_mut(width).collect::<Vec<_>>();
                    let (a, columns) =
                        (Matrix::dense(&a, terms), first..width.min(first + 2 * SIDE));
                    let multiply = Multiply {
                        a,
                        packed,
                        strip,
                        columns,
                        panel: [depth, SIDE],
                        pairs: true,
                        out,
                        adds,
                    };
                    match Amx::new() {
                        Some(amx) => amx.multiply(multiply),
                        None => by_squares(multiply, plain_sums),
                    }
                }
            }
            for (at, found) in found.into_iter().enumerate() {
                let term = |k| a[at / width * terms + k] * b[k * stride + at % width];
                assert_eq!(found, 2.0 * (0..terms).map(term).sum::<f32>(), "element {at}");
            }
        }
    }
}
