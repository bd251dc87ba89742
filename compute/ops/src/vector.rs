//! Loops over slices that the compiler turns into vector instructions.
//!
//! Every sum has a fixed order (sixteen partial sums, added pairwise) and no multiplication is
//! fused with an addition, so results do not depend on the register width.

/// The number of partial sums per reduction, which fills one 512-bit or two 256-bit registers.
pub(crate) const LANES: usize = 16;

/// Evaluates an expression with AVX2 on x86-64 CPUs that support it, and with the baseline
/// instruction set elsewhere. Only functions marked `#[inline(always)]` benefit.
#[macro_export]
macro_rules! vectorized {
    ($body:expr) => {
        $crate::with_simd(
            #[inline(always)]
            || $body,
        )
    };
}

/// Runs `body` with AVX2 if the CPU supports it, which does not change the result. Mark the closure
/// and everything it calls `#[inline(always)]`.
#[inline(always)]
pub fn run<R>(body: impl FnOnce() -> R) -> R {
    #[cfg(target_arch = "x86_64")]
    if let Some(simd) = pulp::x86::V3::try_new() {
        return pulp::Simd::vectorize(simd, SimdClosure(body));
    }
    body()
}

#[cfg(target_arch = "x86_64")]
struct SimdClosure<F>(F);

#[cfg(target_arch = "x86_64")]
impl<R, F: FnOnce() -> R> pulp::WithSimd for SimdClosure<F> {
    type Output = R;

    #[inline(always)]
    fn with_simd<S: pulp::Simd>(self, _simd: S) -> R {
        (self.0)()
    }
}

/// Starts loading `values` into the cache. Use this for short ranges, because the hardware
/// prefetcher only recognizes long contiguous ones.
#[inline(always)]
pub fn prefetch(values: &[f32]) {
    values.chunks(LANES).for_each(|line| prefetch_line(line.as_ptr()));
}

/// Starts loading one cache line. An invalid address is harmless.
#[inline(always)]
#[cfg_attr(not(target_arch = "x86_64"), expect(unused_variables))]
pub(crate) fn prefetch_line(address: *const f32) {
    #[cfg(target_arch = "x86_64")]
    if let Some(sse) = pulp::core_arch::x86::Sse::try_new() {
        sse._mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T1 }>(address.cast());
    }
}

/// Rounds to the nearest bf16 value, with ties to even. The code is branch-free, so calling loops
/// vectorize.
#[inline(always)]
pub(crate) fn round_to_bf16(value: f32) -> f32 {
    let bits = value.to_bits();
    let nearest = bits.wrapping_add(0x7fff + (bits >> 16 & 1));
    // Set a NaN's quiet bit, so that it is still NaN without its low 16 bits.
    let rounded = if value.is_nan() { bits | 0x0040_0000 } else { nearest };
    f32::from_bits(rounded & 0xffff_0000)
}

/// Rounds two numbers to bf16 and packs them into one f32.
#[inline(always)]
pub(crate) fn pack_bf16_pair(low: f32, high: f32) -> f32 {
    f32::from_bits(round_to_bf16(low).to_bits() >> 16 | round_to_bf16(high).to_bits())
}

#[inline(always)]
fn sum_lanes(lanes: [f32; LANES]) -> f32 {
    let mut lanes = lanes;
    let mut width = LANES / 2;
    while width > 0 {
        for i in 0..width {
            lanes[i] += lanes[i + width];
        }
        width /= 2;
    }
    lanes[0]
}

/// Sums `term(x)` over a slice.
#[inline(always)]
pub fn sum_by(values: &[f32], term: impl Fn(f32) -> f32) -> f32 {
    let mut lanes = [0f32; LANES];
    let (chunks, tail) = values.as_chunks::<LANES>();
    for chunk in chunks {
        for (sum, &x) in lanes.iter_mut().zip(chunk) {
            *sum += term(x);
        }
    }

    for (sum, &x) in lanes.iter_mut().zip(tail) {
        *sum += term(x);
    }
    sum_lanes(lanes)
}

/// Sums `term(x, y)` over two slices of the same length.
#[inline(always)]
pub fn sum_pairs_by(a: &[f32], b: &[f32], term: impl Fn(f32, f32) -> f32) -> f32 {
    let mut lanes = [0f32; LANES];
    let (a_chunks, a_tail) = a.as_chunks::<LANES>();
    let (b_chunks, b_tail) = b.as_chunks::<LANES>();
    for (x, y) in a_chunks.iter().zip(b_chunks) {
        for i in 0..LANES {
            lanes[i] += term(x[i], y[i]);
        }
    }

    for ((sum, &x), &y) in lanes.iter_mut().zip(a_tail).zip(b_tail) {
        *sum += term(x, y);
    }
    sum_lanes(lanes)
}

/// Returns the dot product.
#[inline(always)]
pub fn dot(a: &[f32], b: &[f32]) -> f32 {
    sum_pairs_by(a, b, |x, y| x * y)
}

/// Computes `target += factor * values`.
#[inline(always)]
pub fn add_scaled(target: &mut [f32], factor: f32, values: &[f32]) {
    for (t, &v) in target.iter_mut().zip(values) {
        *t += factor * v;
    }
}

/// Returns the largest value that is not NaN, or −∞ if there is none.
#[inline(always)]
pub fn maximum(values: &[f32]) -> f32 {
    let mut lanes = [f32::NEG_INFINITY; LANES];
    let (chunks, tail) = values.as_chunks::<LANES>();
    for chunk in chunks {
        for (max, &x) in lanes.iter_mut().zip(chunk) {
            *max = if x > *max { x } else { *max };
        }
    }

    for (max, &x) in lanes.iter_mut().zip(tail) {
        *max = if x > *max { x } else { *max };
    }
    lanes.iter().fold(f32::NEG_INFINITY, |a, &b| if b > a { b } else { a })
}

/// Computes e^x to within 2 units in the last place, without branches (Cephes' `expf`: Cody–Waite
/// reduction and a degree-5 polynomial). The result is clamped to the range of normal numbers. NaN
/// propagates, so a diverged model is detected.
#[inline(always)]
pub fn exp(x: f32) -> f32 {
    // Adding 1.5 · 2^23 rounds to the nearest integer and leaves it in the low bits.
    const ROUNDING_OFFSET: f32 = 12_582_912.0;
    const LN2_HIGH: f32 = 0.693_359_4;
    const LN2_LOW: f32 = -2.121_944_4e-4;

    let x = if x > 88.0 { 88.0 } else { x };
    let x = if x < -87.3 { -87.3 } else { x };

    let rounded = x * std::f32::consts::LOG2_E + ROUNDING_OFFSET;
    let n = rounded - ROUNDING_OFFSET;
    let r = x - n * LN2_HIGH - n * LN2_LOW;

    let mut p = 1.987_569_2e-4;
    p = p * r + 1.398_2e-3;
    p = p * r + 8.333_452e-3;
    p = p * r + 4.166_579_6e-2;
    p = p * r + 1.666_666_5e-1;
    p = p * r + 5e-1;

    let mantissa = p * (r * r) + r + 1.0;
    // Build 2^n from its bits. 127 is the exponent bias of an f32.
    let exponent =
        rounded.to_bits().wrapping_sub(ROUNDING_OFFSET.to_bits()).wrapping_add(127) << 23;
    mantissa * f32::from_bits(exponent)
}

/// Replaces scores by softmax(scale · scores). A score of −∞ becomes exactly 0.
#[inline(always)]
pub fn softmax_in_place(scores: &mut [f32], scale: f32) {
    let max = maximum(scores) * scale;
    for score in scores.iter_mut() {
        let shifted = *score * scale - max;
        let exponential = exp(shifted);
        *score = if shifted == f32::NEG_INFINITY { 0.0 } else { exponential };
    }

    let inverse_sum = 1.0 / sum_by(scores, |x| x);
    for score in scores.iter_mut() {
        *score *= inverse_sum;
    }
}

/// Adds every row of `rows` (each of `totals.len()` columns) onto `totals`, top to bottom.
#[inline(always)]
pub(crate) fn add_rows(totals: &mut [f32], rows: &[f32]) {
    for row in rows.chunks_exact(totals.len()) {
        for (total, &x) in totals.iter_mut().zip(row) {
            *total += x;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exp_is_within_two_units_in_the_last_place() {
        for i in -87_000..88_000 {
            let x = i as f32 / 1000.0;
            let expected = f64::from(x).exp();
            let error = (f64::from(exp(x)) - expected).abs() / expected;
            assert!(error < 2.4e-7, "exp({x}) = {}, expected {expected}", exp(x));
        }

        assert!(exp(f32::NAN).is_nan());
        assert!(exp(f32::NEG_INFINITY) < 2e-38);
    }

    #[test]
    fn masked_scores_do_not_affect_softmax() {
        let mut scores: Vec<f32> = (0..21).map(|i| (i * 37 % 11) as f32).collect();
        let mut masked_scores = [&scores[..], &[f32::NEG_INFINITY; 11]].concat();
        softmax_in_place(&mut scores, 0.3);
        softmax_in_place(&mut masked_scores, 0.3);
        assert_eq!(masked_scores, [scores, vec![0.0; 11]].concat());

        masked_scores[3] = f32::NAN;
        softmax_in_place(&mut masked_scores, 0.3);
        assert!(masked_scores.iter().all(|x| x.is_nan()), "a diverged model is noticed");
    }

    #[test]
    fn vector_and_scalar_results_are_bit_identical() {
        let values: Vec<f32> = (0..1003).map(|i| ((i * 37 % 101) as f32 - 50.0) / 17.0).collect();
        let vector_results =
            vectorized!((sum_by(&values, exp), dot(&values, &values), maximum(&values)));
        let scalar_results = (sum_by(&values, exp), dot(&values, &values), maximum(&values));
        assert_eq!(vector_results.0.to_bits(), scalar_results.0.to_bits());
        assert_eq!(vector_results.1.to_bits(), scalar_results.1.to_bits());
        assert_eq!(vector_results.2, scalar_results.2);
    }
}
