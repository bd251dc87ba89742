//! Matrix products in bf16 with Intel's Advanced Matrix Extensions (Intel's manual, volume 1,
//! "Programming with Intel AMX").
//!
//! A register holds 16 rows of 64 bytes. A block of 32 × 32 elements needs four registers in f32
//! and two in bf16.

#![allow(unsafe_code, reason = "the instructions need inline assembly")]

use std::arch::asm;
use std::arch::x86_64::__cpuid_count;
use std::array::from_fn;
use std::sync::LazyLock;

use half::bf16;
use pulp::bytemuck::{cast_slice, cast_slice_mut};

use super::kernel::StripProduct;
use super::panels::pack_panels;
use crate::vector::add_rows;
use crate::vectorized;

/// The number of rows and columns in a block.
pub(super) const BLOCK_SIZE: usize = 32;

type OutputBlock = [[f32; BLOCK_SIZE]; BLOCK_SIZE];

/// A block of each operand. The right block holds bf16 pairs, so it has half as many rows.
#[repr(C)]
struct BlockPair<'a>(&'a [[bf16; BLOCK_SIZE]; BLOCK_SIZE], &'a [[f32; BLOCK_SIZE]; BLOCK_SIZE / 2]);

/// Proof that this process can use AMX instructions.
#[derive(Clone, Copy)]
pub(super) struct Amx(());

impl Amx {
    pub(super) fn new() -> Option<Self> {
        static DETECTED_AMX: LazyLock<Option<Amx>> = LazyLock::new(|| {
            const AMX_BF16: u32 = 1 << 22;
            const ARCH_REQ_XCOMP_PERM: libc::c_long = 0x1023;
            const XTILEDATA: libc::c_long = 18;

            let is_available = matches!(crate::cpu::arch(), pulp::Arch::V4(_))
                && __cpuid_count(7, 0).edx & AMX_BF16 != 0
                // SAFETY: the call takes no pointers. It asks Linux to save the AMX registers of
                // all threads.
                && unsafe { libc::syscall(libc::SYS_arch_prctl, ARCH_REQ_XCOMP_PERM, XTILEDATA) } == 0;
            is_available.then_some(Amx(())).filter(|amx| amx.passes_self_test())
        });
        *DETECTED_AMX
    }

    pub(super) fn multiply(self, multiply: StripProduct<'_, '_>) {
        multiply_blockwise(multiply, |block_pairs| self.multiply_blocks(block_pairs));
    }

    /// Compares AMX with the scalar code on small integers, whose sums are exact in any order.
    fn passes_self_test(self) -> bool {
        let test_value = |i: usize, j: usize| bf16::from_f32(((i * BLOCK_SIZE + j) % 101) as f32);
        let packed_pair =
            |i, j| u32::from(test_value(i, j).to_bits()) | test_value(j, i).to_f32().to_bits();
        let left = [0, 1].map(|block| from_fn(|i| from_fn(|j| test_value(i + block, j))));
        let right = from_fn(|i| from_fn(|j| f32::from_bits(packed_pair(i, j))));
        let block_pairs = left.each_ref().map(|left| BlockPair(left, &right));

        let matches_scalar =
            self.multiply_blocks(&block_pairs) == multiply_blocks_scalar(&block_pairs);
        debug_assert!(matches_scalar, "AMX results must match the scalar code");
        if !matches_scalar {
            tracing::warn!("AMX gives incorrect results on this CPU, so it is not used");
        }
        matches_scalar
    }

    /// Returns the sum of the products of all block pairs.
    fn multiply_blocks(self, block_pairs: &[BlockPair<'_>]) -> OutputBlock {
        /// The AMX tile configuration: palette 1, with eight registers of 16 rows (each 0x10 byte)
        /// and 64 bytes per row. Loading the configuration zeroes the registers.
        static TILE_CONFIG: [[u16; 8]; 4] = [
            [1, 0, 0, 0, 0, 0, 0, 0],
            [64; 8],
            [0; 8],
            [0x1010, 0x1010, 0x1010, 0x1010, 0, 0, 0, 0],
        ];

        assert!(!block_pairs.is_empty(), "the loop runs at least once");
        // In the assembly, `term` points to the current block pair, `square` to one of its blocks,
        // and `line` is the 64-byte length of a register row.
        let mut sums = [[0.0; BLOCK_SIZE]; BLOCK_SIZE];
        // SAFETY: `self` proves that the instructions are available. They read the 2,048 bytes of
        // each block and write the 4,096 bytes of `sums`.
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
                config = in(reg) &raw const TILE_CONFIG,
                term = inout(reg) block_pairs.as_ptr() => _,
                count = inout(reg) block_pairs.len() => _,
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

/// Computes the same result as [`Amx::multiply_blocks`], up to rounding.
fn multiply_blocks_scalar(block_pairs: &[BlockPair<'_>]) -> OutputBlock {
    let dot_product = |BlockPair(left, right): &BlockPair<'_>, i: usize, j: usize| -> f32 {
        let right = |k: usize| bf16::from_bits((right[k / 2][j].to_bits() >> (k % 2 * 16)) as u16);
        (0..BLOCK_SIZE).map(|k| left[i][k].to_f32() * right(k).to_f32()).sum()
    };
    from_fn(|i| {
        from_fn(|j| block_pairs.iter().map(|block_pair| dot_product(block_pair, i, j)).sum())
    })
}

/// Computes a product block by block. The last blocks along the inner dimension are zero-padded.
fn multiply_blockwise(
    product: StripProduct<'_, '_>,
    multiply_blocks: impl Fn(&[BlockPair<'_>]) -> OutputBlock,
) {
    let StripProduct {
        a,
        packed_left,
        strip,
        columns,
        panel_shape: [depth, width],
        out,
        accumulate,
        ..
    } = product;
    assert!(width == BLOCK_SIZE, "the panel width must equal the block size");
    let rows = out.len();
    let block_count = a.column_offsets.len().div_ceil(BLOCK_SIZE);

    // This function runs once per strip (range of output columns). The first call packs the left
    // operand, and later calls reuse that copy.
    if columns.start == 0 {
        let mut unrounded = Vec::new();
        pack_panels::<BLOCK_SIZE>(
            &mut unrounded,
            a.values,
            &a.column_offsets,
            &a.row_offsets,
            // `use_bf16`: pack as f32, and round below.
            false,
        );
        // A block always reads 32 rows, even if fewer remain. The sums of the extra rows are
        // discarded.
        packed_left.resize((unrounded.len() + BLOCK_SIZE * BLOCK_SIZE) / 2, 0.0);
        vectorized!(
            for (target, source) in cast_slice_mut(packed_left).iter_mut().zip(&unrounded) {
                *target = bf16::from_f32(*source);
            }
        );
    }

    let (left, _) = cast_slice::<_, bf16>(packed_left).as_chunks::<BLOCK_SIZE>();
    for (first_column, panel) in
        columns.clone().step_by(BLOCK_SIZE).zip(strip.as_chunks().0.chunks(depth))
    {
        let (right, remaining_rows) = panel[..a.column_offsets.len().div_ceil(2)].as_chunks();
        let padded_block = from_fn(|row| remaining_rows.get(row).copied().unwrap_or_default());
        let mut block_pairs = Vec::with_capacity(block_count);
        for (row_block, out) in out.chunks_mut(BLOCK_SIZE).enumerate() {
            let left_block =
                |block: usize| &left[block * rows + row_block * BLOCK_SIZE..].as_chunks().0[0];
            block_pairs.clear();
            block_pairs.extend((0..block_count).map(|block| {
                BlockPair(left_block(block), right.get(block).unwrap_or(&padded_block))
            }));
            vectorized!(for (row, sums) in out.iter_mut().zip(&multiply_blocks(&block_pairs)) {
                let row = &mut row[first_column..columns.end.min(first_column + BLOCK_SIZE)];
                match accumulate {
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
    fn blockwise_product_is_correct_for_any_size() {
        let test_values =
            |count: usize| (0..count).map(|i| (i % 23) as f32 - 9.0).collect::<Vec<_>>();
        let packed_left = &mut Vec::new();
        let strip = &mut Vec::new();
        for [rows, inner_size, width] in [[1, 1, 1], [32, 64, 32], [33, 415, 135], [70, 45, 7]] {
            // The right operand has extra rows and columns, which must not affect the result.
            let depth = inner_size + 3;
            let stride = BLOCK_SIZE + width;
            let a = test_values(rows * inner_size);
            let b = test_values(depth * stride);
            let right = Matrix::dense(&b, stride);

            let mut actual = vec![f32::NAN; rows * width];
            for accumulate in [false, true] {
                for first_column in (0..width).step_by(2 * BLOCK_SIZE) {
                    pack_panels::<BLOCK_SIZE>(
                        strip,
                        &b,
                        &right.column_offsets[first_column..],
                        &right.row_offsets,
                        // `use_bf16`
                        true,
                    );
                    let out = &mut actual.chunks_mut(width).collect::<Vec<_>>();
                    let a = Matrix::dense(&a, inner_size);
                    let columns = first_column..width.min(first_column + 2 * BLOCK_SIZE);
                    let product = StripProduct {
                        a,
                        packed_left,
                        strip,
                        columns,
                        panel_shape: [depth, BLOCK_SIZE],
                        use_bf16: true,
                        out,
                        accumulate,
                    };
                    match Amx::new() {
                        Some(amx) => amx.multiply(product),
                        None => multiply_blockwise(product, multiply_blocks_scalar),
                    }
                }
            }

            for (index, actual) in actual.into_iter().enumerate() {
                let term = |k| a[index / width * inner_size + k] * b[k * stride + index % width];
                assert_eq!(actual, 2.0 * (0..inner_size).map(term).sum::<f32>(), "element {index}");
            }
        }
    }
}
